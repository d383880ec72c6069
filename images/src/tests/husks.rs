//! Tests that layers stored only in unpacked form are rebuilt as identical blobs.

use super::build::*;
use crate::{
    Digest, Platform, Store,
    store::{Lease, lock},
};
use serde_json::json;
use std::{
    collections::BTreeSet,
    fs,
    io::{self, Read},
    path::{Path, PathBuf},
};
use tar::EntryType;

/// Returns pseudo-random bytes.
fn noise(length: usize) -> Vec<u8> {
    let blocks = (0_u32..).flat_map(|block| *Digest::of(&block.to_be_bytes()).bytes());
    blocks.take(length).collect()
}

fn large(name: &str) -> Vec<u8> {
    Tar::new().file(name, noise(150_000)).done()
}

/// Returns a layer with many kinds of entry, and trailing data after the end of the tar.
fn every_kind() -> Vec<u8> {
    let mut sparse = Tar::header(EntryType::GNUSparse, b"", b"", 512, 0o644);
    {
        let gnu = sparse.as_gnu_mut().unwrap();
        gnu.name[..6].copy_from_slice(b"sparse");
        gnu.set_real_size(4608);
        gnu.sparse[0].set_offset(4096);
        gnu.sparse[0].set_length(512);
    }
    sparse.set_cksum();
    let long = format!("long/{}", "n".repeat(150));
    let pax = format!("pax/{}", "p".repeat(150));
    let mut tar = Tar::new()
        .folder("./")
        .folder("./bin/")
        .file("./bin/first", noise(100_000))
        .hard_link("bin/second", "bin/first")
        .symlink("sbin", "/bin")
        .file("sbin/through", "written through a link")
        .file("bin/../implied//deep/file", noise(70_000))
        .file("empty", "")
        .file(&long, "a long name of GNU's")
        .pax(&[
            ("path", pax.as_bytes()),
            ("SCHILY.xattr.user.note", b"kept"),
        ])
        .file("short", "a long name of PAX's")
        .device(EntryType::Char, "null", 1, 3)
        .device(EntryType::Fifo, "pipe", 0, 0)
        .raw(&sparse, &[7; 512])
        .file(".wh.hello", "")
        .file("etc/.wh..wh..opq", "")
        .file(".wh..wh.plnk", "of no use to anybody")
        .file("etc/new", noise(512));
    for number in 0..500 {
        tar = tar.file(&format!("many/{number}"), number.to_string());
    }
    let mut tar = tar.done();
    tar.extend(noise(3000));
    tar
}

/// Returns an archive of `both:1` in which `layer` belongs to a foreign platform and is therefore
/// not unpacked.
fn for_two_platforms(layer: &[u8]) -> Vec<u8> {
    let host = Platform::host().to_string();
    let foreign = match host.as_str() {
        "linux/s390x" => "linux/amd64",
        _ => "linux/s390x",
    };
    let mut both = Layout::default();
    let images = [
        both.image(&host, &plain(&[hello()])),
        both.image(foreign, &plain(&[layer.to_vec()])),
    ];
    let index = json!({"schemaVersion": 2, "manifests": images}).to_string();
    let index = both.blob(index.as_bytes());
    both.name(index, "both:1");
    both.tar()
}

struct Node(tempfile::TempDir, Store);

fn node() -> Node {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open_with(folder.path(), small()).unwrap();
    Node(folder, store)
}

impl Node {
    fn restarted(self) -> Self {
        let Self(folder, store) = self;
        drop(store);
        let store = Store::open_with(folder.path(), small()).unwrap();
        Self(folder, store)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn packed(&self, blob: &Digest) -> PathBuf {
        self.path("blobs/sha256").join(blob.hex())
    }

    fn husks(&self) -> usize {
        paths(&self.path("blobs/husks")).len()
    }

    fn read(&self, blob: &Digest) -> io::Result<Vec<u8>> {
        let (mut from, size) = self.1.blob(blob).map_err(io::Error::other)?;
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes)?;
        assert_eq!(bytes.len() as u64, size);
        Ok(bytes)
    }

    fn save(&self, name: &str) -> crate::Result<Vec<u8>> {
        let mut archive = Vec::new();
        self.1.save(&[name.into()], None, &mut archive)?;
        Ok(archive)
    }

    fn assert_clean(&self) {
        for folder in ["layers", "blobs/husks", "blobs/sha256", "blobs/ingest"] {
            assert!(paths(&self.path(folder)).is_empty(), "{folder}");
        }
    }
}

