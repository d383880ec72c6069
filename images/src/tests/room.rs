//! Tests of which images are evicted when the disk is full, and in what order.

use super::build::{Tar, layout, load, small};
use crate::{Descriptor, Digest, InUse, Kind, Store, store::Lease};
use serde_json::json;
use std::fs;
use std::sync::{Arc, Mutex};

#[test]
fn evicts_only_automatically_fetched_images_that_are_not_needed() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open_with(folder.path(), small()).unwrap();
    let mut ids = Vec::new();
    for name in ["used:1", "before:1", "moved:1", "old:1", "loaded:1"] {
        let layer = Tar::new().file("name", name).done();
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
    let gone = |is_loaded: &[bool]| {
        let all = [used, before, moved, old, loaded];
        let there: Vec<bool> = all.iter().map(|id| store.ids().contains(id)).collect();
        assert_eq!(there, is_loaded);
    };
    // Nothing is evicted before a threshold is set.
    assert_eq!(store.tidy().unwrap(), 0);
    gone(&[true; 5]);
    let in_use = Arc::new(Mutex::new(InUse::default()));
    in_use.lock().unwrap().images.insert(used);
    in_use.lock().unwrap().users.insert("web".into());
    let asked = Arc::clone(&in_use);
    // With a threshold of 0%, the disk always counts as full.
    let target = store.resolve("old:1", None).unwrap().target.digest;
    let missed = Arc::new(Mutex::new(Some(target)));
    let is_missed = Arc::clone(&missed);
    store.keep_below(
        0,
        Box::new(move || asked.lock().unwrap().clone()),
        Box::new(move |image| *is_missed.lock().unwrap() == Some(image)),
    );
    let refused = store.inner.check_room(1 << 60, 1 << 60).unwrap_err();
    assert_eq!(refused.kind, Kind::Conflict);
    // The error lists images that could be removed.
    assert!(refused.message.contains("no container needs "), "{refused}");
    gone(&[true; 5]);
    let hold = store.hold(&moved);
    assert_eq!(store.tidy().unwrap(), 0);
    gone(&[true; 5]);
    *missed.lock().unwrap() = None;
    assert!(store.tidy().unwrap() > 0);
    gone(&[true, true, true, false, true]);
    // Hold by target digest, because an image for other platforms has no ID on this node.
    let whole = store.resolve("moved:1", None).unwrap().target.digest;
    let by_target = store.hold(&whole);
    drop(hold);
    assert_eq!(store.tidy().unwrap(), 0);
    drop(by_target);
    assert!(store.tidy().unwrap() > 0);
    gone(&[true, true, false, false, true]);
    // Tagging an image manually exempts it from eviction.
    store.tag("before:1", "mine:1").unwrap();
    *in_use.lock().unwrap() = InUse::default();
    assert!(store.tidy().unwrap() > 0);
    gone(&[false, true, false, false, true]);
}

#[test]
fn a_load_evicts_an_image_but_keeps_the_layers_it_shares() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open_with(folder.path(), small()).unwrap();
    let base = Tar::new().file("base", "base").done();
    let archive = |name: &str| {
        let top = Tar::new().file("top", name).done();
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
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open_with(folder.path(), small()).unwrap();
    let blobs = folder.path().join("blobs");
    for place in ["download", "arriving"] {
        fs::create_dir_all(blobs.join(place)).unwrap();
    }
    // Leave a complete layer, and partial ones from a peer, a registry and a client.
    let leave = |text: &str| {
        let mut lease = Lease::new(&store.inner);
        let layer = lease.write(&mut text.as_bytes(), None).unwrap().digest;
        let noted = store.inner.commit(|table, _| table.arrived.insert(layer));
        assert!(noted.unwrap());
        let hex = layer.hex();
        let begun = [
            "partial/HEX",
            "partial/HEX.chunks",
            "download/HEX",
            "arriving/HEX",
        ];
        let begun = begun.map(|place| blobs.join(place.replace("HEX", &hex)));
        begun.iter().for_each(|path| fs::write(path, text).unwrap());
        (
            layer,
            [&begun[..], &[blobs.join("sha256").join(hex)]].concat(),
        )
    };
    let (_, abandoned) = leave("abandoned");
    let (layer, wanted) = leave("wanted");
    let mut lease = Lease::new(&store.inner);
    lease.pin(layer);
    store.inner.check_room(1, 0).unwrap();
    assert!(abandoned.iter().all(|path| path.exists()), "there is room");
    let card = rustix::fs::statvfs(folder.path()).unwrap();
    let all = (card.f_blocks - card.f_bfree + card.f_bavail) * card.f_frsize;
    assert!(store.inner.check_room(all, 0).is_err());
    assert!(!abandoned.iter().any(|path| path.exists()));
    assert!(wanted.iter().all(|path| path.exists()));
}

#[test]
fn resuming_a_layer_requires_space_to_unpack_all_of_it() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open_with(folder.path(), small()).unwrap();
    let link = |kind: &str, text: &[u8], size: u64| {
        let kind = format!("application/vnd.oci.image.{kind}");
        Descriptor::new(&kind, Digest::of(text), size)
    };
    let manifest = json!({
        "schemaVersion": 2,
        "config": link("config.v1+json", b"{}", 2),
        "layers": [link("layer.v1.tar", b"layer", 1 << 60)],
    });
    let manifest = manifest.to_string().into_bytes();
    let size = manifest.len() as u64;
    let index = json!({
        "schemaVersion": 2,
        "manifests": [link("manifest.v1+json", &manifest, size)],
    });
    let manifest_name = format!("blobs/sha256/{}", Digest::of(&manifest).hex());
    let rest_name = format!("rests/sha256/{}", Digest::of(b"layer").hex());
    let bundle = Tar::new()
        .file("index.json", index.to_string())
        .file(&manifest_name, manifest)
        .file(&rest_name, "some");
    let bundle = bundle.done();
    let refused = store.receive(
        bundle.as_slice(),
        &[],
        &mut |_, _, _| Ok(()),
        &mut |_, _| {},
    );
    let message = refused.unwrap_err().message;
    assert!(message.contains("no space left on device"), "{message}");
}

#[test]
fn evicts_the_least_recently_used_image_first() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open_with(folder.path(), small()).unwrap();
    let images = ["a:1", "b:1", "c:1"].map(|name| {
        let layer = Tar::new().file("name", name).done();
        load(&store, &layout(name, &[layer]).tar()).unwrap();
        let image = store.resolve(name, None).unwrap();
        store.came_by_itself(&image.target.digest).unwrap();
        (image.id, image.target.digest)
    });
    let order = [2, 0, 1].map(|number| images[number]);
    order.iter().for_each(|(id, _)| store.note_use(id, ""));
    // The callback is called for each image just before its eviction.
    let (asks, asked) = std::sync::mpsc::channel();
    let is_missed = move |image| asks.send(image).is_err();
    store.keep_below(0, Box::new(InUse::default), Box::new(is_missed));
    store.tidy().unwrap();
    let asked: Vec<Digest> = asked.try_iter().collect();
    assert_eq!(asked, order.map(|(_, target)| target));
}
