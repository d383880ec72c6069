//! Tests of pulling from a mock registry that requires tokens, drops connections and serves corrupt
//! data.

use crate::{Login, Registries};
use serde_json::{Value, json};
use skep_images::testing::{
    LayoutBuilder, TarBuilder, image_config, layout, load, uncompressed_layers,
};
use skep_images::transfer::{Progress, Pulled, Step, Transfer};
use skep_images::{Digest, InUse, Kind, Store};
use std::{
    io::{BufRead, BufReader, Write},
    net::{TcpListener, TcpStream},
    path::Path,
    sync::{Arc, Mutex},
};

/// Minimum size of the layer whose download is interrupted.
const LAYER_BYTES: usize = 400_000;

/// A mock registry: its content, its behaviour and its request log.
#[derive(Default)]
struct MockRegistry {
    layout: LayoutBuilder,
    /// Hex digest of the index that tag `1` points to.
    target: String,
    /// Requires no authentication.
    allows_anonymous: bool,
    /// For each of the next downloads of the large layer, the number of bytes after which the
    /// connection closes. Used from last to first.
    disconnect_after: Mutex<Vec<usize>>,
    /// The path and range start of each request.
    requests: Mutex<Vec<String>>,
}

impl MockRegistry {
    /// Serves until the test ends. Returns `HOST:PORT`.
    fn serve(self: &Arc<Self>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let host = listener.local_addr().unwrap().to_string();
        let registry = Arc::clone(self);
        let own_host = host.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // Ignore clients that disconnect.
                let _ = registry.respond(stream, &own_host);
            }
        });
        host
    }

    fn respond(&self, stream: TcpStream, own_host: &str) -> std::io::Result<()> {
        let mut lines = BufReader::new(&stream).lines();
        let first = lines.next().unwrap_or(Ok(String::new()))?;
        let path = first.split(' ').nth(1).unwrap_or_default();
        let headers: Vec<String> = lines
            .map_while(Result::ok)
            .take_while(|l| !l.is_empty())
            .collect();
        let header = |name: &str| {
            let found = headers.iter().find_map(|line| line.strip_prefix(name));
            found.map(str::trim).unwrap_or_default()
        };
        let offset = header("range:")
            .trim_start_matches("bytes=")
            .trim_end_matches('-');
        self.requests
            .lock()
            .unwrap()
            .push(format!("{path} {offset}").trim().to_owned());
        let mut writer = &stream;
        if path.starts_with("/token") {
            let (status, body) = match header("authorization:") {
                "Basic YW5uOnNlY3JldA==" => ("200 OK", r#"{"token":"t1"}"#),
                _ => (
                    "401 Unauthorized",
                    r#"{"details":"incorrect username or password"}"#,
                ),
            };
            return write!(
                writer,
                "HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            );
        }
        if !self.allows_anonymous && header("authorization:") != "Bearer t1" {
            let challenge = format!(r#"Bearer realm="http://{own_host}/token",service="test""#);
            return write!(
                writer,
                "HTTP/1.1 401 Unauthorized\r\nWWW-Authenticate: {challenge}\r\nContent-Length: 0\r\n\r\n"
            );
        }
        let hex = match path.rsplit('/').next().unwrap_or_default() {
            "1" => &self.target,
            name => name.trim_start_matches("sha256:"),
        };
        let Some(blob) = self.layout.blobs.get(hex) else {
            let (status, body) = match path {
                "/v2/" => ("200 OK", "{}"),
                _ => (
                    "404 Not Found",
                    r#"{"errors":[{"code":"MANIFEST_UNKNOWN","message":"manifest unknown"}]}"#,
                ),
            };
            return write!(
                writer,
                "HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            );
        };
        let offset = offset.parse().unwrap_or(0);
        let status = if offset > 0 {
            "206 Partial Content"
        } else {
            "200 OK"
        };
        let rest = &blob[offset..];
        write!(
            writer,
            "HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n",
            rest.len()
        )?;
        let cut = if path.contains("/blobs/") && blob.len() > LAYER_BYTES {
            self.disconnect_after.lock().unwrap().pop()
        } else {
            None
        };
        writer.write_all(&rest[..cut.unwrap_or(rest.len()).min(rest.len())])
    }

    /// Returns the start offsets of all range requests.
    fn ranges(&self) -> Vec<usize> {
        let requests = self.requests.lock().unwrap();
        let ranges = requests
            .iter()
            .filter_map(|line| line.split(' ').nth(1)?.parse().ok());
        ranges.collect()
    }
}

fn test_login() -> Login {
    Login {
        username: "ann".into(),
        password: "secret".into(),
        ..Login::default()
    }
}

/// Returns a registry with one large-layer image for the host platform, and one image for another
/// platform.
fn registry() -> MockRegistry {
    let mut layout = LayoutBuilder::default();
    // Pseudo-random content.
    let mut noise = Digest::of(b"").hex();
    while noise.len() < LAYER_BYTES {
        noise += &Digest::of(noise.as_bytes()).hex();
    }
    let large = TarBuilder::new().file("large", noise).finish();
    let host = skep_images::Platform::host().to_string();
    let other = if host == "linux/s390x" {
        "linux/amd64"
    } else {
        "linux/s390x"
    };
    let own = layout.image(&host, &uncompressed_layers(&[large]));
    let other = layout.image(
        other,
        &uncompressed_layers(&[TarBuilder::new().file("other", "other").finish()]),
    );
    registry_with(layout, &[other, own])
}

/// Returns a registry that lists `images` in one index.
fn registry_with(mut layout: LayoutBuilder, images: &[Value]) -> MockRegistry {
    let index = json!({"schemaVersion": 2, "manifests": images}).to_string();
    let target = layout.blob(index.as_bytes())["digest"].as_str().unwrap()[7..].to_owned();
    MockRegistry {
        layout,
        target,
        ..MockRegistry::default()
    }
}

fn pull_into(
    store: &Store,
    name: &str,
    login: &Login,
    progress: &mut Progress<'_>,
) -> skep_images::Result<Pulled> {
    Ok(Registries::default().pull(store, name, None, Some(login), progress)?)
}

fn open(dir: &Path) -> Store {
    Store::open(dir).unwrap()
}

#[test]
#[ignore = "needs root"]
fn an_interrupted_pull_resumes_at_its_last_offset() {
    let dir = tempfile::tempdir().unwrap();
    let registry = Arc::new(registry());
    registry
        .disconnect_after
        .lock()
        .unwrap()
        .extend([100_000, 150_000]);
    let name = format!("{}/a:1", registry.serve());
    let store = open(dir.path());
    let mut last = Transfer {
        step: Step::Wait,
        layer: Digest::of(b""),
        current: 0,
        total: 0,
    };
    // Simulate a power failure in the middle of the pull.
    let stopped = pull_into(&store, &name, &test_login(), &mut |update| {
        last = update;
        if update.current > 200_000 {
            Err(skep_images::Error::conflict("no power"))
        } else {
            Ok(())
        }
    });
    assert_eq!(stopped.unwrap_err().message, "no power");
    assert!(store.resolve(&name, None).is_err());
    drop(store);
    let store = open(dir.path());
    let pulled = pull_into(&store, &name, &test_login(), &mut |_| Ok(())).unwrap();
    assert!(pulled.is_new && !pulled.was_brought);
    let ranges = registry.ranges();
    assert_eq!(ranges, [150_000, last.current as usize]);
    let image = store.resolve(&name, None).unwrap();
    assert!(store.layers(&image.id).unwrap()[0].join("large").exists());
    let again = pull_into(&store, &name, &test_login(), &mut |_| Ok(())).unwrap();
    assert!(!again.is_new && registry.ranges() == ranges);
    let requests = registry.requests.lock().unwrap().join("\n");
    let blobs = registry.layout.blobs.keys();
    let unrequested = blobs.filter(|hex| **hex != registry.target && !requests.contains(*hex));
    // Manifest, config and layer of the other platform.
    assert_eq!(unrequested.count(), 3);
}

#[test]
#[ignore = "needs root"]
fn eviction_keeps_the_layers_that_a_pull_reuses() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let [base, more] = ["base", "more"].map(|name| TarBuilder::new().file(name, name).finish());
    load(&store, &layout("old:1", std::slice::from_ref(&base)).tar()).unwrap();
    let old = store.resolve("old:1", None).unwrap().target.digest;
    store.came_by_itself(&old).unwrap();
    // With a threshold of 0%, the disk always counts as full.
    store.keep_below(0, Box::new(InUse::default), Box::new(|_| false));
    let mut images = LayoutBuilder::default();
    let host = skep_images::Platform::host().to_string();
    let image = images.image(&host, &uncompressed_layers(&[base, more]));
    let name = format!("{}/a:1", Arc::new(registry_with(images, &[image])).serve());
    pull_into(&store, &name, &test_login(), &mut |_| Ok(())).unwrap();
    assert!(
        store.resolve("old:1", None).is_err(),
        "the old image was not evicted"
    );
    let image = store.resolve(&name, None).unwrap();
    assert!(store.layers(&image.id).unwrap()[0].join("base").exists());
}

#[test]
fn a_repeated_layer_needs_space_for_one_download() {
    const SIZE: u64 = 1 << 50;
    let dir = tempfile::tempdir().unwrap();
    let mut images = LayoutBuilder::default();
    let host = skep_images::Platform::host();
    let config = images.blob(&image_config(
        &host.to_string(),
        vec![Digest::of(b"tar"); 2],
    ));
    let layer = json!({"digest": Digest::of(b"blob"), "size": SIZE});
    let manifest = json!({"schemaVersion": 2, "config": config, "layers": [layer, layer]});
    let mut image = images.blob(manifest.to_string().as_bytes());
    image["platform"] = json!(host);
    let name = format!("{}/a:1", Arc::new(registry_with(images, &[image])).serve());
    let pulled = pull_into(&open(dir.path()), &name, &test_login(), &mut |_| Ok(()));
    // The blob is downloaded once and unpacked twice.
    let expected = format!("the layers need {} bytes", 3 * SIZE);
    let message = pulled.unwrap_err().message;
    assert!(message.contains(&expected), "{message}");
}

#[test]
#[ignore = "needs root"]
fn pulls_a_docker_hub_image_from_a_mirror() {
    let dir = tempfile::tempdir().unwrap();
    let mirror = Arc::new(MockRegistry {
        allows_anonymous: true,
        ..registry()
    });
    let store = open(dir.path());
    let url = format!("http://{}", mirror.serve());
    let registries = Registries::new(&[url], &[]).unwrap();
    registries
        .pull(&store, "a:1", None, None, &mut |_| Ok(()))
        .unwrap();
    let image = store.resolve("a:1", None).unwrap();
    assert!(store.layers(&image.id).unwrap()[0].join("large").exists());
}

#[test]
fn registry_errors_use_dockers_messages() {
    let dir = tempfile::tempdir().unwrap();
    let registry = Arc::new(registry());
    let store = open(dir.path());
    let host = registry.serve();
    let pull = |name: &str, login: &Login| {
        let name = format!("{host}/{name}");
        let pulled = pull_into(&store, &name, login, &mut |_| Ok(()));
        let result = pulled.unwrap_err();
        (result.kind, result.message)
    };
    let wrong_login = Login {
        password: "guess".into(),
        ..test_login()
    };
    let (kind, message) = pull("a:1", &wrong_login);
    assert_eq!(message, "unauthorized: incorrect username or password");
    assert_eq!(kind, Kind::Unauthorized);
    let (kind, message) = pull("a:2", &test_login());
    let unknown = "not found: manifest unknown: manifest unknown";
    assert_eq!(message, format!("manifest for {host}/a:2 {unknown}"));
    assert_eq!(kind, Kind::NotFound);
}

#[test]
fn a_blob_with_the_wrong_digest_is_not_stored() {
    let dir = tempfile::tempdir().unwrap();
    let mut registry = registry();
    for blob in registry.layout.blobs.values_mut() {
        if blob.len() > LAYER_BYTES {
            blob[1000] ^= 1;
        }
    }
    let registry = Arc::new(registry);
    let store = open(dir.path());
    let name = format!("{}/a:1", registry.serve());
    let result = pull_into(&store, &name, &test_login(), &mut |_| Ok(()));
    let message = result.unwrap_err().message;
    assert!(message.contains("its content has the digest"), "{message}");
    for subdir in ["blobs/sha256", "blobs/download", "layers"] {
        let left = std::fs::read_dir(dir.path().join(subdir)).unwrap();
        assert_eq!(left.count(), 0, "{subdir} is not clean");
    }
}

#[test]
#[ignore = "needs root"]
fn a_pull_replaces_the_damaged_files_that_it_would_skip() {
    let dir = tempfile::tempdir().unwrap();
    let registry = Arc::new(registry());
    let store = open(dir.path());
    let name = format!("{}/a:1", registry.serve());
    let pull = || pull_into(&store, &name, &test_login(), &mut |_| Ok(())).unwrap();
    pull();
    let image = store.resolve(&name, None).unwrap();
    let blobs = [image.id, image.manifest, image.target.digest];
    let blobs = blobs.map(|blob| dir.path().join("blobs/sha256").join(blob.hex()));
    for file in blobs
        .into_iter()
        .chain([store.layer_folders(&image)[0].join("large")])
    {
        let intact = std::fs::read(&file).unwrap();
        for content in [vec![b' '; intact.len()], Vec::new()] {
            std::fs::write(&file, content).unwrap();
            pull();
            assert!(std::fs::read(&file).unwrap() == intact, "{file:?}");
        }
    }
}
