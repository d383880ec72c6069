//! Tests of disk usage while an image is loaded, and of what remains after a failed load.

use super::{build::*, crash::copy};
use crate::{
    Descriptor, Digest, LoadProgress, Loaded, Platform, Result, Store,
    bundle::{Received, Step},
};
use serde_json::json;
use std::{
    cell::Cell,
    ffi::CString,
    fs,
    io::{self, Read},
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    path::{Path, PathBuf},
};

/// Size of each test layer. It is large enough that its blob file is deleted before the next layer
/// is unpacked.
const LAYER_BYTES: usize = 4 << 20;

fn layers<const COUNT: usize>() -> [Vec<u8>; COUNT] {
    std::array::from_fn(|number| {
        let content = vec![number as u8; LAYER_BYTES];
        Tar::new().file("file", content).done()
    })
}

/// Returns an archive that is also a valid bundle, because an earlier entry references each blob.
fn archive(name: &str, layers: &[Vec<u8>]) -> Vec<u8> {
    let mut layout = Layout::default();
    let image = layout.image(&Platform::host().to_string(), &plain(layers));
    let manifest = image["digest"].as_str().unwrap()[7..].to_owned();
    layout.name(image, name);
    let index = json!({"schemaVersion": 2, "manifests": layout.index}).to_string();
    let mut blobs: Vec<_> = layout.blobs.iter().collect();
    blobs.sort_by_key(|(hex, bytes)| (**hex != manifest, bytes.len()));
    let mut tar = Tar::new().file("index.json", index);
    for (hex, bytes) in blobs {
        tar = tar.file(&format!("blobs/sha256/{hex}"), bytes);
    }
    tar.done()
}

fn open(folder: &Path) -> Store {
    Store::open_with(folder, small()).unwrap()
}

fn receive(
    store: &Store,
    from: impl Read,
    unpacking: &mut dyn FnMut(LoadProgress),
) -> Result<Received> {
    store.receive(from, &[], &mut |_, _, _| Ok(()), &mut |step, at| {
        if step == Step::Unpack {
            unpacking(at);
        }
    })
}

/// Loads an archive either as a bundle or with `load`.
fn take(
    store: &Store,
    from: impl Read,
    is_bundle: bool,
    unpacking: &mut dyn FnMut(LoadProgress),
) -> Vec<Loaded> {
    let taken = match is_bundle {
        true => receive(store, from, unpacking).map(|received| received.images),
        false => store.load(from, unpacking),
    };
    taken.unwrap()
}

fn assert_clean(folder: &Path) {
    for place in ["layers", "blobs/husks", "blobs/sha256", "blobs/ingest"] {
        assert!(paths(&folder.join(place)).is_empty(), "{place}");
    }
}

/// A reader that calls `look` before each read.
struct Watched<'a> {
    bytes: &'a [u8],
    look: &'a dyn Fn(),
}

impl Read for Watched<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        (self.look)();
        self.bytes.read(buf)
    }
}

#[test]
fn a_load_needs_space_for_the_image_plus_one_layer() {
    let bytes = archive("x:1", &layers::<5>());
    for is_bundle in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        let store = open(folder.path());
        let most = Cell::new(0);
        let look = || {
            let all = paths(folder.path()).into_iter();
            let all = all.filter_map(|path| fs::metadata(folder.path().join(path)).ok());
            let sizes = all.filter(|about| about.is_file()).map(|about| about.len());
            most.set(sizes.sum::<u64>().max(most.get()));
        };
        let from = Watched {
            bytes: &bytes,
            look: &look,
        };
        let id = take(&store, from, is_bundle, &mut |_| look())[0].id;
        let most = most.get() / LAYER_BYTES as u64;
        assert!(most <= 6, "5 layers took the room of {most}");
        assert_eq!(store.layers(&id).unwrap().len(), 5);
    }
}

#[test]
fn the_table_is_not_written_early_if_no_blob_file_can_be_deleted() {
    let folder = tempfile::tempdir().unwrap();
    let (store, table) = (open(folder.path()), folder.path().join("images/table.json"));
    let [first, second, third, last] = layers::<4>();
    let known = [first, second.clone(), third.clone()];
    load(&store, &archive("x:1", &known)).unwrap();
    let before = fs::read(&table).unwrap();
    // Two of its layers exist only as unpacked directories.
    let others = [hello(), second, third, last];
    load(&store, &archive("y:1", &others)).unwrap();
    let kept = fs::read(table.with_extension("json.old")).unwrap();
    assert!(kept == before, "the table was written more than once");
}

/// Returns a copy of the store taken while the second of two layers is unpacked, as a power failure
/// would leave it.
fn cut_off(folder: &Path, is_bundle: bool) -> PathBuf {
    let (data, cut) = (folder.join("data"), folder.join("cut"));
    let layers = layers::<2>();
    let last = Digest::of(&layers[1]);
    let bytes = archive("x:1", &layers);
    take(&open(&data), bytes.as_slice(), is_bundle, &mut |at| {
        if at.layer == last && !cut.exists() {
            copy(&data, &cut);
        }
    });
    let packed = cut.join("blobs/sha256").join(Digest::of(&layers[0]).hex());
    assert!(!packed.exists(), "the first one is there twice");
    cut
}

