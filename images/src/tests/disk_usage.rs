//! Tests of disk usage while an image is loaded, and of what remains after a failed load.

use super::crash::copy_dir;
use super::mounts::on_tmpfs;
use super::small_limits;
use crate::bundle::{Received, Step};
use crate::testing::*;
use crate::{Descriptor, Digest, LoadProgress, LoadedImage, Platform, Result, Store};
use serde_json::json;
use std::{
    cell::Cell,
    fs,
    io::{self, Read},
    path::{Path, PathBuf},
};

/// Size of each test layer. It is large enough that its blob file is deleted before the next layer
/// is unpacked.
const LAYER_BYTES: usize = 4 << 20;

fn layers<const COUNT: usize>() -> [Vec<u8>; COUNT] {
    std::array::from_fn(|number| {
        let content = vec![number as u8; LAYER_BYTES];
        TarBuilder::new().file("file", content).finish()
    })
}

/// Returns an archive that is also a valid bundle, because an earlier entry references each blob.
fn archive(name: &str, layers: &[Vec<u8>]) -> Vec<u8> {
    let mut layout = LayoutBuilder::default();
    let image = layout.image(&Platform::host().to_string(), &uncompressed_layers(layers));
    let manifest = image["digest"].as_str().unwrap()[7..].to_owned();
    layout.name(image, name);
    let index = json!({"schemaVersion": 2, "manifests": layout.index}).to_string();
    let mut blobs: Vec<_> = layout.blobs.iter().collect();
    blobs.sort_by_key(|(hex, bytes)| (**hex != manifest, bytes.len()));
    let mut tar = TarBuilder::new().file("index.json", index);
    for (hex, bytes) in blobs {
        tar = tar.file(&format!("blobs/sha256/{hex}"), bytes);
    }
    tar.finish()
}

fn open(dir: &Path) -> Store {
    Store::open_with(dir, small_limits()).unwrap()
}

fn receive(
    store: &Store,
    reader: impl Read,
    on_unpack: &mut dyn FnMut(LoadProgress),
) -> Result<Received> {
    store.receive(reader, &[], &mut |_, _, _| Ok(()), &mut |step, update| {
        if step == Step::Unpack {
            on_unpack(update);
        }
    })
}

/// Loads an archive either as a bundle or with `load`.
fn load_archive(
    store: &Store,
    reader: impl Read,
    is_bundle: bool,
    on_unpack: &mut dyn FnMut(LoadProgress),
) -> Vec<LoadedImage> {
    let result = if is_bundle {
        receive(store, reader, on_unpack).map(|received| received.images)
    } else {
        store.load(reader, on_unpack)
    };
    result.unwrap()
}

fn assert_clean(dir: &Path) {
    for subdir in ["layers", "blobs/husks", "blobs/sha256", "blobs/ingest"] {
        assert!(list_paths(&dir.join(subdir)).is_empty(), "{subdir}");
    }
}

/// A reader that calls `on_read` before each read.
struct HookedReader<'a> {
    bytes: &'a [u8],
    on_read: &'a dyn Fn(),
}

impl Read for HookedReader<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        (self.on_read)();
        self.bytes.read(buf)
    }
}

#[test]
#[ignore = "needs root"]
fn a_load_needs_space_for_the_image_plus_one_layer() {
    let bytes = archive("x:1", &layers::<5>());
    for is_bundle in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let peak = Cell::new(0);
        let sample_usage = || {
            let all = list_paths(dir.path()).into_iter();
            let all = all.filter_map(|path| fs::metadata(dir.path().join(path)).ok());
            let sizes = all
                .filter(|metadata| metadata.is_file())
                .map(|metadata| metadata.len());
            peak.set(sizes.sum::<u64>().max(peak.get()));
        };
        let reader = HookedReader {
            bytes: &bytes,
            on_read: &sample_usage,
        };
        let id = load_archive(&store, reader, is_bundle, &mut |_| sample_usage())[0].id;
        let peak = peak.get() / LAYER_BYTES as u64;
        assert!(peak <= 6, "5 layers used the space of {peak}");
        assert_eq!(store.layers(&id).unwrap().len(), 5);
    }
}

#[test]
#[ignore = "needs root"]
fn the_table_is_not_written_early_if_no_blob_file_can_be_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let table = dir.path().join("images/table.json");
    let [first, second, third, last] = layers::<4>();
    let known = [first, second.clone(), third.clone()];
    load(&store, &archive("x:1", &known)).unwrap();
    let before = fs::read(&table).unwrap();
    // Two of its layers exist only as unpacked directories.
    let others = [hello_layer(), second, third, last];
    load(&store, &archive("y:1", &others)).unwrap();
    let kept = fs::read(table.with_extension("json.old")).unwrap();
    assert!(kept == before, "the table was written more than once");
}

/// Returns a copy of the store taken while the second of two layers is unpacked, as a power failure
/// would leave it.
fn snapshot_mid_load(dir: &Path, is_bundle: bool) -> PathBuf {
    let data = dir.join("data");
    let snapshot = dir.join("cut");
    let layers = layers::<2>();
    let last = Digest::of(&layers[1]);
    let bytes = archive("x:1", &layers);
    load_archive(&open(&data), bytes.as_slice(), is_bundle, &mut |update| {
        if update.layer == last && !snapshot.exists() {
            copy_dir(&data, &snapshot);
        }
    });
    let blob = snapshot
        .join("blobs/sha256")
        .join(Digest::of(&layers[0]).hex());
    let size = fs::metadata(blob).map_or(0, |metadata| metadata.len());
    assert_eq!(size, 0, "the first layer is stored twice");
    snapshot
}

