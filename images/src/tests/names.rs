//! Tests of tags, image IDs and the rules for removing images.

use super::small_limits;
use crate::testing::*;
use crate::{Digest, ImageUse, Kind, Removed, Store};
use std::collections::BTreeSet;

fn store_with(names: &[&str]) -> (tempfile::TempDir, Store) {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = Store::open_with(temp_dir.path(), small_limits()).unwrap();
    for name in names {
        let own = TarBuilder::new().file("name", name).finish();
        load(&store, &layout(name, &[hello_layer(), own]).tar()).unwrap();
    }
    (temp_dir, store)
}

fn image_use(image: Digest, running: bool) -> ImageUse {
    ImageUse {
        image,
        container: "0123456789abcdef".into(),
        running,
    }
}

#[test]
#[ignore = "needs root"]
fn resolves_an_image_by_name_id_prefix_and_digest() {
    let (_dir, store) = store_with(&["web:1", "web:latest"]);
    let image = store.resolve("web", None).unwrap();
    let target = image.target.digest;
    for reference in [
        "web:latest".to_owned(),
        "docker.io/library/web".into(),
        image.id.to_string(),
        image.id.hex(),
        image.id.short(),
        format!("sha256:{}", image.id.short()),
        format!("web@{target}"),
        format!("web:1@{target}"),
        target.to_string(),
    ] {
        assert_eq!(
            store.resolve(&reference, None).unwrap().id,
            image.id,
            "{reference}"
        );
    }
    assert_eq!(image.repo_digests, [format!("web@{target}")]);
    let absent = store.resolve("none", None).unwrap_err();
    assert_eq!(
        (absent.kind, absent.message.as_str()),
        (Kind::NotFound, "No such image: none:latest")
    );
    let wrong = store.resolve("NONE", None).unwrap_err();
    assert_eq!(wrong.kind, Kind::Invalid);
    assert!(store.resolve("", None).is_err());
}

#[test]
#[ignore = "needs root"]
fn moving_a_tag_leaves_the_old_image_untagged() {
    let (_dir, store) = store_with(&["a:1"]);
    let old = store.resolve("a:1", None).unwrap();
    let new = TarBuilder::new().file("new", "x").finish();
    let loaded = load(&store, &layout("a:1", &[new]).tar()).unwrap();
    assert_eq!(loaded[0].replaced, Some(old.id));
    let old = store.resolve(&old.id.hex(), None).unwrap();
    assert!(old.repo_tags.is_empty());
    // It can still be found by digest, which a service may have pinned.
    let pinned = format!("a:1@{}", old.target.digest);
    assert_eq!(store.resolve(&pinned, None).unwrap().id, old.id);
    let pruned = store.prune(false, &[], &|_| false).unwrap();
    assert!(
        pruned
            .removed
            .contains(&Removed::Deleted(old.id.to_string()))
    );
    assert!(pruned.reclaimed > 0);
    assert!(store.resolve(&pinned, None).is_err());
    assert!(store.resolve("a:1", None).is_ok());
}

#[test]
#[ignore = "needs root"]
fn removal_follows_dockers_rules() {
    let (_dir, store) = store_with(&["a:1"]);
    let id = store.resolve("a:1", None).unwrap().id;
    store.tag("a:1", "b").unwrap();
    let conflict =
        |name: &str, force, uses: &[ImageUse]| store.remove(name, force, uses).unwrap_err().message;
    let short = id.short();
    assert_eq!(
        conflict(&short, false, &[]),
        format!(
            "conflict: unable to delete {short} (must be forced) - image is referenced in multiple repositories"
        )
    );
    // One of two tags can be removed even while a container uses the image.
    let removed = store.remove("b", false, &[image_use(id, true)]).unwrap();
    assert_eq!(removed.first(), Some(&Removed::Untagged("b:latest".into())));
    assert!(!removed.iter().any(|r| matches!(r, Removed::Deleted(_))));
    assert_eq!(
        conflict("a:1", false, &[image_use(id, false)]),
        format!(
            "conflict: unable to remove repository reference \"a:1\" (must force) - container 0123456789ab is using its referenced image {short}"
        )
    );
    assert_eq!(
        conflict(&short, false, &[image_use(id, false)]),
        format!(
            "conflict: unable to delete {short} (must be forced) - image is being used by stopped container 0123456789ab"
        )
    );
    assert_eq!(
        conflict(&short, true, &[image_use(id, true)]),
        format!(
            "conflict: unable to delete {short} (cannot be forced) - image is being used by running container 0123456789ab"
        )
    );
    // Force removal by name removes the tag, but keeps a running container's image.
    store.remove("a:1", true, &[image_use(id, true)]).unwrap();
    assert!(store.resolve(&short, None).unwrap().repo_tags.is_empty());
    let removed = store.remove(&short, false, &[]).unwrap();
    assert_eq!(removed.first(), Some(&Removed::Deleted(id.to_string())));
    assert_eq!(
        removed.len(),
        3,
        "the image and its two layers: {removed:?}"
    );
    assert_eq!(
        store.remove("a:1", false, &[]).unwrap_err().kind,
        Kind::NotFound
    );
}

