//! Tests that malicious archives are rejected and leave nothing behind.
//!
//! Each archive has exactly one defect and is loaded into a store that already has a valid image.
//! The load must fail with a message that names the entry and the reason. Nothing outside the store
//! may change, and the store must contain exactly the same files as before. Entries that are valid
//! but dangerous (devices, links) are tested in `layers`.

use super::small_limits;
use crate::testing::*;
use crate::{Digest, Platform, Store};
use serde_json::json;
use std::{fs, path::Path};
use tar::EntryType;

/// An invalid archive and the strings that its error must contain.
struct Case {
    name: &'static str,
    archive: Vec<u8>,
    expected: Vec<&'static str>,
}

fn case(name: &'static str, archive: Vec<u8>, expected: &[&'static str]) -> Case {
    Case {
        name,
        archive,
        expected: expected.to_vec(),
    }
}

/// Builds a case with an invalid layer in an otherwise valid archive.
fn layer_case(name: &'static str, tar: TarBuilder, expected: &[&'static str]) -> Case {
    case(
        name,
        layout("bad:1", &[hello_layer(), tar.finish()]).tar(),
        expected,
    )
}

/// Returns a three-block tar with one sparse file that is almost entirely a hole.
fn sparse_tar() -> TarBuilder {
    let size = 15 << 20;
    let mut header = TarBuilder::header(EntryType::GNUSparse, b"sparse", b"", 512, 0o644);
    let gnu = header.as_gnu_mut().unwrap();
    gnu.set_real_size(size);
    gnu.sparse[0].set_offset(size - 512);
    gnu.sparse[0].set_length(512);
    header.set_cksum();
    TarBuilder::new().raw(&header, &[7; 512])
}

