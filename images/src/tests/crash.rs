//! Tests that a crash at any point leaves either the complete image or none.
//!
//! The store's directory is copied at many points during a load, as a crash would leave it. Each
//! copy is reopened and must contain the complete old image, the new image completely or not at
//! all, and no other files.

use super::small_limits;
use crate::testing::*;
use crate::{Digest, Store};
use std::{
    collections::BTreeSet,
    fs,
    io::{self, Read},
    path::Path,
    process::Command,
};

pub(super) fn copy_dir(from: &Path, to: &Path) {
    let status = Command::new("cp")
        .arg("-a")
        .arg(from)
        .arg(to)
        .status()
        .unwrap();
    assert!(status.success());
}

/// A reader that calls `on_read` before each read of at most `step` bytes.
struct HookedReader<'a> {
    bytes: &'a [u8],
    step: usize,
    on_read: &'a mut dyn FnMut(),
}

impl Read for HookedReader<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        (self.on_read)();
        let n = self.step.min(buf.len());
        self.bytes.read(&mut buf[..n])
    }
}

fn assert_consistent(temp_dir: &Path, old: Digest, new: Digest) -> bool {
    let store = Store::open_with(temp_dir, small_limits()).unwrap();
    let ids: BTreeSet<Digest> = store.list().unwrap().iter().map(|s| s.image.id).collect();
    assert!(ids.contains(&old), "the old image is gone");
    for id in &ids {
        for dir in store.layers(id).unwrap() {
            assert!(dir.is_dir());
        }
        store.save(&[id.to_string()], None, io::sink()).unwrap();
    }
    // Removing the images must leave no stray files.
    store.prune(true, &[], &|_| false).unwrap();
    assert_eq!(
        list_paths(&temp_dir.join("blobs")),
        ["husks", "ingest", "partial", "sha256"]
    );
    assert!(list_paths(&temp_dir.join("layers")).is_empty());
    ids.contains(&new)
}

#[test]
#[ignore = "needs root"]
fn a_crash_while_loading_leaves_all_or_nothing() {
    let outer = tempfile::tempdir().unwrap();
    let data = outer.path().join("data");
    let store = Store::open_with(&data, small_limits()).unwrap();
    let old = load(&store, &layout("old:1", &[hello_layer()]).tar()).unwrap()[0].id;
    let layers = [
        hello_layer(),
        TarBuilder::new()
            .file("a", "a")
            .file("b", "b")
            .file("big", vec![1; 100_000])
            .finish(),
    ];
    let archive = layout("new:1", &layers).tar();
    let mut crashes = 0;
    let mut on_read = || {
        copy_dir(&data, &outer.path().join(format!("crash{crashes}")));
        crashes += 1;
    };
    let reader = HookedReader {
        bytes: &archive,
        step: 8_000,
        on_read: &mut on_read,
    };
    // Also take copies during unpacking.
    let mut unpacking = 0;
    let new = store
        .load(reader, &mut |_| {
            copy_dir(&data, &outer.path().join(format!("unpacking{unpacking}")));
            unpacking += 1;
        })
        .unwrap()[0]
        .id;
    copy_dir(&data, &outer.path().join("after"));
    assert!(crashes > 5 && unpacking > 2);
    for n in 0..crashes {
        assert!(!assert_consistent(
            &outer.path().join(format!("crash{n}")),
            old,
            new
        ));
    }
    for n in 0..unpacking {
        assert!(!assert_consistent(
            &outer.path().join(format!("unpacking{n}")),
            old,
            new
        ));
    }
    assert!(assert_consistent(&outer.path().join("after"), old, new));
}

/// Fills the files under `dir` with zeros, except those in `synced`. A file system may keep the
/// name and the size of a file whose content never reached the disk.
fn lose_unsynced(data: &Path, dir: &str, synced: &[String]) {
    for name in list_paths(data) {
        let path = data.join(&name);
        if name.starts_with(dir) && !synced.contains(&name) && path.is_file() {
            let size = fs::metadata(&path).unwrap().len();
            fs::write(&path, vec![0; size as usize]).unwrap();
        }
    }
}

