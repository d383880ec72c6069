//! Tests of all supported archive formats, and that saving reproduces what was loaded.

use super::small_limits;
use crate::testing::*;
use crate::{ContainerDefaults, Digest, ImportOptions, Kind, Platform, Store};
use serde_json::json;
use std::fs;

fn store() -> (tempfile::TempDir, Store) {
    let temp_dir = tempfile::tempdir().unwrap();
    let store = Store::open_with(temp_dir.path(), small_limits()).unwrap();
    (temp_dir, store)
}

/// Returns an archive in the format of Docker before version 25.
fn legacy_docker_archive() -> Vec<u8> {
    let a = hello_layer();
    let b = TarBuilder::new().file("second", "2").finish();
    let config = image_config(
        &Platform::host().to_string(),
        vec![Digest::of(&a), Digest::of(&b), Digest::of(&a)],
    );
    let hex = Digest::of(&config).hex();
    let saved = json!([{"Config": format!("{hex}.json"), "RepoTags": ["web:1", "web:latest"],
        "Layers": ["aaa/layer.tar", "bbb/layer.tar", "ccc/layer.tar"]}]);
    TarBuilder::new()
        .dir("aaa/")
        .file("aaa/VERSION", "1.0")
        .file("aaa/json", "{}")
        .file("aaa/layer.tar", &a)
        .dir("bbb/")
        .file("bbb/layer.tar", &b)
        .dir("ccc/")
        .symlink("ccc/layer.tar", "../aaa/layer.tar")
        .file(&format!("{hex}.json"), &config)
        .file("manifest.json", saved.to_string())
        .file("repositories", "{}")
        .finish()
}

#[test]
#[ignore = "needs root"]
fn loads_a_legacy_docker_archive_with_symlinked_layers() {
    let (temp_dir, store) = store();
    let loaded = load(&store, &legacy_docker_archive()).unwrap();
    let names: Vec<_> = loaded.iter().map(|l| l.name.clone().unwrap()).collect();
    assert_eq!(names, ["web:1", "web:latest"]);
    let image = store.resolve("web", None).unwrap();
    assert_eq!(image.repo_tags, ["web:1", "web:latest"]);
    assert_eq!(store.layers(&image.id).unwrap().len(), 3);
    assert_eq!(
        image.config.config.cmd.as_deref(),
        Some(&["/hello".to_owned()][..])
    );
    assert_eq!(image.size, 15);
    // Only the needed blobs remain: two layers, the config and the manifest.
    assert_eq!(list_paths(&temp_dir.path().join("blobs/sha256")).len(), 4);
    assert!(
        load(&store, &legacy_docker_archive())
            .unwrap()
            .iter()
            .all(|l| l.replaced.is_none())
    );
    // Compressing the archive changes none of the image's digests.
    let (_other_dir, other) = self::store();
    load(&other, &gzip(&legacy_docker_archive())).unwrap();
    assert_eq!(other.resolve("web:1", None).unwrap().target, image.target);
    let (_third_dir, third) = self::store();
    load(&third, &zstd(&legacy_docker_archive())).unwrap();
    assert_eq!(third.resolve("web:1", None).unwrap().id, image.id);
}

#[test]
#[ignore = "needs root"]
fn loading_again_does_not_replace_existing_blob_files() {
    use std::os::unix::fs::MetadataExt;
    let (temp_dir, store) = store();
    let blobs = temp_dir.path().join("blobs/sha256");
    let files = || -> Vec<u64> {
        let inode = |name: &String| fs::metadata(blobs.join(name)).unwrap().ino();
        list_paths(&blobs).iter().map(inode).collect()
    };
    load(&store, &legacy_docker_archive()).unwrap();
    let before = files();
    load(&store, &legacy_docker_archive()).unwrap();
    assert_eq!(files(), before);
}

