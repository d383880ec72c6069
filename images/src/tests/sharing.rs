//! Tests that data shared by two versions of an image is stored once.

use super::{build::*, parts::noise};
use crate::{Digest, Store};
use std::{
    fs,
    io::Read,
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    process::Command,
};
use tar::{EntryType, Header};

/// Returns an ELF file that is larger than the comparison buffer.
fn program() -> Vec<u8> {
    [b"\x7fELF".to_vec(), noise(1, 300_000)].concat()
}

fn store() -> (tempfile::TempDir, Store) {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open_with(folder.path(), small()).unwrap();
    (folder, store)
}

/// Loads `x:VERSION`, checks that its single layer reads back unchanged, and returns the layer's
/// directory.
fn version(store: &Store, version: &str, files: Tar) -> PathBuf {
    let layer = files.file("version", version).done();
    let archive = layout(&format!("x:{version}"), std::slice::from_ref(&layer)).tar();
    let loaded = load(store, &archive).unwrap();
    let (mut blob, mut bytes) = (store.blob(&Digest::of(&layer)).unwrap().0, Vec::new());
    blob.read_to_end(&mut bytes).unwrap();
    assert!(bytes == layer);
    store.layers(&loaded[0].id).unwrap().remove(0)
}

fn links(layer: &Path, name: &str) -> u64 {
    fs::symlink_metadata(layer.join(name)).unwrap().nlink()
}

#[test]
fn programs_are_shared_by_default_and_other_files_on_request() {
    let (_folder, store) = store();
    let files = || {
        Tar::new()
            .file("bin/a", program())
            .file("data", noise(2, 50_000))
    };
    let first = version(&store, "1", files());
    let second = version(&store, "2", files());
    assert_eq!((links(&second, "bin/a"), links(&second, "data")), (2, 1));
    store.share_all_files(true);
    let third = version(&store, "3", files());
    assert_eq!((links(&third, "bin/a"), links(&third, "data")), (3, 2));

    let kept = store.resolve("x:3", None).unwrap().id;
    store.prune(true, &[], &|image| image.id == kept).unwrap();
    assert!(!first.exists() && !second.exists());
    assert!(fs::read(third.join("bin/a")).unwrap() == program());
}

#[test]
fn package_files_are_shared_but_application_files_are_not() {
    let (_folder, store) = store();
    let places = [
        ("usr/share/zoneinfo/UTC", 2),
        ("usr/local/lib/python3/os.py", 2),
        ("usr/share/nginx/html/app.js", 1),
        ("usr/src/app/main.js", 1),
        ("usr/library", 1),
        ("etc/cron.d/job", 1),
    ];
    let files = || {
        let all = places.iter();
        all.fold(Tar::new(), |tar, (name, _)| tar.file(name, noise(2, 5_000)))
    };
    version(&store, "1", files());
    let second = version(&store, "2", files());
    assert_eq!(places.map(|(name, _)| (name, links(&second, name))), places);
}

/// Runs a test on a new file system of type `kind`, mounted in a private mount namespace.
fn on_file_system(kind: &str, test: impl FnOnce(&Path) + Send) {
    let folder = tempfile::tempdir().unwrap();
    let script = "mount --make-rprivate / && truncate -s 400M card && mkfs.$0 -q card \
                  && mkdir root && mount -o loop card root";
    let inside = || {
        // SAFETY: only the mount namespace is unshared. File descriptors stay shared.
        unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNS) }.unwrap();
        let mut make = Command::new("sh");
        let made = make
            .args(["-c", script, kind])
            .current_dir(&folder)
            .output();
        assert!(made.as_ref().unwrap().status.success(), "{made:?}");
        test(&folder.path().join("root"));
    };
    std::thread::scope(|scope| scope.spawn(inside).join().unwrap());
}

