//! Tests of compressed layers that are transferred as their uncompressed content.

use super::chunked::{layer, node, random_bytes, start_fetch, transfer_part};
use crate::bundle::{Bundle, BundleOptions, Source, create};
use crate::testing::{LayoutBuilder, TarBuilder, gzip, layout, load};
use crate::{
    CHUNK_BYTES_MAX, Descriptor, Digest, Error, Kind, LoadProgress, Platform, Reference, Result,
    Store, listed_bytes,
};
use std::{fs, io::Read};

/// Returns an archive of `web:VERSION`, and its layer's blob digest and diff ID.
fn archive(version: u8) -> (Vec<u8>, [Digest; 2]) {
    let layer = layer(version);
    let compressed = gzip(&layer);
    let digests = [Digest::of(&compressed), Digest::of(&layer)];
    let mut layout = LayoutBuilder::default();
    let image = layout.image(&Platform::host().to_string(), &[(compressed, layer)]);
    layout.name(image, &format!("web:{version}"));
    (layout.tar(), digests)
}

/// Fetches a version as uncompressed chunks, as an update does. Returns the layer bytes
/// transferred.
fn update(local: &Store, peer: &Store, version: u8) -> usize {
    let name = format!("web:{version}");
    let target = peer.resolve(&name, None).unwrap().target.digest;
    let mut fetch = start_fetch(local, peer, &name, target);
    let (layer, size) = fetch.layers().unwrap()[0];
    let (content, _) = fetch.content(&layer, &[]).unwrap();
    let sample = peer.sample(&content).unwrap();
    assert_eq!(fetch.content(&layer, &sample), Some((content, size)));
    let list = peer.blake3_chunks(&content).unwrap();
    let partial = fetch.open(content, listed_bytes(&list), &list).unwrap();
    let parts = partial.lacking().into_iter();
    let transferred = parts.map(|part| transfer_part(peer, &content, &partial, part));
    let transferred = transferred.sum();
    assert!(fetch.close(&partial).unwrap());
    fetch.finish(&mut |_| {}).unwrap();
    transferred
}

#[test]
#[ignore = "needs root"]
fn a_small_change_in_a_compressed_layer_transfers_few_bytes() {
    let [local, peer, third] = [node(), node(), node()];
    let archives = [1, 2, 3].map(archive);
    for store in [&local.store, &third.store] {
        load(store, &archives[0].0).unwrap();
    }
    for (archive, _) in &archives {
        load(&peer.store, archive).unwrap();
    }
    for (version, (_, digests)) in (1..).zip(&archives).skip(1) {
        let transferred = update(&local.store, &peer.store, version);
        assert!(transferred <= 2 * CHUNK_BYTES_MAX, "{transferred} bytes");
        let name = format!("web:{version}");
        let [own, other] =
            [&local.store, &peer.store].map(|store| store.resolve(&name, None).unwrap());
        assert!(local.store.is_whole(&own));
        assert_eq!((own.id, own.manifest), (other.id, other.manifest));
        assert_eq!(own.repo_digests, other.repo_digests);
        assert_eq!(local.store.missing(digests), digests[..1]);
        assert!(peer.store.missing(digests).is_empty());
        // Peers that have the compressed layer must not count this node as another copy of it.
        let target = own.target.digest;
        assert!(peer.store.manifests().contains(&target));
        let advertised = local.store.manifests();
        assert!(advertised.contains(&own.id) && !advertised.contains(&target));
        // A peer that knows only the target digest can still find the image.
        assert!(advertised.contains(&crate::unpacked(&target)));
        let referenced = |document| crate::named_in(&local.store.document(document).unwrap());
        assert!(referenced(&target).contains(&own.id) && referenced(&target).contains(&digests[0]));
        assert!(referenced(&own.id).contains(&digests[1]));
        let substitute_ids = [&local.store, &peer.store].map(|store| store.id_instead(&target));
        assert_eq!(substitute_ids, [Some(own.id), None]);
    }
    // This node can serve the content to others.
    let transferred = update(&third.store, &local.store, 3);
    assert!(transferred <= 2 * CHUNK_BYTES_MAX, "{transferred} bytes");
}

#[test]
#[ignore = "needs root"]
fn reuses_chunks_from_a_layer_of_another_image() {
    let local = node();
    let peer = node();
    load(&local.store, &layout("plain:1", &[layer(1)]).tar()).unwrap();
    load(&peer.store, &archive(2).0).unwrap();
    let transferred = update(&local.store, &peer.store, 2);
    assert!(transferred <= 2 * CHUNK_BYTES_MAX, "{transferred} bytes");
}

