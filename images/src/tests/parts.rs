//! Tests of transferring images in parts from another store.

use super::build::{Layout, Tar, layout, load, plain};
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
pub(super) fn noise(seed: u32, length: usize) -> Vec<u8> {
    let mut state = seed;
    let next = std::iter::repeat_with(move || {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        state.to_le_bytes()[3]
    });
    next.take(length).collect()
}

/// Returns a layer of three parts, in which `changed` is the content of a one-byte file.
pub(super) fn layer(changed: u8) -> Vec<u8> {
    Tar::new()
        .file("first", noise(1, 1_500_000))
        .file("version", [changed])
        .file("second", noise(2, 1_000_000))
        .done()
}

pub(super) struct Node(pub(super) tempfile::TempDir, pub(super) Store);

pub(super) fn node() -> Node {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path()).unwrap();
    Node(folder, store)
}

fn holder(name: &str, layer: Vec<u8>) -> (Node, Digest) {
    let node = node();
    load(&node.1, &layout(name, &[layer]).tar()).unwrap();
    let target = node.1.resolve(name, None).unwrap().target.digest;
    (node, target)
}

pub(super) fn begin(to: &Store, from: &Store, name: &str, target: Digest) -> Fetch {
    let name: Reference = name.parse().unwrap();
    let mut fetch = to.fetch(target, Some(name), None);
    take_documents(from, &mut fetch);
    fetch
}

fn take_documents(from: &Store, fetch: &mut Fetch) {
    while let Some(digest) = fetch.next_document().unwrap() {
        let document = from.document(&digest).unwrap();
        fetch.keep_document(digest, &document).unwrap();
    }
}

/// Transfers one part and returns the number of bytes transferred.
pub(super) fn take(from: &Store, layer: &Digest, partial: &Partial, part: u32) -> usize {
    let offer = from.offer(layer).unwrap();
    let mut bytes = Vec::new();
    for (at, length) in partial.wanted(part) {
        let mut range = vec![0; length as usize];
        offer.read(part, at, &mut range).unwrap();
        bytes.extend(range);
    }
    assert!(partial.keep(part, &bytes).unwrap());
    bytes.len()
}

#[test]
fn a_download_in_parts_resumes_after_a_restart() {
    let (there, target) = holder("web:1", layer(1));
    let mut here = node();
    let mut fetch = begin(&here.1, &there.1, "web:1", target);
    let [(layer, size)] = fetch.layers().unwrap()[..] else {
        panic!("one layer")
    };
    let list = there.1.chunks(&layer).unwrap();
    assert!(list.len() as u64 <= chunks_bytes_max(size));
    let partial = fetch.open(layer, size, &list).unwrap();
    assert_eq!(partial.lacking(), [0, 1, 2]);
    let first = take(&there.1, &layer, &partial, 1);

    // Only the parts already received are served to peers.
    let offer = here.1.offer(&layer).unwrap();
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
    assert!(offer.read(1, 0, &mut [0; 9]).is_err(), "of another part");
    drop((offer, partial, fetch));

    // The agent is killed and starts again.
    drop(here.1);
    here.1 = Store::open(here.0.path()).unwrap();
    let mut fetch = begin(&here.1, &there.1, "web:1", target);
    let partial = fetch.open(layer, size, &list).unwrap();
    assert_eq!(partial.kept_bytes(), first as u64);
    assert_eq!(partial.lacking(), [0, 2]);
    for part in partial.lacking() {
        take(&there.1, &layer, &partial, part);
    }
    assert!(fetch.close(&partial).unwrap());
    assert!(fetch.layers().unwrap().is_empty());
    let loaded = fetch.finish(&mut |_| {}).unwrap();
    assert_eq!(loaded[0].name.as_deref(), Some("web:1"));
    let image = here.1.resolve(&format!("web:1@{target}"), None).unwrap();
    assert_eq!(image.id, there.1.resolve("web:1", None).unwrap().id);
    assert!(here.1.layer_folders(&image)[0].join("version").exists());
    assert_eq!(
        fs::read_dir(here.0.path().join("blobs/partial"))
            .unwrap()
            .count(),
        0
    );
}

