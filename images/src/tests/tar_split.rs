//! Tests that layers stored only in unpacked form are rebuilt as identical blobs.

use super::small_limits;
use crate::chunked::ChunkList;
use crate::chunker::Algorithm;
use crate::store::{LayerRef, Lease, chain_ids, lock};
use crate::testing::*;
use crate::{Digest, Platform, Store};
use serde_json::json;
use std::{
    collections::BTreeSet,
    fs,
    io::{self, Read},
    path::{Path, PathBuf},
};
use tar::EntryType;

/// Returns pseudo-random bytes.
fn random_bytes(length: usize) -> Vec<u8> {
    let blocks = (0_u32..).flat_map(|block| *Digest::of(&block.to_be_bytes()).bytes());
    blocks.take(length).collect()
}

fn large_layer(name: &str) -> Vec<u8> {
    TarBuilder::new().file(name, random_bytes(150_000)).finish()
}

/// Returns a layer with many kinds of entry, and trailing data after the end of the tar.
fn mixed_layer() -> Vec<u8> {
    let mut sparse = TarBuilder::header(EntryType::GNUSparse, b"", b"", 512, 0o644);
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
    let mut tar = TarBuilder::new()
        .dir("./")
        .dir("./bin/")
        .file("./bin/first", random_bytes(100_000))
        .hard_link("bin/second", "bin/first")
        .symlink("sbin", "/bin")
        .file("sbin/through", "written through a link")
        .file("bin/../implied//deep/file", random_bytes(70_000))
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
        .file("etc/new", random_bytes(512));
    for number in 0..500 {
        tar = tar.file(&format!("many/{number}"), number.to_string());
    }
    let mut tar = tar.finish();
    tar.extend(random_bytes(3000));
    tar
}

/// Returns an archive of `both:1` in which `layer` belongs to a foreign platform and is therefore
/// not unpacked.
fn two_platform_archive(layer: &[u8]) -> Vec<u8> {
    let host = Platform::host().to_string();
    let foreign = match host.as_str() {
        "linux/s390x" => "linux/amd64",
        _ => "linux/s390x",
    };
    let mut both = LayoutBuilder::default();
    let images = [
        both.image(&host, &uncompressed_layers(&[hello_layer()])),
        both.image(foreign, &uncompressed_layers(&[layer.to_vec()])),
    ];
    let index = json!({"schemaVersion": 2, "manifests": images}).to_string();
    let index = both.blob(index.as_bytes());
    both.name(index, "both:1");
    both.tar()
}

struct Node {
    dir: tempfile::TempDir,
    store: Store,
}

fn node() -> Node {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open_with(dir.path(), small_limits()).unwrap();
    Node { dir, store }
}

