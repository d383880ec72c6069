//! Tests of the extraction for `cp`, with the options of the agent and of the client.

use crate::extract::{EntryError, ExtractError, Options, Overwrite, Owner, Symlinks, extract};
use rustix::process::{Uid, geteuid};
use std::{
    fs::{self, File, Permissions},
    os::{
        fd::AsFd,
        unix::fs::{MetadataExt, PermissionsExt, symlink},
    },
    path::Path,
};
use tar::EntryType::{self, Directory, Fifo, Link, Regular, Symlink};

/// Builds a tar from kinds, names, modes, and link targets or file contents.
fn tar_of(entries: &[(EntryType, &str, u32, &str)]) -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    for &(kind, name, mode, text) in entries {
        let mut header = tar::Header::new_gnu();
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_mtime(1000);
        header.set_device_major(0).unwrap();
        header.set_device_minor(0).unwrap();
        let (body, link) = if kind == Regular {
            (text, "")
        } else {
            ("", text)
        };
        header.set_link_name_literal(link).unwrap();
        header.set_size(body.len() as u64);
        header.set_cksum();
        tar.append(&header, body.as_bytes()).unwrap();
    }
    tar.into_inner().unwrap()
}

fn run(
    root: &Path,
    (symlinks, overwrite): (Symlinks, Overwrite),
    mut tar: &[u8],
) -> Result<(), EntryError> {
    let options = Options {
        dir: Path::new("/"),
        map_name: &|name| Some(name.to_owned()),
        symlinks,
        overwrite,
        owner: Owner::Process,
        skip_nodes: None,
        entries_max: 10,
    };
    let result = extract(File::open(root).unwrap().as_fd(), &mut tar, &options);
    result.map_err(|error| match error {
        ExtractError::Entry(_, error) => error,
        ExtractError::Archive(error) => EntryError::Io(error),
    })
}

const AGENT: (Symlinks, Overwrite) = (Symlinks::InRoot, Overwrite::ExceptTrees);
const CLIENT: (Symlinks, Overwrite) = (Symlinks::Beneath, Overwrite::SameKind);

fn mode_of(path: &Path) -> u32 {
    fs::symlink_metadata(path).unwrap().mode() & 0o7777
}

#[test]
fn no_name_or_link_reaches_outside_the_root() {
    let base = tempfile::tempdir().unwrap();
    let out = base.path().join("out");
    fs::create_dir(&out).unwrap();
    fs::write(out.join("file"), "kept").unwrap();
    let modes = || (mode_of(&out), mode_of(&out.join("file")));
    let before = modes();
    for rules in [AGENT, CLIENT] {
        for link in [out.to_str().unwrap(), "../out"] {
            let file_link = format!("{link}/file");
            for entry in [
                (Regular, "../out/new", 0o644, "x"),
                (Regular, "dir/new", 0o644, "x"),
                (Regular, "dir/deep/new", 0o644, "x"),
                (Regular, "file", 0o777, "x"),
                (Fifo, "file", 0o777, ""),
                (Directory, "dir", 0o500, ""),
                (Link, "hard", 0, "dir/file"),
                (Link, "hard", 0, "file"),
                (Link, "hard", 0, "../out/file"),
            ] {
                let root = tempfile::tempdir_in(base.path()).unwrap();
                let links = [(Symlink, "dir", 0, link), (Symlink, "file", 0, &file_link)];
                let _ = run(root.path(), rules, &tar_of(&[links[0], links[1], entry]));
                assert!(root.path().join("file").symlink_metadata().is_ok());
                assert_eq!(fs::read_dir(&out).unwrap().count(), 1, "{entry:?}");
                assert_eq!(fs::read_to_string(out.join("file")).unwrap(), "kept");
                assert_eq!(out.join("file").metadata().unwrap().nlink(), 1, "{entry:?}");
                assert_eq!(modes(), before, "{entry:?}");
            }
        }
    }
}