#[test]
fn chunks_present_in_any_local_layer_are_not_downloaded() {
    const FILE: usize = 400_000;
    let here = node();
    // Each of many other images shares a small part of the new layer.
    let mut files = Tar::new();
    for seed in 0..8 {
        let other = Tar::new().file("own", noise(100 + seed, 3 * FILE));
        let other = other.file("shared", noise(seed, FILE)).done();
        load(&here.1, &layout(&format!("other{seed}:1"), &[other]).tar()).unwrap();
        files = files.file(&format!("file{seed}"), noise(seed, FILE));
    }
    // Chunks that are corrupt on disk are not reused.
    let spoilt = here.1.resolve("other0:1", None).unwrap();
    let spoilt = here.1.layer_folders(&spoilt)[0].join("shared");
    fs::write(spoilt, noise(99, FILE)).unwrap();
    let (there, target) = holder("web:1", files.done());
    let mut fetch = begin(&here.1, &there.1, "web:1", target);
    let (layer, size) = fetch.layers().unwrap()[0];
    let list = there.1.chunks(&layer).unwrap();
    let partial = fetch.open(layer, size, &list).unwrap();
    let parts = partial.lacking().into_iter();
    let sent: usize = parts
        .map(|part| take(&there.1, &layer, &partial, part))
        .sum();
    assert!(fetch.close(&partial).unwrap());
    // Only the corrupt file and the chunks that span file boundaries are transferred.
    assert!((FILE..2 * FILE).contains(&sent), "{sent} bytes of {size}");
}

#[test]
fn duplicate_chunks_of_a_layer_are_downloaded_once() {
    const FILE: usize = 1_500_000;
    let files = Tar::new().file("one", noise(1, FILE));
    let files = files.file("zeros", vec![0; 3 * FILE]);
    let (there, target) = holder("web:1", files.file("copy", noise(1, FILE)).done());
    let here = node();
    let mut fetch = begin(&here.1, &there.1, "web:1", target);
    let (layer, size) = fetch.layers().unwrap()[0];
    let list = there.1.chunks(&layer).unwrap();
    let partial = fetch.open(layer, size, &list).unwrap();
    let mut sent = take(&there.1, &layer, &partial, 0);
    // Simulate a power failure that leaves only the second copy of the received chunks.
    let path = here.0.path().join("blobs/partial").join(layer.hex());
    let file = File::options().write(true).open(path).unwrap();
    file.write_all_at(&[7; 500_000], 100_000).unwrap();
    let partial = fetch.open(layer, size, &list).unwrap();
    for part in partial.lacking() {
        sent += take(&there.1, &layer, &partial, part);
    }
    assert!(fetch.close(&partial).unwrap());
    assert!(sent < FILE + 5 * CHUNK_BYTES_MAX, "{sent} bytes of {size}");
}

#[test]
fn only_chunks_lost_in_a_power_failure_are_downloaded_again() {
    let (there, target) = holder("web:1", layer(1));
    let mut here = node();
    let mut fetch = begin(&here.1, &there.1, "web:1", target);
    let (layer, size) = fetch.layers().unwrap()[0];
    let list = there.1.chunks(&layer).unwrap();
    let path = here.0.path().join("blobs/partial").join(layer.hex());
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
            take(&there.1, &layer, &partial, part);
        }
        let before = partial.kept_bytes();
        drop((partial, fetch));
        drop(here.1);
        lose(&File::options().write(true).open(&path).unwrap());
        fs::write(path.with_extension("chunks"), &list[..9]).unwrap();

        here.1 = Store::open(here.0.path()).unwrap();
        fetch = begin(&here.1, &there.1, "web:1", target);
        let partial = fetch.open(layer, size, &list).unwrap();
        let lost = before - partial.kept_bytes();
        // Loss is rounded up to whole chunks at both ends.
        let most = bytes + 2 * CHUNK_BYTES_MAX as u64;
        assert!(lost > 0 && lost <= most, "{lost} bytes are lost");
    }
    let partial = fetch.open(layer, size, &list).unwrap();
    let kept = partial.kept_bytes();
    let parts = partial.lacking().into_iter();
    let moved: usize = parts
        .map(|part| take(&there.1, &layer, &partial, part))
        .sum();
    assert_eq!(kept + moved as u64, size);
    assert!(fetch.close(&partial).unwrap());
    fetch.finish(&mut |_| {}).unwrap();
    let id = there.1.resolve("web:1", None).unwrap().id;
    assert_eq!(here.1.resolve("web:1", None).unwrap().id, id);
}

