//! Tests that data shared by two versions of an image is stored once.

use super::chunked::random_bytes;
use super::mounts::on_file_system;
use super::small_limits;
use crate::testing::*;
use crate::{Digest, Store};
use std::{
    fs,
    io::Read,
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
};
use tar::{EntryType, Header};

/// Returns an ELF file that is larger than the comparison buffer.
fn program() -> Vec<u8> {
    [b"\x7fELF".to_vec(), random_bytes(1, 300_000)].concat()
}

fn store() -> (tempfile::TempDir, Store) {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open_with(dir.path(), small_limits()).unwrap();
    (dir, store)
}

/// Loads `x:VERSION`, checks that its single layer reads back unchanged, and returns the layer's
/// directory.
fn load_version(store: &Store, version: &str, files: TarBuilder) -> PathBuf {
    let layer = files.file("version", version).finish();
    let archive = layout(&format!("x:{version}"), std::slice::from_ref(&layer)).tar();
    let loaded = load(store, &archive).unwrap();
    let mut blob = store.blob(&Digest::of(&layer)).unwrap().0;
    let mut bytes = Vec::new();
    blob.read_to_end(&mut bytes).unwrap();
    assert!(bytes == layer);
    store.layers(&loaded[0].id).unwrap().remove(0)
}

fn link_count(layer: &Path, name: &str) -> u64 {
    fs::symlink_metadata(layer.join(name)).unwrap().nlink()
}

#[test]
#[ignore = "needs root"]
fn programs_are_shared_by_default_and_other_files_on_request() {
    let (_dir, store) = store();
    let files = || {
        TarBuilder::new()
            .file("bin/a", program())
            .file("data", random_bytes(2, 50_000))
    };
    let first = load_version(&store, "1", files());
    let second = load_version(&store, "2", files());
    assert_eq!(
        (link_count(&second, "bin/a"), link_count(&second, "data")),
        (2, 1)
    );
    store.share_all_files(true);
    let third = load_version(&store, "3", files());
    assert_eq!(
        (link_count(&third, "bin/a"), link_count(&third, "data")),
        (3, 2)
    );

    let kept = store.resolve("x:3", None).unwrap().id;
    store.prune(true, &[], &|image| image.id == kept).unwrap();
    assert!(!first.exists() && !second.exists());
    assert!(fs::read(third.join("bin/a")).unwrap() == program());
}

#[test]
#[ignore = "needs root"]
fn package_files_are_shared_but_application_files_are_not() {
    let (_dir, store) = store();
    let cases = [
        ("usr/share/zoneinfo/UTC", 2),
        ("usr/local/lib/python3/os.py", 2),
        ("usr/share/nginx/html/app.js", 1),
        ("usr/src/app/main.js", 1),
        ("usr/library", 1),
        ("etc/cron.d/job", 1),
    ];
    let files = || {
        let all = cases.iter();
        all.fold(TarBuilder::new(), |tar, (name, _)| {
            tar.file(name, random_bytes(2, 5_000))
        })
    };
    load_version(&store, "1", files());
    let second = load_version(&store, "2", files());
    assert_eq!(
        cases.map(|(name, _)| (name, link_count(&second, name))),
        cases
    );
}

#[test]
#[ignore = "needs root"]
fn with_reflinks_only_changed_blocks_are_written() {
    const FILE_BYTES: usize = 8_000_123;
    for kind in ["btrfs", "xfs"] {
        on_file_system(kind, |root| {
            let store = Store::open(root).unwrap();
            let used = || {
                rustix::fs::syncfs(fs::File::open(root).unwrap()).unwrap();
                let stats = rustix::fs::statvfs(root).unwrap();
                (stats.f_blocks - stats.f_bfree) * stats.f_frsize
            };
            let files = |data: &[u8]| TarBuilder::new().file("data", data).file("a", program());
            let mut data = random_bytes(2, FILE_BYTES);
            let first = load_version(&store, "1", files(&data));
            let before = used();
            for offset in [0, 3_000_000, FILE_BYTES - 1] {
                data[offset] ^= 1;
            }
            data.extend(b"one line more");
            let second = load_version(&store, "2", files(&data));
            assert_eq!(link_count(&second, "a"), 1);
            // XFS frees deleted blocks asynchronously.
            let is_shared = (0..100).any(|_| {
                std::thread::sleep(std::time::Duration::from_millis(100));
                used() < before + FILE_BYTES as u64 / 8
            });
            assert!(is_shared, "{kind}: {before} bytes, then {}", used());
            assert!(fs::read(first.join("data")).unwrap() == random_bytes(2, FILE_BYTES));
            // This also works if the new file is shorter and the older layers are removed.
            data.truncate(5_000_001);
            let third = load_version(&store, "3", files(&data));
            let kept = store.resolve("x:3", None).unwrap().id;
            store.prune(true, &[], &|image| image.id == kept).unwrap();
            assert!(fs::read(third.join("data")).unwrap() == data);
        });
    }
}