impl Node {
    fn restart(self) -> Self {
        let Self { dir, store } = self;
        drop(store);
        let store = Store::open_with(dir.path(), small_limits()).unwrap();
        Self { dir, store }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn blob_path(&self, blob: &Digest) -> PathBuf {
        self.path("blobs/sha256").join(blob.hex())
    }

    fn tar_split_count(&self) -> usize {
        list_paths(&self.path("blobs/husks")).len()
    }

    fn read(&self, blob: &Digest) -> io::Result<Vec<u8>> {
        let (mut reader, size) = self.store.blob(blob).map_err(io::Error::other)?;
        let mut bytes = Vec::new();
        reader.read_to_end(&mut bytes)?;
        assert_eq!(bytes.len() as u64, size);
        Ok(bytes)
    }

    fn save(&self, name: &str) -> crate::Result<Vec<u8>> {
        let mut archive = Vec::new();
        self.store.save(&[name.into()], None, &mut archive)?;
        Ok(archive)
    }

    fn assert_clean(&self) {
        for dir in ["layers", "blobs/husks", "blobs/sha256", "blobs/ingest"] {
            assert!(list_paths(&self.path(dir)).is_empty(), "{dir}");
        }
    }
}

#[test]
#[ignore = "needs root"]
fn a_layer_is_stored_once_and_rebuilt_correctly_at_any_offset() {
    let mut local = node();
    let layer = mixed_layer();
    let blob = Digest::of(&layer);
    load(
        &local.store,
        &layout("x:1", &[hello_layer(), layer.clone()]).tar(),
    )
    .unwrap();
    let hello = Digest::of(&hello_layer());
    for _ in 0..2 {
        assert!(
            !local.blob_path(&blob).exists(),
            "the layer is stored twice"
        );
        assert!(
            local.blob_path(&hello).exists(),
            "too small for tar-split metadata"
        );
        assert!(local.store.missing(&[blob, hello]).is_empty());
        assert!(local.read(&blob).unwrap() == layer);
        let reader = local.store.inner.blobs.reader(&blob).unwrap();
        for length in [1, 600, 140_000] {
            for offset in (0..layer.len() - length).step_by(3_989) {
                let mut bytes = vec![0; length];
                reader.read_exact_at(&mut bytes, offset as u64).unwrap();
                assert!(
                    bytes == layer[offset..offset + length],
                    "{length} bytes at {offset}"
                );
            }
        }
        let end = layer.len() as u64;
        for offset in [end - 1, end, u64::MAX] {
            assert!(reader.read_exact_at(&mut [0; 2], offset).is_err());
        }
        local = local.restart();
    }
    let usage = local.store.disk_usage().unwrap();
    let limit = layer.len() as u64 / 4;
    assert!(usage.blobs_size < limit, "{} bytes", usage.blobs_size);
    local.store.prune(true, &[], &|_| false).unwrap();
    local.assert_clean();
}

#[test]
#[ignore = "needs root"]
fn the_content_of_a_compressed_layer_is_readable_by_its_diff_id() {
    let local = node();
    let layer = large_layer("file");
    let compressed = gzip(&layer);
    let blob = Digest::of(&layer);
    let mut images = LayoutBuilder::default();
    let layers = [(compressed.clone(), layer.clone())];
    let image = images.image(&Platform::host().to_string(), &layers);
    images.name(image, "x:1");
    load(&local.store, &images.tar()).unwrap();
    assert!(local.blob_path(&Digest::of(&compressed)).exists() && !local.blob_path(&blob).exists());
    assert!(local.read(&blob).unwrap() == layer);
    local.store.remove("x:1", false, &[]).unwrap();
    local.assert_clean();
}

#[test]
#[ignore = "needs root"]
fn a_saved_layer_is_identical_to_the_loaded_one() {
    let local = node();
    let peer = node();
    let layer = mixed_layer();
    load(
        &local.store,
        &layout("x:1", &[hello_layer(), layer.clone()]).tar(),
    )
    .unwrap();
    let saved = local.save("x:1").unwrap();
    let mut archive = tar::Archive::new(saved.as_slice());
    let name = format!("blobs/sha256/{}", Digest::of(&layer).hex());
    let mut entries = archive.entries().unwrap().map(Result::unwrap);
    let entry = entries.find(|entry| *entry.path_bytes() == *name.as_bytes());
    let mut entry = entry.unwrap();
    let mut bytes = Vec::new();
    entry.read_to_end(&mut bytes).unwrap();
    assert!(bytes == layer);
    load(&peer.store, &saved).unwrap();
    assert_eq!(Digest::of(&peer.save("x:1").unwrap()), Digest::of(&saved));
    // Writing the layer again, with or without an expected digest, creates no blob file.
    load(&local.store, &saved).unwrap();
    let mut lease = Lease::new(&local.store.inner);
    let stored = lease.write(&mut layer.as_slice(), None).unwrap();
    assert!(!local.blob_path(&stored.digest).exists());
}

#[test]
#[ignore = "needs root"]
fn a_layer_with_a_multi_megabyte_pax_record_is_rebuilt_correctly() {
    let local = node();
    let mut comment = random_bytes(3 << 20);
    comment.retain(|byte| *byte != b'\n');
    let layer = TarBuilder::new().pax(&[("comment", comment.as_slice())]);
    let layer = layer.file("file", random_bytes(1000)).finish();
    let blob = Digest::of(&layer);
    load(
        &local.store,
        &layout("x:1", std::slice::from_ref(&layer)).tar(),
    )
    .unwrap();
    assert!(!local.blob_path(&blob).exists());
    assert!(local.read(&blob).unwrap() == layer);
}

#[test]
#[ignore = "needs root"]
fn a_layer_with_a_duplicate_path_keeps_its_blob_file() {
    let local = node();
    let twice = [random_bytes(70_000), random_bytes(70_001)]
        .map(|content| TarBuilder::new().file("a", content));
    let [mut layer, second] = twice;
    layer.bytes.extend(second.bytes);
    let layer = layer.finish();
    load(
        &local.store,
        &layout("x:1", std::slice::from_ref(&layer)).tar(),
    )
    .unwrap();
    assert!(local.read(&Digest::of(&layer)).unwrap() == layer);
    assert_eq!(local.tar_split_count(), 0);
    let dir = Digest::of(&layer).hex();
    let paths = list_paths(&local.path("layers"));
    assert_eq!(paths, [dir.clone(), format!("{dir}/a")]);
    let content = fs::read(local.path("layers").join(dir).join("a")).unwrap();
    assert!(content == random_bytes(70_001));
}

#[test]
#[ignore = "needs root"]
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
    let layer = large_layer("file");
    let blob = Digest::of(&layer);
    let archive = layout("x:1", std::slice::from_ref(&layer)).tar();
    for (damage, is_read) in damages
        .into_iter()
        .flat_map(|corrupt| [(corrupt, true), (corrupt, false)])
    {
        let mut local = node();
        let id = load(&local.store, &archive).unwrap()[0].id;
        damage(&local.store.layers(&id).unwrap()[0].join("file"));
        if is_read {
            let error = local.read(&blob).unwrap_err().to_string();
            assert!(error.contains("damaged on disk"), "{error}");
            assert_eq!(local.store.missing(&[blob]), [blob]);
            assert!(local.store.offer(&blob).is_none());
            assert!(local.save("x:1").is_err());
        }
        load(&local.store, &archive).unwrap();
        for _ in 0..2 {
            assert!(local.read(&blob).unwrap() == layer);
            assert!(!local.blob_path(&blob).exists());
            local.save("x:1").unwrap();
            local = local.restart();
        }
    }
}