#[test]
fn two_concurrent_fetches_share_downloaded_layers() {
    let there = node();
    let names = ["web:2", "db:2"];
    for name in names {
        let own = Tar::new().file("own", name).done();
        load(&there.1, &layout(name, &[layer(1), own]).tar()).unwrap();
    }
    let here = node();
    let [mut web, mut db] = names.map(|name| {
        let target = there.1.resolve(name, None).unwrap().target.digest;
        begin(&here.1, &there.1, name, target)
    });
    let bring = |fetch: &mut Fetch, (layer, size): (Digest, u64)| {
        let list = there.1.chunks(&layer).unwrap();
        let partial = fetch.open(layer, size, &list).unwrap();
        for part in partial.lacking() {
            take(&there.1, &layer, &partial, part);
        }
        assert!(fetch.close(&partial).unwrap());
    };
    // Both lack all their layers, and each downloads some of them.
    let (of_web, of_db) = (web.layers().unwrap(), db.layers().unwrap());
    assert_eq!((of_web.len(), of_db[0]), (2, of_web[0]));
    bring(&mut db, of_db[1]);
    bring(&mut web, of_web[0]);
    assert!(db.layers().unwrap().is_empty());
    bring(&mut web, of_web[1]);
    web.finish(&mut |_| {}).unwrap();
    drop(web);
    // Remove one image before the other is complete. The shared layer must survive.
    here.1.prune(true, &[], &|_| false).unwrap();
    assert!(here.1.resolve("web:2", None).is_err());
    assert!(db.layers().unwrap().is_empty());
    db.finish(&mut |_| {}).unwrap();
    let image = here.1.resolve("db:2", None).unwrap();
    assert_eq!(image.id, there.1.resolve("db:2", None).unwrap().id);
    let folders = here.1.layer_folders(&image);
    assert!(folders[0].join("version").exists() && folders[1].join("own").exists());
}

#[test]
fn a_small_change_in_a_layer_transfers_few_bytes() {
    let (there, target) = holder("web:2", layer(2));
    for before in ["web:1", "another:1"] {
        let (here, _) = holder(before, layer(1));
        let mut fetch = begin(&here.1, &there.1, "web:2", target);
        let (layer, size) = fetch.layers().unwrap()[0];
        let list = there.1.chunks(&layer).unwrap();
        let partial = fetch.open(layer, size, &list).unwrap();
        let moved: usize = partial
            .lacking()
            .into_iter()
            .map(|part| take(&there.1, &layer, &partial, part))
            .sum();
        assert!(moved <= 2 * CHUNK_BYTES_MAX, "{moved} bytes of {size}");
        assert!(fetch.close(&partial).unwrap());
        fetch.finish(&mut |_| {}).unwrap();
        here.1.resolve(before, None).unwrap();
        here.1.resolve("web:2", None).unwrap();
    }
}

#[test]
fn an_older_layer_without_a_sample_is_also_searched_for_chunks() {
    let parts = ["a", "b", "c", "d"].into_iter().zip(1..);
    let parts: Vec<_> = parts
        .map(|(name, seed)| (name, noise(seed, 1_500_000)))
        .collect();
    let with_all = |tar: Tar| {
        let all = parts.iter();
        all.fold(tar, |tar, (name, part)| tar.file(name, part))
            .done()
    };
    let new = with_all(Tar::new().file("version", "2"));
    let (there, target) = holder("web:2", new);
    // A layer with a duplicate path cannot be rebuilt, so it has no sample.
    let old = Tar::new().file("version", "none").file("version", "1");
    let (here, _) = holder("web:1", with_all(old));
    for (name, part) in parts.iter().take(3) {
        let layer = Tar::new().file(name, part).done();
        load(&here.1, &layout(&format!("{name}:1"), &[layer]).tar()).unwrap();
    }
    let mut fetch = begin(&here.1, &there.1, "web:2", target);
    let (layer, size) = fetch.layers().unwrap()[0];
    let list = there.1.chunks(&layer).unwrap();
    let partial = fetch.open(layer, size, &list).unwrap();
    let lack = size - partial.kept_bytes();
    assert!(lack <= 2 * CHUNK_BYTES_MAX as u64, "{lack} bytes of {size}");
}