/// A load syncs nothing before its end, and by then it has dropped the tars of its layers.
#[test]
#[ignore = "needs root"]
fn a_power_failure_while_loading_leaves_no_torn_layer() {
    let outer = tempfile::tempdir().unwrap();
    let data = outer.path().join("data");
    let store = Store::open_with(&data, small_limits()).unwrap();
    let old = load(&store, &layout("old:1", &[hello_layer()]).tar()).unwrap()[0].id;
    store.tag("old:1", "old:2").unwrap();
    let synced = list_paths(&data);
    let contents = [vec![1; 70_000], vec![2; 70_000], vec![3; 10]];
    let layers = contents.each_ref();
    let layers = layers.map(|content| TarBuilder::new().file("file", content).finish());
    let archive = layout("new:1", &layers).tar();
    // What loses its content, and whether the table is damaged too.
    let faults = [(&["layers", "blobs"][..], false), (&["layers"][..], true)];
    let mut cuts = Vec::new();
    let loaded = store.load(archive.as_slice(), &mut |_| {
        for (lost, is_table_damaged) in faults {
            let cut = outer.path().join(format!("cut{}", cuts.len()));
            copy_dir(&data, &cut);
            lost.iter()
                .for_each(|dir| lose_unsynced(&cut, dir, &synced));
            if is_table_damaged {
                fs::write(cut.join("images/table.json"), "{").unwrap();
            }
            cuts.push(cut);
        }
    });
    let new = loaded.unwrap()[0].id;
    for tar in &layers[..2] {
        let name = Path::new("blobs/sha256").join(Digest::of(tar).hex());
        let placeholder = fs::metadata(cuts.last().unwrap().join(&name));
        assert_eq!(placeholder.unwrap().len(), 0);
        assert!(!data.join(name).exists());
    }
    for cut in cuts {
        let store = Store::open_with(&cut, small_limits()).unwrap();
        if store.resolve(&new.to_string(), None).is_err() {
            assert_eq!(
                list_paths(&cut.join("layers")),
                list_under(&synced, "layers/")
            );
            assert_eq!(
                list_paths(&cut.join("blobs")),
                list_under(&synced, "blobs/")
            );
            load(&store, &archive).unwrap();
        }
        for (dir, content) in store.layers(&new).unwrap().iter().zip(&contents) {
            assert!(fs::read(dir.join("file")).unwrap() == *content);
        }
        drop(store);
        assert!(assert_consistent(&cut, old, new));
    }
}

/// Returns the paths that start with `prefix`, without it.
fn list_under<'a>(paths: &'a [String], prefix: &str) -> Vec<&'a str> {
    let paths = paths.iter().filter_map(|path| path.strip_prefix(prefix));
    paths.collect()
}

#[test]
#[ignore = "needs root"]
fn open_removes_files_that_the_table_does_not_reference() {
    let temp_dir = tempfile::tempdir().unwrap();
    let data = temp_dir.path();
    let id = {
        let store = Store::open_with(data, small_limits()).unwrap();
        load(&store, &layout("x:1", &[hello_layer()]).tar()).unwrap()[0].id
    };
    let before = list_paths(data);
    fs::write(data.join("blobs/ingest/7"), "half").unwrap();
    fs::write(
        data.join("blobs/sha256").join(Digest::of(b"y").hex()),
        "torn",
    )
    .unwrap();
    fs::create_dir_all(data.join("layers/.draft-3/etc")).unwrap();
    fs::create_dir_all(data.join("layers/.trash-1/etc")).unwrap();
    fs::create_dir_all(data.join("layers").join(Digest::of(b"z").hex())).unwrap();
    fs::write(data.join("images/table.json.new"), "{\"ver").unwrap();
    let store = Store::open_with(data, small_limits()).unwrap();
    fs::remove_file(data.join("images/table.json.new")).ok();
    assert_eq!(list_paths(data), before);
    // A manually deleted layer is unpacked again on demand.
    fs::remove_dir_all(&store.layers(&id).unwrap()[0]).unwrap();
    drop(store);
    let store = Store::open_with(data, small_limits()).unwrap();
    assert!(store.layers(&id).unwrap()[0].join("hello").exists());
    assert!(
        Store::open_with(data, small_limits()).is_err(),
        "a second opener must be refused"
    );
}

