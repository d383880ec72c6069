//! Tests of creating bundles from archives and loading them into a store, including interrupted and
//! invalid bundles.

use super::build::*;
use crate::{
    Descriptor, Digest, Error, InUse, Platform, Store,
    bundle::{Archive, Bundle, PublicKey, Received, Recipe, SecretKey, Source, create},
    store::Lease,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, Read},
    path::{Path, PathBuf},
    sync::mpsc::{Receiver, Sender, channel},
    thread,
};

/// Made by `minisign -G -W`.
const SECRET: &str = "untrusted comment: minisign encrypted secret key\n\
    RWQAAEIyAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA1f43sQniOKIBCALWAtk55q+cDpjjBLcy38eoZcloywS+4LYSs+/PxTyVSJc2s0B9tt0bxiC3uRXK88PMbOQkxRDfjAAFbuTrAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=\n";
const PUBLIC: &str = "RWTV/jexCeI4ojyVSJc2s0B9tt0bxiC3uRXK88PMbOQkxRDfjAAFbuTr";
const STACK: &[u8] = b"services: {web: {image: 'web:1'}}\n";

struct Bench {
    folder: tempfile::TempDir,
}

impl Bench {
    fn new() -> Self {
        Self {
            folder: tempfile::tempdir().unwrap(),
        }
    }

    fn store(&self, name: &str) -> Store {
        Store::open_with(&self.folder.path().join(name), small()).unwrap()
    }

