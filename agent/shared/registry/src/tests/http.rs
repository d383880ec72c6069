//! The HTTP and TLS behaviour of real registries, against mock servers: rate limits,
//! redirects, proxies, paging and certificates.

use crate::{Login, Registries, RegistryFailure};
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use rustls::{
    RootCertStore, ServerConfig, ServerConnection, StreamOwned, pki_types::PrivatePkcs8KeyDer,
    server::WebPkiClientVerifier, version::TLS12,
};
use serde_json::json;
use skep_http::Proxies;
use skep_images::testing::{LayoutBuilder, hello_layer, uncompressed_layers};
use skep_images::transfer::Pulled;
use skep_images::{Digest, Platform, Store};
use std::{
    fs,
    io::{self, BufRead, BufReader, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{Arc, Mutex},
    time::Duration,
};
use tempfile::TempDir;

/// The head of a request, with lower-case header names.
#[derive(Clone, Debug)]
struct Request {
    head: String,
}

impl Request {
    fn read(from: &mut impl BufRead) -> io::Result<Self> {
        let mut head = String::new();
        // A TLS hello sent to a plain server has no line end to wait for.
        while from.fill_buf()?.first() != Some(&0x16) && from.read_line(&mut head)? > 2 {}
        Ok(Self { head })
    }

    fn path(&self) -> &str {
        self.head.split(' ').nth(1).unwrap_or_default()
    }

    fn header(&self, name: &str) -> Option<&str> {
        let mut lines = self.head.lines();
        lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }
}

/// The status with any headers, and the body.
type Response = (String, Vec<u8>);

fn empty(head: impl Into<String>) -> Response {
    (head.into(), Vec::new())
}

struct MockServer {
    host: String,
    requests: Arc<Mutex<Vec<Request>>>,
}

impl MockServer {
    fn start(
        tls: Option<ServerConfig>,
        respond: impl Fn(&Request) -> Response + Send + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let host = listener.local_addr().unwrap().to_string();
        let requests = Arc::<Mutex<Vec<Request>>>::default();
        let log = Arc::clone(&requests);
        let tls = tls.map(Arc::new);
        let respond = move |request: &Request| {
            log.lock().unwrap().push(request.clone());
            respond(request)
        };
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let _ = match &tls {
                    None => serve(&stream, &respond),
                    Some(tls) => {
                        let connection = ServerConnection::new(Arc::clone(tls)).unwrap();
                        serve(StreamOwned::new(connection, &stream), &respond)
                    }
                };
            }
        });
        Self { host, requests }
    }

    fn count(&self, start: &str) -> usize {
        let requests = self.requests.lock().unwrap();
        requests
            .iter()
            .filter(|item| item.head.starts_with(start))
            .count()
    }

    fn has_received(&self, text: &str) -> bool {
        self.requests
            .lock()
            .unwrap()
            .iter()
            .any(|item| item.head.contains(text))
    }
}

fn serve(stream: impl Read + Write, respond: &dyn Fn(&Request) -> Response) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let request = Request::read(&mut stream)?;
    if request.head.is_empty() {
        return Ok(());
    }
    let length = request
        .header("content-length")
        .map_or(0, |item| item.parse().unwrap());
    io::copy(&mut stream.by_ref().take(length), &mut io::sink())?;
    let (head, body) = respond(&request);
    let to = stream.get_mut();
    write!(
        to,
        "HTTP/1.1 {head}\r\nContent-Length: {}\r\n\r\n",
        body.len()
    )?;
    to.write_all(if request.head.starts_with("HEAD") {
        &[]
    } else {
        &body
    })?;
    to.flush()
}

/// A registry whose tags all name an index that lists an image for this machine.
/// The image's own config names `config_platform`.
fn repository_for(config_platform: &str) -> impl Fn(&Request) -> Response + Send + Sync + use<> {
    let mut layout = LayoutBuilder::default();
    let mut image = layout.image(config_platform, &uncompressed_layers(&[hello_layer()]));
    image["platform"] = json!(Platform::host());
    let index = json!({"schemaVersion": 2, "manifests": [image]}).to_string();
    move |request| {
        let last = request.path().rsplit('/').next().unwrap_or_default();
        let body = match last.strip_prefix("sha256:") {
            Some(hex) => layout
                .blobs
                .get(hex)
                .cloned()
                .unwrap_or(index.clone().into()),
            None => index.clone().into(),
        };
        (
            format!("200 OK\r\nDocker-Content-Digest: {}", Digest::of(&body)),
            body,
        )
    }
}

