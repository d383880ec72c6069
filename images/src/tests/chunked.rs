//! Tests of transferring images in parts from another store.

use crate::testing::{LayoutBuilder, TarBuilder, layout, load, uncompressed_layers};
use crate::{
    CHUNK_BYTES_MAX, Digest, Fetch, ImportOptions, Kind, PART_BYTES, Partial, Platform, Reference,
    Store, chunks_bytes_max,
};
use serde_json::json;
use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
};

/// Returns pseudo-random bytes.
pub(super) fn random_bytes(seed: u32, length: usize) -> Vec<u8> {
    let mut state = seed;
    let next = std::iter::repeat_with(move || {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        state.to_le_bytes()[3]
    });
    next.take(length).collect()
}

/// Returns a layer of three parts, in which `changed` is the content of a one-byte file.
pub(super) fn layer(changed: u8) -> Vec<u8> {
    TarBuilder::new()
        .file("first", random_bytes(1, 1_500_000))
        .file("version", [changed])
        .file("second", random_bytes(2, 1_000_000))
        .finish()
}

pub(super) struct Node {
    pub(super) dir: tempfile::TempDir,
    pub(super) store: Store,
}

pub(super) fn node() -> Node {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    Node { dir, store }
}

pub(super) fn node_with_image(name: &str, layer: Vec<u8>) -> (Node, Digest) {
    let node = node();
    load(&node.store, &layout(name, &[layer]).tar()).unwrap();
    let target = node.store.resolve(name, None).unwrap().target.digest;
    (node, target)
}

pub(super) fn start_fetch(to: &Store, from: &Store, name: &str, target: Digest) -> Fetch {
    let name: Reference = name.parse().unwrap();
    let mut fetch = to.fetch(target, Some(name), None);
    copy_documents(from, &mut fetch);
    fetch
}

fn copy_documents(from: &Store, fetch: &mut Fetch) {
    while let Some(digest) = fetch.next_document().unwrap() {
        let document = from.document(&digest).unwrap();
        fetch.keep_document(digest, &document).unwrap();
    }
}

/// Transfers one part and returns the number of bytes transferred.
pub(super) fn transfer_part(from: &Store, layer: &Digest, partial: &Partial, part: u32) -> usize {
    let offer = from.offer(layer).unwrap();
    let mut bytes = Vec::new();
    for (offset, length) in partial.wanted(part) {
        let mut range = vec![0; length as usize];
        offer.read(part, offset, &mut range).unwrap();
        bytes.extend(range);
    }
    assert!(partial.keep(part, &bytes).unwrap());
    bytes.len()
}

#[test]
#[ignore = "needs root"]
fn a_download_in_parts_resumes_after_a_restart() {
    let (peer, target) = node_with_image("web:1", layer(1));
    let mut local = node();
    let mut fetch = start_fetch(&local.store, &peer.store, "web:1", target);
    let [(layer, size)] = fetch.layers().unwrap()[..] else {
        panic!("one layer")
    };
    let list = peer.store.blake3_chunks(&layer).unwrap();
    assert!(list.len() as u64 <= chunks_bytes_max(size));
    let partial = fetch.open(layer, size, &list).unwrap();
    assert_eq!(partial.lacking(), [0, 1, 2]);
    let first = transfer_part(&peer.store, &layer, &partial, 1);

    // Only the parts already received are served to peers.
    let offer = local.store.offer(&layer).unwrap();
    offer
        .read(1, PART_BYTES + CHUNK_BYTES_MAX as u64, &mut [0; 9])
        .unwrap();
    assert_eq!(
        offer
            .read(2, 2 * PART_BYTES + CHUNK_BYTES_MAX as u64, &mut [0; 9])
            .unwrap_err()
            .kind,
        Kind::NotFound
    );
    assert!(
        offer.read(1, 0, &mut [0; 9]).is_err(),
        "the offset belongs to another part"
    );
    drop((offer, partial, fetch));

    // The agent is killed and starts again.
    drop(local.store);
    local.store = Store::open(local.dir.path()).unwrap();
    let mut fetch = start_fetch(&local.store, &peer.store, "web:1", target);
    let partial = fetch.open(layer, size, &list).unwrap();
    assert_eq!(partial.kept_bytes(), first as u64);
    assert_eq!(partial.lacking(), [0, 2]);
    for part in partial.lacking() {
        transfer_part(&peer.store, &layer, &partial, part);
    }
    assert!(fetch.close(&partial).unwrap());
    assert!(fetch.layers().unwrap().is_empty());
    let loaded = fetch.finish(&mut |_| {}).unwrap();
    assert_eq!(loaded[0].name.as_deref(), Some("web:1"));
    let image = local
        .store
        .resolve(&format!("web:1@{target}"), None)
        .unwrap();
    assert_eq!(image.id, peer.store.resolve("web:1", None).unwrap().id);
    assert!(
        local.store.layer_folders(&image)[0]
            .join("version")
            .exists()
    );
    assert_eq!(
        fs::read_dir(local.dir.path().join("blobs/partial"))
            .unwrap()
            .count(),
        0
    );
}

