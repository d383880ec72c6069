//! Tests of how layer entries are unpacked to disk and how layers stack.

use super::mounts::with_private_mounts;
use super::small_limits;
use crate::Store;
use crate::testing::*;
use std::{
    fs,
    os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
};
use tar::EntryType;

fn unpack_layers(temp_dir: &Path, layers: &[Vec<u8>]) -> Vec<PathBuf> {
    let store = Store::open_with(temp_dir, small_limits()).unwrap();
    let loaded = load(&store, &layout("x:1", layers).tar()).unwrap();
    store.layers(&loaded[0].id).unwrap()
}

fn xattr(path: &Path, name: &str) -> Option<Vec<u8>> {
    let mut value = [0; 64];
    let n = rustix::fs::lgetxattr(path, name, &mut value[..]).ok()?;
    Some(value[..n].to_vec())
}

#[test]
#[ignore = "needs root"]
fn owners_modes_times_links_and_devices_are_kept() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut suid = TarBuilder::header(EntryType::Regular, b"bin/su", b"", 2, 0o4755);
    suid.set_uid(12);
    suid.set_gid(34);
    suid.set_cksum();
    let capability = [1, 0, 0, 2, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    let tar = TarBuilder::new()
        .dir("bin/")
        .raw(&suid, b"su")
        .hard_link("bin/su2", "bin/su")
        .symlink("link", "/etc/passwd")
        .symlink("up", "../../../../x")
        .device(EntryType::Char, "null", 1, 3)
        .device(EntryType::Block, "disk", 8, 1)
        .device(EntryType::Fifo, "pipe", 0, 0)
        .pax(&[
            ("mtime", b"1600000000.25"),
            ("SCHILY.xattr.security.capability", &capability),
            ("SCHILY.xattr.trusted.overlay.redirect", b"/etc"),
            ("SCHILY.xattr.user.note", b"kept"),
        ])
        .file("ping", "ping")
        .dir("etc/")
        .file("etc/a", "first")
        .file("etc/a", "second")
        .dir("etc/dir/")
        .file("etc/dir/x", "")
        .file("etc/dir", "a file now")
        .finish();
    let dirs = unpack_layers(temp_dir.path(), &[tar]);
    let root = &dirs[0];
    let su = fs::metadata(root.join("bin/su")).unwrap();
    assert_eq!(
        (su.uid(), su.gid(), su.mode() & 0o7777, su.nlink()),
        (12, 34, 0o4755, 2)
    );
    assert_eq!(su.mtime(), 1_700_000_000);
    assert_eq!(
        fs::metadata(root.join("bin")).unwrap().mtime(),
        1_700_000_000
    );
    assert_eq!(
        fs::read_link(root.join("link")).unwrap(),
        Path::new("/etc/passwd")
    );
    let null = fs::metadata(root.join("null")).unwrap();
    assert!(null.file_type().is_char_device() && null.rdev() == rustix::fs::makedev(1, 3));
    assert!(
        fs::metadata(root.join("disk"))
            .unwrap()
            .file_type()
            .is_block_device()
    );
    assert!(
        fs::metadata(root.join("pipe"))
            .unwrap()
            .file_type()
            .is_fifo()
    );
    let ping = root.join("ping");
    assert_eq!(fs::metadata(&ping).unwrap().mtime_nsec(), 250_000_000);
    assert_eq!(
        xattr(&ping, "security.capability"),
        Some(capability.to_vec())
    );
    assert_eq!(xattr(&ping, "trusted.overlay.redirect"), None);
    assert_eq!(fs::read(root.join("etc/a")).unwrap(), b"second");
    assert_eq!(fs::read(root.join("etc/dir")).unwrap(), b"a file now");
    // Only root may access the setuid and setgid programs of images.
    let mode = fs::metadata(root.parent().unwrap())
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o077, 0);
}

#[test]
#[ignore = "needs root"]
fn writing_through_links_stays_inside_the_layer() {
    let outer = tempfile::tempdir().unwrap();
    let data = outer.path().join("data");
    fs::create_dir(&data).unwrap();
    let victim = outer.path().join("victim");
    fs::create_dir(&victim).unwrap();
    let tar = TarBuilder::new()
        .dir("in/")
        .symlink("abs", victim.to_str().unwrap())
        .symlink("up", "../../../../../../../../../../../in")
        .file("up/through", "x")
        .symlink("file", "/etc/passwd")
        .file("file", "replaces the link")
        .hard_link("hard", "up/through")
        .finish();
    let dirs = unpack_layers(&data, &[tar]);
    assert_eq!(fs::read(dirs[0].join("in/through")).unwrap(), b"x");
    assert_eq!(fs::metadata(dirs[0].join("hard")).unwrap().nlink(), 2);
    assert!(
        !fs::symlink_metadata(dirs[0].join("file"))
            .unwrap()
            .is_symlink()
    );
    // A symlink to an outside path is harmless. Writing through it resolves the path inside the
    // layer.
    let store = Store::open_with(&outer.path().join("data2"), small_limits()).unwrap();
    let tar = TarBuilder::new()
        .symlink("abs", victim.to_str().unwrap())
        .file("abs/x", "x")
        .finish();
    assert!(load(&store, &layout("x:1", &[tar]).tar()).is_err());
    assert!(list_paths(&victim).is_empty());
}