#[test]
#[ignore = "needs root"]
fn a_lost_layer_that_was_partly_restored_is_unpacked_again() {
    let temp_dir = tempfile::tempdir().unwrap();
    let open = || Store::open_with(temp_dir.path(), small_limits()).unwrap();
    let store = open();
    let id = load(&store, &layout("x:1", &[hello_layer()]).tar()).unwrap()[0].id;
    let layer = store.layers(&id).unwrap().remove(0);
    drop(store);
    fs::remove_dir_all(&layer).unwrap();
    drop(open());
    // Simulate a power failure before the layer's files were synced.
    fs::create_dir(&layer).unwrap();
    open().layers(&id).unwrap();
    assert!(layer.join("hello").exists());
}

#[test]
#[ignore = "needs root"]
fn a_corrupt_table_loses_no_image() {
    let temp_dir = tempfile::tempdir().unwrap();
    let data = temp_dir.path();
    let table = data.join("images/table.json");
    let store = Store::open_with(data, small_limits()).unwrap();
    let archive = layout("x:1", &[hello_layer()]).tar();
    let id = load(&store, &archive).unwrap()[0].id;
    let before = store.resolve("x:1", None).unwrap();
    store.tag("x:1", "x:2").unwrap();
    drop(store);
    fs::write(&table, "{").unwrap();
    let store = Store::open_with(data, small_limits()).unwrap();
    assert_eq!(store.resolve("x:1", None).unwrap().id, id);
    assert!(store.resolve("x:2", None).is_err());
    let damaged = fs::read(data.join("images/table.json.damaged"));
    assert_eq!(damaged.unwrap(), b"{");

    drop(store);
    fs::remove_file(&table).unwrap();
    let store = Store::open_with(data, small_limits()).unwrap();
    assert!(store.resolve(&id.to_string(), None).is_ok());

    // If both copies are corrupt, only the tags are lost.
    drop(store);
    for name in ["table.json", "table.json.old"] {
        fs::write(data.join("images").join(name), "{").unwrap();
    }
    let store = Store::open_with(data, small_limits()).unwrap();
    assert!(store.resolve("x:1", None).is_err());
    let found = store.resolve(&id.to_string(), None).unwrap();
    assert_eq!((found.size, &found.chain), (before.size, &before.chain));
    assert!(store.layers(&id).unwrap()[0].join("hello").exists());
}

#[test]
#[ignore = "needs root"]
fn loading_again_repairs_corrupt_blobs() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = Store::open_with(temp_dir.path(), small_limits()).unwrap();
    let archive = layout("x:1", &[hello_layer()]).tar();
    let id = load(&store, &archive).unwrap()[0].id;
    let config = temp_dir.path().join("blobs/sha256").join(id.hex());
    let size = fs::metadata(&config).unwrap().len();
    fs::write(&config, vec![0; size as usize]).unwrap();
    let error = store.resolve("x:1", None).unwrap_err();
    assert!(error.message.contains("load the image again"), "{error}");
    load(&store, &archive).unwrap();
    assert_eq!(store.resolve("x:1", None).unwrap().id, id);

    let blobs = temp_dir.path().join("blobs/sha256");
    let corruptions: [fn(&mut Vec<u8>); 3] = [
        |bytes| bytes.truncate(bytes.len() / 2),
        |bytes| bytes.push(0),
        |bytes| bytes[9] ^= 1,
    ];
    for name in list_paths(&blobs) {
        let path = blobs.join(&name);
        let intact = fs::read(&path).unwrap();
        for corrupt in corruptions {
            let mut bytes = intact.clone();
            corrupt(&mut bytes);
            fs::write(&path, bytes).unwrap();
            let saved = store.save(&["x:1".into()], None, io::sink());
            assert!(saved.unwrap_err().message.contains("damaged"), "{name}");
            load(&store, &archive).unwrap();
            assert!(fs::read(&path).unwrap() == intact, "{name}");
        }
    }
}

#[test]
#[ignore = "needs root"]
fn nothing_is_written_when_nothing_changes() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = Store::open_with(temp_dir.path(), small_limits()).unwrap();
    let archive = layout("x:1", &[hello_layer()]).tar();
    load(&store, &archive).unwrap();
    let table = || {
        fs::metadata(temp_dir.path().join("images/table.json"))
            .unwrap()
            .modified()
            .unwrap()
    };
    let before = table();
    load(&store, &archive).unwrap();
    store.tag("x:1", "x:1").unwrap();
    store.gc(&BTreeSet::new()).unwrap();
    assert_eq!(table(), before);
}