#[test]
#[ignore = "needs root"]
fn a_reader_of_a_removed_layer_does_not_damage_the_reloaded_one() {
    let local = node();
    let layer = large_layer("file");
    let blob = Digest::of(&layer);
    let archive = layout("x:1", std::slice::from_ref(&layer)).tar();
    load(&local.store, &archive).unwrap();
    let reader = local.store.inner.blobs.reader(&blob).unwrap();
    local.store.remove("x:1", false, &[]).unwrap();
    load(&local.store, &archive).unwrap();
    let error = reader.read_exact_at(&mut [0; 9], 1000).unwrap_err();
    assert!(error.to_string().contains("removed while"), "{error}");
    assert!(local.read(&blob).unwrap() == layer);
}

#[test]
#[ignore = "needs root"]
fn tar_split_metadata_is_deleted_only_once_the_blob_file_exists() {
    let local = node();
    let layer = large_layer("file");
    let blob = Digest::of(&layer);
    load(
        &local.store,
        &layout("x:1", std::slice::from_ref(&layer)).tar(),
    )
    .unwrap();
    let blobs = &local.store.inner.blobs;
    let downloaded = local.path("came");
    let file = crate::staging::Appender::open(&downloaded, 0)
        .unwrap()
        .finish()
        .unwrap();
    fs::remove_file(&downloaded).unwrap();
    blobs.adopt(&file, &blob).unwrap_err();
    assert!(local.read(&blob).unwrap() == layer);
    fs::write(&downloaded, &layer).unwrap();
    blobs.adopt(&file, &blob).unwrap();
    // Load another image, so that the table's layers change.
    load(&local.store, &layout("y:1", &[hello_layer()]).tar()).unwrap();
    assert!(local.blob_path(&blob).exists() && local.tar_split_count() == 0);
}