#[test]
fn symlinks_inside_the_root_are_followed() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    fs::create_dir(root.join("real")).unwrap();
    symlink("real", root.join("relative")).unwrap();
    symlink("/real", root.join("absolute")).unwrap();
    let tar = tar_of(&[
        (Directory, "relative", 0o755, ""),
        (Regular, "relative/a", 0o644, ""),
    ]);
    run(root, CLIENT, &tar).unwrap();
    let tar = tar_of(&[(Regular, "absolute/b", 0o644, "")]);
    assert!(matches!(
        run(root, CLIENT, &tar),
        Err(EntryError::SymlinkOutside)
    ));
    run(root, AGENT, &tar).unwrap();
    assert!(root.join("real/a").exists() && root.join("real/b").exists());
}

#[test]
fn the_overwrite_rule_protects_directories() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    fs::create_dir_all(root.join("full/empty")).unwrap();
    let file = |name| tar_of(&[(Regular, name, 0o644, "")]);
    assert!(run(root, AGENT, &file("full")).is_err());
    assert!(run(root, CLIENT, &file("full/empty")).is_err());
    run(root, AGENT, &file("full/empty")).unwrap();
    let dir = tar_of(&[(Directory, "full/empty", 0o755, "")]);
    assert!(run(root, CLIENT, &dir).is_err());
    run(root, AGENT, &dir).unwrap();
    assert!(root.join("full/empty").is_dir());
}

#[test]
fn truncated_and_oversized_archives_are_rejected() {
    let root = tempfile::tempdir().unwrap();
    let file = (Regular, "file", 0o644, "content");
    let result = run(root.path(), AGENT, &tar_of(&[file])[..515]);
    let eof = std::io::ErrorKind::UnexpectedEof;
    assert!(matches!(result, Err(EntryError::Io(e)) if e.kind() == eof));
    run(root.path(), AGENT, &tar_of(&[file; 10])).unwrap();
    assert!(run(root.path(), AGENT, &tar_of(&[file; 11])).is_err());
}

#[test]
fn an_unprivileged_user_fills_read_only_and_foreign_directories() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    fs::create_dir(root.join("shared")).unwrap();
    for dir in [root, &root.join("shared")] {
        fs::set_permissions(dir, Permissions::from_mode(0o777)).unwrap();
    }
    let tar = tar_of(&[
        (Directory, "shared", 0o755, ""),
        (Directory, "shared/fixed", 0o555, ""),
        (Regular, "shared/fixed/file", 0o444, "text"),
        (Link, "shared/hard", 0, "shared/fixed/file"),
    ]);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            if geteuid().is_root() {
                rustix::thread::set_thread_uid(Uid::from_raw(65534)).unwrap();
            }
            run(root, CLIENT, &tar).unwrap();
            run(root, CLIENT, &tar).unwrap();
        });
    });
    let fixed = root.join("shared/fixed");
    assert_eq!(
        (mode_of(&fixed), fixed.metadata().unwrap().mtime()),
        (0o555, 1000)
    );
    assert_eq!(mode_of(&root.join("shared/hard")), 0o444);
}

#[test]
fn only_a_container_gets_extended_attributes() {
    let value = b"\n\0\xff";
    let records: &[(&str, &[u8])] = &[("SCHILY.xattr.user.a", value)];
    let tar = crate::testing::TarBuilder::new().pax(records).dir("dir");
    let tar = tar.pax(records).file("dir/file", "").finish();
    for (rules, expected) in [(AGENT, Some(&value[..])), (CLIENT, None)] {
        let root = tempfile::tempdir().unwrap();
        run(root.path(), rules, &tar).unwrap();
        for name in ["dir", "dir/file"] {
            let mut found = [0; 8];
            let length = rustix::fs::getxattr(root.path().join(name), "user.a", &mut found[..]);
            assert_eq!(
                length.ok().map(|length| &found[..length]),
                expected,
                "{name}"
            );
        }
    }
}
