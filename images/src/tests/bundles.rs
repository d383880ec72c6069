//! Tests of creating bundles from archives and loading them into a store, including interrupted and
//! invalid bundles.

use super::small_limits;
use crate::bundle::{
    Archive, Bundle, BundleOptions, PublicKey, Received, SecretKey, Source, create,
};
use crate::store::Lease;
use crate::testing::*;
use crate::{Descriptor, Digest, Error, InUse, Platform, Store};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, Read},
    path::{Path, PathBuf},
    sync::mpsc::{Receiver, Sender, channel},
    thread,
};

/// Made by `minisign -G -W`.
const SECRET_KEY: &str = "untrusted comment: minisign encrypted secret key\n\
    RWQAAEIyAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA1f43sQniOKIBCALWAtk55q+cDpjjBLcy38eoZcloywS+4LYSs+/PxTyVSJc2s0B9tt0bxiC3uRXK88PMbOQkxRDfjAAFbuTrAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=\n";
const PUBLIC_KEY: &str = "RWTV/jexCeI4ojyVSJc2s0B9tt0bxiC3uRXK88PMbOQkxRDfjAAFbuTr";
const STACK: &[u8] = b"services: {web: {image: 'web:1'}}\n";

struct Fixture {
    dir: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        Self {
            dir: tempfile::tempdir().unwrap(),
        }
    }

    fn store(&self, name: &str) -> Store {
        Store::open_with(&self.dir.path().join(name), small_limits()).unwrap()
    }

    fn write(&self, name: &str, bytes: &[u8]) -> PathBuf {
        let path = self.dir.path().join(name);
        fs::write(&path, bytes).unwrap();
        path
    }

    /// Writes an archive to a file and opens it as an image source.
    fn source(&self, archive: &[u8]) -> Box<dyn Source> {
        let name = format!("{}.tar", Digest::of(archive).short());
        Box::new(Archive::open(&self.write(&name, archive)).unwrap())
    }

    fn open(&self, bundle: &[u8], keys: &[PublicKey]) -> crate::Result<Bundle> {
        Bundle::open(&self.write("some.skep", bundle), keys)
    }

    /// Creates a bundle of `web:1` from `sources`, based on the bundle `base`.
    fn incremental_bundle(&self, base: &[u8], sources: &[Box<dyn Source>]) -> Vec<u8> {
        let base = Bundle::open(&self.write("base.skep", base), &[]).unwrap();
        let images = names(&["web:1"]);
        let spool = self.dir.path().join("spool");
        let mut next = recipe(&images, sources);
        next.base = Some(&base);
        next.spool = &spool;
        build_bundle(&next)
    }
}

fn recipe<'a>(images: &'a [String], sources: &'a [Box<dyn Source>]) -> BundleOptions<'a> {
    BundleOptions {
        stack: STACK,
        secrets: None,
        images,
        platforms: &[],
        sources,
        base: None,
        spool: Path::new(""),
        is_uncompressed: false,
        key: None,
        comment: "",
    }
}

fn build_bundle(recipe: &BundleOptions<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    create(recipe, &mut bytes, &mut |_, _| {}).unwrap();
    bytes
}

fn receive(store: &Store, from: impl Read, keys: &[PublicKey]) -> crate::Result<Received> {
    let not_found = || Error::not_found("nobody has it");
    store.receive(from, keys, &mut |_, _, _| Err(not_found()), &mut |_, _| {})
}

/// Copies a layer from another store as if from another node. Uses that store's size only if `size`
/// is `None`.
fn copy_layer(from: &Store, to: &Store, layer: Digest, size: Option<u64>) -> crate::Result<()> {
    let offer = from.offer(&layer);
    let offer = offer.ok_or_else(|| Error::not_found("nobody has it"))?;
    let list = from.blake3_chunks(&layer)?;
    let mut fetch = to.fetch(layer, None, None);
    let partial = fetch.open(layer, size.unwrap_or(crate::listed_bytes(&list)), &list)?;
    for part in partial.lacking() {
        let mut bytes = Vec::new();
        for (offset, length) in partial.wanted(part) {
            let mut range = vec![0; length as usize];
            offer.read(part, offset, &mut range)?;
            bytes.extend(range);
        }
        assert!(partial.keep(part, &bytes)?);
    }
    assert!(fetch.close(&partial)?);
    Ok(())
}

fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn layer(name: &str, bytes: usize) -> Vec<u8> {
    TarBuilder::new().file(name, vec![b'x'; bytes]).finish()
}

/// Returns an archive of two images that share a layer.
fn two_images() -> Vec<u8> {
    let mut layout = layout("web:1", &[hello_layer(), layer("web", 10_000)]);
    let other = layout.image(
        &Platform::host().to_string(),
        &uncompressed_layers(&[hello_layer(), layer("db", 20_000)]),
    );
    layout.name(other, "db:1");
    layout.tar()
}