#[test]
#[ignore = "needs root"]
fn chunks_present_in_any_local_layer_are_not_downloaded() {
    const FILE_BYTES: usize = 400_000;
    let local = node();
    // Each of many other images shares a small part of the new layer.
    let mut files = TarBuilder::new();
    for seed in 0..8 {
        let other = TarBuilder::new().file("own", random_bytes(100 + seed, 3 * FILE_BYTES));
        let other = other
            .file("shared", random_bytes(seed, FILE_BYTES))
            .finish();
        load(
            &local.store,
            &layout(&format!("other{seed}:1"), &[other]).tar(),
        )
        .unwrap();
        files = files.file(&format!("file{seed}"), random_bytes(seed, FILE_BYTES));
    }
    // Chunks that are corrupt on disk are not reused.
    let corrupted = local.store.resolve("other0:1", None).unwrap();
    let corrupted = local.store.layer_folders(&corrupted)[0].join("shared");
    fs::write(corrupted, random_bytes(99, FILE_BYTES)).unwrap();
    let (peer, target) = node_with_image("web:1", files.finish());
    let mut fetch = start_fetch(&local.store, &peer.store, "web:1", target);
    let (layer, size) = fetch.layers().unwrap()[0];
    let list = peer.store.blake3_chunks(&layer).unwrap();
    let partial = fetch.open(layer, size, &list).unwrap();
    let parts = partial.lacking().into_iter();
    let sent: usize = parts
        .map(|part| transfer_part(&peer.store, &layer, &partial, part))
        .sum();
    assert!(fetch.close(&partial).unwrap());
    // Only the corrupt file and the chunks that span file boundaries are transferred.
    assert!(
        (FILE_BYTES..2 * FILE_BYTES).contains(&sent),
        "{sent} bytes of {size}"
    );
}

#[test]
#[ignore = "needs root"]
fn duplicate_chunks_of_a_layer_are_downloaded_once() {
    const FILE_BYTES: usize = 1_500_000;
    let files = TarBuilder::new().file("one", random_bytes(1, FILE_BYTES));
    let files = files.file("zeros", vec![0; 3 * FILE_BYTES]);
    let (peer, target) = node_with_image(
        "web:1",
        files.file("copy", random_bytes(1, FILE_BYTES)).finish(),
    );
    let local = node();
    let mut fetch = start_fetch(&local.store, &peer.store, "web:1", target);
    let (layer, size) = fetch.layers().unwrap()[0];
    let list = peer.store.blake3_chunks(&layer).unwrap();
    let partial = fetch.open(layer, size, &list).unwrap();
    let mut sent = transfer_part(&peer.store, &layer, &partial, 0);
    // Simulate a power failure that leaves only the second copy of the received chunks.
    let path = local.dir.path().join("blobs/partial").join(layer.hex());
    let file = File::options().write(true).open(path).unwrap();
    file.write_all_at(&[7; 500_000], 100_000).unwrap();
    let partial = fetch.open(layer, size, &list).unwrap();
    for part in partial.lacking() {
        sent += transfer_part(&peer.store, &layer, &partial, part);
    }
    assert!(fetch.close(&partial).unwrap());
    assert!(
        sent < FILE_BYTES + 5 * CHUNK_BYTES_MAX,
        "{sent} bytes of {size}"
    );
}