fn repository() -> impl Fn(&Request) -> Response + Send + Sync {
    repository_for(&Platform::host().to_string())
}

struct Node {
    store: Store,
    registries: Registries,
    dir: TempDir,
}

impl Node {
    fn new(registries: Registries) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&dir.path().join("store")).unwrap();
        let registries = registries.with_certs_dir(dir.path().join("certs.d"));
        Self {
            store,
            registries,
            dir,
        }
    }

    fn pull_as(&self, host: &str, login: Option<&Login>) -> Result<Pulled, RegistryFailure> {
        let name = format!("{host}/app:1");
        let platform = Platform::host();
        self.registries
            .pull(&self.store, &name, Some(&platform), login, &mut |_| Ok(()))
    }

    fn pull(&self, host: &str) -> Result<Pulled, RegistryFailure> {
        self.pull_as(host, None)
    }

    fn install_cert(&self, host: &str, name: &str, text: &str) {
        let dir = self.dir.path().join("certs.d").join(host);
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join(name), text).unwrap();
    }
}

fn node() -> Node {
    Node::new(Registries::default())
}

#[test]
#[ignore = "needs root"]
fn the_platform_in_the_index_overrides_the_config() {
    let mock = MockServer::start(None, repository_for("linux/s390x"));
    let node = node();
    node.pull(&mock.host).unwrap();
    let name = format!("{}/app:1", mock.host);
    assert!(node.store.resolve(&name, Some(&Platform::host())).is_ok());
}

#[test]
fn retries_of_a_failing_pull_get_each_manifest_once() {
    let repository = repository();
    let mock = MockServer::start(None, move |request| {
        if request.path().contains("/blobs/") {
            empty("403 Forbidden")
        } else {
            repository(request)
        }
    });
    let node = node();
    for _ in 0..4 {
        node.pull(&mock.host).unwrap_err();
    }
    assert_eq!(mock.count("GET /v2/app/manifests/"), 2);
}

#[test]
fn a_rate_limit_counts_as_reachable_and_retry_after_is_obeyed() {
    let date = "Date: Mon, 01 Jan 2001 00:00:00 GMT\r\nRetry-After: Mon, 01 Jan 2001 00:10:00 GMT";
    for (path, header) in [("/manifests/", "Retry-After: 600"), ("/blobs/", date)] {
        let repository = repository();
        let mock = MockServer::start(None, move |request| {
            if request.path().contains(path) {
                empty(format!("429 Too Many Requests\r\n{header}"))
            } else {
                repository(request)
            }
        });
        let failure = node().pull(&mock.host).unwrap_err();
        assert!(
            failure.error.message.starts_with("toomanyrequests"),
            "{failure:?}"
        );
        assert_eq!(failure.retry_after, Some(Duration::from_secs(600)));
        assert!(!failure.is_unreachable);
        let requests = mock.requests.lock().unwrap();
        assert_eq!(
            requests
                .iter()
                .filter(|item| item.path().contains(path))
                .count(),
            1
        );
    }
    assert!(node().pull("127.0.0.1:1").unwrap_err().is_unreachable);
}

#[test]
#[ignore = "needs root"]
fn a_short_refusal_is_waited_out() {
    for refusal in [
        "503 Service Unavailable\r\nRetry-After: 1",
        "429 Too Many Requests",
    ] {
        let repository = repository();
        let is_first = Mutex::new(true);
        let mock = MockServer::start(None, move |request| {
            if std::mem::take(&mut *is_first.lock().unwrap()) {
                empty(refusal)
            } else {
                repository(request)
            }
        });
        node().pull(&mock.host).unwrap();
    }
}