#[test]
#[ignore = "needs root"]
fn a_load_does_not_commit_layers_that_another_thread_is_unpacking() {
    let local = node();
    let layer = large_layer("file");
    let chain = Digest::of(&layer);
    lock(&local.store.inner.state)
        .unpacked
        .insert(chain, 150_000);
    load(&local.store, &two_platform_archive(&layer)).unwrap();
    let state = lock(&local.store.inner.state);
    assert!(state.table.layers.contains_key(&Digest::of(&hello_layer())));
    assert!(!state.table.layers.contains_key(&chain));
}

#[test]
#[ignore = "needs root"]
fn an_image_with_a_lost_layer_is_complete_again_after_reloading() {
    let mut local = node();
    let archive = layout("x:1", &[hello_layer(), large_layer("file")]).tar();
    let id = load(&local.store, &archive).unwrap()[0].id;
    // The small layer still has its blob file, so it can be unpacked again.
    for (number, is_usable) in [(0, true), (1, false)] {
        fs::remove_dir_all(&local.store.layers(&id).unwrap()[number]).unwrap();
        local = local.restart();
        let image = local.store.resolve("x:1", None).unwrap();
        assert_eq!(local.store.is_whole(&image), is_usable);
        assert_eq!(local.store.layers(&id).is_ok(), is_usable);
    }
    load(&local.store, &archive).unwrap();
    assert!(
        local
            .store
            .is_whole(&local.store.resolve("x:1", None).unwrap())
    );
    let dirs = local.store.layers(&id).unwrap();
    assert!(dirs[1].join("file").exists());
    local.save("x:1").unwrap();
}

#[test]
#[ignore = "needs root"]
fn data_with_the_wrong_digest_does_not_replace_a_layer() {
    let local = node();
    let layer = large_layer("file");
    let blob = Digest::of(&layer);
    load(
        &local.store,
        &layout("x:1", std::slice::from_ref(&layer)).tar(),
    )
    .unwrap();
    for offset in [100, 100_000, layer.len() - 1] {
        let mut other = layer.clone();
        other[offset] ^= 1;
        let mut lease = Lease::new(&local.store.inner);
        let error = lease.write(&mut other.as_slice(), Some(blob)).unwrap_err();
        assert!(error.message.contains("its content has"), "{error}");
        drop(lease);
        assert!(local.read(&blob).unwrap() == layer);
    }
}

#[test]
#[ignore = "needs root"]
fn a_needed_blob_outlives_the_image_whose_directory_rebuilds_it() {
    let local = node();
    let layer = large_layer("shared");
    let other = TarBuilder::new().file("other", "other").finish();
    let blob = Digest::of(&layer);
    let is_intact = || local.read(&blob).is_ok_and(|bytes| bytes == layer);
    // On two different parents the layer gets two directories, and either one is enough.
    for (name, below) in [("a:1", hello_layer()), ("b:1", other)] {
        load(&local.store, &layout(name, &[below, layer.clone()]).tar()).unwrap();
    }
    assert_eq!(local.tar_split_count(), 2);
    local.store.remove("b:1", false, &[]).unwrap();
    assert!(local.tar_split_count() == 1 && is_intact());

    load(&local.store, &two_platform_archive(&layer)).unwrap();
    local.store.remove("a:1", false, &[]).unwrap();
    assert!(local.tar_split_count() == 1 && is_intact());
    local.save("both:1").unwrap();
    let local = local.restart();
    local.save("both:1").unwrap();
    // The layer is also kept if the tar-split metadata cannot be listed.
    let tar_split_dir = local.path("blobs/husks");
    let aside = local.path("aside");
    fs::rename(&tar_split_dir, &aside).unwrap();
    local.store.prune(false, &[], &|_| false).unwrap_err();
    fs::rename(&aside, &tar_split_dir).unwrap();
    local.save("both:1").unwrap();
    local.store.remove("both:1", false, &[]).unwrap();
    local.assert_clean();
}