#[test]
#[ignore = "needs root"]
fn only_chunks_lost_in_a_power_failure_are_downloaded_again() {
    let (peer, target) = node_with_image("web:1", layer(1));
    let mut local = node();
    let mut fetch = start_fetch(&local.store, &peer.store, "web:1", target);
    let (layer, size) = fetch.layers().unwrap()[0];
    let list = peer.store.blake3_chunks(&layer).unwrap();
    let path = local.dir.path().join("blobs/partial").join(layer.hex());
    // Simulate unsynced writes: one lost block, and a truncated end.
    const END: u64 = 1_800_000;
    type Damage = fn(&File);
    let losses: [(Damage, u64); 2] = [
        (|file| file.write_all_at(&[0; 1024], 300_000).unwrap(), 0),
        (|file| file.set_len(END).unwrap(), 2 * PART_BYTES - END),
    ];
    for (lose, bytes) in losses {
        let partial = fetch.open(layer, size, &list).unwrap();
        for part in [0, 1] {
            transfer_part(&peer.store, &layer, &partial, part);
        }
        let before = partial.kept_bytes();
        drop((partial, fetch));
        drop(local.store);
        lose(&File::options().write(true).open(&path).unwrap());
        fs::write(path.with_extension("chunks"), &list[..9]).unwrap();

        local.store = Store::open(local.dir.path()).unwrap();
        fetch = start_fetch(&local.store, &peer.store, "web:1", target);
        let partial = fetch.open(layer, size, &list).unwrap();
        let lost = before - partial.kept_bytes();
        // Loss is rounded up to whole chunks at both ends.
        let limit = bytes + 2 * CHUNK_BYTES_MAX as u64;
        assert!(lost > 0 && lost <= limit, "{lost} bytes are lost");
    }
    let partial = fetch.open(layer, size, &list).unwrap();
    let kept = partial.kept_bytes();
    let parts = partial.lacking().into_iter();
    let transferred: usize = parts
        .map(|part| transfer_part(&peer.store, &layer, &partial, part))
        .sum();
    assert_eq!(kept + transferred as u64, size);
    assert!(fetch.close(&partial).unwrap());
    fetch.finish(&mut |_| {}).unwrap();
    let id = peer.store.resolve("web:1", None).unwrap().id;
    assert_eq!(local.store.resolve("web:1", None).unwrap().id, id);
}

#[test]
#[ignore = "needs root"]
fn two_concurrent_fetches_share_downloaded_layers() {
    let peer = node();
    let names = ["web:2", "db:2"];
    for name in names {
        let own = TarBuilder::new().file("own", name).finish();
        load(&peer.store, &layout(name, &[layer(1), own]).tar()).unwrap();
    }
    let local = node();
    let [mut web, mut db] = names.map(|name| {
        let target = peer.store.resolve(name, None).unwrap().target.digest;
        start_fetch(&local.store, &peer.store, name, target)
    });
    let download = |fetch: &mut Fetch, (layer, size): (Digest, u64)| {
        let list = peer.store.blake3_chunks(&layer).unwrap();
        let partial = fetch.open(layer, size, &list).unwrap();
        for part in partial.lacking() {
            transfer_part(&peer.store, &layer, &partial, part);
        }
        assert!(fetch.close(&partial).unwrap());
    };
    // Both lack all their layers, and each downloads some of them.
    let web_layers = web.layers().unwrap();
    let db_layers = db.layers().unwrap();
    assert_eq!((web_layers.len(), db_layers[0]), (2, web_layers[0]));
    download(&mut db, db_layers[1]);
    download(&mut web, web_layers[0]);
    assert!(db.layers().unwrap().is_empty());
    download(&mut web, web_layers[1]);
    web.finish(&mut |_| {}).unwrap();
    drop(web);
    // Remove one image before the other is complete. The shared layer must survive.
    local.store.prune(true, &[], &|_| false).unwrap();
    assert!(local.store.resolve("web:2", None).is_err());
    assert!(db.layers().unwrap().is_empty());
    db.finish(&mut |_| {}).unwrap();
    let image = local.store.resolve("db:2", None).unwrap();
    assert_eq!(image.id, peer.store.resolve("db:2", None).unwrap().id);
    let dirs = local.store.layer_folders(&image);
    assert!(dirs[0].join("version").exists() && dirs[1].join("own").exists());
}