#[test]
#[ignore = "needs root"]
fn a_file_at_the_link_limit_is_not_shared() {
    let (dir, store) = store();
    let files = || TarBuilder::new().file("a", program());
    let first = load_version(&store, "1", files()).join("a");
    for number in 0..10_000 {
        fs::hard_link(&first, dir.path().join(format!("name{number}"))).unwrap();
    }
    assert_eq!(link_count(&load_version(&store, "2", files()), "a"), 1);
}

#[test]
#[ignore = "needs root"]
fn a_file_that_differs_in_one_byte_is_not_shared() {
    for offset in [4, 200_000, program().len() - 1] {
        let (_dir, store) = store();
        let files = || TarBuilder::new().file("a", program());
        // Simulate disk corruption, which changes the content but not the metadata.
        let path = load_version(&store, "1", files()).join("a");
        let old = fs::File::options().write(true).open(path).unwrap();
        let modified = old.metadata().unwrap().modified().unwrap();
        old.write_all_at(&[!program()[offset]], offset as u64)
            .unwrap();
        old.set_modified(modified).unwrap();
        let second = load_version(&store, "2", files());
        assert!(
            fs::read(second.join("a")).unwrap() == program(),
            "at {offset}"
        );
    }
}

#[test]
#[ignore = "needs root"]
fn a_file_with_different_metadata_is_not_shared() {
    let with = |change: fn(&mut Header)| {
        let size = program().len() as u64;
        let mut header = TarBuilder::header(EntryType::Regular, b"a", b"", size, 0o644);
        change(&mut header);
        header.set_cksum();
        TarBuilder::new().raw(&header, &program())
    };
    let others = || {
        [
            with(|header| header.set_mode(0o4644)),
            with(|header| header.set_uid(7)),
            with(|header| header.set_gid(7)),
            with(|header| header.set_mtime(7)),
            TarBuilder::new()
                .pax(&[("SCHILY.xattr.user.note", b"x")])
                .file("a", program()),
            TarBuilder::new().file("b", program()).symlink("a", "b"),
            TarBuilder::new().device(EntryType::Fifo, "a", 0, 0),
        ]
    };
    let before = others().map(|other| [other, with(|_| ())]);
    let after = others().map(|other| [with(|_| ()), other]);
    for (case, [first, second]) in before.into_iter().chain(after).enumerate() {
        let (_dir, store) = store();
        load_version(&store, "1", first);
        assert_eq!(
            link_count(&load_version(&store, "2", second), "a"),
            1,
            "case {case}"
        );
    }
}

#[test]
#[ignore = "needs root"]
fn sharing_keeps_distinct_files_distinct_and_never_modifies_other_layers() {
    let (_dir, store) = store();
    let a = || TarBuilder::new().file("a", program());
    let first = load_version(&store, "1", a().hard_link("b", "a"));
    let second = load_version(&store, "2", a().file("b", program()));
    assert_eq!((link_count(&second, "a"), link_count(&second, "b")), (3, 1));
    load_version(&store, "3", a().file("a", "hostile"));
    let last = load_version(
        &store,
        "4",
        TarBuilder::new().file("a", "early").file("a", program()),
    );
    for layer in [first, last] {
        assert!(fs::read(layer.join("a")).unwrap() == program());
    }
}