#[test]
fn with_reflinks_only_changed_blocks_are_written() {
    const BYTES: usize = 8_000_123;
    for kind in ["btrfs", "xfs"] {
        on_file_system(kind, |root| {
            let store = Store::open(root).unwrap();
            let used = || {
                rustix::fs::syncfs(fs::File::open(root).unwrap()).unwrap();
                let about = rustix::fs::statvfs(root).unwrap();
                (about.f_blocks - about.f_bfree) * about.f_frsize
            };
            let files = |data: &[u8]| Tar::new().file("data", data).file("a", program());
            let mut data = noise(2, BYTES);
            let first = version(&store, "1", files(&data));
            let before = used();
            for at in [0, 3_000_000, BYTES - 1] {
                data[at] ^= 1;
            }
            data.extend(b"one line more");
            let second = version(&store, "2", files(&data));
            assert_eq!(links(&second, "a"), 1);
            // XFS frees deleted blocks asynchronously.
            let is_little = (0..100).any(|_| {
                std::thread::sleep(std::time::Duration::from_millis(100));
                used() < before + BYTES as u64 / 8
            });
            assert!(is_little, "{kind}: {before} bytes, then {}", used());
            assert!(fs::read(first.join("data")).unwrap() == noise(2, BYTES));
            // This also works if the new file is shorter and the older layers are removed.
            data.truncate(5_000_001);
            let third = version(&store, "3", files(&data));
            let kept = store.resolve("x:3", None).unwrap().id;
            store.prune(true, &[], &|image| image.id == kept).unwrap();
            assert!(fs::read(third.join("data")).unwrap() == data);
        });
    }
}

#[test]
fn a_file_at_the_link_limit_is_not_shared() {
    let (folder, store) = store();
    let files = || Tar::new().file("a", program());
    let first = version(&store, "1", files()).join("a");
    for number in 0..10_000 {
        fs::hard_link(&first, folder.path().join(format!("name{number}"))).unwrap();
    }
    assert_eq!(links(&version(&store, "2", files()), "a"), 1);
}

#[test]
fn a_file_that_differs_in_one_byte_is_not_shared() {
    for at in [4, 200_000, program().len() - 1] {
        let (_folder, store) = store();
        let files = || Tar::new().file("a", program());
        // Simulate disk corruption, which changes the content but not the metadata.
        let path = version(&store, "1", files()).join("a");
        let old = fs::File::options().write(true).open(path).unwrap();
        let modified = old.metadata().unwrap().modified().unwrap();
        old.write_all_at(&[!program()[at]], at as u64).unwrap();
        old.set_modified(modified).unwrap();
        let second = version(&store, "2", files());
        assert!(fs::read(second.join("a")).unwrap() == program(), "at {at}");
    }
}

#[test]
fn a_file_with_different_metadata_is_not_shared() {
    let with = |change: fn(&mut Header)| {
        let size = program().len() as u64;
        let mut header = Tar::header(EntryType::Regular, b"a", b"", size, 0o644);
        change(&mut header);
        header.set_cksum();
        Tar::new().raw(&header, &program())
    };
    let others = || {
        [
            with(|header| header.set_mode(0o4644)),
            with(|header| header.set_uid(7)),
            with(|header| header.set_gid(7)),
            with(|header| header.set_mtime(7)),
            Tar::new()
                .pax(&[("SCHILY.xattr.user.note", b"x")])
                .file("a", program()),
            Tar::new().file("b", program()).symlink("a", "b"),
            Tar::new().device(EntryType::Fifo, "a", 0, 0),
        ]
    };
    let before = others().map(|other| [other, with(|_| ())]);
    let after = others().map(|other| [with(|_| ()), other]);
    for (case, [first, second]) in before.into_iter().chain(after).enumerate() {
        let (_folder, store) = store();
        version(&store, "1", first);
        assert_eq!(links(&version(&store, "2", second), "a"), 1, "case {case}");
    }
}

#[test]
fn sharing_keeps_distinct_files_distinct_and_never_modifies_other_layers() {
    let (_folder, store) = store();
    let a = || Tar::new().file("a", program());
    let first = version(&store, "1", a().hard_link("b", "a"));
    let second = version(&store, "2", a().file("b", program()));
    assert_eq!((links(&second, "a"), links(&second, "b")), (3, 1));
    version(&store, "3", a().file("a", "hostile"));
    let last = version(
        &store,
        "4",
        Tar::new().file("a", "early").file("a", program()),
    );
    for layer in [first, last] {
        assert!(fs::read(layer.join("a")).unwrap() == program());
    }
}