#[test]
#[ignore = "needs root"]
fn a_bundle_contains_its_images_and_each_layer_once() {
    let fixture = Fixture::new();
    let images = names(&["web:1", "db:1"]);
    let sources = [fixture.source(&two_images())];
    let bytes = build_bundle(&recipe(&images, &sources));
    assert_eq!(
        bytes,
        build_bundle(&recipe(&images, &sources)),
        "bundle creation is not deterministic"
    );

    let bundle = fixture.open(&bytes, &[]).unwrap();
    assert_eq!(bundle.stack().unwrap(), STACK);
    assert_eq!(bundle.layers().len(), 3);
    let listed = bundle.images().unwrap();
    assert_eq!(listed[0].name.as_deref(), Some("web:1"));
    assert_eq!(listed[0].platform, Platform::host());
    bundle.verify(&mut |_| {}).unwrap();

    let store = fixture.store("a");
    let received = receive(&store, bytes.as_slice(), &[]).unwrap();
    assert_eq!(received.images.len(), 2);
    let web = store.resolve("web:1", None).unwrap();
    assert_eq!(web.id, listed[0].id);
    assert!(store.layers(&web.id).unwrap()[1].join("web").exists());
    // Layers that the node already has can be omitted.
    assert!(store.missing(&bundle.layers()).is_empty());
    let all = bundle.layers().into_iter().collect();
    let (rest, size) = bundle.without(&all, &BTreeMap::new());
    assert!(size < 20_000);
    assert_eq!(receive(&store, rest, &[]).unwrap().new_bytes, 0);
    // A store without those layers rejects the same stream.
    let (rest, _) = bundle.without(&all, &BTreeMap::new());
    let error = receive(&fixture.store("b"), rest, &[]).unwrap_err();
    assert!(error.message.contains("lacks layer"), "{error}");
    // A bundle is also a valid archive for `load` and other tools.
    assert_eq!(load(&fixture.store("c"), &bytes).unwrap().len(), 2);
}

#[test]
#[ignore = "needs root"]
fn merges_platforms_from_several_sources_and_filters_them() {
    let fixture = Fixture::new();
    let source_for = |platform: &str, content: &str| {
        let mut layout = LayoutBuilder::default();
        let image = layout.image(platform, &uncompressed_layers(&[layer(content, 10)]));
        layout.name(image, "web:1");
        fixture.source(&layout.tar())
    };
    let images = names(&["web:1"]);
    let sources = [
        source_for("linux/amd64", "a"),
        source_for("linux/arm64", "b"),
        source_for("linux/arm/v7", "c"),
    ];
    let listed = |platforms: &[Platform]| -> crate::Result<Vec<String>> {
        let mut recipe = recipe(&images, &sources);
        recipe.platforms = platforms;
        let mut bytes = Vec::new();
        create(&recipe, &mut bytes, &mut |_, _| {})?;
        let store = fixture.store(&Digest::of(&bytes).short());
        receive(&store, bytes.as_slice(), &[]).unwrap();
        let stored_platforms = store.distribution("web:1").unwrap().platforms;
        Ok(stored_platforms.iter().map(Platform::to_string).collect())
    };
    let arm: Platform = "linux/arm64".parse().unwrap();
    assert_eq!(listed(&[]).unwrap().len(), 3);
    assert_eq!(listed(&[arm]).unwrap(), ["linux/arm64"]);
    let arm_platforms = ["linux/arm64", "linux/arm/v7"].map(|text| text.parse().unwrap());
    assert_eq!(
        listed(&arm_platforms).unwrap(),
        ["linux/arm64", "linux/arm/v7"]
    );
    let error = listed(&["linux/riscv64".parse().unwrap()]).unwrap_err();
    assert!(
        error
            .message
            .contains("no image for platform linux/riscv64"),
        "{error}"
    );
}

#[test]
#[ignore = "needs root"]
fn an_incremental_bundle_omits_the_layers_of_its_base() {
    let fixture = Fixture::new();
    let images = names(&["web:1"]);
    let sources = [fixture.source(&layout("web:1", &[hello_layer(), layer("v1", 50_000)]).tar())];
    let old = build_bundle(&recipe(&images, &sources));
    let old_bundle = Bundle::open(&fixture.write("old.skep", &old), &[]).unwrap();
    let sources = [fixture.source(
        &layout(
            "web:1",
            &[hello_layer(), layer("v1", 50_000), layer("v2", 10)],
        )
        .tar(),
    )];
    let new = fixture.incremental_bundle(&old, &sources);
    assert!(new.len() < 20_000);
    let new_bundle = fixture.open(&new, &[]).unwrap();
    assert_eq!(
        new_bundle.base().unwrap(),
        Some(old_bundle.digest().unwrap())
    );
    assert_eq!(
        (new_bundle.layers().len(), new_bundle.left_out().len()),
        (1, 2)
    );

    let store = fixture.store("a");
    let error = receive(&store, new.as_slice(), &[]).unwrap_err();
    assert!(
        error.message.contains("deploy that one here first"),
        "{error}"
    );
    receive(&store, old.as_slice(), &[]).unwrap();
    // On a full disk, evicting the unused image must not remove layers that the bundle needs.
    let unused = store.resolve("web:1", None).unwrap().target.digest;
    store.came_by_itself(&unused).unwrap();
    store.keep_below(0, Box::new(InUse::default), Box::new(|_| false));
    receive(&store, new.as_slice(), &[]).unwrap();
    let image = store.resolve("web:1", None).unwrap();
    assert!(store.layers(&image.id).unwrap()[2].join("v2").exists());
}

