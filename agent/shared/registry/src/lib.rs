//! Registry client for the OCI distribution protocol. All calls block, and there is no
//! background traffic.
//!
//! | module | responsibility |
//! |---|---|
//! | `client`, `location` | a single request through `skep-http`, and the URLs in its response |
//! | `cache` | recent manifests |
//! | `auth` | credentials and authentication challenges |
//! | `repository` | manifest and blob requests to one repository |
//! | `store` | pulls into a node's store, and pushes from it |
//! | `source`, `blob_cache` | registries as an image source for bundles, and what a client keeps of them |

// On other systems there is no store, which alone calls some of the requests.
#![cfg_attr(not(target_os = "linux"), allow(dead_code))]

mod auth;
mod blob_cache;
mod cache;
mod client;
mod location;
mod repository;
mod source;
#[cfg(target_os = "linux")]
mod store;

fn http_error(error: skep_http::Error) -> Error {
    match error.kind {
        skep_http::Kind::Invalid => Error::invalid(error.message),
        skep_http::Kind::Internal => Error::internal(error.message),
    }
}

#[cfg(test)]
mod tests;

pub use auth::Login;
pub use source::PullEvent;
pub use source::Remote;

use cache::ManifestCache;
use client::Client;
use hyper::Uri;
use repository::Session;
use skep_http::{CERTS_DIR, ContactState, Proxies, TlsConfigs, url};
use skep_images::oci::reference::{DEFAULT_DOMAIN, Reference};
use skep_images::{Error, Kind, Result};
use std::{net::IpAddr, path::PathBuf, rc::Rc, time::Duration};

/// The host behind `docker.io`.
const HUB_HOST: &str = "registry-1.docker.io";
/// Docker Hub's host name in the credentials that Docker clients send.
const HUB_LOGIN_HOST: &str = "index.docker.io";

/// Timeout for each step of a request in a pull or push.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Shorter timeout for resolving a tag, which is optional for a service. It covers one
/// retransmission of a DNS query.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// A failed request, with what a caller needs to choose a fallback.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegistryFailure {
    pub error: Error,
    /// No registry responded: the DNS lookup or the connection failed, or the request timed out.
    pub is_unreachable: bool,
    /// The registry's `Retry-After` delay.
    pub retry_after: Option<Duration>,
}

impl From<Error> for RegistryFailure {
    fn from(error: Error) -> Self {
        Self {
            error,
            is_unreachable: false,
            retry_after: None,
        }
    }
}

impl From<RegistryFailure> for Error {
    fn from(failure: RegistryFailure) -> Self {
        failure.error
    }
}

/// Registry access settings, corresponding to dockerd's flags.
#[derive(Clone, Debug)]
pub struct Registries {
    /// Mirrors that are tried before `docker.io`, as `https://HOST[:PORT]`.
    mirrors: Vec<Uri>,
    /// Registries that may use any certificate or plain HTTP, as `HOST[:PORT]` or `ADDRESS/BITS`.
    insecure: Vec<String>,
    certs_dir: PathBuf,
    proxies: Proxies,
    cache: ManifestCache,
}

impl Default for Registries {
    fn default() -> Self {
        Self {
            mirrors: Vec::new(),
            insecure: Vec::new(),
            certs_dir: CERTS_DIR.into(),
            proxies: Proxies::default(),
            cache: ManifestCache::default(),
        }
    }
}

/// A registry or mirror that may host a repository.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Endpoint {
    /// `https://HOST[:PORT][/PATH]`, without a trailing slash.
    base_url: String,
    is_insecure: bool,
    /// A mirror is never sent the upstream registry's credentials.
    is_mirror: bool,
}

impl Registries {
    /// Creates settings with the given `docker.io` mirrors and insecure registries.
    ///
    /// # Errors
    /// Fails if a mirror is not a valid HTTP or HTTPS URL.
    pub fn new(mirrors: &[String], insecure: &[String]) -> Result<Self> {
        let mirrors = mirrors.iter().map(|text| parse_mirror(text));
        Ok(Self {
            mirrors: mirrors.collect::<Result<_>>()?,
            insecure: insecure.to_vec(),
            ..Self::default()
        })
    }

    /// Sends requests through proxies.
    #[must_use]
    pub fn with_proxies(self, proxies: Proxies) -> Self {
        Self { proxies, ..self }
    }