#[test]
fn a_layer_is_stored_once_and_rebuilt_correctly_at_any_offset() {
    let (mut here, layer) = (node(), every_kind());
    let blob = Digest::of(&layer);
    load(&here.1, &layout("x:1", &[hello(), layer.clone()]).tar()).unwrap();
    let hello = Digest::of(&hello());
    for _ in 0..2 {
        assert!(!here.packed(&blob).exists(), "it is kept twice");
        assert!(here.packed(&hello).exists(), "too small for a husk");
        assert!(here.1.missing(&[blob, hello]).is_empty());
        assert!(here.read(&blob).unwrap() == layer);
        let reader = here.1.inner.blobs.reader(&blob).unwrap();
        for length in [1, 600, 140_000] {
            for at in (0..layer.len() - length).step_by(3_989) {
                let mut bytes = vec![0; length];
                reader.read_exact_at(&mut bytes, at as u64).unwrap();
                assert!(bytes == layer[at..at + length], "{length} bytes at {at}");
            }
        }
        let end = layer.len() as u64;
        for at in [end - 1, end, u64::MAX] {
            assert!(reader.read_exact_at(&mut [0; 2], at).is_err());
        }
        here = here.restarted();
    }
    let usage = here.1.disk_usage().unwrap();
    let most = layer.len() as u64 / 4;
    assert!(usage.blobs_size < most, "{} bytes", usage.blobs_size);
    here.1.prune(true, &[], &|_| false).unwrap();
    here.assert_clean();
}

#[test]
fn the_content_of_a_compressed_layer_is_readable_by_its_diff_id() {
    let (here, layer) = (node(), large("file"));
    let (packed, blob) = (gzip(&layer), Digest::of(&layer));
    let mut images = Layout::default();
    let layers = [(packed.clone(), layer.clone())];
    let image = images.image(&Platform::host().to_string(), &layers);
    images.name(image, "x:1");
    load(&here.1, &images.tar()).unwrap();
    assert!(here.packed(&Digest::of(&packed)).exists() && !here.packed(&blob).exists());
    assert!(here.read(&blob).unwrap() == layer);
    here.1.remove("x:1", false, &[]).unwrap();
    here.assert_clean();
}

#[test]
fn a_saved_layer_is_identical_to_the_loaded_one() {
    let (here, there, layer) = (node(), node(), every_kind());
    load(&here.1, &layout("x:1", &[hello(), layer.clone()]).tar()).unwrap();
    let saved = here.save("x:1").unwrap();
    let mut archive = tar::Archive::new(saved.as_slice());
    let name = format!("blobs/sha256/{}", Digest::of(&layer).hex());
    let mut entries = archive.entries().unwrap().map(Result::unwrap);
    let entry = entries.find(|entry| *entry.path_bytes() == *name.as_bytes());
    let (mut entry, mut bytes) = (entry.unwrap(), Vec::new());
    entry.read_to_end(&mut bytes).unwrap();
    assert!(bytes == layer);
    load(&there.1, &saved).unwrap();
    assert_eq!(Digest::of(&there.save("x:1").unwrap()), Digest::of(&saved));
    // Writing the layer again, with or without an expected digest, creates no blob file.
    load(&here.1, &saved).unwrap();
    let mut lease = Lease::new(&here.1.inner);
    let stored = lease.write(&mut layer.as_slice(), None).unwrap();
    assert!(!here.packed(&stored.digest).exists());
}

#[test]
fn a_layer_with_a_multi_megabyte_pax_record_is_rebuilt_correctly() {
    let here = node();
    let mut comment = noise(3 << 20);
    comment.retain(|byte| *byte != b'\n');
    let layer = Tar::new().pax(&[("comment", comment.as_slice())]);
    let layer = layer.file("file", noise(1000)).done();
    let blob = Digest::of(&layer);
    load(&here.1, &layout("x:1", std::slice::from_ref(&layer)).tar()).unwrap();
    assert!(!here.packed(&blob).exists());
    assert!(here.read(&blob).unwrap() == layer);
}