#[test]
#[ignore = "needs root"]
fn receive_reports_images_that_no_user_had_loaded_before() {
    let fixture = Fixture::new();
    let store = fixture.store("a");
    let own = layout("db:1", &[hello_layer(), layer("db", 20_000)]);
    load(&store, &own.tar()).unwrap();
    let images = names(&["web:1", "db:1"]);
    let sources = [fixture.source(&two_images())];
    let bundle = build_bundle(&recipe(&images, &sources));
    let web = |store: &Store| store.resolve("web:1", None).unwrap().target.digest;
    let new = receive(&store, bundle.as_slice(), &[]).unwrap().new_images;
    assert_eq!(new, [web(&store)]);
    // An image that has been made evictable counts as new again.
    store.came_by_itself(&new[0]).unwrap();
    let new = receive(&store, bundle.as_slice(), &[]).unwrap().new_images;
    assert_eq!(new, [web(&store)]);
}

/// Returns a tar of pseudo-random files that share no content.
fn random_files(files: std::ops::Range<u32>) -> TarBuilder {
    files.fold(TarBuilder::new(), |tar, number| {
        let block =
            |block: u32| *Digest::of(&[number, block].map(u32::to_be_bytes).concat()).bytes();
        let content: Vec<u8> = (0..200).flat_map(block).collect();
        tar.file(&format!("file{number}"), content)
    })
}

#[test]
#[ignore = "needs root"]
fn a_slightly_changed_layer_is_sent_as_a_delta() {
    let fixture = Fixture::new();
    let images = names(&["web:1"]);
    let old = random_files(0..100).finish();
    // Add a file at the start, add one in the middle, and remove one.
    let mut new = TarBuilder::new().file("line", "one line more");
    for part in [
        random_files(0..40),
        TarBuilder::new().file("new", "x"),
        random_files(41..100),
    ] {
        new.bytes.extend(part.bytes);
    }
    let new = new.finish();
    let source_for = |layer: &[u8]| [fixture.source(&layout("web:1", &[layer.to_vec()]).tar())];
    let old_sources = source_for(&old);
    let new_sources = source_for(&new);
    let first = build_bundle(&recipe(&images, &old_sources));
    let second = fixture.incremental_bundle(&first, &new_sources);
    assert!(
        second.len() < new.len() / 5,
        "{} of {}",
        second.len(),
        new.len()
    );

    let store = fixture.store("a");
    let error = receive(&store, second.as_slice(), &[]).unwrap_err();
    assert!(
        error.message.contains("deploy that one here first"),
        "{error}"
    );
    receive(&store, first.as_slice(), &[]).unwrap();
    receive(&store, second.as_slice(), &[]).unwrap();
    let image = store.resolve("web:1", None).unwrap();
    let layer = &store.layers(&image.id).unwrap()[0];
    assert!(layer.join("new").exists() && !layer.join("file40").exists());
    // The store now has the complete new layer.
    assert!(store.missing(&[Digest::of(&new)]).is_empty());
    receive(&store, second.as_slice(), &[]).unwrap();

    // A delta whose output has the wrong digest is rejected.
    let bad = map_deltas(&second, |new| {
        replace_bytes(&new, b"line more", b"line less")
    });
    let other = fixture.store("b");
    receive(&other, first.as_slice(), &[]).unwrap();
    let error = receive(&other, bad.as_slice(), &[]).unwrap_err();
    assert!(
        error.message.contains("its content has the digest"),
        "{error}"
    );
    assert_eq!(other.missing(&[Digest::of(&new)]).len(), 1);
    // A delta corrupted on a USB stick is detected without a node.
    let mut corrupted = second;
    let last = corrupted.iter().rposition(|byte| *byte != 0).unwrap();
    corrupted[last - 100] ^= 1;
    assert!(
        fixture
            .open(&corrupted, &[])
            .unwrap()
            .verify(&mut |_| {})
            .is_err()
    );
}

/// Returns the bundle with `change` applied to each decompressed delta.
fn map_deltas(bundle: &[u8], change: impl Fn(Vec<u8>) -> Vec<u8>) -> Vec<u8> {
    let mut other = TarBuilder::new();
    for entry in tar::Archive::new(bundle).entries().unwrap() {
        let entry = entry.unwrap();
        let mut body = Vec::new();
        let name = entry.path().unwrap().display().to_string();
        crate::decompress(entry)
            .unwrap()
            .read_to_end(&mut body)
            .unwrap();
        if name.starts_with("differences/") {
            body = gzip(&change(body));
        }
        other = other.file(&name, body);
    }
    other.finish()
}