#[test]
fn chunks_shared_by_two_layers_of_an_image_are_transferred_once() {
    let (here, there) = (node(), node());
    load(&there.1, &layout("web:1", &[layer(1), layer(2)]).tar()).unwrap();
    let target = there.1.resolve("web:1", None).unwrap().target.digest;
    let mut fetch = begin(&here.1, &there.1, "web:1", target);
    let mut moved = Vec::new();
    for (layer, size) in fetch.layers().unwrap() {
        let list = there.1.chunks(&layer).unwrap();
        let partial = fetch.open(layer, size, &list).unwrap();
        let parts = partial.lacking().into_iter();
        let bytes = parts.map(|part| take(&there.1, &layer, &partial, part));
        moved.push(bytes.sum::<usize>());
        assert!(fetch.close(&partial).unwrap());
    }
    assert!(moved[1] <= 2 * CHUNK_BYTES_MAX, "{moved:?} bytes");
    fetch.finish(&mut |_| {}).unwrap();
}

#[test]
fn a_fetch_does_not_move_a_tag_from_a_newer_user_loaded_image() {
    let (there, target) = holder("web:1", layer(1));
    let here = node();
    let options = ImportOptions {
        name: Some("web:1".into()),
        ..ImportOptions::default()
    };
    let newer = here.1.import(&layer(2)[..], &options).unwrap();
    let pinned = format!("web:1@{target}");
    let mut fetch = begin(&here.1, &there.1, &pinned, target);
    let (layer, size) = fetch.layers().unwrap()[0];
    let list = there.1.chunks(&layer).unwrap();
    let partial = fetch.open(layer, size, &list).unwrap();
    for part in partial.lacking() {
        take(&there.1, &layer, &partial, part);
    }
    assert!(fetch.close(&partial).unwrap());
    fetch.finish(&mut |_| {}).unwrap();
    let tagged = here.1.resolve("web:1", None).unwrap();
    assert_eq!(tagged.id, newer);
    let image = here.1.resolve(&pinned, None).unwrap();
    assert_eq!(image.target.digest, target);

    // An automatically fetched image does lose the tag.
    here.1.came_by_itself(&tagged.target.digest).unwrap();
    let mut fetch = begin(&here.1, &there.1, &pinned, target);
    fetch.finish(&mut |_| {}).unwrap();
    assert_eq!(here.1.resolve("web:1", None).unwrap().id, image.id);
}

#[test]
fn detects_wrong_documents_chunk_lists_and_chunks() {
    let (there, target) = holder("web:1", layer(1));
    let here = node();
    let mut fetch = begin(&here.1, &there.1, "web:1", target);
    assert!(fetch.keep_document(target, b"{}").is_err());
    let (layer, size) = fetch.layers().unwrap()[0];
    let list = there.1.chunks(&layer).unwrap();
    for wrong in [&list[..20], &list[1..], b""] {
        assert!(fetch.open(layer, size, wrong).is_err());
    }
    let partial = fetch.open(layer, size, &list).unwrap();
    assert!(!partial.keep(0, &vec![0; PART_BYTES as usize]).unwrap());
    assert_eq!(partial.kept_bytes(), 0);
    drop(partial);

    // A chunk list and parts that match each other, but not the layer's digest.
    let other = noise(9, usize::try_from(size).unwrap());
    let (liar, blob) = (node(), Digest::of(&other));
    fs::write(liar.0.path().join("blobs/sha256").join(blob.hex()), &other).unwrap();
    let list = liar.1.chunks(&blob).unwrap();
    let partial = fetch.open(layer, size, &list).unwrap();
    for part in partial.lacking() {
        take(&liar.1, &blob, &partial, part);
    }
    assert!(!fetch.close(&partial).unwrap());
    drop(partial);
    let list = there.1.chunks(&layer).unwrap();
    assert_eq!(fetch.open(layer, size, &list).unwrap().kept_bytes(), 0);
    assert!(fetch.finish(&mut |_| {}).is_err(), "a layer lacks");
    assert_eq!(here.1.count(), 0);

    // No chunk list is served for a blob that is corrupt on disk.
    let path = there.0.path().join("blobs/sha256").join(layer.hex());
    fs::write(path, &other).unwrap();
    let damaged = there.1.chunks(&layer).unwrap_err();
    assert!(damaged.message.contains("damaged on disk"), "{damaged}");
}

