//! Sparse files and binary attributes, in layers and in `cp`.

use super::chunked::random_bytes;
use crate::extract::{Options, Overwrite, Owner, Symlinks, extract};
use crate::limits::Limits;
use crate::testing::*;
use crate::unpack::verify::find_difference;
use crate::{Digest, ImportOptions, Store, Verified};
use std::fs::{self, File};
use std::io::Read;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Far more than a test could read or write.
const SIZE: u64 = 1 << 40;
const OFFSET: u64 = 1 << 39;
const VERSIONS: [&str; 3] = ["0.0", "0.1", "1.0"];
/// `cap_dac_override,cap_fowner`, whose mask is a line feed.
const CAPABILITY: &[u8] = b"\x01\0\0\x02\x0a\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0";

/// Returns a tar with the file `db` in a PAX sparse format. Its records' keys start with `prefix`.
fn sparse_tar(version: &str, prefix: &str, data: &[u8]) -> Vec<u8> {
    let length = data.len();
    let mut body = Vec::new();
    let mut name = "GNUSparseFile.0/db";
    let records = match version {
        "0.0" => {
            name = "db";
            format!("size={SIZE} numblocks=1 offset={OFFSET} numbytes={length}")
        }
        "0.1" => format!("size={SIZE} numblocks=1 name=db map={OFFSET},{length}"),
        _ => {
            body.extend(format!("1\n{OFFSET}\n{length}\n").bytes());
            body.resize(512, 0);
            format!("major=1 minor=0 name=db realsize={SIZE}")
        }
    };
    body.extend(data);
    let records: Vec<_> = records
        .split(' ')
        .map(|record| format!("{prefix}{record}"))
        .collect();
    let records = records.iter().map(|record| record.split_once('=').unwrap());
    let records: Vec<_> = records
        .map(|(key, value)| (key, value.as_bytes()))
        .collect();
    let tar = TarBuilder::new().pax(&records).file(name, body);
    tar.file("after", "text").finish()
}

#[track_caller]
fn assert_unpacked(dir: &Path, data: &[u8]) {
    assert_eq!(list_paths(dir), ["after", "db"]);
    let file = File::open(dir.join("db")).unwrap();
    let metadata = file.metadata().unwrap();
    assert_eq!(metadata.len(), SIZE);
    assert!(metadata.blocks() < 1024);
    let mut actual = vec![1; data.len() + 2];
    file.read_exact_at(&mut actual, OFFSET - 1).unwrap();
    assert!(actual == [&[0], data, &[0]].concat());
}

fn import(store: &Store, tar: &[u8]) -> PathBuf {
    let id = store.import(tar, &ImportOptions::default()).unwrap();
    store.layers(&id).unwrap().remove(0)
}

#[test]
#[ignore = "needs root"]
fn a_sparse_layer_is_unpacked_verified_repaired_and_saved() {
    // Only the larger one gets tar-split metadata and a staged body.
    for (version, length) in VERSIONS
        .into_iter()
        .flat_map(|version| [(version, 512), (version, 300 << 10)])
    {
        let data = random_bytes(1, length);
        let layer = sparse_tar(version, "GNU.sparse.", &data);
        let archive = layout("x:1", std::slice::from_ref(&layer)).tar();
        let root = tempfile::tempdir().unwrap();
        let store = Store::open(root.path()).unwrap();
        let id = load(&store, &archive).unwrap()[0].id;
        let dir = store.layers(&id).unwrap().remove(0);
        let target = store.target_of("x:1").unwrap();
        let is_damaged = || store.verify(&target, &mut Verified::default()).is_some();
        assert_unpacked(&dir, &data);
        assert!(!is_damaged());

        // In the first hole, in the data, and in the last hole.
        for offset in [7, OFFSET, SIZE - 1] {
            let file = File::options().write(true).open(dir.join("db")).unwrap();
            file.write_all_at(&[!data[0] | 1], offset).unwrap();
            assert!(is_damaged(), "{version} at {offset}");
            load(&store, &archive).unwrap();
            assert!(!is_damaged(), "{version} at {offset}");
            assert_unpacked(&dir, &data);
        }

        let mut saved = Vec::new();
        store.save(&["x:1".into()], None, &mut saved).unwrap();
        let name = format!("blobs/sha256/{}", Digest::of(&layer).hex());
        let mut saved = tar::Archive::new(saved.as_slice());
        let mut entries = saved.entries().unwrap().map(Result::unwrap);
        let entry = entries.find(|entry| *entry.path_bytes() == *name.as_bytes());
        let mut bytes = Vec::new();
        entry.unwrap().read_to_end(&mut bytes).unwrap();
        assert!(bytes == layer);
    }
}

#[test]
#[ignore = "needs root"]
fn a_layer_that_was_unpacked_in_its_encoded_form_still_verifies() {
    for version in VERSIONS {
        let root = tempfile::tempdir().unwrap();
        let store = Store::open(root.path()).unwrap();
        // Released versions ignored the records, as this one does under unknown keys.
        let dir = import(&store, &sparse_tar(version, "unknown.", b"data"));
        let layer = sparse_tar(version, "GNU.sparse.", b"data");
        let differs = |reads_files| {
            let found = find_difference(&mut &layer[..], &dir, reads_files, Limits::default());
            found.unwrap().is_some()
        };
        assert!(!differs(true) && !differs(false), "{version}");
        let encoded = list_paths(&dir)
            .into_iter()
            .find(|path| path.ends_with("db"));
        fs::write(dir.join(encoded.unwrap()), "cut").unwrap();
        assert!(differs(true) && differs(false), "{version}");
    }
}

#[test]
#[ignore = "needs root"]
fn cp_and_import_keep_holes() {
    let options = Options {
        dir: Path::new("/"),
        map_name: &|name| Some(name.to_owned()),
        symlinks: Symlinks::InRoot,
        overwrite: Overwrite::ExceptTrees,
        owner: Owner::Process,
        skip_nodes: None,
        entries_max: 10,
    };
    for version in VERSIONS {
        let tar = sparse_tar(version, "GNU.sparse.", b"data");
        let root = tempfile::tempdir().unwrap();
        let dir = File::open(root.path()).unwrap();
        extract(dir.as_fd(), &mut &tar[..], &options).unwrap();
        assert_unpacked(root.path(), b"data");
        let store = Store::open(&root.path().join("store")).unwrap();
        assert_unpacked(&import(&store, &tar), b"data");
    }
}

#[test]
#[ignore = "needs root"]
fn a_capability_may_hold_a_line_feed() {
    let root = tempfile::tempdir().unwrap();
    let store = Store::open(root.path()).unwrap();
    let tar = TarBuilder::new().pax(&[("SCHILY.xattr.security.capability", CAPABILITY)]);
    let dir = import(&store, &tar.file("program", "").finish());
    let mut value = [0; CAPABILITY.len()];
    rustix::fs::getxattr(dir.join("program"), "security.capability", &mut value[..]).unwrap();
    assert_eq!(value, CAPABILITY);
}