/// Returns an archive of `web:1` with compressed layers, as a registry has them. One file contains
/// `version`.
fn compressed_archive(platform: &str, compress: fn(&[u8]) -> Vec<u8>, version: &str) -> Vec<u8> {
    let mut changed = TarBuilder::new().file("version", version);
    changed.bytes.extend(random_files(0..100).bytes);
    let layers = [hello_layer(), changed.finish()].map(|layer| (compress(&layer), layer));
    let mut layout = LayoutBuilder::default();
    let image = layout.image(platform, &layers);
    layout.name(image, "web:1");
    layout.tar()
}

#[test]
#[ignore = "needs root"]
fn compressed_layers_are_sent_as_deltas_and_images_keep_their_digests() {
    // Include a second platform, whose layers are not unpacked.
    let host = Platform::host().to_string();
    let sources = |fixture: &Fixture, compress, version| {
        [host.as_str(), "linux/s390x"]
            .map(|item| compressed_archive(item, compress, &format!("{version} {item}")))
            .map(|archive| fixture.source(&archive))
    };
    for compress in [gzip, zstd] {
        let fixture = Fixture::new();
        let images = names(&["web:1"]);
        let store = fixture.store("a");
        let first = build_bundle(&recipe(&images, &sources(&fixture, compress, 1)));
        let second = fixture.incremental_bundle(&first, &sources(&fixture, compress, 2));
        let available = [3, 2].map(|version| sources(&fixture, compress, version));
        let available: Vec<_> = available.into_iter().flatten().collect();
        let third = fixture.incremental_bundle(&second, &available);
        receive(&store, first.as_slice(), &[]).unwrap();
        for (version, bundle) in [(2, &second), (3, &third), (3, &third)] {
            assert!(bundle.len() < first.len() / 10, "{} bytes", bundle.len());
            fixture
                .open(bundle, &[])
                .unwrap()
                .verify(&mut |_| {})
                .unwrap();
            receive(&store, bundle.as_slice(), &[]).unwrap();
            // A repeated deployment would send none of these layers.
            let kept = fixture.open(bundle, &[]).unwrap().kept_as();
            let kept: Vec<Digest> = kept.into_values().collect();
            assert_eq!((kept.len(), store.missing(&kept).len()), (2, 0));
            let full = fixture.store(&format!("whole{version}"));
            let bundle = build_bundle(&recipe(&images, &sources(&fixture, compress, version)));
            receive(&full, bundle.as_slice(), &[]).unwrap();
            let [image, expected] =
                [&store, &full].map(|item| item.resolve("web:1", None).unwrap());
            assert_eq!((image.id, &image.target), (expected.id, &expected.target));
            let file = store.layers(&image.id).unwrap()[1].join("version");
            let contents = fs::read_to_string(file).unwrap();
            assert_eq!(contents, format!("{version} {host}"));
            assert_eq!(store.distribution("web:1").unwrap().platforms.len(), 2);
        }
    }
}

#[test]
#[ignore = "needs root"]
fn a_base_layer_is_fetched_from_a_peer_compressed_or_uncompressed() {
    let fixture = Fixture::new();
    let host = Platform::host().to_string();
    let source = |version| fixture.source(&compressed_archive(&host, gzip, version));
    let first = build_bundle(&recipe(&names(&["web:1"]), &[source("1")]));
    let second = fixture.incremental_bundle(&first, &[source("2")]);
    let third = fixture.incremental_bundle(&second, &[source("3"), source("2")]);
    let peer = fixture.store("there");
    // The peer has the first layer compressed, and the second only uncompressed.
    for (base, next, version) in [(&first, &second, "2"), (&second, &third, "3")] {
        receive(&peer, base.as_slice(), &[]).unwrap();
        let local = fixture.store(version);
        let mut fetch = |layer, size, _: &mut dyn FnMut(_)| copy_layer(&peer, &local, layer, size);
        let received = local.receive(next.as_slice(), &[], &mut fetch, &mut |_, _| {});
        let file = local.layers(&received.unwrap().images[0].id).unwrap()[1].join("version");
        assert_eq!(fs::read_to_string(file).unwrap(), version);
    }
}

#[test]
#[ignore = "needs root"]
fn missing_base_layers_are_fetched_from_a_peer() {
    let fixture = Fixture::new();
    let images = names(&["web:1"]);
    let old = random_files(0..100);
    let new = random_files(0..100).file("new", "x");
    let old = old.finish();
    let new = new.finish();
    let source_for =
        |layer: &[u8]| [fixture.source(&layout("web:1", &[hello_layer(), layer.to_vec()]).tar())];
    let old_sources = source_for(&old);
    let new_sources = source_for(&new);
    let first = build_bundle(&recipe(&images, &old_sources));
    let second = fixture.incremental_bundle(&first, &new_sources);
    assert!(second.len() < new.len() / 5);

    let peer = fixture.store("there");
    let local = fixture.store("here");
    let deploy = || {
        local.receive(
            second.as_slice(),
            &[],
            &mut |layer, size, _| copy_layer(&peer, &local, layer, size),
            &mut |_, _| {},
        )
    };
    let error = deploy().unwrap_err().message;
    let expected = "deploy that one here first (nobody has it)";
    assert!(error.contains(expected), "{error}");
    receive(&peer, first.as_slice(), &[]).unwrap();
    deploy().unwrap();
    let image = local.resolve("web:1", None).unwrap();
    assert!(local.layers(&image.id).unwrap()[1].join("new").exists());
    // The old layer was needed only to rebuild the new one.
    assert_eq!(local.missing(&[Digest::of(&old)]).len(), 1);
}