#[test]
#[ignore = "needs root"]
fn whiteouts_are_converted_to_the_overlayfs_format() {
    let temp_dir = tempfile::tempdir().unwrap();
    let lower = TarBuilder::new()
        .dir("gone/")
        .file("gone/x", "")
        .file("file", "")
        .dir("opaque/")
        .file("opaque/old", "")
        .dir("again/")
        .file("again/old", "")
        .dir("later/")
        .file("later/old", "")
        .file("implied/x", "")
        .file("implied/y", "")
        .finish();
    let upper = TarBuilder::new()
        .file(".wh.gone", "")
        .file(".wh.file", "")
        .dir("opaque/")
        .file("opaque/.wh..wh..opq", "")
        .file("opaque/new", "")
        .file(".wh.again", "")
        .dir("again/")
        .file("again/new", "")
        .dir("later/")
        .file("later/new", "")
        .file(".wh.later", "")
        .file(".wh..wh.plnk", "")
        .file("implied/.wh.x", "")
        .file("unknown/.wh.none", "")
        .finish();
    let dirs = unpack_layers(temp_dir.path(), &[lower, upper]);
    for hidden in ["gone", "file", "implied/x"] {
        let data = fs::symlink_metadata(dirs[1].join(hidden)).unwrap();
        assert!(
            data.file_type().is_char_device() && data.rdev() == 0,
            "{hidden}"
        );
    }
    for opaque in ["opaque", "again", "later"] {
        let mark = xattr(&dirs[1].join(opaque), "trusted.overlay.opaque");
        assert_eq!(mark.as_deref(), Some(&b"y"[..]), "{opaque}");
        assert!(dirs[1].join(opaque).join("new").exists());
    }
    assert!(!dirs[1].join(".wh..wh.plnk").exists() && !dirs[1].join("unknown").exists());
    let visible = overlay_paths(temp_dir.path(), &dirs);
    assert_eq!(
        visible,
        [
            "again",
            "again/new",
            "implied",
            "implied/y",
            "later",
            "later/new",
            "opaque",
            "opaque/new"
        ]
    );
}

#[test]
#[ignore = "needs root"]
fn a_file_below_a_whiteout_starts_a_new_directory() {
    let temp_dir = tempfile::tempdir().unwrap();
    let lower = TarBuilder::new().dir("a/").file("a/old", "").finish();
    let upper = TarBuilder::new()
        .file(".wh.a", "")
        .file("a/b/new", "")
        .finish();
    let dirs = unpack_layers(temp_dir.path(), &[lower, upper]);
    assert_eq!(
        overlay_paths(temp_dir.path(), &dirs),
        ["a", "a/b", "a/b/new"]
    );
}

#[test]
#[ignore = "needs root"]
fn an_opaque_root_hides_all_lower_layers() {
    let temp_dir = tempfile::tempdir().unwrap();
    let lower = TarBuilder::new()
        .dir("a/")
        .file("a/x", "")
        .file("b", "")
        .finish();
    let upper = TarBuilder::new()
        .dir("a/")
        .file("a/y", "")
        .file(".wh..wh..opq", "")
        .finish();
    let dirs = unpack_layers(temp_dir.path(), &[lower, upper]);
    assert_eq!(overlay_paths(temp_dir.path(), &dirs), ["a", "a/y"]);
}

/// Mounts the layers with overlayfs and returns the visible paths.
fn overlay_paths(temp_dir: &Path, dirs: &[PathBuf]) -> Vec<String> {
    let view = temp_dir.join("view");
    fs::create_dir_all(&view).unwrap();
    let lower: Vec<String> = dirs
        .iter()
        .rev()
        .map(|dir| dir.display().to_string())
        .collect();
    let options = std::ffi::CString::new(format!("lowerdir={}", lower.join(":"))).unwrap();
    let flags = rustix::mount::MountFlags::RDONLY;
    with_private_mounts(|| {
        rustix::mount::mount("overlay", &view, "overlay", flags, Some(options.as_c_str())).unwrap();
        list_paths(&view)
    })
}

#[test]
#[ignore = "needs root"]
fn implicit_directories_inherit_metadata_from_lower_layers() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut secret = TarBuilder::header(EntryType::Directory, b"secret/", b"", 0, 0o1770);
    secret.set_uid(7);
    secret.set_cksum();
    let mut root = TarBuilder::header(EntryType::Directory, b"./", b"", 0, 0o711);
    root.set_gid(9);
    root.set_cksum();
    let lower = TarBuilder::new().raw(&root, b"").raw(&secret, b"").finish();
    let upper = TarBuilder::new()
        .file("secret/file", "x")
        .file("new/file", "x")
        .finish();
    let dirs = unpack_layers(temp_dir.path(), &[lower, upper]);
    let secret = fs::metadata(dirs[1].join("secret")).unwrap();
    assert_eq!((secret.uid(), secret.mode() & 0o7777), (7, 0o1770));
    let root = fs::metadata(&dirs[1]).unwrap();
    assert_eq!((root.gid(), root.mode() & 0o7777), (9, 0o711));
    assert_eq!(
        fs::metadata(dirs[1].join("new")).unwrap().mode() & 0o7777,
        0o755
    );
}

#[test]
#[ignore = "needs root"]
fn a_sparse_file_is_unpacked_with_its_full_content() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(EntryType::GNUSparse);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header.set_size(512);
    {
        let gnu = header.as_gnu_mut().unwrap();
        gnu.name[..6].copy_from_slice(b"sparse");
        gnu.set_real_size(4096 + 512);
        gnu.sparse[0].set_offset(4096);
        gnu.sparse[0].set_length(512);
    }
    header.set_cksum();
    let dirs = unpack_layers(
        temp_dir.path(),
        &[TarBuilder::new().raw(&header, &[7; 512]).finish()],
    );
    let bytes = fs::read(dirs[0].join("sparse")).unwrap();
    assert!(bytes.len() == 4608 && bytes[..4096].iter().all(|b| *b == 0) && bytes[4096] == 7);
}