#[test]
fn a_layer_with_a_duplicate_path_keeps_its_blob_file() {
    let here = node();
    let twice = [noise(70_000), noise(70_001)].map(|content| Tar::new().file("a", content));
    let [mut layer, second] = twice;
    layer.0.extend(second.0);
    let layer = layer.done();
    load(&here.1, &layout("x:1", std::slice::from_ref(&layer)).tar()).unwrap();
    assert!(here.packed(&Digest::of(&layer)).exists());
    assert_eq!(here.husks(), 0);
}

#[test]
fn a_layer_modified_on_disk_counts_as_missing_until_reloaded() {
    let damages: [fn(&Path); 3] = [
        |file| {
            let mut bytes = fs::read(file).unwrap();
            bytes[77_777] ^= 1;
            fs::write(file, bytes).unwrap();
        },
        |file| fs::write(file, "short").unwrap(),
        |file| fs::remove_file(file).unwrap(),
    ];
    let layer = large("file");
    let (blob, archive) = (
        Digest::of(&layer),
        layout("x:1", std::slice::from_ref(&layer)).tar(),
    );
    for (damage, is_read) in damages.into_iter().flat_map(|of| [(of, true), (of, false)]) {
        let mut here = node();
        let id = load(&here.1, &archive).unwrap()[0].id;
        damage(&here.1.layers(&id).unwrap()[0].join("file"));
        if is_read {
            let refused = here.read(&blob).unwrap_err().to_string();
            assert!(refused.contains("damaged on disk"), "{refused}");
            assert_eq!(here.1.missing(&[blob]), [blob]);
            assert!(here.1.offer(&blob).is_none());
            assert!(here.save("x:1").is_err());
        }
        load(&here.1, &archive).unwrap();
        for _ in 0..2 {
            assert!(fs::read(here.packed(&blob)).unwrap() == layer);
            assert_eq!(here.husks(), 0);
            here.save("x:1").unwrap();
            here = here.restarted();
        }
    }
}

#[test]
fn a_reader_of_a_removed_layer_does_not_damage_the_reloaded_one() {
    let here = node();
    let layer = large("file");
    let (blob, archive) = (
        Digest::of(&layer),
        layout("x:1", std::slice::from_ref(&layer)).tar(),
    );
    load(&here.1, &archive).unwrap();
    let reader = here.1.inner.blobs.reader(&blob).unwrap();
    here.1.remove("x:1", false, &[]).unwrap();
    load(&here.1, &archive).unwrap();
    let refused = reader.read_exact_at(&mut [0; 9], 1000).unwrap_err();
    assert!(refused.to_string().contains("it went"), "{refused}");
    assert!(here.read(&blob).unwrap() == layer);
}

#[test]
fn tar_split_metadata_is_deleted_only_once_the_blob_file_exists() {
    let here = node();
    let layer = large("file");
    let blob = Digest::of(&layer);
    load(&here.1, &layout("x:1", std::slice::from_ref(&layer)).tar()).unwrap();
    let (blobs, came) = (&here.1.inner.blobs, here.path("came"));
    blobs.adopt(&came, &blob).unwrap_err();
    assert!(here.read(&blob).unwrap() == layer);
    fs::write(&came, &layer).unwrap();
    blobs.adopt(&came, &blob).unwrap();
    // Load another image, so that the table's layers change.
    load(&here.1, &layout("y:1", &[hello()]).tar()).unwrap();
    assert!(here.packed(&blob).exists() && here.husks() == 0);
}

#[test]
fn a_load_does_not_commit_layers_that_another_thread_is_unpacking() {
    let (here, layer) = (node(), large("file"));
    let chain = Digest::of(&layer);
    lock(&here.1.inner.state).unpacked.insert(chain, 150_000);
    load(&here.1, &for_two_platforms(&layer)).unwrap();
    let state = lock(&here.1.inner.state);
    assert!(state.table.layers.contains_key(&Digest::of(&hello())));
    assert!(!state.table.layers.contains_key(&chain));
}

#[test]
fn an_image_with_a_lost_layer_is_complete_again_after_reloading() {
    let mut here = node();
    let archive = layout("x:1", &[hello(), large("file")]).tar();
    let id = load(&here.1, &archive).unwrap()[0].id;
    // The small layer still has its blob file, so it can be unpacked again.
    for (number, stays) in [(0, true), (1, false)] {
        fs::remove_dir_all(&here.1.layers(&id).unwrap()[number]).unwrap();
        here = here.restarted();
        let image = here.1.resolve("x:1", None).unwrap();
        assert_eq!(here.1.is_whole(&image), stays);
        assert_eq!(here.1.layers(&id).is_ok(), stays);
    }
    load(&here.1, &archive).unwrap();
    assert!(here.1.is_whole(&here.1.resolve("x:1", None).unwrap()));
    let folders = here.1.layers(&id).unwrap();
    assert!(folders[1].join("file").exists());
    here.save("x:1").unwrap();
}