#[test]
#[ignore = "needs root"]
fn a_small_change_in_a_layer_transfers_few_bytes() {
    let (peer, target) = node_with_image("web:2", layer(2));
    for before in ["web:1", "another:1"] {
        let (local, _) = node_with_image(before, layer(1));
        let mut fetch = start_fetch(&local.store, &peer.store, "web:2", target);
        let (layer, size) = fetch.layers().unwrap()[0];
        let list = peer.store.blake3_chunks(&layer).unwrap();
        let partial = fetch.open(layer, size, &list).unwrap();
        let transferred: usize = partial
            .lacking()
            .into_iter()
            .map(|part| transfer_part(&peer.store, &layer, &partial, part))
            .sum();
        assert!(
            transferred <= 2 * CHUNK_BYTES_MAX,
            "{transferred} bytes of {size}"
        );
        assert!(fetch.close(&partial).unwrap());
        fetch.finish(&mut |_| {}).unwrap();
        local.store.resolve(before, None).unwrap();
        local.store.resolve("web:2", None).unwrap();
    }
}

#[test]
#[ignore = "needs root"]
fn an_older_layer_without_a_sample_is_also_searched_for_chunks() {
    let parts = ["a", "b", "c", "d"].into_iter().zip(1..);
    let parts: Vec<_> = parts
        .map(|(name, seed)| (name, random_bytes(seed, 1_500_000)))
        .collect();
    let with_all = |tar: TarBuilder| {
        let all = parts.iter();
        all.fold(tar, |tar, (name, part)| tar.file(name, part))
            .finish()
    };
    let new = with_all(TarBuilder::new().file("version", "2"));
    let (peer, target) = node_with_image("web:2", new);
    // A layer with a duplicate path cannot be rebuilt, so it has no sample.
    let old = TarBuilder::new()
        .file("version", "none")
        .file("version", "1");
    let (local, _) = node_with_image("web:1", with_all(old));
    for (name, part) in parts.iter().take(3) {
        let layer = TarBuilder::new().file(name, part).finish();
        load(&local.store, &layout(&format!("{name}:1"), &[layer]).tar()).unwrap();
    }
    let mut fetch = start_fetch(&local.store, &peer.store, "web:2", target);
    let (layer, size) = fetch.layers().unwrap()[0];
    let list = peer.store.blake3_chunks(&layer).unwrap();
    let partial = fetch.open(layer, size, &list).unwrap();
    let missing = size - partial.kept_bytes();
    assert!(
        missing <= 2 * CHUNK_BYTES_MAX as u64,
        "{missing} bytes of {size}"
    );
}

#[test]
#[ignore = "needs root"]
fn chunks_shared_by_two_layers_of_an_image_are_transferred_once() {
    let local = node();
    let peer = node();
    load(&peer.store, &layout("web:1", &[layer(1), layer(2)]).tar()).unwrap();
    let target = peer.store.resolve("web:1", None).unwrap().target.digest;
    let mut fetch = start_fetch(&local.store, &peer.store, "web:1", target);
    let mut transferred = Vec::new();
    for (layer, size) in fetch.layers().unwrap() {
        let list = peer.store.blake3_chunks(&layer).unwrap();
        let partial = fetch.open(layer, size, &list).unwrap();
        let parts = partial.lacking().into_iter();
        let bytes = parts.map(|part| transfer_part(&peer.store, &layer, &partial, part));
        transferred.push(bytes.sum::<usize>());
        assert!(fetch.close(&partial).unwrap());
    }
    assert!(
        transferred[1] <= 2 * CHUNK_BYTES_MAX,
        "{transferred:?} bytes"
    );
    fetch.finish(&mut |_| {}).unwrap();
}