#[test]
#[ignore = "needs root"]
fn a_crash_leaves_either_the_blob_file_or_a_way_to_rebuild_it() {
    let mut local = node();
    load(&local.store, &layout("old:1", &[hello_layer()]).tar()).unwrap();
    let table = local.path("images/table.json");
    let before = fs::read(&table).unwrap();
    let dirs = list_paths(&local.path("layers"));
    let layer = large_layer("new");
    let blob = Digest::of(&layer);
    let archive = layout("new:1", &[hello_layer(), layer.clone()]).tar();

    // Crash after unpacking, before the table is written.
    load(&local.store, &archive).unwrap();
    fs::write(local.blob_path(&blob), &layer).unwrap();
    fs::write(&table, before).unwrap();
    local = local.restart();
    assert_eq!((local.store.count(), local.tar_split_count()), (1, 0));
    assert_eq!(local.store.missing(&[blob]), [blob]);
    assert_eq!(list_paths(&local.path("layers")), dirs);

    // Crash after the table is written, before the blob file is deleted.
    load(&local.store, &archive).unwrap();
    fs::write(local.blob_path(&blob), &layer).unwrap();
    local = local.restart();
    assert!(!local.blob_path(&blob).exists());
    assert!(local.read(&blob).unwrap() == layer);

    // Both copies of the table are lost, with and without the blob file.
    for has_blob_file in [false, true] {
        if has_blob_file {
            fs::write(local.blob_path(&blob), &layer).unwrap();
        }
        for name in ["table.json", "table.json.old"] {
            fs::write(local.path("images").join(name), "{").unwrap();
        }
        local = local.restart();
        assert_eq!(local.store.count(), 2);
        assert_eq!(local.blob_path(&blob).exists(), has_blob_file);
        assert!(local.read(&blob).unwrap() == layer);
        local.store.gc(&BTreeSet::new()).unwrap();
        for id in local.store.ids() {
            local.store.layers(&id).unwrap();
        }
    }
    local.store.prune(true, &[], &|_| false).unwrap();
    local.assert_clean();
}

#[test]
fn a_blob_that_was_damaged_before_it_is_unpacked_is_rejected() {
    let local = node();
    let layer = large_layer("file");
    let blob = Digest::of(&layer);
    let mut lease = Lease::new(&local.store.inner);
    lease.write(&mut layer.as_slice(), Some(blob)).unwrap();
    let position = LayerRef {
        chain: &[blob],
        diff_id: blob,
        blob,
    };
    // In a file's content, and in the padding after the last entry.
    for offset in [77_777, layer.len() - 1] {
        let mut damaged = layer.clone();
        damaged[offset] ^= 1;
        fs::write(local.blob_path(&blob), damaged).unwrap();
        lease.ensure_unpacked(position, &mut |_| {}).unwrap_err();
        assert!(list_paths(&local.path("layers")).is_empty());
        assert_eq!(local.tar_split_count(), 0);
    }
}

