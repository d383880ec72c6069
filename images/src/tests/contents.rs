//! Tests of compressed layers that are transferred as their uncompressed content.

use super::{
    build::{Layout, Tar, gzip, layout, load},
    parts::{begin, layer, node, noise, take},
};
use crate::{
    CHUNK_BYTES_MAX, Descriptor, Digest, Error, Kind, LoadProgress, Platform, Reference, Result,
    Store,
    bundle::{Bundle, Recipe, Source, create},
    listed_bytes,
};
use std::{fs, io::Read};

/// Returns an archive of `web:VERSION`, and its layer's blob digest and diff ID.
fn archive(version: u8) -> (Vec<u8>, [Digest; 2]) {
    let layer = layer(version);
    let packed = gzip(&layer);
    let digests = [Digest::of(&packed), Digest::of(&layer)];
    let mut layout = Layout::default();
    let image = layout.image(&Platform::host().to_string(), &[(packed, layer)]);
    layout.name(image, &format!("web:{version}"));
    (layout.tar(), digests)
}

/// Fetches a version as uncompressed chunks, as an update does. Returns the layer bytes
/// transferred.
fn update(here: &Store, there: &Store, version: u8) -> usize {
    let name = format!("web:{version}");
    let target = there.resolve(&name, None).unwrap().target.digest;
    let mut fetch = begin(here, there, &name, target);
    let (layer, size) = fetch.layers().unwrap()[0];
    let (content, _) = fetch.content(&layer, &[]).unwrap();
    let sample = there.sample(&content).unwrap();
    assert_eq!(fetch.content(&layer, &sample), Some((content, size)));
    let list = there.chunks(&content).unwrap();
    let partial = fetch.open(content, listed_bytes(&list), &list).unwrap();
    let parts = partial.lacking().into_iter();
    let moved = parts.map(|part| take(there, &content, &partial, part));
    let moved = moved.sum();
    assert!(fetch.close(&partial).unwrap());
    fetch.finish(&mut |_| {}).unwrap();
    moved
}

#[test]
fn a_small_change_in_a_compressed_layer_transfers_few_bytes() {
    let [here, there, third] = [node(), node(), node()];
    let archives = [1, 2, 3].map(archive);
    for store in [&here.1, &third.1] {
        load(store, &archives[0].0).unwrap();
    }
    for (archive, _) in &archives {
        load(&there.1, archive).unwrap();
    }
    for (version, (_, digests)) in (1..).zip(&archives).skip(1) {
        let moved = update(&here.1, &there.1, version);
        assert!(moved <= 2 * CHUNK_BYTES_MAX, "{moved} bytes");
        let name = format!("web:{version}");
        let [own, other] = [&here.1, &there.1].map(|store| store.resolve(&name, None).unwrap());
        assert!(here.1.is_whole(&own));
        assert_eq!((own.id, own.manifest), (other.id, other.manifest));
        assert_eq!(own.repo_digests, other.repo_digests);
        assert_eq!(here.1.missing(digests), digests[..1]);
        assert!(there.1.missing(digests).is_empty());
        // Peers that have the compressed layer must not count this node as another copy of it.
        let target = own.target.digest;
        assert!(there.1.manifests().contains(&target));
        let said = here.1.manifests();
        assert!(said.contains(&own.id) && !said.contains(&target));
        // A peer that knows only the target digest can still find the image.
        assert!(said.contains(&crate::unpacked(&target)));
        let named = |document| crate::named_in(&here.1.document(document).unwrap());
        assert!(named(&target).contains(&own.id) && named(&target).contains(&digests[0]));
        assert!(named(&own.id).contains(&digests[1]));
        let instead = [&here.1, &there.1].map(|store| store.id_instead(&target));
        assert_eq!(instead, [Some(own.id), None]);
    }
    // This node can serve the content to others.
    let moved = update(&third.1, &here.1, 3);
    assert!(moved <= 2 * CHUNK_BYTES_MAX, "{moved} bytes");
}

#[test]
fn reuses_chunks_from_a_layer_of_another_image() {
    let (here, there) = (node(), node());
    load(&here.1, &layout("plain:1", &[layer(1)]).tar()).unwrap();
    load(&there.1, &archive(2).0).unwrap();
    let moved = update(&here.1, &there.1, 2);
    assert!(moved <= 2 * CHUNK_BYTES_MAX, "{moved} bytes");
}

