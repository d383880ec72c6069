//! Tests of which images are evicted when the disk is full, and in what order.

use super::small_limits;
use crate::store::Lease;
use crate::testing::{TarBuilder, layout, load};
use crate::{Descriptor, Digest, InUse, Kind, Store};
use serde_json::json;
use std::fs;
use std::sync::{Arc, Mutex};

#[test]
#[ignore = "needs root"]
fn evicts_only_automatically_fetched_images_that_are_not_needed() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open_with(dir.path(), small_limits()).unwrap();
    let mut ids = Vec::new();
    for name in ["used:1", "before:1", "moved:1", "old:1", "loaded:1"] {
        let layer = TarBuilder::new().file("name", name).finish();
        let archive = layout(name, &[layer]).tar();
        let id = load(&store, &archive).unwrap()[0].id;
        if name != "loaded:1" {
            let target = store.resolve(name, None).unwrap().target.digest;
            store.came_by_itself(&target).unwrap();
        }
        ids.push(id);
    }
    let [used, before, moved, old, loaded]: [Digest; 5] = ids.try_into().unwrap();
    store.note_use(&before, "web");
    store.note_use(&used, "web");
    store.note_use(&moved, "elsewhere");
    let assert_present = |is_loaded: &[bool]| {
        let all = [used, before, moved, old, loaded];
        let present: Vec<bool> = all.iter().map(|id| store.ids().contains(id)).collect();
        assert_eq!(present, is_loaded);
    };
    // Nothing is evicted before a threshold is set.
    assert_eq!(store.tidy().unwrap(), 0);
    assert_present(&[true; 5]);
    let in_use = Arc::new(Mutex::new(InUse::default()));
    in_use.lock().unwrap().images.insert(used);
    in_use.lock().unwrap().users.insert("web".into());
    let queried = Arc::clone(&in_use);
    // With a threshold of 0%, the disk always counts as full.
    let target = store.resolve("old:1", None).unwrap().target.digest;
    let protected = Arc::new(Mutex::new(Some(target)));
    let must_keep = Arc::clone(&protected);
    store.keep_below(
        0,
        Box::new(move || queried.lock().unwrap().clone()),
        Box::new(move |image| *must_keep.lock().unwrap() == Some(image)),
    );
    let error = store.inner.ensure_space(1 << 60, 1 << 60).unwrap_err();
    assert_eq!(error.kind, Kind::Conflict);
    // The error lists images that could be removed.
    assert!(error.message.contains("no container needs "), "{error}");
    assert_present(&[true; 5]);
    let hold = store.hold(&moved);
    assert_eq!(store.tidy().unwrap(), 0);
    assert_present(&[true; 5]);
    *protected.lock().unwrap() = None;
    assert!(store.tidy().unwrap() > 0);
    assert_present(&[true, true, true, false, true]);
    // Hold by target digest, because an image for other platforms has no ID on this node.
    let moved_target = store.resolve("moved:1", None).unwrap().target.digest;
    let by_target = store.hold(&moved_target);
    drop(hold);
    assert_eq!(store.tidy().unwrap(), 0);
    drop(by_target);
    assert!(store.tidy().unwrap() > 0);
    assert_present(&[true, true, false, false, true]);
    // Tagging an image manually exempts it from eviction.
    store.tag("before:1", "mine:1").unwrap();
    *in_use.lock().unwrap() = InUse::default();
    assert!(store.tidy().unwrap() > 0);
    assert_present(&[false, true, false, false, true]);
}

#[test]
#[ignore = "needs root"]
fn a_load_evicts_an_image_but_keeps_the_layers_it_shares() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open_with(dir.path(), small_limits()).unwrap();
    let base = TarBuilder::new().file("base", "base").finish();
    let archive = |name: &str| {
        let top = TarBuilder::new().file("top", name).finish();
        layout(name, &[base.clone(), top]).tar()
    };
    load(&store, &archive("old:1")).unwrap();
    let target = store.resolve("old:1", None).unwrap().target.digest;
    store.came_by_itself(&target).unwrap();
    // With a threshold of 0%, the disk always counts as full.
    store.keep_below(0, Box::new(InUse::default), Box::new(|_| false));
    let new = load(&store, &archive("new:1")).unwrap()[0].id;
    assert!(store.resolve("old:1", None).is_err());
    let layers = store.layers(&new).unwrap();
    assert!(layers[0].join("base").exists());
    assert!(layers[1].join("top").exists());
}

