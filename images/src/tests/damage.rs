//! Damages each file of a store in turn, and repairs it by a load or from another store.

use super::chunked::{Node, node, random_bytes, start_fetch, transfer_part};
use crate::testing::{LayoutBuilder, TarBuilder, gzip, layout, load};
use crate::{Digest, Platform, Store, Verified};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};

/// Returns an image with a layer in each stored form: small or large, compressed or not.
fn archive() -> Vec<u8> {
    let layers = [(1, 100), (2, 100), (3, 70_000), (4, 70_000)].map(|(seed, size)| {
        let tar = TarBuilder::new().dir("etc/").symlink("link", "etc");
        let tar = tar
            .file(&format!("etc/{seed}"), random_bytes(seed, size))
            .finish();
        (
            if seed % 2 == 0 {
                gzip(&tar)
            } else {
                tar.clone()
            },
            tar,
        )
    });
    let mut layout = LayoutBuilder::default();
    let image = layout.image(&Platform::host().to_string(), &layers);
    let index = serde_json::json!({"schemaVersion": 2, "manifests": [image]});
    let index = layout.blob(index.to_string().as_bytes());
    layout.name(index, "web:1");
    layout.tar()
}

fn loaded(archive: &[u8]) -> Node {
    let node = node();
    load(&node.store, archive).unwrap();
    // This gives the table a previous copy.
    node.store.tag("web:1", "web:other").unwrap();
    node
}

/// Returns the regular files that are not empty, by their paths below `root`.
fn files(root: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    let mut dirs = vec![root.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).unwrap().flatten() {
            let path = entry.path();
            let metadata = entry.metadata().unwrap();
            if metadata.is_dir() {
                dirs.push(path);
            } else if metadata.is_file() && metadata.len() > 0 {
                found.insert(
                    path.strip_prefix(root).unwrap().into(),
                    fs::read(&path).unwrap(),
                );
            }
        }
    }
    found
}

fn fetch(to: &Store, from: &Store, target: Digest) {
    let mut fetch = start_fetch(to, from, &format!("web@{target}"), target);
    for (layer, size) in fetch.layers().unwrap() {
        let partial = fetch
            .open(layer, size, &from.blake3_chunks(&layer).unwrap())
            .unwrap();
        for part in partial.lacking() {
            transfer_part(from, &layer, &partial, part);
        }
        assert!(fetch.close(&partial).unwrap());
    }
    fetch.finish(&mut |_| {}).unwrap();
}

#[test]
#[ignore = "needs root"]
fn damage_to_any_file_is_named_and_repaired() {
    let archive = archive();
    let peer = loaded(&archive);
    let target = peer.store.target_of("web:1").unwrap();
    let host = Platform::host();
    let all = files(peer.dir.path());
    let layers = files(&peer.dir.path().join("layers"));
    assert_eq!(all.len(), 14, "{:?}", all.keys());
    for (file, mut flipped) in all {
        flipped[40] ^= 1;
        let contents = [&flipped[..], &[]];
        for (content, is_loaded) in contents
            .into_iter()
            .flat_map(|it| [(it, true), (it, false)])
        {
            let case = format!("{file:?} with {} bytes, loaded: {is_loaded}", content.len());
            let Node { dir, store } = loaded(&archive);
            drop(store);
            let path = dir.path().join(&file);
            fs::write(&path, content).unwrap();
            let store = Store::open(dir.path()).unwrap();
            store.verify_table().unwrap();
            if file.starts_with("images") {
                assert_eq!(store.take_repaired(), [path].into(), "{case}");
            } else if is_loaded {
                load(&store, &archive).expect(&case);
            } else {
                let damage = store
                    .verify(&target, &mut Verified::default())
                    .expect(&case);
                // A layer's metadata is named after the layer.
                let names = |it: &PathBuf| {
                    path.to_str()
                        .unwrap()
                        .contains(it.file_name().unwrap().to_str().unwrap())
                };
                assert!(damage.paths.iter().any(names), "{case}: {damage:?}");
                assert!(!store.has_copy(&target, &host) && store.manifests().is_empty());
                fetch(&store, &peer.store, target);
                assert!(store.take_repaired().is_superset(&damage.paths), "{case}");
            }
            assert!(store.has_copy(&target, &host), "{case}");
            assert_eq!(
                store.verify(&target, &mut Verified::default()),
                None,
                "{case}"
            );
            assert!(files(&dir.path().join("layers")) == layers, "{case}");
            store
                .save(&["web:1".into()], None, std::io::sink())
                .expect(&case);
        }
    }
}

#[test]
#[ignore = "needs root"]
fn a_repair_restores_lost_entries_and_reaches_open_files() {
    let archive = archive();
    let Node { dir: _dir, store } = loaded(&archive);
    let dirs = store.layer_folders(&store.resolve("web:1", None).unwrap());
    fs::remove_file(dirs[0].join("link")).unwrap();
    fs::remove_dir_all(dirs[1].join("etc")).unwrap();
    fs::write(dirs[2].join("etc/3"), "wrong").unwrap();
    fs::remove_dir_all(&dirs[3]).unwrap();
    let mut open = File::open(dirs[2].join("etc/3")).unwrap();
    let mut bytes = Vec::new();
    load(&store, &archive).unwrap();
    open.read_to_end(&mut bytes).unwrap();
    assert!(bytes == random_bytes(3, 70_000));
    for (dir, seed) in dirs.iter().zip(1..) {
        assert!(dir.join(format!("link/{seed}")).is_file(), "{seed}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_tar_that_overwrites_its_own_files_is_intact() {
    let tar = || TarBuilder::new().dir("a/").file("a/b", "first");
    for tar in [
        tar().file("a/b", "second"),
        tar().file("a", "second"),
        tar().symlink("link", "a").file("link/b", "second"),
    ] {
        let archive = layout("web:1", &[tar.file(".wh.gone", "").finish()]).tar();
        let Node { dir: _dir, store } = loaded(&archive);
        load(&store, &archive).unwrap();
        let target = store.target_of("web:1").unwrap();
        assert_eq!(store.verify(&target, &mut Verified::default()), None);
        assert!(store.take_repaired().is_empty());
    }
}

#[test]
fn a_copy_for_another_platform_is_no_copy_for_this_one() {
    let mut layout = LayoutBuilder::default();
    let other = "linux/mips".parse().unwrap();
    let images = [&Platform::host(), &other].map(|it| layout.image(&it.to_string(), &[]));
    let index = serde_json::json!({"schemaVersion": 2, "manifests": images});
    let index = layout.blob(index.to_string().as_bytes());
    layout.name(index, "web:1");
    let peer = loaded(&layout.tar());
    let Node { dir: _dir, store } = node();
    let target = peer.store.target_of("web:1").unwrap();
    let mut copy = store.fetch(target, None, Some(other.clone()));
    while let Some(digest) = copy.next_document().unwrap() {
        copy.keep_document(digest, &peer.store.document(&digest).unwrap())
            .unwrap();
    }
    copy.finish(&mut |_| {}).unwrap();
    for has_own in [false, true] {
        assert!(store.has_copy(&target, &other));
        assert_eq!(store.has_copy(&target, &Platform::host()), has_own);
        let image = store.resolve(&target.to_string(), None).unwrap();
        assert_eq!(store.lacks_own_variant(&image), !has_own);
        fetch(&store, &peer.store, target);
    }
}