#[test]
fn received_layers_are_kept_when_a_base_layer_is_unavailable() {
    let fixture = Fixture::new();
    let images = names(&["web:1"]);
    let old = random_files(0..100);
    let new = random_files(0..100).file("new", "x");
    let fresh = random_files(100..200).finish();
    let source_for = |layers: &[Vec<u8>]| [fixture.source(&layout("web:1", layers).tar())];
    let old = source_for(&[old.finish()]);
    let new = source_for(&[fresh.clone(), new.finish()]);
    let first = build_bundle(&recipe(&images, &old));
    let second = fixture.incremental_bundle(&first, &new);

    let store = fixture.store("a");
    let error = receive(&store, second.as_slice(), &[]).unwrap_err();
    assert!(error.message.contains("nobody has it"), "{error}");
    assert!(store.missing(&[Digest::of(&fresh)]).is_empty());
}

#[test]
#[ignore = "needs root"]
fn a_third_bundle_is_also_small_if_a_source_has_the_previous_image() {
    let fixture = Fixture::new();
    let images = names(&["web:1"]);
    let source = |version: &str| {
        let layer = random_files(0..100).file("version", version).finish();
        fixture.source(&layout("web:1", &[layer]).tar())
    };
    let first = build_bundle(&recipe(&images, &[source("1")]));
    let second = fixture.incremental_bundle(&first, &[source("2")]);
    // The first source's image takes precedence.
    let third = fixture.incremental_bundle(&second, &[source("3"), source("2")]);
    for small in [&second, &third] {
        assert!(small.len() < first.len() / 5, "{} bytes", small.len());
    }
    let store = fixture.store("a");
    for (bundle, version) in [(first, "1"), (second, "2"), (third, "3")] {
        receive(&store, bundle.as_slice(), &[]).unwrap();
        let image = store.resolve("web:1", None).unwrap();
        let file = store.layers(&image.id).unwrap()[0].join("version");
        assert_eq!(fs::read_to_string(file).unwrap(), version);
    }
}

#[test]
#[ignore = "needs root"]
fn layers_converted_to_uncompressed_are_also_sent_as_deltas() {
    let fixture = Fixture::new();
    let images = names(&["web:1"]);
    let archive = |version: &str| compressed_archive(&Platform::host().to_string(), gzip, version);
    let new_archive = archive("2");
    let old = [fixture.source(&archive("1"))];
    let new = [fixture.source(&new_archive)];
    let mut first = recipe(&images, &old);
    first.is_uncompressed = true;
    let first = build_bundle(&first);
    // Bundles based on it inherit the setting.
    let second = fixture.incremental_bundle(&first, &new);
    let third = fixture.incremental_bundle(&second, &new);
    assert!(second.len() < first.len() / 5, "{} bytes", second.len());
    assert!(fixture.open(&third, &[]).unwrap().layers().is_empty());

    let store = fixture.store("a");
    let received = [first, second, third].map(|bundle| {
        receive(&store, bundle.as_slice(), &[]).unwrap();
        let image = store.resolve("web:1", None).unwrap();
        (image.id, image.target.digest)
    });
    assert_eq!(
        received[1], received[2],
        "an unchanged image must keep its digests"
    );
    // The image ID is unchanged, and an image pinned by digest keeps its compressed layers.
    let other = fixture.store("b");
    load(&other, &new_archive).unwrap();
    let image = other.resolve("web:1", None).unwrap();
    assert_eq!(image.id, received[1].0);
    let pinned = [format!("web@{}", image.target.digest)];
    let mut full = recipe(&pinned, &new);
    full.is_uncompressed = true;
    let full = fixture.open(&build_bundle(&full), &[]).unwrap();
    assert!(full.layers().contains(&Digest::of(&gzip(&hello_layer()))));
}