#[test]
fn leftovers_of_interrupted_transfers_are_deleted_when_space_is_needed() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open_with(dir.path(), small_limits()).unwrap();
    let blobs = dir.path().join("blobs");
    for subdir in ["download", "arriving"] {
        fs::create_dir_all(blobs.join(subdir)).unwrap();
    }
    // Leave a complete layer, and partial ones from a peer, a registry and a client.
    let create_leftovers = |text: &str| {
        let mut lease = Lease::new(&store.inner);
        let layer = lease.write(&mut text.as_bytes(), None).unwrap().digest;
        let inserted = store
            .inner
            .commit(|table, _| table.retry_blobs.insert(layer));
        assert!(inserted.unwrap());
        let hex = layer.hex();
        let partials = [
            "partial/HEX",
            "partial/HEX.chunks",
            "download/HEX",
            "arriving/HEX",
        ];
        let partials = partials.map(|subdir| blobs.join(subdir.replace("HEX", &hex)));
        partials
            .iter()
            .for_each(|path| fs::write(path, text).unwrap());
        (
            layer,
            [&partials[..], &[blobs.join("sha256").join(hex)]].concat(),
        )
    };
    let (_, abandoned) = create_leftovers("abandoned");
    let (layer, wanted) = create_leftovers("wanted");
    let mut lease = Lease::new(&store.inner);
    lease.pin(layer);
    store.inner.ensure_space(1, 0).unwrap();
    assert!(
        abandoned.iter().all(|path| path.exists()),
        "there is enough free space"
    );
    let stats = rustix::fs::statvfs(dir.path()).unwrap();
    let all = (stats.f_blocks - stats.f_bfree + stats.f_bavail) * stats.f_frsize;
    assert!(store.inner.ensure_space(all, 0).is_err());
    assert!(!abandoned.iter().any(|path| path.exists()));
    assert!(wanted.iter().all(|path| path.exists()));
}

#[test]
fn resuming_a_layer_requires_space_to_unpack_all_of_it() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open_with(dir.path(), small_limits()).unwrap();
    let descriptor = |kind: &str, text: &[u8], size: u64| {
        let kind = format!("application/vnd.oci.image.{kind}");
        Descriptor::new(&kind, Digest::of(text), size)
    };
    let manifest = json!({
        "schemaVersion": 2,
        "config": descriptor("config.v1+json", b"{}", 2),
        "layers": [descriptor("layer.v1.tar", b"layer", 1 << 60)],
    });
    let manifest = manifest.to_string().into_bytes();
    let size = manifest.len() as u64;
    let index = json!({
        "schemaVersion": 2,
        "manifests": [descriptor("manifest.v1+json", &manifest, size)],
    });
    let manifest_name = format!("blobs/sha256/{}", Digest::of(&manifest).hex());
    let rest_name = format!("rests/sha256/{}", Digest::of(b"layer").hex());
    let bundle = TarBuilder::new()
        .file("index.json", index.to_string())
        .file(&manifest_name, manifest)
        .file(&rest_name, "some");
    let bundle = bundle.finish();
    let error = store.receive(
        bundle.as_slice(),
        &[],
        &mut |_, _, _| Ok(()),
        &mut |_, _| {},
    );
    let message = error.unwrap_err().message;
    assert!(message.contains("no space left on device"), "{message}");
}

#[test]
#[ignore = "needs root"]
fn evicts_the_least_recently_used_image_first() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open_with(dir.path(), small_limits()).unwrap();
    let images = ["a:1", "b:1", "c:1"].map(|name| {
        let layer = TarBuilder::new().file("name", name).finish();
        load(&store, &layout(name, &[layer]).tar()).unwrap();
        let image = store.resolve(name, None).unwrap();
        store.came_by_itself(&image.target.digest).unwrap();
        (image.id, image.target.digest)
    });
    let order = [2, 0, 1].map(|number| images[number]);
    order.iter().for_each(|(id, _)| store.note_use(id, ""));
    // The callback is called for each image just before its eviction.
    let (sender, queried) = std::sync::mpsc::channel();
    let must_keep = move |image| sender.send(image).is_err();
    store.keep_below(0, Box::new(InUse::default), Box::new(must_keep));
    store.tidy().unwrap();
    let queried: Vec<Digest> = queried.try_iter().collect();
    assert_eq!(queried, order.map(|(_, target)| target));
}