#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn bad_layers() -> Vec<Case> {
    let deep = "d/".repeat(120);
    let link_up = TarBuilder::new()
        .dir("a/")
        .symlink("a/up", "../../../../../../../../../..");
    let wrong_size = TarBuilder::header(EntryType::Regular, b"lie", b"", 10_000, 0o644);
    let mut bad_sum = TarBuilder::header(EntryType::Regular, b"sum", b"", 0, 0o644);
    bad_sum.set_mode(0o777);
    let dir_with_body = TarBuilder::header(EntryType::Directory, b"fat/", b"", 512, 0o755);
    let unknown_type = TarBuilder::header(EntryType::new(b'Z'), b"strange", b"", 0, 0o644);
    let huge = TarBuilder::header(EntryType::Regular, b"huge", b"", 1 << 40, 0o644);
    let mut many = TarBuilder::new();
    for n in 0..2_100 {
        many = many.file(&format!("f{n}"), "");
    }
    let long = TarBuilder::header(EntryType::GNULongName, b"long", b"", 1 << 30, 0);
    let mut endless = TarBuilder::new().raw(&long, b"").bytes;
    endless.resize(6 << 20, b'a');
    vec![
        layer_case(
            "dots",
            TarBuilder::new().file("../../escaped", "x"),
            &["\"../../escaped\"", "outside of the root"],
        ),
        layer_case(
            "inner dots",
            TarBuilder::new().file("a/../../escaped", "x"),
            &["a/../../escaped", "outside"],
        ),
        layer_case(
            "dots after a slash",
            TarBuilder::new().file("/../escaped", "x"),
            &["escaped", "outside"],
        ),
        layer_case(
            "hard link out by dots",
            TarBuilder::new().hard_link("l", "../../../etc/passwd"),
            &["entry \"l\"", "invalid hardlink", "outside"],
        ),
        layer_case(
            "hard link to a host file",
            TarBuilder::new().hard_link("l", "/etc/hostname"),
            &["entry \"l\"", "invalid hardlink to \"/etc/hostname\""],
        ),
        layer_case(
            "hard link through a link",
            link_up.hard_link("l", "a/up/etc/passwd"),
            &["entry \"l\"", "invalid hardlink"],
        ),
        layer_case(
            "hard link to a folder",
            TarBuilder::new().dir("f/").hard_link("l", "f"),
            &["entry \"l\"", "it is a directory"],
        ),
        layer_case(
            "hard link to itself",
            TarBuilder::new().hard_link("l", "l"),
            &["entry \"l\"", "no such file"],
        ),
        layer_case(
            "file through a file",
            TarBuilder::new().file("f", "x").file("f/g", "x"),
            &["entry \"f/g\"", "not a directory"],
        ),
        layer_case(
            "link loop",
            TarBuilder::new().symlink("l", "l").file("l/x", "x"),
            &["entry \"l/x\"", "symbolic link"],
        ),
        layer_case(
            "too deep",
            TarBuilder::new().file(&format!("{}f", "d/".repeat(300)), "x"),
            &["301 directories deep", "256"],
        ),
        layer_case(
            "too deep by links",
            {
                let tar = TarBuilder::new()
                    .file(&format!("{deep}f"), "x")
                    .symlink("l", &deep[..80]);
                let tar = tar.file(&format!("l/{deep}f"), "x");
                (0..3).fold(tar, |tar, n| {
                    let before = if n == 0 {
                        "l".to_owned()
                    } else {
                        format!("m{}", n - 1)
                    };
                    tar.symlink(&format!("m{n}"), &format!("{before}/{}", &deep[..80]))
                        .file(&format!("m{n}/{deep}f"), "x")
                })
            },
            &["name too long"],
        ),
        layer_case(
            "zero byte in a name",
            TarBuilder::new().long_name(b"a\0b").file("short", "x"),
            &["zero byte"],
        ),
        layer_case(
            "endless name",
            TarBuilder::new().file(&"n/".repeat(4_000), "x"),
            &["longer than the 4096"],
        ),
        layer_case(
            "component too long",
            TarBuilder::new().file(&"n".repeat(300), "x"),
            &["nnn", "name too long"],
        ),
        layer_case(
            "headers without end",
            TarBuilder { bytes: endless },
            &["headers of one entry exceed"],
        ),
        layer_case(
            "size beyond the end",
            TarBuilder::new().file("ok", "x").raw(&wrong_size, b"short"),
            &["entry \"lie\"", "unexpected EOF"],
        ),
        layer_case(
            "size beyond any disk",
            TarBuilder::new().raw(&huge, b""),
            &["entry \"huge\"", "unpacks to more than"],
        ),
        layer_case(
            "bad checksum",
            TarBuilder::new().file("ok", "x").raw(&bad_sum, b""),
            &["after entry \"ok\"", "invalid tar header"],
        ),
        layer_case(
            "no tar at all",
            TarBuilder {
                bytes: b"no tar ".repeat(300),
            },
            &["first entry: archive/tar: invalid tar header: this is not a tar archive"],
        ),
        layer_case(
            "folder with a body",
            TarBuilder::new().raw(&dir_with_body, &[0; 512]),
            &["fat", "without a body"],
        ),
        layer_case(
            "unknown kind",
            TarBuilder::new().raw(&unknown_type, b""),
            &["entry \"strange\"", "unhandled tar header type 90"],
        ),
        layer_case(
            "too many entries",
            many,
            &["entry \"f2000\"", "more than 2000 entries"],
        ),
        layer_case(
            "a file of holes",
            sparse_tar(),
            &["entry \"sparse\"", "holes of sparse files", "bomb"],
        ),
        layer_case(
            "root as a file",
            TarBuilder::new().file("./", "x").file("/", "x"),
            &["the root itself"],
        ),
        layer_case(
            "whiteout of nothing",
            TarBuilder::new().file(".wh.", ""),
            &["entry \".wh.\"", "without a name"],
        ),
        layer_case(
            "whiteout of the parent",
            TarBuilder::new().file("a/.wh...", ""),
            &["entry \"a/.wh...\"", "without a name"],
        ),
        layer_case(
            "owner beyond 32 bits",
            TarBuilder::new()
                .pax(&[("uid", b"99999999999")])
                .file("f", ""),
            &["99999999999"],
        ),
        layer_case(
            "long name for nothing",
            TarBuilder::new().long_name(b"lost"),
            &["invalid tar header"],
        ),
        case(
            "gzip bomb",
            compressed_archive("bad:1", &[0; 12 << 20], gzip),
            &["layer sha256:", "entry \"zeros\"", "bomb"],
        ),
        case(
            "zstd bomb",
            compressed_archive("bad:1", &[0; 12 << 20], zstd),
            &["layer sha256:", "entry \"zeros\"", "bomb"],
        ),
        case(
            "cut gzip",
            truncated_layer(gzip),
            &["layer sha256:", "unexpected EOF"],
        ),
        case(
            "cut zstd",
            truncated_layer(zstd),
            &["layer sha256:", "unexpected EOF"],
        ),
        case(
            "xz layer",
            {
                let mut bad = LayoutBuilder::default();
                let image = bad.image("amd64", &[(b"\xfd7zXZ\0xxxxxxx".to_vec(), hello_layer())]);
                bad.name(image, "bad:1");
                bad.tar()
            },
            &["xz is not supported"],
        ),
    ]
}