#[test]
#[ignore = "needs root"]
fn loads_gzip_zstd_and_plain_layers_from_a_tar_or_directory() {
    let tars: Vec<Vec<u8>> = (0..3)
        .map(|n| TarBuilder::new().file(&format!("f{n}"), "x").finish())
        .collect();
    let mut layout = LayoutBuilder::default();
    let layers = [
        (gzip(&tars[0]), tars[0].clone()),
        (zstd(&tars[1]), tars[1].clone()),
        (tars[2].clone(), tars[2].clone()),
    ];
    let image = layout.image(&Platform::host().to_string(), &layers);
    layout.name(image, "mixed:1");
    let (_dir, store) = store();
    let mut reports = Vec::new();
    let loaded = store
        .load(&layout.tar()[..], &mut |p| reports.push(p))
        .unwrap();
    assert_eq!(loaded[0].name.as_deref(), Some("mixed:1"));
    assert!(
        reports
            .iter()
            .any(|p| p.layer == Digest::of(&tars[1]) && p.current == p.total)
    );
    for (n, dir) in store.layers(&loaded[0].id).unwrap().iter().enumerate() {
        assert!(dir.join(format!("f{n}")).exists());
    }

    let (temp_dir, other) = self::store();
    let path = temp_dir.path().join("app");
    layout.index[0]["annotations"]["org.opencontainers.image.ref.name"] = json!("v1");
    layout.write(&path);
    let mut archive = Vec::new();
    crate::OciLayout::open(&path)
        .unwrap()
        .pack(&mut archive)
        .unwrap();
    let loaded = load(&other, &archive).unwrap();
    assert_eq!(loaded[0].name.as_deref(), Some("app:v1"));
    // A tar has no directory name to supply the repository for a bare tag.
    let unnamed = load(&store, &layout.tar()).unwrap();
    assert_eq!(unnamed[0].name, None);
}

#[test]
#[ignore = "needs root"]
fn unpacks_the_host_variant_of_a_nested_index_and_keeps_the_others() {
    let host = Platform::host().to_string();
    let foreign = if host.contains("arm64") {
        "linux/amd64"
    } else {
        "linux/arm64"
    };
    let mut layout = LayoutBuilder::default();
    let own = layout.image(&host, &uncompressed_layers(&[hello_layer()]));
    let other = layout.image(
        foreign,
        &uncompressed_layers(&[TarBuilder::new().file("foreign", "x").finish()]),
    );
    // Listed, but its blobs are not in the archive.
    let mut absent = json!({"digest": Digest::of(b"absent").to_string(), "size": 9});
    absent["platform"] = json!({"os": "linux", "architecture": "s390x"});
    let config = layout.blob(b"{}");
    let statement = layout.blob(b"{\"predicate\":1}");
    let attestation = json!({"config": config, "layers": [statement]}).to_string();
    let mut attestation = layout.blob(attestation.as_bytes());
    attestation["platform"] = json!({"os": "unknown", "architecture": "unknown"});
    let inner = json!({"manifests": [other, attestation, absent, own]}).to_string();
    let inner = layout.blob(inner.as_bytes());
    let outer = layout.blob(json!({"manifests": [inner]}).to_string().as_bytes());
    layout.name(outer.clone(), "multi:1");

    let (temp_dir, store) = store();
    load(&store, &layout.tar()).unwrap();
    let image = store.resolve("multi:1", None).unwrap();
    assert_eq!(image.platform.to_string(), host);
    assert_eq!(image.target.digest.to_string(), outer["digest"]);
    assert_eq!(store.distribution("multi:1").unwrap().platforms.len(), 2);
    let foreign: Platform = foreign.parse().unwrap();
    let theirs = store.resolve("multi:1", Some(&foreign)).unwrap();
    assert_eq!(theirs.platform, foreign);
    assert_eq!(
        list_paths(&temp_dir.path().join("layers"))
            .iter()
            .filter(|p| !p.contains('/'))
            .count(),
        1
    );
    assert!(
        store.layers(&theirs.id).unwrap()[0]
            .join("foreign")
            .exists()
    );
    let none: Platform = "linux/riscv64".parse().unwrap();
    let error = store.resolve("multi:1", Some(&none)).unwrap_err();
    assert!(
        error
            .message
            .ends_with("does not provide the specified platform (linux/riscv64)")
    );

    // Saving and loading preserves the target, the variants and the attestation.
    let mut saved = Vec::new();
    store.save(&["multi:1".into()], None, &mut saved).unwrap();
    let (_other_dir, other) = self::store();
    load(&other, &saved).unwrap();
    let again = other.resolve("multi:1", None).unwrap();
    assert_eq!((again.id, &again.target), (image.id, &image.target));
    assert!(other.resolve("multi:1", Some(&foreign)).is_ok());
    // Save a single variant.
    let mut one = Vec::new();
    store
        .save(&["multi:1".into()], Some(&foreign), &mut one)
        .unwrap();
    let (_third_dir, third) = self::store();
    load(&third, &one).unwrap();
    assert_eq!(third.resolve("multi:1", None).unwrap().id, theirs.id);
}

#[test]
#[ignore = "needs root"]
fn distribution_lists_platforms_that_are_not_stored_locally() {
    let host = Platform::host().to_string();
    let mut layout = LayoutBuilder::default();
    let own = layout.image(&host, &uncompressed_layers(&[hello_layer()]));
    let mut absent = json!({"digest": Digest::of(b"absent").to_string(), "size": 9});
    absent["platform"] = json!({"os": "linux", "architecture": "s390x"});
    let index = json!({"manifests": [own, absent]}).to_string();
    let index = layout.blob(index.as_bytes());
    layout.name(index, "multi:1");
    let (_dir, store) = store();
    load(&store, &layout.tar()).unwrap();
    let platforms = store.distribution("multi:1").unwrap().platforms;
    let platforms: Vec<String> = platforms.iter().map(Platform::to_string).collect();
    assert_eq!(platforms, [host, "linux/s390x".to_owned()]);
}