#[test]
#[ignore = "needs root"]
fn a_power_failure_during_a_load_leaves_no_layers() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot = snapshot_mid_load(dir.path(), false);
    assert_eq!(open(&snapshot).count(), 0);
    assert_clean(&snapshot);
}

#[test]
#[ignore = "needs root"]
fn a_power_failure_keeps_the_layers_of_a_bundle_for_a_retry() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot = snapshot_mid_load(dir.path(), true);
    let other = dir.path().join("other");
    copy_dir(&snapshot, &other);
    let layers = layers::<2>();
    let digests = layers.each_ref().map(|layer| Digest::of(layer));

    let store = open(&snapshot);
    assert!(store.count() == 0 && store.missing(&digests).is_empty());
    let bytes = archive("x:1", &layers);
    let id = load_archive(&store, bytes.as_slice(), true, &mut |_| {})[0].id;
    let dirs = store.layers(&id).unwrap();
    assert!(dirs.iter().all(|layer| layer.join("file").exists()));
    drop(store);
    assert_eq!(open(&snapshot).layers(&id).unwrap(), dirs);

    // Without a retry, receiving another bundle removes the leftovers.
    let store = open(&other);
    let bytes = archive("y:1", &[hello_layer()]);
    load_archive(&store, bytes.as_slice(), true, &mut |_| {});
    assert_eq!(store.missing(&digests), digests);
    store.remove("y:1", false, &[]).unwrap();
    assert_clean(&other);
}

#[test]
#[ignore = "needs root"]
fn a_load_that_fails_at_its_last_layer_leaves_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let [first, last] = layers::<2>();
    let mut images = LayoutBuilder::default();
    let layers = [(first.clone(), first), (last, hello_layer())];
    let image = images.image(&Platform::host().to_string(), &layers);
    images.name(image, "x:1");
    let error = load(&store, &images.tar()).unwrap_err();
    assert!(error.message.contains("config says"), "{error}");
    assert_clean(dir.path());
}

#[test]
fn space_estimate_counts_all_compressed_layers_and_the_largest_plain_one() {
    let dir = tempfile::tempdir().unwrap();
    let contents = [b"a", b"b", b"c", b"d"].map(|content| Digest::of(content));
    let [a, b, _, _] = contents;
    let compressed = Digest::of(b"packed");
    let layers = [(a, 10), (b, 30), (compressed, 5), (compressed, 6)];
    let layers = layers.map(|(digest, size)| Descriptor::new("", digest, size));
    assert_eq!(
        open(dir.path())
            .inner
            .estimate_unpack_bytes(&layers, &contents),
        41
    );
}

/// These layers have no blob files whose deletion would free space.
#[test]
#[ignore = "needs root"]
fn space_estimate_counts_all_plain_layers_reused_on_another_base() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let known = layers::<3>();
    load(&store, &archive("x:1", &known)).unwrap();
    let [_, second, third] = known.each_ref().map(|layer| Digest::of(layer));
    let contents = [Digest::of(b"to come"), second, third];
    let layers = contents.map(|content| Descriptor::new("", content, 10));
    assert_eq!(store.inner.estimate_unpack_bytes(&layers, &contents), 30);
}

/// Otherwise every retry of a task would fill the disk again.
#[test]
#[ignore = "needs root"]
fn a_layer_that_filled_the_disk_is_rejected_before_it_is_unpacked_again() {
    on_tmpfs("size=12m", |mount_dir| {
        let store = Store::open(mount_dir).unwrap();
        let content = [super::chunked::random_bytes(1, 1 << 20), vec![0; 14 << 20]].concat();
        let layer = TarBuilder::new().file("file", content).finish();
        let mut layout = LayoutBuilder::default();
        let image = layout.image(&Platform::host().to_string(), &[(gzip(&layer), layer)]);
        layout.name(image, "large:1");
        let [first, second] = [1, 2].map(|_| load(&store, &layout.tar()).unwrap_err());
        assert!(first.is_disk_full(), "{first}");
        assert!(second.message.contains("the layers need"), "{second}");
        assert_clean(mount_dir);
    });
}

#[test]
#[ignore = "needs root"]
fn images_are_evicted_when_inodes_run_low() {
    on_tmpfs("size=1g,nr_inodes=400", |mount_dir| {
        let store = open(mount_dir);
        let files = (0..350).fold(TarBuilder::new(), |tar, number| {
            tar.file(&format!("f{number}"), "x")
        });
        load(&store, &layout("many:1", &[files.finish()]).tar()).unwrap();
        let target = store.resolve("many:1", None).unwrap().target.digest;
        store.came_by_itself(&target).unwrap();
        store.keep_below(85, Box::new(Default::default), Box::new(|_| false));
        store.tidy().unwrap();
        assert!(store.ids().is_empty());
    });
}