    /// Reads certificates from another directory than `/etc/docker/certs.d`.
    #[cfg(test)]
    pub(crate) fn with_certs_dir(self, certs_dir: PathBuf) -> Self {
        Self { certs_dir, ..self }
    }

    #[must_use]
    pub fn proxies(&self) -> &Proxies {
        &self.proxies
    }

    /// Returns the configured mirrors.
    pub fn mirrors(&self) -> impl Iterator<Item = String> {
        self.mirrors.iter().map(|uri| format!("{}/", base_url(uri)))
    }

    /// Returns the configured insecure registries.
    #[must_use]
    pub fn insecure(&self) -> &[String] {
        &self.insecure
    }

    /// Verifies credentials with their registry.
    ///
    /// # Errors
    /// Returns `Unauthorized` if the registry rejects them.
    pub fn check(&self, login: &Login) -> Result<()> {
        let host = match login.registry() {
            "" => DEFAULT_DOMAIN,
            host => host,
        };
        let endpoint = self.endpoint(host);
        let client = self.client(&endpoint, REQUEST_TIMEOUT);
        Session::open(client, self.cache.clone(), &endpoint, "", Some(login))?.check_login()
    }

    /// Lists all tags of a repository in its registry, as full references.
    pub fn tags(&self, repository: &Reference, login: Option<&Login>) -> Result<Vec<Reference>> {
        let tags =
            self.try_endpoints(repository, "pull", login, REQUEST_TIMEOUT, |mut session| {
                session.list_tags(&repository.path)
            })?;
        let name = |tag: String| format!("{}:{tag}", repository.repository()).parse();
        tags.into_iter().map(name).collect()
    }

    /// Returns the digest of an image in its registry. Docker Hub counts no pull for that.
    pub fn digest_of(
        &self,
        name: &Reference,
        login: Option<&Login>,
    ) -> Result<skep_images::Digest, RegistryFailure> {
        self.try_endpoints(name, "pull", login, REQUEST_TIMEOUT, |mut session| {
            session.manifest_digest(&name.path, &skep_images::transfer::tag_or_digest(name))
        })
    }

    fn client(&self, endpoint: &Endpoint, timeout: Duration) -> Rc<Client> {
        let trust = TlsConfigs::new(self.certs_dir.clone(), endpoint.is_insecure);
        Rc::new(Client::new(trust, self.proxies.clone(), timeout))
    }