#[test]
#[ignore = "needs root"]
fn a_redirected_registry_gets_the_login_but_blob_storage_does_not() {
    let content = repository();
    let storage = MockServer::start(None, move |request| match request.header("authorization") {
        _ if request.path().starts_with("/token") => ("200 OK".into(), br#"{"token":"s"}"#.into()),
        Some("Bearer s") => content(request),
        _ => challenge(request),
    });
    let content = repository();
    let storage_host = storage.host.clone();
    let moved = MockServer::start(None, move |request| {
        match (request.path(), request.header("authorization")) {
            (path, _) if path.starts_with("/token") => empty("302 Found\r\nLocation: issue"),
            ("/issue", Some("Basic YW5uOnB3")) => ("200 OK".into(), br#"{"token":"t"}"#.into()),
            (path, _) if path.contains("/blobs/") => redirect(&storage_host, request),
            (_, Some("Bearer t")) => content(request),
            _ => challenge(request),
        }
    });
    let moved_host = moved.host.clone();
    let front = MockServer::start(None, move |request| redirect(&moved_host, request));
    let login = Login {
        username: "ann".into(),
        password: "pw".into(),
        ..Login::default()
    };
    node().pull_as(&front.host, Some(&login)).unwrap();
    assert!(!storage.has_received("Basic") && !storage.has_received("Bearer t"));
}

fn redirect(host: &str, request: &Request) -> Response {
    empty(format!(
        "308 Permanent Redirect\r\nLocation: http://{host}{}",
        request.path()
    ))
}

fn challenge(request: &Request) -> Response {
    let host = request.header("host").unwrap();
    empty(format!(
        "401 Unauthorized\r\nWWW-Authenticate: Bearer realm=\"http://{host}/token\""
    ))
}

#[test]
#[ignore = "needs root"]
fn a_push_sends_content_length_for_an_empty_body() {
    let content = repository();
    let mock = MockServer::start(None, move |request| {
        match request.head.split(' ').next().unwrap() {
            "POST" | "PUT" if request.header("content-length").is_none() => {
                empty("411 Length Required")
            }
            "POST" => empty("202 Accepted\r\nLocation: 17"),
            "PUT" => empty("201 Created"),
            "HEAD" => empty("404 Not Found"),
            _ => content(request),
        }
    });
    let node = node();
    node.pull(&mock.host).unwrap();
    let name = format!("{}/app:1", mock.host);
    node.registries
        .push(&node.store, &name, None, None, &mut |_| Ok(()))
        .unwrap();
    assert_eq!(mock.count("PUT /v2/app/blobs/uploads/17?digest="), 2);
}

#[test]
fn tags_are_read_from_every_page_of_a_mirror_with_a_path() {
    let mock = MockServer::start(None, |request| match request.path() {
        "/hub/v2/" => empty("200 OK"),
        "/hub/v2/library/app/tags/list" => (
            "200 OK\r\nLink: <?last=a>; rel=\"next\"".into(),
            br#"{"tags":["a"]}"#.into(),
        ),
        _ => ("200 OK".into(), br#"{"tags":["b"]}"#.into()),
    });
    let registries = Registries::new(&[format!("http://{}/hub/", mock.host)], &[]).unwrap();
    let tags = registries.tags(&"app".parse().unwrap(), None).unwrap();
    let names: Vec<String> = tags.iter().map(skep_images::Reference::familiar).collect();
    assert_eq!(names, ["app:a", "app:b"]);
}

/// A self-signed certificate that is marked as a CA, as `openssl req -x509` makes it.
fn self_signed(name: &str, last_year: i32) -> (rcgen::Certificate, KeyPair) {
    let mut params = CertificateParams::new([name.to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
    let key = KeyPair::generate().unwrap();
    (params.self_signed(&key).unwrap(), key)
}

/// Starts a TLS 1.2 registry, and a node that reaches it as `registry.test` through a CONNECT
/// proxy. With `client`, the registry requires that client certificate.
fn node_behind_proxy(
    (certificate, key): &(rcgen::Certificate, KeyPair),
    client: Option<&rcgen::Certificate>,
) -> Node {
    let provider = skep_http::CipherPreference::detect().provider();
    let builder = ServerConfig::builder_with_provider(provider.clone());
    let builder = builder.with_protocol_versions(&[&TLS12]).unwrap();
    let builder = match client {
        None => builder.with_no_client_auth(),
        Some(client) => {
            let mut roots = RootCertStore::empty();
            roots.add(client.der().clone()).unwrap();
            builder.with_client_cert_verifier(
                WebPkiClientVerifier::builder_with_provider(roots.into(), provider)
                    .build()
                    .unwrap(),
            )
        }
    };
    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    let tls = builder.with_single_cert(vec![certificate.der().clone()], key.into());
    let registry = MockServer::start(Some(tls.unwrap()), repository());
    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    let https = format!("http://ann:pw@{}", proxy.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut downstream in proxy.incoming().flatten() {
            let request = Request::read(&mut BufReader::new(&downstream)).unwrap();
            assert!(
                request.head.starts_with("CONNECT registry.test:443 "),
                "{request:?}"
            );
            assert_eq!(
                request.header("Proxy-Authorization"),
                Some("Basic YW5uOnB3")
            );
            downstream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();
            let upstream = TcpStream::connect(&registry.host).unwrap();
            let pairs = [(&downstream, &upstream), (&upstream, &downstream)];
            for (from, to) in pairs.map(|(a, b)| (a.try_clone(), b.try_clone())) {
                let mut from = from.unwrap();
                let mut to = to.unwrap();
                std::thread::spawn(move || {
                    (io::copy(&mut from, &mut to), to.shutdown(Shutdown::Write))
                });
            }
        }
    });
    Node::new(Registries::default().with_proxies(Proxies {
        https,
        ..Proxies::default()
    }))
}

#[test]
#[ignore = "needs root"]
fn a_self_signed_certificate_is_trusted_if_installed_valid_and_for_the_host() {
    for (name, last_year, is_installed, expected_error) in [
        ("registry.test", 2999, true, None),
        ("registry.test", 2999, false, Some("unknown authority")),
        ("registry.test", 2001, true, Some("expired")),
        ("other.test", 2999, true, Some("not valid for name")),
    ] {
        let own = self_signed(name, last_year);
        let node = node_behind_proxy(&own, None);
        let other = self_signed(name, last_year);
        let installed = if is_installed { &own } else { &other };
        node.install_cert("registry.test", "ca.crt", &installed.0.pem());
        match (node.pull("registry.test"), expected_error) {
            (Ok(_), None) => {}
            (Err(failure), Some(fragment)) if failure.error.message.contains(fragment) => {
                assert!(!failure.is_unreachable);
            }
            other => panic!("{other:?}"),
        }
    }
}

#[test]
#[ignore = "needs root"]
fn a_client_certificate_is_sent() {
    let own = self_signed("registry.test", 2999);
    let client = rcgen::generate_simple_self_signed(["node".to_owned()]).unwrap();
    let node = node_behind_proxy(&own, Some(&client.cert));
    node.install_cert("registry.test", "ca.crt", &own.0.pem());
    assert!(!node.pull("registry.test").unwrap_err().is_unreachable);
    node.install_cert("registry.test", "client.cert", &client.cert.pem());
    let message = node.pull("registry.test").unwrap_err().error.message;
    assert!(message.contains("client.key: missing key"), "{message}");
    node.install_cert(
        "registry.test",
        "client.key",
        &client.signing_key.serialize_pem(),
    );
    node.pull("registry.test").unwrap();
}

#[test]
#[ignore = "needs root"]
fn plain_requests_are_forwarded_by_the_http_proxy() {
    let proxy = MockServer::start(None, repository());
    let registries = Registries::new(&["http://mirror.test".into()], &[]).unwrap();
    let node = Node::new(registries.with_proxies(Proxies {
        http: proxy.host.clone(),
        ..Proxies::default()
    }));
    node.pull("docker.io").unwrap();
    assert_eq!(proxy.count("GET http://mirror.test/v2/ "), 1);
}