#[test]
#[ignore = "needs root"]
fn an_image_in_use_survives_a_forced_removal() {
    let (temp_dir, store) = store_with(&["a:1", "b:1"]);
    let id = store.resolve("a:1", None).unwrap().id;
    store.remove("a:1", true, &[image_use(id, false)]).unwrap();
    assert!(store.resolve("a:1", None).is_err() && store.resolve(&id.hex(), None).is_err());
    assert!(store.layers(&id).unwrap().iter().all(|dir| dir.is_dir()));
    // It also survives a restart, for as long as the container exists.
    drop(store);
    let store = Store::open_with(temp_dir.path(), small_limits()).unwrap();
    store.gc(&BTreeSet::from([id])).unwrap();
    assert!(store.layers(&id).is_ok());
    let hold = store.hold(&id);
    store.gc(&BTreeSet::new()).unwrap();
    assert!(store.layers(&id).is_ok(), "a hold keeps it");
    drop(hold);
    assert!(store.gc(&BTreeSet::new()).unwrap() > 0);
    assert!(store.layers(&id).is_err());
    // The other image shares a layer and is intact.
    let other = store.resolve("b:1", None).unwrap();
    assert!(
        store
            .layers(&other.id)
            .unwrap()
            .iter()
            .all(|dir| dir.is_dir())
    );
    // Loading it again brings it back.
    let own = TarBuilder::new().file("name", "a:1").finish();
    load(&store, &layout("a:1", &[hello_layer(), own]).tar()).unwrap();
    assert_eq!(store.resolve("a:1", None).unwrap().id, id);
}

#[test]
#[ignore = "needs root"]
fn prune_skips_used_tagged_held_and_filtered_images() {
    let (_dir, store) = store_with(&["a:1", "b:1", "c:1", "d:1"]);
    let id = |name: &str| store.resolve(name, None).unwrap().id;
    let a = id("a:1");
    let b = id("b:1");
    let c = id("c:1");
    assert_eq!(store.prune(false, &[], &|_| false).unwrap().removed, []);
    let hold = store.hold(&b);
    let pruned = store
        .prune(true, &[image_use(a, false)], &|image| image.id == c)
        .unwrap();
    assert_eq!(
        pruned.removed.first(),
        Some(&Removed::Untagged("d:1".into()))
    );
    assert_eq!(store.list().unwrap().len(), 3);
    drop(hold);
    store
        .prune(true, &[image_use(a, false)], &|_| false)
        .unwrap();
    assert_eq!(store.list().unwrap().len(), 1);
}

#[test]
#[ignore = "needs root"]
fn rejects_invalid_tags_and_unknown_images() {
    let (_dir, store) = store_with(&["a:1"]);
    assert!(
        store
            .tag("a:1", "B")
            .unwrap_err()
            .message
            .contains("lowercase")
    );
    assert!(store.tag("none", "b").is_err());
    assert!(store.tag("a:1", &format!("b@{}", Digest::of(b""))).is_err());
    assert!(store.save(&["none".into()], None, std::io::sink()).is_err());
}