#[test]
#[ignore = "needs root"]
fn saved_archives_are_readable_by_old_docker_versions() {
    let tar = hello_layer();
    let mut layout = LayoutBuilder::default();
    let image = layout.image(&Platform::host().to_string(), &[(zstd(&tar), tar.clone())]);
    layout.name(image, "z:1");
    let (_dir, store) = store();
    load(&store, &layout.tar()).unwrap();
    store.tag("z:1", "z:2").unwrap();
    let mut saved = Vec::new();
    store.save(&["z".into()], None, &mut saved).unwrap();
    let mut archive = tar::Archive::new(&saved[..]);
    let mut files = std::collections::BTreeMap::new();
    for entry in archive.entries().unwrap() {
        let mut entry = entry.unwrap();
        let mut bytes = Vec::new();
        std::io::Read::read_to_end(&mut entry, &mut bytes).unwrap();
        files.insert(entry.path().unwrap().display().to_string(), bytes);
    }
    let manifest: serde_json::Value = serde_json::from_slice(&files["manifest.json"]).unwrap();
    assert_eq!(manifest[0]["RepoTags"], json!(["z:1", "z:2"]));
    let layer = manifest[0]["Layers"][0].as_str().unwrap();
    assert!(files[layer] == tar, "dockerd before 23 knows no zstd");
    let index: serde_json::Value = serde_json::from_slice(&files["index.json"]).unwrap();
    assert_eq!(index["manifests"].as_array().unwrap().len(), 2);
}

#[test]
#[ignore = "needs root"]
fn imports_a_root_file_system() {
    let (_dir, store) = store();
    let changes = ["CMD [\"/hello\"]", "ENV A=1", "EXPOSE 80"]
        .map(String::from)
        .to_vec();
    let name = Some("own/base:1".to_owned());
    let options = ImportOptions {
        name,
        changes,
        message: Some("why".into()),
        ..ImportOptions::default()
    };
    let id = store.import(&gzip(&hello_layer())[..], &options).unwrap();
    let image = store.resolve("own/base:1", None).unwrap();
    assert_eq!(image.id, id);
    assert_eq!(image.config.config.env, ["A=1"]);
    assert_eq!(image.platform, Platform::host());
    let history = store.history("own/base:1", None).unwrap();
    assert_eq!(
        (history.len(), history[0].size, history[0].comment.as_str()),
        (1, 7, "why")
    );
    assert_eq!(history[0].id, Some(id));
    let dirs = store.layers(&id).unwrap();
    assert_eq!(fs::read(dirs[0].join("etc/hello")).unwrap(), b"hello");
    let bad = ImportOptions {
        changes: vec!["RUN x".into()],
        ..ImportOptions::default()
    };
    assert_eq!(
        store.import(&hello_layer()[..], &bad).unwrap_err().kind,
        Kind::Invalid
    );
    let before = store.list().unwrap().len();
    assert!(
        store
            .import(
                &TarBuilder::new().file("../x", "").finish()[..],
                &ImportOptions::default()
            )
            .is_err()
    );
    assert_eq!(store.list().unwrap().len(), before);
}

#[test]
#[ignore = "needs root"]
fn commits_container_changes_as_a_new_layer() {
    let (_dir, store) = store();
    let loaded = load(&store, &layout("web:1", &[hello_layer()]).tar()).unwrap();
    let parent = loaded[0].id;
    let changed = TarBuilder::new()
        .dir("etc/")
        .file("etc/.wh.hello", "")
        .file("etc/new", "new")
        .finish();
    let config = ContainerDefaults {
        cmd: Some(vec!["serve".into(), "-v".into()]),
        env: vec!["A=1".into()],
        ..ContainerDefaults::default()
    };
    let commit = |parent: &Digest, change: &str| {
        let options = ImportOptions {
            name: Some("own/web".into()),
            changes: vec![change.into()],
            message: Some("why".into()),
            author: "me".into(),
            ..ImportOptions::default()
        };
        store.commit(&changed[..], parent, config.clone(), &options)
    };
    let id = commit(&parent, "ENV B=2").unwrap();
    store.remove("web:1", false, &[]).unwrap();
    let image = store.resolve("own/web:latest", None).unwrap();
    assert_eq!((image.id, image.chain.len()), (id, 2));
    assert_eq!(image.config.author, "me");
    assert_eq!(image.config.parent, parent.to_string());
    assert_eq!(image.config.config.env, ["A=1", "B=2"]);
    let history = store.history("own/web", None).unwrap();
    let newest = &history[0];
    assert_eq!(
        (newest.created_by.as_str(), newest.comment.as_str()),
        ("serve -v", "why")
    );
    assert_eq!((history.len(), newest.size, history[1].size), (2, 3, 7));
    let dirs = store.layers(&id).unwrap();
    assert!(dirs[0].join("etc/hello").is_file(), "it is the image's too");
    assert_eq!(list_paths(&dirs[1]), ["etc", "etc/hello", "etc/new"]);

    let error = commit(&id, "RUN x").unwrap_err();
    assert_eq!(error.kind, Kind::Invalid);
    let error = commit(&Digest::of(b"x"), "ENV B=2").unwrap_err();
    assert_eq!(error.kind, Kind::NotFound);
}