#[test]
#[ignore = "needs root"]
fn a_fetch_does_not_move_a_tag_from_a_newer_user_loaded_image() {
    let (peer, target) = node_with_image("web:1", layer(1));
    let local = node();
    let options = ImportOptions {
        name: Some("web:1".into()),
        ..ImportOptions::default()
    };
    let newer = local.store.import(&layer(2)[..], &options).unwrap();
    let pinned = format!("web:1@{target}");
    let mut fetch = start_fetch(&local.store, &peer.store, &pinned, target);
    let (layer, size) = fetch.layers().unwrap()[0];
    let list = peer.store.blake3_chunks(&layer).unwrap();
    let partial = fetch.open(layer, size, &list).unwrap();
    for part in partial.lacking() {
        transfer_part(&peer.store, &layer, &partial, part);
    }
    assert!(fetch.close(&partial).unwrap());
    fetch.finish(&mut |_| {}).unwrap();
    let tagged = local.store.resolve("web:1", None).unwrap();
    assert_eq!(tagged.id, newer);
    let image = local.store.resolve(&pinned, None).unwrap();
    assert_eq!(image.target.digest, target);

    // An automatically fetched image does lose the tag.
    local.store.came_by_itself(&tagged.target.digest).unwrap();
    let mut fetch = start_fetch(&local.store, &peer.store, &pinned, target);
    fetch.finish(&mut |_| {}).unwrap();
    assert_eq!(local.store.resolve("web:1", None).unwrap().id, image.id);
}

#[test]
#[ignore = "needs root"]
fn detects_wrong_documents_chunk_lists_and_chunks() {
    let (peer, target) = node_with_image("web:1", layer(1));
    let local = node();
    let mut fetch = start_fetch(&local.store, &peer.store, "web:1", target);
    assert!(fetch.keep_document(target, b"{}").is_err());
    let (layer, size) = fetch.layers().unwrap()[0];
    let list = peer.store.blake3_chunks(&layer).unwrap();
    for wrong in [&list[..20], &list[1..], b""] {
        assert!(fetch.open(layer, size, wrong).is_err());
    }
    let partial = fetch.open(layer, size, &list).unwrap();
    assert!(!partial.keep(0, &vec![0; PART_BYTES as usize]).unwrap());
    assert_eq!(partial.kept_bytes(), 0);
    drop(partial);

    // A chunk list and parts that match each other, but not the layer's digest.
    let other = random_bytes(9, usize::try_from(size).unwrap());
    let bad_peer = node();
    let blob = Digest::of(&other);
    fs::write(
        bad_peer.dir.path().join("blobs/sha256").join(blob.hex()),
        &other,
    )
    .unwrap();
    let list = bad_peer.store.blake3_chunks(&blob).unwrap();
    let partial = fetch.open(layer, size, &list).unwrap();
    for part in partial.lacking() {
        transfer_part(&bad_peer.store, &blob, &partial, part);
    }
    assert!(!fetch.close(&partial).unwrap());
    drop(partial);
    let list = peer.store.blake3_chunks(&layer).unwrap();
    assert_eq!(fetch.open(layer, size, &list).unwrap().kept_bytes(), 0);
    assert!(fetch.finish(&mut |_| {}).is_err(), "a layer is missing");
    assert_eq!(local.store.count(), 0);

    // No chunk list is served for a blob that is corrupt on disk.
    let path = peer.dir.path().join("blobs/sha256").join(layer.hex());
    fs::write(path, &other).unwrap();
    let damaged = peer.store.blake3_chunks(&layer).unwrap_err();
    assert!(damaged.message.contains("damaged on disk"), "{damaged}");
}