#[test]
#[ignore = "needs root"]
fn layers_received_before_an_interruption_are_not_sent_again() {
    let fixture = Fixture::new();
    let images = names(&["web:1", "db:1"]);
    let sources = [fixture.source(&two_images())];
    let bytes = build_bundle(&recipe(&images, &sources));
    let bundle = fixture.open(&bytes, &[]).unwrap();
    {
        let store = fixture.store("a");
        // Truncate the last layer.
        let cut = &bytes[..bytes.len() - 5_000];
        assert!(receive(&store, cut, &[]).is_err());
        assert_eq!(store.count(), 0);
        assert_eq!(store.missing(&bundle.layers()).len(), 1);
    }
    // The received layers also survive a restart.
    let store = fixture.store("a");
    let missing = store.missing(&bundle.layers());
    assert_eq!(missing.len(), 1);
    let present: BTreeSet<Digest> = bundle.layers().into_iter().collect();
    let present = present
        .into_iter()
        .filter(|layer| !missing.contains(layer))
        .collect();
    let received = receive(&store, bundle.without(&present, &BTreeMap::new()).0, &[]).unwrap();
    assert_eq!((received.images.len(), store.count()), (2, 2));
    // Pruning frees the space of an abandoned transfer.
    store.prune(true, &[], &|_| false).unwrap();
    assert!(receive(&store, &bytes[..bytes.len() - 5_000], &[]).is_err());
    store.prune(true, &[], &|_| false).unwrap();
    assert_eq!(store.missing(&bundle.layers()).len(), 3);
}

#[test]
#[ignore = "needs root"]
fn an_interrupted_layer_resumes_at_its_last_offset() {
    let fixture = Fixture::new();
    let images = names(&["web:1"]);
    let big = random_files(0..100).finish();
    let sources = [fixture.source(&layout("web:1", &[hello_layer(), big.clone()]).tar())];
    let bytes = build_bundle(&recipe(&images, &sources));
    let bundle = fixture.open(&bytes, &[]).unwrap();
    let digest = Digest::of(&big);
    let cut = &bytes[..bytes.len() - 100_000];
    assert!(receive(&fixture.store("a"), cut, &[]).is_err());
    let store = fixture.store("a");
    let received_bytes = store.begun(&digest);
    assert!(
        received_bytes > big.len() as u64 - 110_000,
        "{received_bytes} bytes"
    );
    let present = BTreeSet::from([Digest::of(&hello_layer())]);
    let rest = |received_bytes: u64| {
        let (mut rest, size) =
            bundle.without(&present, &BTreeMap::from([(digest, received_bytes)]));
        let mut bytes = Vec::new();
        rest.read_to_end(&mut bytes).unwrap();
        assert_eq!(bytes.len() as u64, size);
        bytes
    };
    assert!(rest(received_bytes).len() < 120_000);
    // A partial layer is valid only in a stream, not in a file.
    let other = fixture.write("rest.skep", &rest(received_bytes));
    let error = Bundle::open(&other, &[]).err().unwrap();
    assert!(error.message.contains("whole layers only"), "{error}");
    // Interrupt again, then corrupt one stored byte. Only this layer is lost.
    assert!(receive(&store, &rest(received_bytes)[..60_000], &[]).is_err());
    let more = store.begun(&digest);
    assert!(more > received_bytes, "{more} bytes after {received_bytes}");
    let path = fixture.dir.path().join("a/blobs/arriving");
    let path = path.join(digest.hex());
    let mut corrupted = fs::read(&path).unwrap();
    corrupted[5_000] ^= 1;
    fs::write(&path, corrupted).unwrap();
    let error = receive(&store, rest(more).as_slice(), &[]).unwrap_err();
    assert!(error.message.contains("send it again"), "{error}");
    assert_eq!(store.begun(&digest), 0);
    assert_eq!(store.missing(&bundle.layers()), [digest]);
    // Resuming also fails if the partial file is gone.
    assert!(receive(&store, rest(more).as_slice(), &[]).is_err());
    let mut kept = crate::staging::Appender::open(&path, 0).unwrap();
    kept.append(&big[..more as usize]).unwrap();
    let received = receive(&store, rest(more).as_slice(), &[]).unwrap();
    assert!(received.new_bytes < 100_000);
    assert_eq!((received.images.len(), store.begun(&digest)), (1, 0));
}

/// Simulates a stalled connection. It signals when it is read, then blocks and fails once the test
/// drops the other channel's sender.
struct StalledReader {
    stalled: Sender<()>,
    resume: Receiver<()>,
}

impl Read for StalledReader {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        let _ = self.stalled.send(());
        let _ = self.resume.recv();
        Err(io::ErrorKind::TimedOut.into())
    }
}

#[test]
#[ignore = "needs root"]
fn a_stalled_upload_does_not_block_a_pull_and_is_cleaned_up_later() {
    let fixture = Fixture::new();
    let images = names(&["web:1"]);
    let big = random_files(0..100).finish();
    let sources = [fixture.source(&layout("web:1", &[hello_layer(), big.clone()]).tar())];
    let bytes = build_bundle(&recipe(&images, &sources));
    let digest = Digest::of(&big);
    let store = &fixture.store("a");
    let (stalled_tx, stalled_rx) = channel();
    let (release_tx, release_rx) = channel();
    thread::scope(|scope| {
        let from = bytes[..bytes.len() - 100_000].chain(StalledReader {
            stalled: stalled_tx,
            resume: release_rx,
        });
        let slow = scope.spawn(move || receive(store, from, &[]).is_err());
        stalled_rx.recv().unwrap();
        let mut lease = Lease::new(&store.inner);
        let desc = Descriptor::new("", digest, big.len() as u64);
        let mut open = |from: u64| {
            let rest = big[usize::try_from(from).unwrap()..].to_vec();
            Ok(Box::new(io::Cursor::new(rest)) as Box<dyn Read>)
        };
        assert!(lease.download(&desc, &mut open, &mut |_| Ok(())).unwrap());
        drop(release_tx);
        assert!(slow.join().unwrap());
    });
    assert!(store.begun(&digest) > 0);
    let sources = [fixture.source(&two_images())];
    receive(
        store,
        build_bundle(&recipe(&images, &sources)).as_slice(),
        &[],
    )
    .unwrap();
    assert_eq!(store.begun(&digest), 0);
}