#[test]
#[ignore = "needs root"]
fn a_layer_is_fetched_compressed_if_that_is_smaller_than_its_new_chunks() {
    let local = node();
    let peer = node();
    let shared = random_bytes(1, 1_500_000);
    let plain = TarBuilder::new().file("shared", &shared).finish();
    load(&local.store, &layout("plain:1", &[plain]).tar()).unwrap();
    // This text compresses to less than half its size.
    let bits = random_bytes(2, 8_000_000);
    let text: Vec<u8> = bits.iter().map(|byte| b'0' + byte % 2).collect();
    let layer = TarBuilder::new()
        .file("shared", shared)
        .file("text", text)
        .finish();
    let content = Digest::of(&layer);
    let mut image = LayoutBuilder::default();
    let desc = image.image(&Platform::host().to_string(), &[(gzip(&layer), layer)]);
    image.name(desc, "web:1");
    load(&peer.store, &image.tar()).unwrap();

    let target = peer.store.resolve("web:1", None).unwrap().target.digest;
    let mut fetch = start_fetch(&local.store, &peer.store, "web:1", target);
    let (compressed, _) = fetch.layers().unwrap()[0];
    let sample = peer.store.sample(&content).unwrap();
    assert_eq!(fetch.content(&compressed, &sample), Some((content, 0)));
}

#[test]
#[ignore = "needs root"]
fn a_layer_is_fetched_compressed_without_a_similar_local_layer() {
    let local = node();
    let peer = node();
    let (archive, [compressed, content]) = archive(1);
    load(&peer.store, &archive).unwrap();
    load(&peer.store, &layout("plain:1", &[layer(2)]).tar()).unwrap();
    let layers = ["web:1", "plain:1"].map(|name| {
        let target = peer.store.resolve(name, None).unwrap().target.digest;
        let mut fetch = start_fetch(&local.store, &peer.store, name, target);
        let (layer, _) = fetch.layers().unwrap()[0];
        (layer, fetch.content(&layer, &[]))
    });
    let plain = Digest::of(&layer(2));
    assert_eq!(layers, [(compressed, Some((content, 0))), (plain, None)]);
}

#[test]
#[ignore = "needs root"]
fn switching_between_compressed_and_plain_deletes_the_other_partial() {
    let local = node();
    let peer = node();
    let [(old, _), (new, [compressed, content])] = [1, 2].map(archive);
    load(&local.store, &old).unwrap();
    load(&peer.store, &new).unwrap();
    let target = peer.store.resolve("web:2", None).unwrap().target.digest;
    let mut fetch = start_fetch(&local.store, &peer.store, "web:2", target);
    let (layer, size) = fetch.layers().unwrap()[0];
    assert_eq!(layer, compressed);
    let partial_files = || {
        let partial_files = fs::read_dir(local.dir.path().join("blobs/partial")).unwrap();
        let mut names: Vec<_> = partial_files
            .map(|item| item.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    };
    let names = |item: Digest| [item.hex(), format!("{}.chunks", item.hex())];

    // The peer disappears before the uncompressed download completes.
    let list = peer.store.blake3_chunks(&content).unwrap();
    let partial = fetch.open(content, listed_bytes(&list), &list).unwrap();
    assert!(!partial.lacking().is_empty());
    assert_eq!(partial_files(), names(content));
    drop(partial);
    let list = peer.store.blake3_chunks(&compressed).unwrap();
    let partial = fetch.open(compressed, size, &list).unwrap();
    assert_eq!(partial_files(), names(compressed));
    drop(partial);

    // A partial compressed download remains when the layer is fetched uncompressed after all.
    drop(fetch);
    update(&local.store, &peer.store, 2);
    assert!(partial_files().is_empty());
}

#[test]
#[ignore = "needs root"]
fn uncompressed_content_is_evicted_if_there_is_no_space_to_unpack_it() {
    let local = node();
    let peer = node();
    let (archive, [compressed, content]) = archive(1);
    load(&peer.store, &archive).unwrap();
    let target = peer.store.resolve("web:1", None).unwrap().target.digest;
    let stats = rustix::fs::statvfs(local.dir.path()).unwrap();
    let all = (stats.f_blocks - stats.f_bfree + stats.f_bavail) * stats.f_frsize;

    let mut fetch = start_fetch(&local.store, &peer.store, "web:1", target);
    let (_, size) = fetch.layers().unwrap()[0];
    let list = peer.store.blake3_chunks(&compressed).unwrap();
    drop(fetch.open(compressed, size, &list).unwrap());
    // The content would fit but could not be unpacked, even after deleting the partial compressed
    // download.
    let size_max = stats.f_bavail * stats.f_frsize / 4 * 3;
    let error = fetch.open(content, size_max, &[]).err().unwrap();
    assert_eq!(error.kind, Kind::Conflict, "{error}");
    let partial_files = local
        .dir
        .path()
        .join("blobs/partial")
        .join(compressed.hex());
    assert!(!partial_files.exists());
    drop(fetch);

    // The content arrived in an earlier attempt, and the disk has filled up since.
    let blob_path = local.dir.path().join("blobs/sha256").join(content.hex());
    let file = fs::File::create(&blob_path).unwrap();
    file.set_len(all).unwrap();
    let inserted = local
        .store
        .inner
        .commit(|table, _| table.retry_blobs.insert(content));
    assert!(inserted.unwrap());
    let mut fetch = start_fetch(&local.store, &peer.store, "web:1", target);
    assert_eq!(fetch.layers().unwrap_err().kind, Kind::Conflict);
    assert!(!blob_path.exists());
    assert_eq!(fetch.layers().unwrap()[0].0, compressed);
}

#[test]
#[ignore = "needs root"]
fn an_image_fetched_uncompressed_can_be_resolved_saved_and_reloaded() {
    let mut local = node();
    let peer = node();
    let other = node();
    let [(old, _), (new, digests)] = [1, 2].map(archive);
    load(&local.store, &old).unwrap();
    load(&peer.store, &new).unwrap();
    update(&local.store, &peer.store, 2);
    local.store.remove("web:1", false, &[]).unwrap();
    drop(local.store);
    local.store = Store::open(local.dir.path()).unwrap();
    let image = local.store.resolve("web:2", None).unwrap();
    let pinned = format!("web@{}", image.target.digest);
    assert_eq!(local.store.resolve(&pinned, None).unwrap().id, image.id);
    assert!(
        local.store.layers(&image.id).unwrap()[0]
            .join("version")
            .exists()
    );

    let mut saved = Vec::new();
    local
        .store
        .save(&["web:2".into()], None, &mut saved)
        .unwrap();
    load(&other.store, &saved).unwrap();
    assert_eq!(other.store.resolve("web:2", None).unwrap().id, image.id);
    assert_eq!(other.store.missing(&digests), digests[..1]);

    // Once the compressed layer is loaded, the published manifest is used again.
    load(&local.store, &new).unwrap();
    assert!(local.store.missing(&digests).is_empty());
    let image = local.store.resolve("web:2", None).unwrap();
    assert_eq!(image.stored_manifest, image.manifest);
    assert!(local.store.manifests().contains(&image.target.digest));
    local.store.prune(true, &[], &|_| false).unwrap();
    assert_eq!(local.store.disk_usage().unwrap().blobs_size, 0);
}

/// An image source backed by a single node's store, without peers.
struct StoreSource<'a> {
    store: &'a Store,
}