#[test]
fn data_with_the_wrong_digest_does_not_replace_a_layer() {
    let here = node();
    let layer = large("file");
    let blob = Digest::of(&layer);
    load(&here.1, &layout("x:1", std::slice::from_ref(&layer)).tar()).unwrap();
    for at in [100, 100_000, layer.len() - 1] {
        let mut other = layer.clone();
        other[at] ^= 1;
        let mut lease = Lease::new(&here.1.inner);
        let refused = lease.write(&mut other.as_slice(), Some(blob)).unwrap_err();
        assert!(refused.message.contains("its content has"), "{refused}");
        drop(lease);
        assert!(here.read(&blob).unwrap() == layer);
    }
}

#[test]
fn a_needed_blob_outlives_the_image_whose_directory_rebuilds_it() {
    let here = node();
    let (layer, other) = (large("shared"), Tar::new().file("other", "other").done());
    let blob = Digest::of(&layer);
    let is_whole = || here.read(&blob).is_ok_and(|bytes| bytes == layer);
    // On two different parents the layer gets two directories, and either one is enough.
    for (name, below) in [("a:1", hello()), ("b:1", other)] {
        load(&here.1, &layout(name, &[below, layer.clone()]).tar()).unwrap();
    }
    assert_eq!(here.husks(), 2);
    here.1.remove("b:1", false, &[]).unwrap();
    assert!(here.husks() == 1 && is_whole());

    load(&here.1, &for_two_platforms(&layer)).unwrap();
    here.1.remove("a:1", false, &[]).unwrap();
    assert!(here.husks() == 1 && is_whole());
    here.save("both:1").unwrap();
    let here = here.restarted();
    here.save("both:1").unwrap();
    // The layer is also kept if the tar-split metadata cannot be listed.
    let (husks, aside) = (here.path("blobs/husks"), here.path("aside"));
    fs::rename(&husks, &aside).unwrap();
    here.1.prune(false, &[], &|_| false).unwrap_err();
    fs::rename(&aside, &husks).unwrap();
    here.save("both:1").unwrap();
    here.1.remove("both:1", false, &[]).unwrap();
    here.assert_clean();
}

#[test]
fn a_crash_leaves_either_the_blob_file_or_a_way_to_rebuild_it() {
    let mut here = node();
    load(&here.1, &layout("old:1", &[hello()]).tar()).unwrap();
    let table = here.path("images/table.json");
    let (before, folders) = (fs::read(&table).unwrap(), paths(&here.path("layers")));
    let layer = large("new");
    let blob = Digest::of(&layer);
    let archive = layout("new:1", &[hello(), layer.clone()]).tar();

    // Crash after unpacking, before the table is written.
    load(&here.1, &archive).unwrap();
    fs::write(here.packed(&blob), &layer).unwrap();
    fs::write(&table, before).unwrap();
    here = here.restarted();
    assert_eq!((here.1.count(), here.husks()), (1, 0));
    assert_eq!(here.1.missing(&[blob]), [blob]);
    assert_eq!(paths(&here.path("layers")), folders);

    // Crash after the table is written, before the blob file is deleted.
    load(&here.1, &archive).unwrap();
    fs::write(here.packed(&blob), &layer).unwrap();
    here = here.restarted();
    assert!(!here.packed(&blob).exists());
    assert!(here.read(&blob).unwrap() == layer);

    // Both copies of the table are lost, with and without the blob file.
    for is_packed in [false, true] {
        if is_packed {
            fs::write(here.packed(&blob), &layer).unwrap();
        }
        for name in ["table.json", "table.json.old"] {
            fs::write(here.path("images").join(name), "{").unwrap();
        }
        here = here.restarted();
        assert_eq!(here.1.count(), 2);
        assert_eq!(here.packed(&blob).exists(), is_packed);
        assert!(here.read(&blob).unwrap() == layer);
        here.1.gc(&BTreeSet::new()).unwrap();
        for id in here.1.ids() {
            here.1.layers(&id).unwrap();
        }
    }
    here.1.prune(true, &[], &|_| false).unwrap();
    here.assert_clean();
}