#[test]
fn a_power_failure_during_a_load_leaves_no_layers() {
    let folder = tempfile::tempdir().unwrap();
    let cut = cut_off(folder.path(), false);
    assert_eq!(open(&cut).count(), 0);
    assert_clean(&cut);
}

#[test]
fn a_power_failure_keeps_the_layers_of_a_bundle_for_a_retry() {
    let folder = tempfile::tempdir().unwrap();
    let cut = cut_off(folder.path(), true);
    let other = folder.path().join("other");
    copy(&cut, &other);
    let layers = layers::<2>();
    let digests = layers.each_ref().map(|layer| Digest::of(layer));

    let store = open(&cut);
    assert!(store.count() == 0 && store.missing(&digests).is_empty());
    let bytes = archive("x:1", &layers);
    let id = take(&store, bytes.as_slice(), true, &mut |_| {})[0].id;
    let folders = store.layers(&id).unwrap();
    assert!(folders.iter().all(|layer| layer.join("file").exists()));
    drop(store);
    assert_eq!(open(&cut).layers(&id).unwrap(), folders);

    // Without a retry, receiving another bundle removes the leftovers.
    let store = open(&other);
    let bytes = archive("y:1", &[hello()]);
    take(&store, bytes.as_slice(), true, &mut |_| {});
    assert_eq!(store.missing(&digests), digests);
    store.remove("y:1", false, &[]).unwrap();
    assert_clean(&other);
}

#[test]
fn a_load_that_fails_at_its_last_layer_leaves_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let store = open(folder.path());
    let [first, last] = layers::<2>();
    let mut images = Layout::default();
    let layers = [(first.clone(), first), (last, hello())];
    let image = images.image(&Platform::host().to_string(), &layers);
    images.name(image, "x:1");
    let refused = load(&store, &images.tar()).unwrap_err();
    assert!(refused.message.contains("config says"), "{refused}");
    assert_clean(folder.path());
}

#[test]
fn space_estimate_counts_all_compressed_layers_and_the_largest_plain_one() {
    let folder = tempfile::tempdir().unwrap();
    let contents = [b"a", b"b", b"c", b"d"].map(|content| Digest::of(content));
    let [a, b, _, _] = contents;
    let packed = Digest::of(b"packed");
    let layers = [(a, 10), (b, 30), (packed, 5), (packed, 6)];
    let layers = layers.map(|(digest, size)| Descriptor::new("", digest, size));
    assert_eq!(open(folder.path()).inner.packed(&layers, &contents), 41);
}

/// These layers have no blob files whose deletion would free space.
#[test]
fn space_estimate_counts_all_plain_layers_reused_on_another_base() {
    let folder = tempfile::tempdir().unwrap();
    let store = open(folder.path());
    let known = layers::<3>();
    load(&store, &archive("x:1", &known)).unwrap();
    let [_, second, third] = known.each_ref().map(|layer| Digest::of(layer));
    let contents = [Digest::of(b"to come"), second, third];
    let layers = contents.map(|content| Descriptor::new("", content, 10));
    assert_eq!(store.inner.packed(&layers, &contents), 30);
}

/// Otherwise every retry of a task would fill the disk again.
#[test]
fn a_layer_that_filled_the_disk_is_rejected_before_it_is_unpacked_again() {
    on_card("size=12m", |card| {
        let store = Store::open(card).unwrap();
        let content = [super::parts::noise(1, 1 << 20), vec![0; 14 << 20]].concat();
        let layer = Tar::new().file("file", content).done();
        let mut layout = Layout::default();
        let image = layout.image(&Platform::host().to_string(), &[(gzip(&layer), layer)]);
        layout.name(image, "large:1");
        let [first, second] = [1, 2].map(|_| load(&store, &layout.tar()).unwrap_err());
        assert!(first.is_full(), "{first}");
        assert!(second.message.contains("the layers need"), "{second}");
        assert_clean(card);
    });
}

#[test]
fn images_are_evicted_when_inodes_run_low() {
    on_card("size=1g,nr_inodes=400", |card| {
        let store = open(card);
        let files = (0..350).fold(Tar::new(), |tar, number| {
            tar.file(&format!("f{number}"), "x")
        });
        load(&store, &layout("many:1", &[files.done()]).tar()).unwrap();
        let target = store.resolve("many:1", None).unwrap().target.digest;
        store.came_by_itself(&target).unwrap();
        store.keep_below(85, Box::new(Default::default), Box::new(|_| false));
        store.tidy().unwrap();
        assert!(store.ids().is_empty());
    });
}

/// Runs a test on a tmpfs with these mount options, and unmounts it even if the test fails.
fn on_card(options: &str, test: impl FnOnce(&Path)) {
    use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
    let (folder, options) = (tempfile::tempdir().unwrap(), CString::new(options).unwrap());
    let mounted = mount(
        "card",
        folder.path(),
        "tmpfs",
        MountFlags::empty(),
        &*options,
    );
    mounted.expect("root may mount");
    let ended = catch_unwind(AssertUnwindSafe(|| test(folder.path())));
    unmount(folder.path(), UnmountFlags::DETACH).unwrap();
    ended.unwrap_or_else(|panic| resume_unwind(panic));
}