#[test]
fn reports_an_image_that_has_no_variant_for_the_host() {
    let there = node();
    let mut layout = super::build::Layout::default();
    let link = layout.image("linux/s390x", &super::build::plain(&[layer(1)]));
    let mut link = link;
    link["platform"] = json!({"os": "linux", "architecture": "s390x"});
    let index = json!({"schemaVersion": 2, "manifests": [link]}).to_string();
    let index = layout.blob(index.as_bytes());
    layout.name(index, "web:1");
    load(&there.1, &layout.tar()).unwrap();
    let target = there.1.resolve("web:1", None).unwrap().target.digest;
    let here = node();
    let mut fetch = here.1.fetch(target, None, None);
    let document = there.1.document(&target).unwrap();
    fetch.keep_document(target, &document).unwrap();
    let refused = fetch.next_document().unwrap_err();
    assert!(
        refused
            .message
            .starts_with("no matching manifest for linux/"),
        "{refused}"
    );
}

#[test]
fn a_node_fetches_only_the_variant_for_its_platform() {
    let platforms = ["linux/arm64", "linux/arm/v7"];
    let layers = platforms.map(|platform| Tar::new().file("platform", platform).done());
    let mut layout = Layout::default();
    let links: Vec<_> = platforms
        .iter()
        .zip(&layers)
        .map(|(platform, layer)| layout.image(platform, &plain(std::slice::from_ref(layer))))
        .collect();
    let index = json!({"schemaVersion": 2, "manifests": links}).to_string();
    let index = layout.blob(index.as_bytes());
    layout.name(index, "web:1");
    let there = node();
    load(&there.1, &layout.tar()).unwrap();
    let target = there.1.distribution("web:1").unwrap().descriptor.digest;
    for (platform, layer) in platforms.iter().zip(&layers) {
        let here = node();
        let mut fetch = here.1.fetch(target, None, Some(platform.parse().unwrap()));
        take_documents(&there.1, &mut fetch);
        let own = (Digest::of(layer), layer.len() as u64);
        assert_eq!(fetch.layers().unwrap(), [own], "{platform}");
    }
}

#[test]
fn an_image_too_large_for_the_disk_is_rejected_before_download() {
    let here = node();
    let layer = Digest::of(b"far too large");
    let config = super::build::config(&Platform::host().to_string(), vec![layer]);
    let large = json!({"digest": layer.to_string(), "size": 1_u64 << 60});
    let manifest = json!({
        "schemaVersion": 2,
        "config": super::build::link(&config),
        "layers": [large],
    });
    let manifest = manifest.to_string().into_bytes();
    let mut fetch = here.1.fetch(Digest::of(&manifest), None, None);
    for document in [&manifest, &config] {
        let digest = fetch.next_document().unwrap().unwrap();
        fetch.keep_document(digest, document).unwrap();
    }
    let mut is_refused = || {
        let refused = fetch.layers().unwrap_err();
        assert_eq!(refused.kind, Kind::Conflict);
        assert!(refused.message.starts_with("no space left on device"));
    };
    is_refused();
    // A downloaded layer still needs space to be unpacked.
    let blob = here.0.path().join("blobs/sha256").join(layer.hex());
    fs::write(blob, b"far too large").unwrap();
    is_refused();
}