#[test]
fn a_layer_is_fetched_compressed_if_that_is_smaller_than_its_new_chunks() {
    let (here, there) = (node(), node());
    let shared = noise(1, 1_500_000);
    let plain = Tar::new().file("shared", &shared).done();
    load(&here.1, &layout("plain:1", &[plain]).tar()).unwrap();
    // This text compresses to less than half its size.
    let bits = noise(2, 8_000_000);
    let text: Vec<u8> = bits.iter().map(|byte| b'0' + byte % 2).collect();
    let layer = Tar::new().file("shared", shared).file("text", text).done();
    let content = Digest::of(&layer);
    let mut image = Layout::default();
    let link = image.image(&Platform::host().to_string(), &[(gzip(&layer), layer)]);
    image.name(link, "web:1");
    load(&there.1, &image.tar()).unwrap();

    let target = there.1.resolve("web:1", None).unwrap().target.digest;
    let mut fetch = begin(&here.1, &there.1, "web:1", target);
    let (packed, _) = fetch.layers().unwrap()[0];
    let sample = there.1.sample(&content).unwrap();
    assert_eq!(fetch.content(&packed, &sample), Some((content, 0)));
}

#[test]
fn a_layer_is_fetched_compressed_without_a_similar_local_layer() {
    let (here, there) = (node(), node());
    let (archive, [packed, content]) = archive(1);
    load(&there.1, &archive).unwrap();
    load(&there.1, &layout("plain:1", &[layer(2)]).tar()).unwrap();
    let layers = ["web:1", "plain:1"].map(|name| {
        let target = there.1.resolve(name, None).unwrap().target.digest;
        let mut fetch = begin(&here.1, &there.1, name, target);
        let (layer, _) = fetch.layers().unwrap()[0];
        (layer, fetch.content(&layer, &[]))
    });
    let plain = Digest::of(&layer(2));
    assert_eq!(layers, [(packed, Some((content, 0))), (plain, None)]);
}

#[test]
fn switching_between_compressed_and_plain_deletes_the_other_partial() {
    let (here, there) = (node(), node());
    let [(old, _), (new, [packed, content])] = [1, 2].map(archive);
    load(&here.1, &old).unwrap();
    load(&there.1, &new).unwrap();
    let target = there.1.resolve("web:2", None).unwrap().target.digest;
    let mut fetch = begin(&here.1, &there.1, "web:2", target);
    let (layer, size) = fetch.layers().unwrap()[0];
    assert_eq!(layer, packed);
    let begun = || {
        let begun = fs::read_dir(here.0.path().join("blobs/partial")).unwrap();
        let mut names: Vec<_> = begun
            .map(|of| of.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    };
    let names = |of: Digest| [of.hex(), format!("{}.chunks", of.hex())];

    // The peer disappears before the uncompressed download completes.
    let list = there.1.chunks(&content).unwrap();
    let partial = fetch.open(content, listed_bytes(&list), &list).unwrap();
    assert!(!partial.lacking().is_empty());
    assert_eq!(begun(), names(content));
    drop(partial);
    let list = there.1.chunks(&packed).unwrap();
    let partial = fetch.open(packed, size, &list).unwrap();
    assert_eq!(begun(), names(packed));
    drop(partial);

    // A partial compressed download remains when the layer is fetched uncompressed after all.
    drop(fetch);
    update(&here.1, &there.1, 2);
    assert!(begun().is_empty());
}

#[test]
fn uncompressed_content_is_evicted_if_there_is_no_space_to_unpack_it() {
    let (here, there) = (node(), node());
    let (archive, [packed, content]) = archive(1);
    load(&there.1, &archive).unwrap();
    let target = there.1.resolve("web:1", None).unwrap().target.digest;
    let card = rustix::fs::statvfs(here.0.path()).unwrap();
    let all = (card.f_blocks - card.f_bfree + card.f_bavail) * card.f_frsize;

    let mut fetch = begin(&here.1, &there.1, "web:1", target);
    let (_, size) = fetch.layers().unwrap()[0];
    let list = there.1.chunks(&packed).unwrap();
    drop(fetch.open(packed, size, &list).unwrap());
    // The content would fit but could not be unpacked, even after deleting the partial compressed
    // download.
    let most = card.f_bavail * card.f_frsize / 4 * 3;
    let refused = fetch.open(content, most, &[]).err().unwrap();
    assert_eq!(refused.kind, Kind::Conflict, "{refused}");
    let begun = here.0.path().join("blobs/partial").join(packed.hex());
    assert!(!begun.exists());
    drop(fetch);

    // The content arrived in an earlier attempt, and the disk has filled up since.
    let came = here.0.path().join("blobs/sha256").join(content.hex());
    let file = fs::File::create(&came).unwrap();
    file.set_len(all).unwrap();
    let noted = here
        .1
        .inner
        .commit(|table, _| table.arrived.insert(content));
    assert!(noted.unwrap());
    let mut fetch = begin(&here.1, &there.1, "web:1", target);
    assert_eq!(fetch.layers().unwrap_err().kind, Kind::Conflict);
    assert!(!came.exists());
    assert_eq!(fetch.layers().unwrap()[0].0, packed);
}

#[test]
fn an_image_fetched_uncompressed_can_be_resolved_saved_and_reloaded() {
    let (mut here, there, other) = (node(), node(), node());
    let [(old, _), (new, digests)] = [1, 2].map(archive);
    load(&here.1, &old).unwrap();
    load(&there.1, &new).unwrap();
    update(&here.1, &there.1, 2);
    here.1.remove("web:1", false, &[]).unwrap();
    drop(here.1);
    here.1 = Store::open(here.0.path()).unwrap();
    let image = here.1.resolve("web:2", None).unwrap();
    let pinned = format!("web@{}", image.target.digest);
    assert_eq!(here.1.resolve(&pinned, None).unwrap().id, image.id);
    assert!(
        here.1.layers(&image.id).unwrap()[0]
            .join("version")
            .exists()
    );

    let mut saved = Vec::new();
    here.1.save(&["web:2".into()], None, &mut saved).unwrap();
    load(&other.1, &saved).unwrap();
    assert_eq!(other.1.resolve("web:2", None).unwrap().id, image.id);
    assert_eq!(other.1.missing(&digests), digests[..1]);

    // Once the compressed layer is loaded, the published manifest is used again.
    load(&here.1, &new).unwrap();
    assert!(here.1.missing(&digests).is_empty());
    let image = here.1.resolve("web:2", None).unwrap();
    assert_eq!(image.kept, image.manifest);
    assert!(here.1.manifests().contains(&image.target.digest));
    here.1.prune(true, &[], &|_| false).unwrap();
    assert_eq!(here.1.disk_usage().unwrap().blobs_size, 0);
}

/// An image source backed by a single node's store, without peers.
struct Alone<'a>(&'a Store);