#[test]
#[ignore = "needs root"]
fn a_retry_resumes_while_the_previous_attempt_is_still_stalled() {
    let fixture = Fixture::new();
    let images = names(&["web:1"]);
    let big = random_files(0..100).finish();
    let sources = [fixture.source(&layout("web:1", &[hello_layer(), big.clone()]).tar())];
    let bytes = build_bundle(&recipe(&images, &sources));
    let bundle = fixture.open(&bytes, &[]).unwrap();
    let digest = Digest::of(&big);
    let store = &fixture.store("a");
    let (stalled_tx, stalled_rx) = channel();
    let (release_tx, release_rx) = channel();
    thread::scope(|scope| {
        let from = bytes[..bytes.len() - 100_000].chain(StalledReader {
            stalled: stalled_tx,
            resume: release_rx,
        });
        let lost = scope.spawn(move || receive(store, from, &[]).is_err());
        stalled_rx.recv().unwrap();
        let received_bytes = BTreeMap::from([(digest, store.begun(&digest))]);
        let (rest, size) = bundle.without(&BTreeSet::new(), &received_bytes);
        assert!(size < 120_000, "{size} bytes");
        let next = scope.spawn(move || receive(store, rest, &[]));
        drop(release_tx);
        assert!(lost.join().unwrap());
        assert_eq!(next.join().unwrap().unwrap().images.len(), 1);
    });
}

/// Replaces the first occurrence of `old` with `new`.
fn replace_bytes(bytes: &[u8], old: &[u8], new: &[u8]) -> Vec<u8> {
    assert_eq!(old.len(), new.len());
    let offset = bytes
        .windows(old.len())
        .position(|part| part == old)
        .unwrap();
    let mut bytes = bytes.to_vec();
    bytes[offset..offset + new.len()].copy_from_slice(new);
    bytes
}

/// Returns invalid bundles, each with part of the expected error message.
fn invalid_bundles(
    fixture: &Fixture,
    signed: &[u8],
    unsigned: &[u8],
) -> Vec<(Vec<u8>, &'static str)> {
    let unreferenced =
        TarBuilder::new().file(&format!("blobs/sha256/{}", Digest::of(b"x").hex()), "x");
    let release_tx = signed.len() - 1024;
    let mut with_extra_blob = signed[..release_tx].to_vec();
    with_extra_blob.extend(unreferenced.clone().finish());
    let mut duplicated = signed[..release_tx].to_vec();
    let bundle = fixture.open(signed, &[]).unwrap();
    let last = layer("db", 20_000);
    assert!(bundle.layers().contains(&Digest::of(&last)));
    let name = format!("blobs/sha256/{}", Digest::of(&last).hex());
    duplicated.extend(TarBuilder::new().file(&name, &last).finish());
    let symlink = TarBuilder::new()
        .symlink("index.json", "/etc/passwd")
        .finish();
    vec![
        (unsigned.to_vec(), "not signed"),
        (
            replace_bytes(signed, b"web:1", b"web:2"),
            "changed after it was signed",
        ),
        (
            replace_bytes(signed, b"xxxxxxxxxx", b"xxxxyxxxxx"),
            "its content has the digest",
        ),
        (
            replace_bytes(signed, b"services", b"Services"),
            "its content has the digest",
        ),
        (signed[..signed.len() / 2].to_vec(), "EOF"),
        (signed[..700].to_vec(), "EOF"),
        (
            with_extra_blob,
            "no earlier entry of the bundle references it",
        ),
        (duplicated, "has it twice"),
        (unreferenced.finish(), "does not begin with an index.json"),
        // An image archive, which is meant for `load`.
        (
            TarBuilder::new().file("manifest.json", "[]").finish(),
            "not a bundle",
        ),
        (symlink, "files only"),
        (two_images(), "not signed"),
        (b"no bundle".repeat(200), "not a tar archive"),
        (Vec::new(), "not a bundle"),
    ]
}