    fn write(&self, name: &str, bytes: &[u8]) -> PathBuf {
        let path = self.folder.path().join(name);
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
    fn after(&self, base: &[u8], sources: &[Box<dyn Source>]) -> Vec<u8> {
        let base = Bundle::open(&self.write("base.skep", base), &[]).unwrap();
        let images = names(&["web:1"]);
        let spool = self.folder.path().join("spool");
        let mut next = recipe(&images, sources);
        (next.base, next.spool) = (Some(&base), &spool);
        made(&next)
    }
}

fn recipe<'a>(images: &'a [String], sources: &'a [Box<dyn Source>]) -> Recipe<'a> {
    Recipe {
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

fn made(recipe: &Recipe<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    create(recipe, &mut bytes, &mut |_, _| {}).unwrap();
    bytes
}

fn receive(store: &Store, from: impl Read, keys: &[PublicKey]) -> crate::Result<Received> {
    let nobody = || Error::not_found("nobody has it");
    store.receive(from, keys, &mut |_, _, _| Err(nobody()), &mut |_, _| {})
}

/// Copies a layer from another store as if from another node. Uses that store's size only if `size`
/// is `None`.
fn bring(from: &Store, to: &Store, layer: Digest, size: Option<u64>) -> crate::Result<()> {
    let offer = from.offer(&layer);
    let offer = offer.ok_or_else(|| Error::not_found("nobody has it"))?;
    let list = from.chunks(&layer)?;
    let mut fetch = to.fetch(layer, None, None);
    let partial = fetch.open(layer, size.unwrap_or(crate::listed_bytes(&list)), &list)?;
    for part in partial.lacking() {
        let mut bytes = Vec::new();
        for (at, length) in partial.wanted(part) {
            let mut range = vec![0; length as usize];
            offer.read(part, at, &mut range)?;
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
    Tar::new().file(name, vec![b'x'; bytes]).done()
}

/// Returns an archive of two images that share a layer.
fn two() -> Vec<u8> {
    let mut layout = layout("web:1", &[hello(), layer("web", 10_000)]);
    let other = layout.image(
        &Platform::host().to_string(),
        &plain(&[hello(), layer("db", 20_000)]),
    );
    layout.name(other, "db:1");
    layout.tar()
}

#[test]
fn a_bundle_contains_its_images_and_each_layer_once() {
    let bench = Bench::new();
    let (images, sources) = (names(&["web:1", "db:1"]), [bench.source(&two())]);
    let bytes = made(&recipe(&images, &sources));
    assert_eq!(
        bytes,
        made(&recipe(&images, &sources)),
        "not the same again"
    );

    let bundle = bench.open(&bytes, &[]).unwrap();
    assert_eq!(bundle.stack().unwrap(), STACK);
    assert_eq!(bundle.layers().len(), 3);
    let listed = bundle.images().unwrap();
    assert_eq!(listed[0].name.as_deref(), Some("web:1"));
    assert_eq!(listed[0].platform, Platform::host());
    bundle.verify(&mut |_| {}).unwrap();

    let store = bench.store("a");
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
    let refused = receive(&bench.store("b"), rest, &[]).unwrap_err();
    assert!(refused.message.contains("lacks layer"), "{refused}");
    // A bundle is also a valid archive for `load` and other tools.
    assert_eq!(load(&bench.store("c"), &bytes).unwrap().len(), 2);
}

#[test]
fn merges_platforms_from_several_sources_and_filters_them() {
    let bench = Bench::new();
    let of = |platform: &str, content: &str| {
        let mut layout = Layout::default();
        let image = layout.image(platform, &plain(&[layer(content, 10)]));
        layout.name(image, "web:1");
        bench.source(&layout.tar())
    };
    let images = names(&["web:1"]);
    let sources = [
        of("linux/amd64", "a"),
        of("linux/arm64", "b"),
        of("linux/arm/v7", "c"),
    ];
    let listed = |platforms: &[Platform]| -> crate::Result<Vec<String>> {
        let mut recipe = recipe(&images, &sources);
        recipe.platforms = platforms;
        let mut bytes = Vec::new();
        create(&recipe, &mut bytes, &mut |_, _| {})?;
        let store = bench.store(&Digest::of(&bytes).short());
        receive(&store, bytes.as_slice(), &[]).unwrap();
        let there = store.distribution("web:1").unwrap().platforms;
        Ok(there.iter().map(Platform::to_string).collect())
    };
    let arm: Platform = "linux/arm64".parse().unwrap();
    assert_eq!(listed(&[]).unwrap().len(), 3);
    assert_eq!(listed(&[arm]).unwrap(), ["linux/arm64"]);
    let boards = ["linux/arm64", "linux/arm/v7"].map(|text| text.parse().unwrap());
    assert_eq!(listed(&boards).unwrap(), ["linux/arm64", "linux/arm/v7"]);
    let refused = listed(&["linux/riscv64".parse().unwrap()]).unwrap_err();
    assert!(
        refused
            .message
            .contains("no image for platform linux/riscv64"),
        "{refused}"
    );
}

#[test]
fn an_incremental_bundle_omits_the_layers_of_its_base() {
    let bench = Bench::new();
    let images = names(&["web:1"]);
    let sources = [bench.source(&layout("web:1", &[hello(), layer("v1", 50_000)]).tar())];
    let old = made(&recipe(&images, &sources));
    let old_bundle = Bundle::open(&bench.write("old.skep", &old), &[]).unwrap();
    let sources =
        [bench.source(&layout("web:1", &[hello(), layer("v1", 50_000), layer("v2", 10)]).tar())];
    let new = bench.after(&old, &sources);
    assert!(new.len() < 20_000);
    let new_bundle = bench.open(&new, &[]).unwrap();
    assert_eq!(
        new_bundle.base().unwrap(),
        Some(old_bundle.digest().unwrap())
    );
    assert_eq!(
        (new_bundle.layers().len(), new_bundle.left_out().len()),
        (1, 2)
    );

    let store = bench.store("a");
    let refused = receive(&store, new.as_slice(), &[]).unwrap_err();
    assert!(
        refused.message.contains("deploy that one here first"),
        "{refused}"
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
fn receive_reports_images_that_no_user_had_loaded_before() {
    let bench = Bench::new();
    let store = bench.store("a");
    let own = layout("db:1", &[hello(), layer("db", 20_000)]);
    load(&store, &own.tar()).unwrap();
    let (images, sources) = (names(&["web:1", "db:1"]), [bench.source(&two())]);
    let bundle = made(&recipe(&images, &sources));
    let web = |store: &Store| store.resolve("web:1", None).unwrap().target.digest;
    let new = receive(&store, bundle.as_slice(), &[]).unwrap().new_images;
    assert_eq!(new, [web(&store)]);
    // An image that has been made evictable counts as new again.
    store.came_by_itself(&new[0]).unwrap();
    let new = receive(&store, bundle.as_slice(), &[]).unwrap().new_images;
    assert_eq!(new, [web(&store)]);
}

/// Returns a tar of pseudo-random files that share no content.
fn noise(files: std::ops::Range<u32>) -> Tar {
    files.fold(Tar::new(), |tar, number| {
        let block =
            |block: u32| *Digest::of(&[number, block].map(u32::to_be_bytes).concat()).bytes();
        let content: Vec<u8> = (0..200).flat_map(block).collect();
        tar.file(&format!("file{number}"), content)
    })
}

#[test]
fn a_slightly_changed_layer_is_sent_as_a_delta() {
    let bench = Bench::new();
    let images = names(&["web:1"]);
    let old = noise(0..100).done();
    // Add a file at the start, add one in the middle, and remove one.
    let mut new = Tar::new().file("line", "one line more");
    for part in [noise(0..40), Tar::new().file("new", "x"), noise(41..100)] {
        new.0.extend(part.0);
    }
    let new = new.done();
    let of = |layer: &[u8]| [bench.source(&layout("web:1", &[layer.to_vec()]).tar())];
    let (old_sources, new_sources) = (of(&old), of(&new));
    let first = made(&recipe(&images, &old_sources));
    let second = bench.after(&first, &new_sources);
    assert!(
        second.len() < new.len() / 5,
        "{} of {}",
        second.len(),
        new.len()
    );

    let store = bench.store("a");
    let refused = receive(&store, second.as_slice(), &[]).unwrap_err();
    assert!(
        refused.message.contains("deploy that one here first"),
        "{refused}"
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
    let bad = with_differences(&second, |new| swapped(&new, b"line more", b"line less"));
    let other = bench.store("b");
    receive(&other, first.as_slice(), &[]).unwrap();
    let refused = receive(&other, bad.as_slice(), &[]).unwrap_err();
    assert!(
        refused.message.contains("its content has the digest"),
        "{refused}"
    );
    assert_eq!(other.missing(&[Digest::of(&new)]).len(), 1);
    // A delta corrupted on a USB stick is detected without a node.
    let mut spoilt = second;
    let last = spoilt.iter().rposition(|byte| *byte != 0).unwrap();
    spoilt[last - 100] ^= 1;
    assert!(
        bench
            .open(&spoilt, &[])
            .unwrap()
            .verify(&mut |_| {})
            .is_err()
    );
}

/// Returns the bundle with `change` applied to each decompressed delta.
fn with_differences(bundle: &[u8], change: impl Fn(Vec<u8>) -> Vec<u8>) -> Vec<u8> {
    let mut other = Tar::new();
    for entry in tar::Archive::new(bundle).entries().unwrap() {
        let (entry, mut body) = (entry.unwrap(), Vec::new());
        let name = entry.path().unwrap().display().to_string();
        crate::plain(entry).unwrap().read_to_end(&mut body).unwrap();
        if name.starts_with("differences/") {
            body = gzip(&change(body));
        }
        other = other.file(&name, body);
    }
    other.done()
}

/// Returns an archive of `web:1` with compressed layers, as a registry has them. One file contains
/// `version`.
fn compressed(platform: &str, pack: fn(&[u8]) -> Vec<u8>, version: &str) -> Vec<u8> {
    let mut changed = Tar::new().file("version", version);
    changed.0.extend(noise(0..100).0);
    let layers = [hello(), changed.done()].map(|layer| (pack(&layer), layer));
    let mut layout = Layout::default();
    let image = layout.image(platform, &layers);
    layout.name(image, "web:1");
    layout.tar()
}

#[test]
fn compressed_layers_are_sent_as_deltas_and_images_keep_their_digests() {
    // Include a second platform, whose layers are not unpacked.
    let host = Platform::host().to_string();
    let sources = |bench: &Bench, pack, version| {
        [host.as_str(), "linux/s390x"]
            .map(|of| compressed(of, pack, &format!("{version} {of}")))
            .map(|archive| bench.source(&archive))
    };
    for pack in [gzip, zstd] {
        let bench = Bench::new();
        let (images, store) = (names(&["web:1"]), bench.store("a"));
        let first = made(&recipe(&images, &sources(&bench, pack, 1)));
        let second = bench.after(&first, &sources(&bench, pack, 2));
        let at_hand = [3, 2].map(|version| sources(&bench, pack, version));
        let at_hand: Vec<_> = at_hand.into_iter().flatten().collect();
        let third = bench.after(&second, &at_hand);
        receive(&store, first.as_slice(), &[]).unwrap();
        for (version, bundle) in [(2, &second), (3, &third), (3, &third)] {
            assert!(bundle.len() < first.len() / 10, "{} bytes", bundle.len());
            bench
                .open(bundle, &[])
                .unwrap()
                .verify(&mut |_| {})
                .unwrap();
            receive(&store, bundle.as_slice(), &[]).unwrap();
            // A repeated deployment would send none of these layers.
            let kept = bench.open(bundle, &[]).unwrap().kept_as();
            let kept: Vec<Digest> = kept.into_values().collect();
            assert_eq!((kept.len(), store.missing(&kept).len()), (2, 0));
            let whole = bench.store(&format!("whole{version}"));
            let bundle = made(&recipe(&images, &sources(&bench, pack, version)));
            receive(&whole, bundle.as_slice(), &[]).unwrap();
            let [image, meant] = [&store, &whole].map(|of| of.resolve("web:1", None).unwrap());
            assert_eq!((image.id, &image.target), (meant.id, &meant.target));
            let file = store.layers(&image.id).unwrap()[1].join("version");
            let said = fs::read_to_string(file).unwrap();
            assert_eq!(said, format!("{version} {host}"));
            assert_eq!(store.distribution("web:1").unwrap().platforms.len(), 2);
        }
    }
}

#[test]
fn a_base_layer_is_fetched_from_a_peer_compressed_or_uncompressed() {
    let bench = Bench::new();
    let host = Platform::host().to_string();
    let source = |version| bench.source(&compressed(&host, gzip, version));
    let first = made(&recipe(&names(&["web:1"]), &[source("1")]));
    let second = bench.after(&first, &[source("2")]);
    let third = bench.after(&second, &[source("3"), source("2")]);
    let there = bench.store("there");
    // The peer has the first layer compressed, and the second only uncompressed.
    for (base, next, version) in [(&first, &second, "2"), (&second, &third, "3")] {
        receive(&there, base.as_slice(), &[]).unwrap();
        let here = bench.store(version);
        let mut fetch = |layer, size, _: &mut dyn FnMut(_)| bring(&there, &here, layer, size);
        let received = here.receive(next.as_slice(), &[], &mut fetch, &mut |_, _| {});
        let file = here.layers(&received.unwrap().images[0].id).unwrap()[1].join("version");
        assert_eq!(fs::read_to_string(file).unwrap(), version);
    }
}

#[test]
fn missing_base_layers_are_fetched_from_a_peer() {
    let bench = Bench::new();
    let images = names(&["web:1"]);
    let (old, new) = (noise(0..100), noise(0..100).file("new", "x"));
    let (old, new) = (old.done(), new.done());
    let of = |layer: &[u8]| [bench.source(&layout("web:1", &[hello(), layer.to_vec()]).tar())];
    let (old_sources, new_sources) = (of(&old), of(&new));
    let first = made(&recipe(&images, &old_sources));
    let second = bench.after(&first, &new_sources);
    assert!(second.len() < new.len() / 5);

    let (there, here) = (bench.store("there"), bench.store("here"));
    let deploy = || {
        here.receive(
            second.as_slice(),
            &[],
            &mut |layer, size, _| bring(&there, &here, layer, size),
            &mut |_, _| {},
        )
    };
    let refused = deploy().unwrap_err().message;
    let says = "deploy that one here first (nobody has it)";
    assert!(refused.contains(says), "{refused}");
    receive(&there, first.as_slice(), &[]).unwrap();
    deploy().unwrap();
    let image = here.resolve("web:1", None).unwrap();
    assert!(here.layers(&image.id).unwrap()[1].join("new").exists());
    // The old layer was needed only to rebuild the new one.
    assert_eq!(here.missing(&[Digest::of(&old)]).len(), 1);
}

#[test]
fn received_layers_are_kept_when_a_base_layer_is_unavailable() {
    let bench = Bench::new();
    let images = names(&["web:1"]);
    let (old, new) = (noise(0..100), noise(0..100).file("new", "x"));
    let fresh = noise(100..200).done();
    let of = |layers: &[Vec<u8>]| [bench.source(&layout("web:1", layers).tar())];
    let (old, new) = (of(&[old.done()]), of(&[fresh.clone(), new.done()]));
    let first = made(&recipe(&images, &old));
    let second = bench.after(&first, &new);

    let store = bench.store("a");
    let refused = receive(&store, second.as_slice(), &[]).unwrap_err();
    assert!(refused.message.contains("nobody has it"), "{refused}");
    assert!(store.missing(&[Digest::of(&fresh)]).is_empty());
}

#[test]
fn a_third_bundle_is_also_small_if_a_source_has_the_previous_image() {
    let bench = Bench::new();
    let images = names(&["web:1"]);
    let source = |version: &str| {
        let layer = noise(0..100).file("version", version).done();
        bench.source(&layout("web:1", &[layer]).tar())
    };
    let first = made(&recipe(&images, &[source("1")]));
    let second = bench.after(&first, &[source("2")]);
    // The first source's image takes precedence.
    let third = bench.after(&second, &[source("3"), source("2")]);
    for small in [&second, &third] {
        assert!(small.len() < first.len() / 5, "{} bytes", small.len());
    }
    let store = bench.store("a");
    for (bundle, version) in [(first, "1"), (second, "2"), (third, "3")] {
        receive(&store, bundle.as_slice(), &[]).unwrap();
        let image = store.resolve("web:1", None).unwrap();
        let file = store.layers(&image.id).unwrap()[0].join("version");
        assert_eq!(fs::read_to_string(file).unwrap(), version);
    }
}

#[test]
fn layers_converted_to_uncompressed_are_also_sent_as_deltas() {
    let bench = Bench::new();
    let images = names(&["web:1"]);
    let archive = |version: &str| compressed(&Platform::host().to_string(), gzip, version);
    let new_archive = archive("2");
    let (old, new) = ([bench.source(&archive("1"))], [bench.source(&new_archive)]);
    let mut first = recipe(&images, &old);
    first.is_uncompressed = true;
    let first = made(&first);
    // Bundles based on it inherit the setting.
    let second = bench.after(&first, &new);
    let third = bench.after(&second, &new);
    assert!(second.len() < first.len() / 5, "{} bytes", second.len());
    assert!(bench.open(&third, &[]).unwrap().layers().is_empty());

    let store = bench.store("a");
    let came = [first, second, third].map(|bundle| {
        receive(&store, bundle.as_slice(), &[]).unwrap();
        let image = store.resolve("web:1", None).unwrap();
        (image.id, image.target.digest)
    });
    assert_eq!(came[1], came[2], "a service would be updated to the same");
    // The image ID is unchanged, and an image pinned by digest keeps its compressed layers.
    let other = bench.store("b");
    load(&other, &new_archive).unwrap();
    let image = other.resolve("web:1", None).unwrap();
    assert_eq!(image.id, came[1].0);
    let pinned = [format!("web@{}", image.target.digest)];
    let mut whole = recipe(&pinned, &new);
    whole.is_uncompressed = true;
    let whole = bench.open(&made(&whole), &[]).unwrap();
    assert!(whole.layers().contains(&Digest::of(&gzip(&hello()))));
}

#[test]
fn layers_received_before_an_interruption_are_not_sent_again() {
    let bench = Bench::new();
    let images = names(&["web:1", "db:1"]);
    let sources = [bench.source(&two())];
    let bytes = made(&recipe(&images, &sources));
    let bundle = bench.open(&bytes, &[]).unwrap();
    {
        let store = bench.store("a");
        // Truncate the last layer.
        let cut = &bytes[..bytes.len() - 5_000];
        assert!(receive(&store, cut, &[]).is_err());
        assert_eq!(store.count(), 0);
        assert_eq!(store.missing(&bundle.layers()).len(), 1);
    }
    // The received layers also survive a restart.
    let store = bench.store("a");
    let missing = store.missing(&bundle.layers());
    assert_eq!(missing.len(), 1);
    let held: BTreeSet<Digest> = bundle.layers().into_iter().collect();
    let held = held
        .into_iter()
        .filter(|layer| !missing.contains(layer))
        .collect();
    let received = receive(&store, bundle.without(&held, &BTreeMap::new()).0, &[]).unwrap();
    assert_eq!((received.images.len(), store.count()), (2, 2));
    // Pruning frees the space of an abandoned transfer.
    store.prune(true, &[], &|_| false).unwrap();
    assert!(receive(&store, &bytes[..bytes.len() - 5_000], &[]).is_err());
    store.prune(true, &[], &|_| false).unwrap();
    assert_eq!(store.missing(&bundle.layers()).len(), 3);
}

#[test]
fn an_interrupted_layer_resumes_at_its_last_offset() {
    let bench = Bench::new();
    let images = names(&["web:1"]);
    let big = noise(0..100).done();
    let sources = [bench.source(&layout("web:1", &[hello(), big.clone()]).tar())];
    let bytes = made(&recipe(&images, &sources));
    let bundle = bench.open(&bytes, &[]).unwrap();
    let digest = Digest::of(&big);
    let cut = &bytes[..bytes.len() - 100_000];
    assert!(receive(&bench.store("a"), cut, &[]).is_err());
    let store = bench.store("a");
    let begun = store.begun(&digest);
    assert!(begun > big.len() as u64 - 110_000, "{begun} bytes");
    let there = BTreeSet::from([Digest::of(&hello())]);
    let rest = |begun: u64| {
        let (mut rest, size) = bundle.without(&there, &BTreeMap::from([(digest, begun)]));
        let mut bytes = Vec::new();
        rest.read_to_end(&mut bytes).unwrap();
        assert_eq!(bytes.len() as u64, size);
        bytes
    };
    assert!(rest(begun).len() < 120_000);
    // A partial layer is valid only in a stream, not in a file.
    let other = bench.write("rest.skep", &rest(begun));
    let refused = Bundle::open(&other, &[]).err().unwrap();
    assert!(refused.message.contains("whole layers only"), "{refused}");
    // Interrupt again, then corrupt one stored byte. Only this layer is lost.
    assert!(receive(&store, &rest(begun)[..60_000], &[]).is_err());
    let more = store.begun(&digest);
    assert!(more > begun, "{more} bytes after {begun}");
    let path = bench.folder.path().join("a/blobs/arriving");
    let path = path.join(digest.hex());
    let kept = fs::read(&path).unwrap();
    let mut spoilt = kept.clone();
    spoilt[5_000] ^= 1;
    fs::write(&path, spoilt).unwrap();
    let refused = receive(&store, rest(more).as_slice(), &[]).unwrap_err();
    assert!(refused.message.contains("send it again"), "{refused}");
    assert_eq!(store.begun(&digest), 0);
    assert_eq!(store.missing(&bundle.layers()), [digest]);
    // Resuming also fails if the partial file is gone.
    assert!(receive(&store, rest(more).as_slice(), &[]).is_err());
    fs::write(&path, kept).unwrap();
    let received = receive(&store, rest(more).as_slice(), &[]).unwrap();
    assert!(received.new_bytes < 100_000);
    assert_eq!((received.images.len(), store.begun(&digest)), (1, 0));
}

/// Simulates a stalled connection. It signals when it is read, then blocks and fails once the test
/// drops the other channel's sender.
struct Silence(Sender<()>, Receiver<()>);

impl Read for Silence {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        let _ = self.0.send(());
        let _ = self.1.recv();
        Err(io::ErrorKind::TimedOut.into())
    }
}

#[test]
fn a_stalled_upload_does_not_block_a_pull_and_is_cleaned_up_later() {
    let bench = Bench::new();
    let (images, big) = (names(&["web:1"]), noise(0..100).done());
    let sources = [bench.source(&layout("web:1", &[hello(), big.clone()]).tar())];
    let bytes = made(&recipe(&images, &sources));
    let (digest, store) = (Digest::of(&big), &bench.store("a"));
    let ((silent, is_silent), (end, ended)) = (channel(), channel());
    thread::scope(|scope| {
        let from = bytes[..bytes.len() - 100_000].chain(Silence(silent, ended));
        let slow = scope.spawn(move || receive(store, from, &[]).is_err());
        is_silent.recv().unwrap();
        let mut lease = Lease::new(&store.inner);
        let link = Descriptor::new("", digest, big.len() as u64);
        let mut open = |from: u64| {
            let rest = big[usize::try_from(from).unwrap()..].to_vec();
            Ok(Box::new(io::Cursor::new(rest)) as Box<dyn Read>)
        };
        assert!(lease.bring(&link, &mut open, &mut |_| Ok(())).unwrap());
        drop(end);
        assert!(slow.join().unwrap());
    });
    assert!(store.begun(&digest) > 0);
    let sources = [bench.source(&two())];
    receive(store, made(&recipe(&images, &sources)).as_slice(), &[]).unwrap();
    assert_eq!(store.begun(&digest), 0);
}

#[test]
fn a_retry_resumes_while_the_previous_attempt_is_still_stalled() {
    let bench = Bench::new();
    let (images, big) = (names(&["web:1"]), noise(0..100).done());
    let sources = [bench.source(&layout("web:1", &[hello(), big.clone()]).tar())];
    let bytes = made(&recipe(&images, &sources));
    let bundle = bench.open(&bytes, &[]).unwrap();
    let (digest, store) = (Digest::of(&big), &bench.store("a"));
    let ((silent, is_silent), (end, ended)) = (channel(), channel());
    thread::scope(|scope| {
        let from = bytes[..bytes.len() - 100_000].chain(Silence(silent, ended));
        let lost = scope.spawn(move || receive(store, from, &[]).is_err());
        is_silent.recv().unwrap();
        let begun = BTreeMap::from([(digest, store.begun(&digest))]);
        let (rest, size) = bundle.without(&BTreeSet::new(), &begun);
        assert!(size < 120_000, "{size} bytes");
        let next = scope.spawn(move || receive(store, rest, &[]));
        drop(end);
        assert!(lost.join().unwrap());
        assert_eq!(next.join().unwrap().unwrap().images.len(), 1);
    });
}

/// Replaces the first occurrence of `old` with `new`.
fn swapped(bytes: &[u8], old: &[u8], new: &[u8]) -> Vec<u8> {
    assert_eq!(old.len(), new.len());
    let at = bytes
        .windows(old.len())
        .position(|part| part == old)
        .unwrap();
    let mut bytes = bytes.to_vec();
    bytes[at..at + new.len()].copy_from_slice(new);
    bytes
}

/// Returns invalid bundles, each with part of the expected error message.
fn wrong(bench: &Bench, signed: &[u8], unsigned: &[u8]) -> Vec<(Vec<u8>, &'static str)> {
    let stranger = Tar::new().file(&format!("blobs/sha256/{}", Digest::of(b"x").hex()), "x");
    let end = signed.len() - 1024;
    let mut stuffed = signed[..end].to_vec();
    stuffed.extend(stranger.clone().done());
    let mut twice = signed[..end].to_vec();
    let bundle = bench.open(signed, &[]).unwrap();
    let last = layer("db", 20_000);
    assert!(bundle.layers().contains(&Digest::of(&last)));
    let name = format!("blobs/sha256/{}", Digest::of(&last).hex());
    twice.extend(Tar::new().file(&name, &last).done());
    let link = Tar::new().symlink("index.json", "/etc/passwd").done();
    vec![
        (unsigned.to_vec(), "not signed"),
        (swapped(signed, b"web:1", b"web:2"), "does not hold"),
        (
            swapped(signed, b"xxxxxxxxxx", b"xxxxyxxxxx"),
            "its content has the digest",
        ),
        (
            swapped(signed, b"services", b"Services"),
            "its content has the digest",
        ),
        (signed[..signed.len() / 2].to_vec(), "EOF"),
        (signed[..700].to_vec(), "EOF"),
        (stuffed, "nothing before it in the bundle speaks of it"),
        (twice, "has it twice"),
        (stranger.done(), "does not begin with an index.json"),
        // An image archive, which is meant for `load`.
        (
            Tar::new().file("manifest.json", "[]").done(),
            "not a bundle",
        ),
        (link, "files only"),
        (two(), "not signed"),
        (b"no bundle".repeat(200), "tar"),
        (Vec::new(), "does not begin with an index.json"),
    ]
}

#[test]
fn rejects_invalid_bundles_with_specific_errors_and_leaves_no_files() {
    let bench = Bench::new();
    let images = names(&["web:1", "db:1"]);
    let sources = [bench.source(&two())];
    let key = SecretKey::parse(SECRET, &mut || panic!("it has no password")).unwrap();
    let unsigned = made(&recipe(&images, &sources));
    let mut recipe = recipe(&images, &sources);
    (recipe.key, recipe.comment) = (Some(&key), "for a test");
    let signed = made(&recipe);
    let keys: Vec<PublicKey> = vec![PUBLIC.parse().unwrap()];

    let store = bench.store("a");
    let there = |folder: &Path| -> Vec<String> {
        let all = paths(folder).into_iter();
        all.filter(|path| !path.contains("table.json")).collect()
    };
    let data = bench.folder.path().join("a");
    fs::create_dir_all(data.join("blobs/arriving")).unwrap();
    let before = there(&data);
    for (bytes, says) in wrong(&bench, &signed, &unsigned) {
        let said = |refused: Option<Error>| {
            let refused = refused.unwrap_or_else(|| panic!("taken, though: {says}"));
            assert!(refused.message.contains(says), "{refused}: not {says:?}");
        };
        said(receive(&store, bytes.as_slice(), &keys).err());
        // Data from a truncated bundle may be kept until a prune.
        store.prune(true, &[], &|_| false).unwrap();
        assert_eq!(there(&data), before, "after {says:?}");
        // Opening the bundle as a file gives the same error.
        let opened = bench.open(&bytes, &keys);
        said(opened.and_then(|bundle| bundle.verify(&mut |_| {})).err());
    }
    receive(&store, signed.as_slice(), &keys).unwrap();
    let other = "RWQf6LRCGA9i53mlYecO4IzT51TGPpvWucNSCh1CBM0QTaLn73Y7GFO3";
    let refused = receive(&store, signed.as_slice(), &[other.parse().unwrap()]).unwrap_err();
    assert!(refused.message.contains("may sign here"), "{refused}");
}

#[test]
fn keys_and_signatures_match_minisign() {
    let key = SecretKey::parse(SECRET, &mut || panic!("it has no password")).unwrap();
    assert_eq!(key.public().to_string(), PUBLIC);
    assert_eq!(key.public().id(), "A238E209B137FED5");
    let file = format!("untrusted comment: minisign public key\n{PUBLIC}\n");
    assert_eq!(file.parse::<PublicKey>().unwrap(), key.public());
    // Ed25519 is deterministic, so this must equal minisign's own signature of "hello".
    let theirs = "RUTV/jexCeI4opyOXumjwsXbif7qZhxXt5zcre4mu6zLnzQYJj2o+KlspAOdAIviioDq9Y6LV51t915N9gtuw18urTdrQkPA7AQ=\n\
        trusted comment: a comment\n\
        Cmt1EYxfn/ht/eakDg1AXFB0JBu2wTYY4EKox+hLHyuJPrmiyhSdNi+S2vhsE/0mDPzFtAs3AZuiqI8dcaxnCA==\n";
    let ours = key.sign(b"hello", "a comment");
    assert_eq!(ours.split_once('\n').unwrap().1, theirs);
    for text in ["", "x", SECRET, "RWTV"] {
        assert!(text.parse::<PublicKey>().is_err(), "{text}");
    }
}

#[test]
fn an_encrypted_key_opens_only_with_its_password() {
    // Made by `minisign -G` with a low memory limit.
    let locked = "RWRTY0IyljJumj+ZpXqWGTp/t6S5cCz271NfppLmUyqM2AVQenUAAAgAAAAAAAAAAAEAAAAAtDTxb8WLMr7/DalgBaJJAe7pjfvahNcOpZqM0BS2FZWdFM3jzzFBRyRBeKEyL6E1bN/QVys1tkLG3kt0qhsNOrOdqiRwcFkIddGWPmH27M4kSp0AIfeRaY9E0lJt5Xj/GARje66rm4s=";
    let open = |text: &str, password: &str| {
        let key = SecretKey::parse(text, &mut || Ok(password.to_owned()));
        key.map_or_else(|refused| refused.message, |key| key.public().to_string())
    };
    let public = "RWTAofQ0m14dANn5IVayNWspG9W3w/CkVzzGFGGr6fEBYefV23jqFYhi";
    assert_eq!(open(locked, "sesame"), public);
    assert_eq!(
        open(locked, "barley"),
        "secret key: the password does not open it"
    );
    let endless = locked.replace("AAgAAAAAAAAA", "AAgAAAEAAAAA");
    assert_eq!(open(&endless, "sesame"), "not a minisign secret key");
}

#[test]
fn reports_the_read_error_of_a_failing_stream() {
    struct Broken;
    impl Read for Broken {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::Error::other("the line went dead"))
        }
    }
    let bench = Bench::new();
    let refused = receive(&bench.store("a"), Broken, &[]).unwrap_err();
    assert!(refused.message.contains("went dead"), "{refused}");
}