#[test]
#[ignore = "needs root"]
fn concurrent_loads_share_layers_safely() {
    let (_dir, store) = store();
    let shared: Vec<Vec<u8>> = (0..4)
        .map(|n| {
            TarBuilder::new()
                .file(&format!("f{n}"), vec![n; 200_000])
                .finish()
        })
        .collect();
    std::thread::scope(|scope| {
        for n in 0..8_u8 {
            let store = store.clone();
            let shared = shared.clone();
            scope.spawn(move || {
                let own = TarBuilder::new().file("own", [n]).finish();
                let layers = [shared, vec![own]].concat();
                let mut archive = layout(&format!("x{n}:1"), &layers).tar();
                // Half of them fail at the very end.
                if n % 2 == 1 {
                    let cut = archive.len() - 600;
                    archive.truncate(cut);
                    archive.extend([1; 2048]);
                    assert!(load(&store, &archive).is_err());
                } else {
                    load(&store, &archive).unwrap();
                }
            });
        }
    });
    let all = store.list().unwrap();
    assert_eq!(all.len(), 4);
    for summary in all {
        assert_eq!(summary.shared_size, 800_000);
        assert_eq!(summary.image.size, 800_001);
        assert!(
            store
                .layers(&summary.image.id)
                .unwrap()
                .iter()
                .all(|dir| dir.is_dir())
        );
    }
    store.prune(true, &[], &|_| false).unwrap();
    assert_eq!(store.disk_usage().unwrap().blobs_size, 0);
    assert_eq!(store.disk_usage().unwrap().layers_size, 0);
}

#[test]
#[ignore = "needs root"]
fn attestations_and_signatures_are_not_taken_for_images() {
    let host = Platform::host().to_string();
    let payload = b"{\"predicate\":1}";
    let like_image = image_config(&host, vec![Digest::of(payload)]);
    for (has_subject, config, config_type, layer_type) in [
        (true, &like_image[..], "", ""),
        (false, b"{}", "", ""),
        (
            false,
            b"{\"a\":1}",
            "application/vnd.cncf.notary.signature",
            "",
        ),
        (false, &like_image, "", "application/vnd.in-toto+json"),
    ] {
        for is_nested in [false, true] {
            let mut layout = LayoutBuilder::default();
            let mut image = layout.image(&host, &uncompressed_layers(&[hello_layer()]));
            let mut config = layout.blob(config);
            let mut layer = layout.blob(payload);
            config["mediaType"] = json!(config_type);
            layer["mediaType"] = json!(layer_type);
            let mut other = layout.blob(
                json!({"config": config, "layers": [layer]})
                    .to_string()
                    .as_bytes(),
            );
            if has_subject {
                other["annotations"] = json!({"io.containerd.manifest.subject": image["digest"]});
            }
            if is_nested {
                image = layout.blob(json!({"manifests": [other, image]}).to_string().as_bytes())
            } else {
                layout.index.push(other)
            }
            layout.name(image, "signed:1");
            let (_dir, store) = store();
            assert_eq!(load(&store, &layout.tar()).unwrap().len(), 1);
            assert_eq!(store.distribution("signed:1").unwrap().platforms.len(), 1);
        }
    }
}

#[test]
fn an_image_saved_without_a_name_is_found_by_its_digest() {
    use crate::bundle::{Archive, Source};
    let dir = tempfile::tempdir().unwrap();
    let mut layout = LayoutBuilder::default();
    let image = layout.image("linux/arm64", &uncompressed_layers(&[hello_layer()]));
    let pinned = format!("web@{}", image["digest"].as_str().unwrap());
    layout.index.push(image);
    layout.write(dir.path());
    let archive = Archive::open(dir.path()).unwrap();
    let has = |name: &str| archive.find(&name.parse().unwrap()).unwrap().is_some();
    assert!(has(&pinned) && !has("web:1"));
}