#[test]
#[ignore = "needs root"]
fn rejects_invalid_bundles_with_specific_errors_and_leaves_no_files() {
    let fixture = Fixture::new();
    let images = names(&["web:1", "db:1"]);
    let sources = [fixture.source(&two_images())];
    let key = SecretKey::parse(SECRET_KEY, &mut || panic!("it has no password")).unwrap();
    let unsigned = build_bundle(&recipe(&images, &sources));
    let mut recipe = recipe(&images, &sources);
    recipe.key = Some(&key);
    recipe.comment = "for a test";
    let signed = build_bundle(&recipe);
    let keys: Vec<PublicKey> = vec![PUBLIC_KEY.parse().unwrap()];

    let store = fixture.store("a");
    let list_files = |dir: &Path| -> Vec<String> {
        let all = list_paths(dir).into_iter();
        all.filter(|path| !path.contains("table.json")).collect()
    };
    let data = fixture.dir.path().join("a");
    fs::create_dir_all(data.join("blobs/arriving")).unwrap();
    let before = list_files(&data);
    for (bytes, expected) in invalid_bundles(&fixture, &signed, &unsigned) {
        let assert_error = |error: Option<Error>| {
            let error =
                error.unwrap_or_else(|| panic!("accepted, but expected the error: {expected}"));
            assert!(
                error.message.contains(expected),
                "{error}: not {expected:?}"
            );
        };
        assert_error(receive(&store, bytes.as_slice(), &keys).err());
        // Data from a truncated bundle may be kept until a prune.
        store.prune(true, &[], &|_| false).unwrap();
        assert_eq!(list_files(&data), before, "after {expected:?}");
        // Opening the bundle as a file gives the same error.
        let opened = fixture.open(&bytes, &keys);
        assert_error(opened.and_then(|bundle| bundle.verify(&mut |_| {})).err());
    }
    receive(&store, signed.as_slice(), &keys).unwrap();
    let other = "RWQf6LRCGA9i53mlYecO4IzT51TGPpvWucNSCh1CBM0QTaLn73Y7GFO3";
    let error = receive(&store, signed.as_slice(), &[other.parse().unwrap()]).unwrap_err();
    assert!(error.message.contains("may sign here"), "{error}");
}

#[test]
fn keys_and_signatures_match_minisign() {
    let key = SecretKey::parse(SECRET_KEY, &mut || panic!("it has no password")).unwrap();
    assert_eq!(key.public().to_string(), PUBLIC_KEY);
    assert_eq!(key.public().id(), "A238E209B137FED5");
    let file = format!("untrusted comment: minisign public key\n{PUBLIC_KEY}\n");
    assert_eq!(file.parse::<PublicKey>().unwrap(), key.public());
    // Ed25519 is deterministic, so this must equal minisign's own signature of "hello".
    let theirs = "RUTV/jexCeI4opyOXumjwsXbif7qZhxXt5zcre4mu6zLnzQYJj2o+KlspAOdAIviioDq9Y6LV51t915N9gtuw18urTdrQkPA7AQ=\n\
        trusted comment: a comment\n\
        Cmt1EYxfn/ht/eakDg1AXFB0JBu2wTYY4EKox+hLHyuJPrmiyhSdNi+S2vhsE/0mDPzFtAs3AZuiqI8dcaxnCA==\n";
    let ours = key.sign(b"hello", "a comment");
    assert_eq!(ours.split_once('\n').unwrap().1, theirs);
    for text in ["", "x", SECRET_KEY, "RWTV"] {
        assert!(text.parse::<PublicKey>().is_err(), "{text}");
    }
}

#[test]
fn an_encrypted_key_opens_only_with_its_password() {
    // Made by `minisign -G` with a low memory limit.
    let encrypted = "RWRTY0IyljJumj+ZpXqWGTp/t6S5cCz271NfppLmUyqM2AVQenUAAAgAAAAAAAAAAAEAAAAAtDTxb8WLMr7/DalgBaJJAe7pjfvahNcOpZqM0BS2FZWdFM3jzzFBRyRBeKEyL6E1bN/QVys1tkLG3kt0qhsNOrOdqiRwcFkIddGWPmH27M4kSp0AIfeRaY9E0lJt5Xj/GARje66rm4s=";
    let open = |text: &str, password: &str| {
        let key = SecretKey::parse(text, &mut || Ok(password.to_owned()));
        key.map_or_else(|error| error.message, |key| key.public().to_string())
    };
    let public = "RWTAofQ0m14dANn5IVayNWspG9W3w/CkVzzGFGGr6fEBYefV23jqFYhi";
    assert_eq!(open(encrypted, "sesame"), public);
    assert_eq!(open(encrypted, "barley"), "secret key: wrong password");
    let too_costly = encrypted.replace("AAgAAAAAAAAA", "AAgAAAEAAAAA");
    assert_eq!(open(&too_costly, "sesame"), "not a minisign secret key");
}

#[test]
fn reports_the_read_error_of_a_failing_stream() {
    struct FailingReader;
    impl Read for FailingReader {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::Error::other("the line went dead"))
        }
    }
    let fixture = Fixture::new();
    let error = receive(&fixture.store("a"), FailingReader, &[]).unwrap_err();
    assert!(error.message.contains("went dead"), "{error}");
}