#[test]
#[ignore = "needs root"]
fn the_stored_chunk_list_is_served_only_while_the_layer_matches_it() {
    let local = node();
    let layer = large_layer("file");
    let blob = Digest::of(&layer);
    let archive = layout("x:1", std::slice::from_ref(&layer)).tar();
    let id = load(&local.store, &archive).unwrap()[0].id;
    let expected = |algorithm| {
        ChunkList::compute(algorithm, &mut layer.as_slice())
            .unwrap()
            .to_bytes()
    };
    assert_eq!(
        local.store.blake3_chunks(&blob).unwrap(),
        expected(Algorithm::Blake3)
    );

    // Damage to the list alone costs no layer.
    let list = expected(Algorithm::Blake3);
    let path = local.path(&format!("blobs/husks/{0}-{0}", blob.hex()));
    let mut metadata = fs::read(&path).unwrap();
    let start = metadata.windows(list.len()).position(|bytes| bytes == list);
    metadata[start.unwrap() + 20] ^= 1;
    fs::write(&path, metadata).unwrap();
    assert_eq!(local.store.blake3_chunks(&blob).unwrap(), list);
    assert_eq!(local.store.missing(&[blob]), []);

    fs::write(
        local.store.layers(&id).unwrap()[0].join("file"),
        vec![0; 150_000],
    )
    .unwrap();
    let error = local.store.blake3_chunks(&blob).unwrap_err();
    assert!(error.message.contains("damaged on disk"), "{error}");
    assert_eq!(local.store.missing(&[blob]), [blob]);
}

#[test]
#[ignore = "needs root"]
fn a_layer_that_stands_in_for_a_blob_outlives_its_failed_load() {
    for is_needed in [false, true] {
        let local = node();
        let layer = large_layer("file");
        let blob = Digest::of(&layer);
        let mut failing = Lease::new(&local.store.inner);
        let mut other = Lease::new(&local.store.inner);
        let hello = Digest::of(&hello_layer());
        let chain = chain_ids(&[hello, blob]);
        for (depth, tar) in [hello_layer(), layer.clone()].iter().enumerate() {
            let stored = failing.write(&mut tar.as_slice(), None).unwrap();
            let position = LayerRef {
                chain: &chain[..=depth],
                diff_id: stored.digest,
                blob: stored.digest,
            };
            failing.ensure_unpacked(position, &mut |_| {}).unwrap();
        }
        assert_eq!(fs::metadata(local.blob_path(&blob)).unwrap().len(), 0);
        other.pin(blob);
        drop(failing);
        assert!(local.read(&blob).unwrap() == layer);
        if !is_needed {
            drop(other);
            local.assert_clean();
            continue;
        }
        // This image needs the blob, and does not unpack it.
        load(&local.store, &two_platform_archive(&layer)).unwrap();
        drop(other);
        let local = local.restart();
        assert!(local.read(&blob).unwrap() == layer);
        local.save("both:1").unwrap();
    }
}

#[test]
#[ignore = "needs root"]
fn a_reader_that_opened_a_blob_file_outlives_its_replacement() {
    let local = node();
    let layer = large_layer("file");
    let blob = Digest::of(&layer);
    let mut reader = None;
    let archive = layout("x:1", std::slice::from_ref(&layer)).tar();
    let loaded = local.store.load(archive.as_slice(), &mut |_| {
        reader = local.store.inner.blobs.reader(&blob).ok();
    });
    loaded.unwrap();
    let mut bytes = Vec::new();
    reader.unwrap().read_to_end(&mut bytes).unwrap();
    assert!(bytes == layer && !local.blob_path(&blob).exists());
}

#[test]
#[ignore = "needs root"]
fn a_layer_that_occurs_twice_in_an_image_is_unpacked_twice() {
    let local = node();
    let layer = large_layer("file");
    let blob = Digest::of(&layer);
    let archive = layout("x:1", &[layer.clone(), hello_layer(), layer.clone()]).tar();
    load(&local.store, &archive).unwrap();
    assert!(!local.blob_path(&blob).exists() && local.tar_split_count() == 2);
    let local = local.restart();
    assert!(local.read(&blob).unwrap() == layer);
    local.store.remove("x:1", false, &[]).unwrap();
    local.assert_clean();
}