    /// Tries the endpoints of an image in turn. If all fail, it returns the last
    /// failure, unless that endpoint was unreachable and a mirror was faulty.
    fn try_endpoints<T>(
        &self,
        name: &Reference,
        actions: &str,
        login: Option<&Login>,
        timeout: Duration,
        mut operation: impl FnMut(Session) -> Result<T>,
    ) -> Result<T, RegistryFailure> {
        let mut failed: Option<RegistryFailure> = None;
        for endpoint in self.endpoints(name) {
            let login = login.filter(|_| !endpoint.is_mirror);
            let scope = format!("repository:{}:{actions}", name.path);
            let client = self.client(&endpoint, timeout);
            let opened = Session::open(
                Rc::clone(&client),
                self.cache.clone(),
                &endpoint,
                &scope,
                login,
            );
            let error = match opened.and_then(&mut operation) {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            if endpoint.is_mirror {
                log::info!("mirror {}: {error}", endpoint.base_url);
            }
            let failure = RegistryFailure {
                is_unreachable: error.kind == Kind::Internal
                    && client.http.contact.get() == ContactState::None,
                retry_after: client.throttled.take().map(|(wait, _)| wait),
                error,
            };
            let is_fault = |candidate: &RegistryFailure| {
                candidate.error.kind == Kind::Internal && !candidate.is_unreachable
            };
            let earlier = failed.filter(|earlier| failure.is_unreachable && is_fault(earlier));
            failed = earlier.or(Some(failure));
        }
        Err(failed.unwrap_or_else(|| Error::internal("no registry endpoint is available").into()))
    }

    fn endpoints(&self, name: &Reference) -> Vec<Endpoint> {
        let mirrors = self.mirrors.iter().map(|uri| Endpoint {
            base_url: base_url(uri),
            is_insecure: uri.scheme_str() == Some("http")
                || self.is_insecure(uri.authority().map_or("", |host| host.as_str())),
            is_mirror: true,
        });
        let mirrors = mirrors.filter(|_| name.domain == DEFAULT_DOMAIN);
        mirrors.chain([self.endpoint(&name.domain)]).collect()
    }

    fn endpoint(&self, domain: &str) -> Endpoint {
        let host = match domain {
            DEFAULT_DOMAIN => HUB_HOST,
            host => host,
        };
        Endpoint {
            base_url: format!("https://{host}"),
            is_insecure: self.is_insecure(host),
            is_mirror: false,
        }
    }

    /// Applies Docker's rule: loopback addresses and explicitly listed registries are insecure.
    fn is_insecure(&self, authority: &str) -> bool {
        let host = match authority.rsplit_once(':') {
            Some((host, port)) if port.bytes().all(|b| b.is_ascii_digit()) => host,
            _ => authority,
        };
        let ip = host.trim_matches(['[', ']']).parse::<IpAddr>().ok();
        let is_loopback = host == "localhost" || ip.is_some_and(|ip| ip.is_loopback());
        let is_within = |block: &str| ip.is_some_and(|ip| cidr_contains(block, ip));
        let mut listed = self.insecure.iter();
        is_loopback || listed.any(|entry| entry == authority || entry == host || is_within(entry))
    }
}

/// Returns true if the CIDR block `ADDRESS/BITS` contains `ip`.
fn cidr_contains(block: &str, ip: IpAddr) -> bool {
    skep_units::parse_cidr(block).is_some_and(|block| block.contains(&ip))
}

fn parse_mirror(text: &str) -> Result<Uri> {
    let invalid = |reason: &str| Error::invalid(format!("invalid mirror: {text:?}: {reason}"));
    let uri: Uri = text.parse().map_err(|_| invalid("it is not a URL"))?;
    match uri.scheme_str() {
        Some("http" | "https") => {}
        _ => return Err(invalid("it must begin with http:// or https://")),
    }
    if uri.query().is_some() || text.contains('#') {
        return Err(invalid("a query or fragment is not allowed"));
    }
    Ok(uri)
}

fn base_url(uri: &Uri) -> String {
    let scheme = uri.scheme_str().unwrap_or("https");
    let path = uri.path().trim_end_matches('/');
    format!("{scheme}://{}{path}", url::authority(uri))
}

#[cfg(test)]
mod settings_tests {
    use super::*;

    #[test]
    fn only_listed_and_loopback_hosts_are_insecure() {
        let listed = ["reg.lan:5000".to_owned(), "10.1.0.0/16".to_owned()];
        let registries = Registries::new(&[], &listed).unwrap();
        for (host, is_insecure) in [
            ("localhost:5000", true),
            ("127.0.0.2", true),
            ("[::1]:5000", true),
            ("reg.lan:5000", true),
            ("reg.lan", false),
            ("10.1.2.3:5000", true),
            ("10.2.2.3:5000", false),
            ("localhost.evil.example", false),
            ("registry-1.docker.io", false),
        ] {
            assert_eq!(registries.is_insecure(host), is_insecure, "{host}");
        }
        assert!(cidr_contains("::/0", "fd00::1".parse().unwrap()));
        assert!(!cidr_contains("0.0.0.0/x", "1.1.1.1".parse().unwrap()));
    }

    #[test]
    fn mirrors_are_tried_first_and_only_for_docker_hub() {
        let mirrors = ["http://cache.lan:5000/".to_owned()];
        let registries = Registries::new(&mirrors, &[]).unwrap();
        let bases = |name: &str| -> Vec<String> {
            let endpoints = registries.endpoints(&name.parse().unwrap());
            endpoints
                .into_iter()
                .map(|endpoint| endpoint.base_url)
                .collect()
        };
        let both = ["http://cache.lan:5000", "https://registry-1.docker.io"];
        assert_eq!(bases("redis"), both);
        assert_eq!(bases("ghcr.io/a/b"), ["https://ghcr.io"]);
        for invalid in ["cache.lan", "ftp://x", "https://x/?y"] {
            assert!(
                Registries::new(&[invalid.to_owned()], &[]).is_err(),
                "{invalid}"
            );
        }
    }
}