fn compressed_archive(name: &str, body: &[u8], compress: fn(&[u8]) -> Vec<u8>) -> Vec<u8> {
    let tar = TarBuilder::new().file("zeros", body).finish();
    let mut layout = LayoutBuilder::default();
    let image = layout.image(&Platform::host().to_string(), &[(compress(&tar), tar)]);
    layout.name(image, name);
    layout.tar()
}

/// Returns an archive whose compressed layer matches its digest but is truncated.
fn truncated_layer(compress: fn(&[u8]) -> Vec<u8>) -> Vec<u8> {
    let noise: Vec<u8> = (0..60_000_u32)
        .flat_map(|n| n.wrapping_mul(2_654_435_761).to_le_bytes())
        .collect();
    let tar = TarBuilder::new().file("noise", noise).finish();
    let mut compressed = compress(&tar);
    compressed.truncate(compressed.len() / 2);
    let mut layout = LayoutBuilder::default();
    let image = layout.image(&Platform::host().to_string(), &[(compressed, tar)]);
    layout.name(image, "bad:1");
    layout.tar()
}

#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn bad_layouts() -> Vec<Case> {
    // Use a layer that is not in the store yet, because an archive may omit existing blobs.
    let good = || layout("bad:1", &[TarBuilder::new().file("new", "x").finish()]);
    let host = Platform::host().to_string();
    let mut wrong_blob = good();
    let hex = wrong_blob.blobs.keys().next().unwrap().clone();
    wrong_blob.blobs.insert(hex, b"something else".to_vec());
    let absent = TarBuilder::new().file("absent", "x").finish();
    let mut missing = layout("bad:1", &[hello_layer(), absent.clone()]);
    missing.blobs.remove(&Digest::of(&absent).hex());
    let mut bad_name = good();
    bad_name
        .blobs
        .insert("../../../escaped".into(), b"x".to_vec());
    let mut bad_hex = good();
    bad_hex.blobs.insert("abc".into(), b"x".to_vec());
    // A config whose diff IDs do not match the layers.
    let mut wrong_diff_id = LayoutBuilder::default();
    let image = wrong_diff_id.image(
        &host,
        &[(hello_layer(), TarBuilder::new().file("other", "x").finish())],
    );
    wrong_diff_id.name(image, "bad:1");
    let mut fewer = LayoutBuilder::default();
    let config = fewer.blob(&image_config(&host, vec![]));
    let only = fewer.blob(&hello_layer());
    let manifest = fewer.blob(
        json!({"config": config, "layers": [only]})
            .to_string()
            .as_bytes(),
    );
    fewer.name(manifest, "bad:1");
    let mut wrong_size = LayoutBuilder::default();
    let config = wrong_size.blob(&crate::testing::image_config(
        &host,
        vec![Digest::of(&hello_layer())],
    ));
    let mut layer = wrong_size.blob(&hello_layer());
    layer["size"] = json!(7);
    let manifest = wrong_size.blob(
        json!({"config": config, "layers": [layer]})
            .to_string()
            .as_bytes(),
    );
    wrong_size.name(manifest, "bad:1");
    let mut no_image = LayoutBuilder::default();
    let empty = no_image.blob(br#"{"manifests":[]}"#);
    no_image.name(empty, "bad:1");
    let mut both = LayoutBuilder::default();
    let document = both.blob(br#"{"manifests":[],"config":{}}"#);
    both.name(document, "bad:1");
    let mut named = LayoutBuilder::default();
    let image = named.image(&host, &uncompressed_layers(&[hello_layer()]));
    named.name(image, "Bad/NAME:1");
    // Digests make index cycles impossible, but indexes can nest deeply.
    let mut nested = LayoutBuilder::default();
    let mut inner = nested.image(&host, &uncompressed_layers(&[hello_layer()]));
    for _ in 0..6 {
        inner = nested.blob(json!({"manifests": [inner]}).to_string().as_bytes());
    }
    nested.name(inner, "bad:1");
    let intact = good().tar();
    let huge = TarBuilder::header(EntryType::Regular, b"huge", b"", 1 << 40, 0o644);
    let many = (0..210).fold(TarBuilder::new(), |tar, n| tar.file(&format!("f{n}"), ""));
    vec![
        case(
            "too many files in the outer archive",
            many.finish(),
            &["entry \"f200\"", "more than 200 entries"],
        ),
        case(
            "an outer file beyond any disk",
            TarBuilder::new().raw(&huge, b"").finish(),
            &["entry \"huge\"", "unpacks to more than"],
        ),
        case(
            "a bomb around the outer archive",
            gzip(&TarBuilder::new().file("zeros", vec![0; 12 << 20]).finish()),
            &["entry \"zeros\"", "bomb"],
        ),
        case(
            "an outer file of holes",
            sparse_tar().finish(),
            &["entry \"sparse\"", "holes of sparse files"],
        ),
        case(
            "lying digest",
            wrong_blob.tar(),
            &[
                "entry \"blobs/sha256/",
                "its content has the digest",
                "its name says",
            ],
        ),
        case(
            "missing layer",
            missing.tar(),
            &["open blobs/sha256/", "no such file or directory"],
        ),
        case(
            "escape in the outer archive",
            bad_name.tar(),
            &["escaped", "entry"],
        ),
        case(
            "blob name that is no digest",
            bad_hex.tar(),
            &["entry \"blobs/sha256/abc\"", "digest"],
        ),
        case(
            "lying diff id",
            wrong_diff_id.tar(),
            &["layer sha256:", "the image's config says"],
        ),
        case(
            "fewer diff ids than layers",
            fewer.tar(),
            &["layers length mismatch: expected 1, got 0"],
        ),
        case("lying size", wrong_size.tar(), &["its descriptor says 7"]),
        case("index without images", no_image.tar(), &["has no image"]),
        case("document of two meanings", both.tar(), &["both"]),
        case("upper-case name", named.tar(), &["must be lowercase"]),
        case("indexes in indexes", nested.tar(), &["nests too deep"]),
        case(
            "cut archive",
            intact[..intact.len() / 2 + 100].to_vec(),
            &["unexpected EOF"],
        ),
        case(
            "cut packed archive",
            {
                let compressed = gzip(&intact);
                compressed[..compressed.len() / 2].to_vec()
            },
            &["unexpected EOF"],
        ),
        case("nothing", Vec::new(), &["contains no image"]),
        case(
            "an archive of something else",
            TarBuilder::new().file("readme", "x").finish(),
            &["contains no image"],
        ),
        case(
            "a device in the outer archive",
            TarBuilder::new()
                .device(EntryType::Char, "null", 1, 3)
                .finish(),
            &["entry \"null\"", "only files, directories and links"],
        ),
        case(
            "a link out of the outer archive",
            TarBuilder::new()
                .symlink("manifest.json", "../../etc/passwd")
                .finish(),
            &["entry \"manifest.json\"", "outside"],
        ),
        case(
            "broken manifest.json",
            TarBuilder::new().file("manifest.json", "[{]").finish(),
            &["manifest.json"],
        ),
        case(
            "manifest.json naming nothing",
            TarBuilder::new()
                .file(
                    "manifest.json",
                    r#"[{"Config":"c.json","Layers":["l.tar"]}]"#,
                )
                .finish(),
            &["open c.json: no such file or directory"],
        ),
        case(
            "manifest.json naming a host file",
            TarBuilder::new()
                .file("manifest.json", r#"[{"Config":"/etc/passwd","Layers":[]}]"#)
                .finish(),
            &["open /etc/passwd: no such file"],
        ),
        case(
            "links in a circle",
            TarBuilder::new()
                .file("manifest.json", r#"[{"Config":"a","Layers":[]}]"#)
                .symlink("a", "b")
                .symlink("b", "a")
                .finish(),
            &["open a: no such file"],
        ),
    ]
}

#[test]
#[ignore = "needs root"]
fn rejects_every_malicious_archive_and_leaves_no_files() {
    let outer = tempfile::tempdir().unwrap();
    let data = outer.path().join("a/b/c/data");
    fs::create_dir_all(&data).unwrap();
    let archives = outer.path().join("archives");
    fs::create_dir_all(&archives).unwrap();
    let store = Store::open_with(&data, small_limits()).unwrap();
    load(&store, &layout("good:1", &[hello_layer()]).tar()).unwrap();
    let before = list_paths(&data);
    let host_before = fs::metadata("/etc/passwd").unwrap();
    for Case {
        name,
        archive,
        expected,
    } in bad_layers().into_iter().chain(bad_layouts())
    {
        let file = archives.join(name.replace(' ', "-"));
        fs::write(&file, &archive).unwrap();
        let error = match store.load(fs::File::open(&file).unwrap(), &mut |_| {}) {
            Ok(loaded) => panic!("{name}: loaded {loaded:?}"),
            Err(error) => error,
        };
        for part in expected {
            assert!(
                error.message.contains(part),
                "{name}: {error:?} does not say {part:?}"
            );
        }
        assert_eq!(list_paths(&data), before, "{name}: the store is not clean");
        assert!(
            !exists_outside(outer.path(), &data),
            "{name}: wrote outside"
        );
    }
    use std::os::unix::fs::MetadataExt;
    let host_after = fs::metadata("/etc/passwd").unwrap();
    assert_eq!(
        (host_before.nlink(), host_before.mtime()),
        (host_after.nlink(), host_after.mtime())
    );
    assert_eq!(store.list().unwrap().len(), 1);
    let names: Vec<_> = store
        .list()
        .unwrap()
        .into_iter()
        .map(|s| s.image.repo_tags)
        .collect();
    assert_eq!(names, [["good:1"]]);
}

/// Returns true if `outer` contains anything besides the archives and the store's directory.
fn exists_outside(outer: &Path, data: &Path) -> bool {
    let own = data.strip_prefix(outer).unwrap().display().to_string();
    list_paths(outer).iter().any(|path| {
        !path.starts_with("archives") && !path.starts_with(&own) && !own.starts_with(path.as_str())
    })
}

#[test]
fn randomly_corrupted_archives_never_panic_or_leave_files() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open_with(dir.path(), small_limits()).unwrap();
    let before = list_paths(dir.path());
    let good = layout("x:1", &[hello_layer()]).tar();
    let mut seed = 0x9e37_79b9_7f4a_7c15_u64;
    let mut next = || {
        seed ^= seed << 13;
        seed ^= seed >> 7;
        seed ^= seed << 17;
        usize::try_from(seed >> 33).unwrap()
    };
    for _ in 0..300 {
        let mut bad = good.clone();
        for _ in 0..1 + next() % 8 {
            let offset = next() % bad.len();
            bad[offset] = u8::try_from(next() % 256).unwrap();
        }
        if load(&store, &bad).is_ok() {
            store.remove("x:1", true, &[]).ok();
            store.prune(true, &[], &|_| false).unwrap();
        }
        let left: Vec<String> = list_paths(dir.path())
            .into_iter()
            .filter(|p| !p.contains("table.json"))
            .collect();
        assert_eq!(left, before);
    }
}