impl Source for Alone<'_> {
    fn find(&self, name: &Reference) -> Result<Option<Descriptor>> {
        let found = self.0.distribution(&name.to_string())?;
        Ok(Some(found.descriptor))
    }

    fn open(&self, blob: &Digest) -> Result<Option<Box<dyn Read + '_>>> {
        let found = self.0.blob(blob).ok();
        Ok(found.map(|(bytes, _)| Box::new(bytes) as Box<dyn Read>))
    }

    fn has(&self, layer: &Digest) -> Result<bool> {
        Ok(self.open(layer)?.is_some())
    }

    fn name(&self) -> String {
        "a node".to_owned()
    }
}

/// Creates a bundle of `web:2` from one node's store.
fn bundle(from: &Store, base: Option<&Bundle>) -> Vec<u8> {
    let images = ["web:2".to_owned()];
    let sources: [Box<dyn Source + '_>; 1] = [Box::new(Alone(from))];
    let recipe = Recipe {
        stack: b"services: {}\n",
        secrets: None,
        images: &images,
        platforms: &[],
        sources: &sources,
        base,
        spool: "".as_ref(),
        is_uncompressed: false,
        key: None,
        comment: "",
    };
    let mut bundle = Vec::new();
    create(&recipe, &mut bundle, &mut |_, _| {}).unwrap();
    bundle
}

/// Loads a bundle without any peers and returns the image ID.
fn receive(store: &Store, bundle: &[u8]) -> Digest {
    let nobody = || Error::not_found("nobody has it");
    let received = store.receive(bundle, &[], &mut |_, _, _| Err(nobody()), &mut |_, _| {});
    received.unwrap().images[0].id
}

#[test]
fn bundles_accept_uncompressed_content_in_place_of_a_compressed_layer() {
    let (here, there, other) = (node(), node(), node());
    let [(old, _), (new, digests)] = [1, 2].map(archive);
    load(&here.1, &old).unwrap();
    load(&there.1, &new).unwrap();
    update(&here.1, &there.1, 2);
    let id = here.1.resolve("web:2", None).unwrap().id;
    assert_eq!(receive(&other.1, &bundle(&here.1, None)), id);
    assert_eq!(other.1.missing(&digests), digests[..1]);

    // This also holds for a bundle that omits the layer because its base has it.
    let path = other.0.path().join("base.skep");
    fs::write(&path, bundle(&there.1, None)).unwrap();
    let base = Bundle::open(&path, &[]).unwrap();
    let next = bundle(&there.1, Some(&base));
    assert!(next.len() < CHUNK_BYTES_MAX, "{} bytes", next.len());
    assert_eq!(receive(&here.1, &next), id);
    assert_eq!(here.1.missing(&digests), digests[..1]);

    // It also holds if this node has neither form, and peers have only the uncompressed one.
    let last = node();
    let mut bring = |layer: Digest, _: Option<u64>, _: &mut dyn FnMut(LoadProgress)| {
        let list = here.1.chunks(&layer)?;
        let mut fetch = last.1.fetch(layer, None, None);
        let partial = fetch.open(layer, listed_bytes(&list), &list)?;
        for part in partial.lacking() {
            take(&here.1, &layer, &partial, part);
        }
        fetch.close(&partial).map(drop)
    };
    let received = last
        .1
        .receive(next.as_slice(), &[], &mut bring, &mut |_, _| {});
    assert_eq!(received.unwrap().images[0].id, id);
    assert_eq!(last.1.missing(&digests), digests[..1]);
}