impl Source for StoreSource<'_> {
    fn find(&self, name: &Reference) -> Result<Option<Descriptor>> {
        let found = self.store.distribution(&name.to_string())?;
        Ok(Some(found.descriptor))
    }

    fn open(&self, blob: &Digest) -> Result<Option<Box<dyn Read + '_>>> {
        let found = self.store.blob(blob).ok();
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
    let sources: [Box<dyn Source + '_>; 1] = [Box::new(StoreSource { store: from })];
    let recipe = BundleOptions {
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
    let not_found = || Error::not_found("nobody has it");
    let received = store.receive(bundle, &[], &mut |_, _, _| Err(not_found()), &mut |_, _| {});
    received.unwrap().images[0].id
}

#[test]
#[ignore = "needs root"]
fn bundles_accept_uncompressed_content_in_place_of_a_compressed_layer() {
    let local = node();
    let peer = node();
    let other = node();
    let [(old, _), (new, digests)] = [1, 2].map(archive);
    load(&local.store, &old).unwrap();
    load(&peer.store, &new).unwrap();
    update(&local.store, &peer.store, 2);
    let id = local.store.resolve("web:2", None).unwrap().id;
    assert_eq!(receive(&other.store, &bundle(&local.store, None)), id);
    assert_eq!(other.store.missing(&digests), digests[..1]);

    // This also holds for a bundle that omits the layer because its base has it.
    let path = other.dir.path().join("base.skep");
    fs::write(&path, bundle(&peer.store, None)).unwrap();
    let base = Bundle::open(&path, &[]).unwrap();
    let next = bundle(&peer.store, Some(&base));
    assert!(next.len() < CHUNK_BYTES_MAX, "{} bytes", next.len());
    assert_eq!(receive(&local.store, &next), id);
    assert_eq!(local.store.missing(&digests), digests[..1]);

    // It also holds if this node has neither form, and peers have only the uncompressed one.
    let last = node();
    let mut fetch_layer = |layer: Digest, _: Option<u64>, _: &mut dyn FnMut(LoadProgress)| {
        let list = local.store.blake3_chunks(&layer)?;
        let mut fetch = last.store.fetch(layer, None, None);
        let partial = fetch.open(layer, listed_bytes(&list), &list)?;
        for part in partial.lacking() {
            transfer_part(&local.store, &layer, &partial, part);
        }
        fetch.close(&partial).map(drop)
    };
    let received = last
        .store
        .receive(next.as_slice(), &[], &mut fetch_layer, &mut |_, _| {});
    assert_eq!(received.unwrap().images[0].id, id);
    assert_eq!(last.store.missing(&digests), digests[..1]);
}

#[test]
#[ignore = "needs root"]
fn an_image_fetched_uncompressed_keeps_its_digest_when_saved_as_stored() {
    let peer = node();
    let local = node();
    let restored = node();
    load(&peer.store, &archive(2).0).unwrap();
    load(&local.store, &archive(1).0).unwrap();
    update(&local.store, &peer.store, 2);
    let target = peer.store.target_of("web:2").unwrap();
    let mut saved = Vec::new();
    local
        .store
        .save_as_stored(&[target.to_string()], &mut saved)
        .unwrap();
    load(&restored.store, &saved).unwrap();
    assert_eq!(restored.store.target_of("web:2"), Some(target));
}