#[test]
#[ignore = "needs root"]
fn reports_an_image_that_has_no_variant_for_the_host() {
    let peer = node();
    let mut layout = crate::testing::LayoutBuilder::default();
    let desc = layout.image(
        "linux/s390x",
        &crate::testing::uncompressed_layers(&[layer(1)]),
    );
    let mut desc = desc;
    desc["platform"] = json!({"os": "linux", "architecture": "s390x"});
    let index = json!({"schemaVersion": 2, "manifests": [desc]}).to_string();
    let index = layout.blob(index.as_bytes());
    layout.name(index, "web:1");
    load(&peer.store, &layout.tar()).unwrap();
    let target = peer.store.resolve("web:1", None).unwrap().target.digest;
    let local = node();
    let mut fetch = local.store.fetch(target, None, None);
    let document = peer.store.document(&target).unwrap();
    fetch.keep_document(target, &document).unwrap();
    let error = fetch.next_document().unwrap_err();
    assert!(
        error.message.starts_with("no matching manifest for linux/"),
        "{error}"
    );
}

#[test]
#[ignore = "needs root"]
fn a_node_fetches_only_the_variant_for_its_platform() {
    let platforms = ["linux/arm64", "linux/arm/v7"];
    let layers = platforms.map(|platform| TarBuilder::new().file("platform", platform).finish());
    let mut layout = LayoutBuilder::default();
    let descs: Vec<_> = platforms
        .iter()
        .zip(&layers)
        .map(|(platform, layer)| {
            layout.image(platform, &uncompressed_layers(std::slice::from_ref(layer)))
        })
        .collect();
    let index = json!({"schemaVersion": 2, "manifests": descs}).to_string();
    let index = layout.blob(index.as_bytes());
    layout.name(index, "web:1");
    let peer = node();
    load(&peer.store, &layout.tar()).unwrap();
    let target = peer.store.distribution("web:1").unwrap().descriptor.digest;
    for (platform, layer) in platforms.iter().zip(&layers) {
        let local = node();
        let mut fetch = local
            .store
            .fetch(target, None, Some(platform.parse().unwrap()));
        copy_documents(&peer.store, &mut fetch);
        let own = (Digest::of(layer), layer.len() as u64);
        assert_eq!(fetch.layers().unwrap(), [own], "{platform}");
    }
}

#[test]
fn an_image_too_large_for_the_disk_is_rejected_before_download() {
    let local = node();
    let layer = Digest::of(b"far too large");
    let config = crate::testing::image_config(&Platform::host().to_string(), vec![layer]);
    let large = json!({"digest": layer.to_string(), "size": 1_u64 << 60});
    let manifest = json!({
        "schemaVersion": 2,
        "config": crate::testing::descriptor_json(&config),
        "layers": [large],
    });
    let manifest = manifest.to_string().into_bytes();
    let mut fetch = local.store.fetch(Digest::of(&manifest), None, None);
    for document in [&manifest, &config] {
        let digest = fetch.next_document().unwrap().unwrap();
        fetch.keep_document(digest, document).unwrap();
    }
    let mut assert_rejected = || {
        let error = fetch.layers().unwrap_err();
        assert_eq!(error.kind, Kind::Conflict);
        assert!(error.message.starts_with("no space left on device"));
    };
    assert_rejected();
    // A downloaded layer still needs space to be unpacked.
    let blob = local.dir.path().join("blobs/sha256").join(layer.hex());
    fs::write(blob, b"far too large").unwrap();
    assert_rejected();
}

#[test]
#[ignore = "needs root"]
fn two_fetches_of_one_image_leave_no_blob_that_one_would_not() {
    let (peer, target) = node_with_image("web:1", layer(1));
    let blob_count = || {
        std::fs::read_dir(peer.dir.path().join("blobs/sha256"))
            .unwrap()
            .count()
    };
    let before = blob_count();
    let mut first = peer.store.fetch(target, None, None);
    let mut second = peer.store.fetch(target, None, None);
    first.finish(&mut |_| {}).unwrap();
    second.finish(&mut |_| {}).unwrap();
    drop(first);
    drop(second);
    assert_eq!(blob_count(), before);
}
