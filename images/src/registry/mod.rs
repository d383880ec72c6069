//! Registries, by OCI's distribution protocol: images come and go. Blocking
//! calls; nobody is asked unless one of them is made.
//!
//! | module | owns |
//! |---|---|
//! | `http`, `trust` | one request; whose certificates are believed |
//! | `login` | who somebody is, and what a registry's challenge asks for |
//! | `session` | one repository of one registry: documents and blobs |
//! | `pull`, `push` | whole images between a session and the store |
//! | `source` | a bundle is made of what registries have |

mod http;
mod login;
mod pull;
mod push;
mod session;
mod source;
mod trust;

pub use http::{Resolver, post, resolve_with};
pub use login::Login;
pub use pull::{Progress, Pulled, Step, Transfer};
pub use push::Pushed;
pub use source::Remote;
pub use trust::{anybody, host_authorities};

use crate::{
    error::{Error, Result},
    reference::{DEFAULT_DOMAIN, Reference},
};
use hyper::Uri;
use session::Session;
use std::{net::IpAddr, path::PathBuf, time::Duration};

/// The host behind `docker.io`.
const HUB: &str = "registry-1.docker.io";
/// What Docker's clients call it when they log in.
const HUB_LOGIN: &str = "index.docker.io";
/// Where Docker keeps the authorities of single registries.
const CERTIFICATES: &str = "/etc/docker/certs.d";

/// For an answer to begin, where somebody waits for an image.
const PATIENCE: Duration = Duration::from_secs(15);
/// The same where the answer is only good to have.
const SHORT_PATIENCE: Duration = Duration::from_secs(2);

/// How registries are reached: what dockerd has flags for.
#[derive(Clone, Debug)]
pub struct Registries {
    /// Asked before `docker.io` itself: `https://HOST[:PORT]`.
    mirrors: Vec<Uri>,
    /// `HOST[:PORT]` or `ADDRESS/BITS`: any certificate will do, and none, too.
    insecure: Vec<String>,
    certificates: PathBuf,
}

impl Default for Registries {
    fn default() -> Self {
        Self {
            mirrors: Vec::new(),
            insecure: Vec::new(),
            certificates: CERTIFICATES.into(),
        }
    }
}

/// Where a repository may be found.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Endpoint {
    /// `https://HOST[:PORT]`, without a slash at its end.
    base: String,
    is_insecure: bool,
    /// It knows nobody's login for the registry that it stands for.
    is_mirror: bool,
}

impl Registries {
    /// With mirrors of `docker.io` and registries that need no certificate.
    ///
    /// # Errors
    /// A mirror is no address of a host.
    pub fn new(mirrors: &[String], insecure: &[String]) -> Result<Self> {
        let mirrors = mirrors.iter().map(|text| mirror(text));
        Ok(Self {
            mirrors: mirrors.collect::<Result<_>>()?,
            insecure: insecure.to_vec(),
            ..Self::default()
        })
    }

    /// Mirrors, as they were given.
    pub fn mirrors(&self) -> impl Iterator<Item = String> {
        self.mirrors.iter().map(|uri| format!("{}/", base(uri)))
    }

    /// Registries without certificates, as they were given.
    #[must_use]
    pub fn insecure(&self) -> &[String] {
        &self.insecure
    }

    /// Whether a login is right.
    ///
    /// # Errors
    /// `Unauthorized`: it is not.
    pub fn check(&self, login: &Login) -> Result<()> {
        let host = match login.registry() {
            "" => DEFAULT_DOMAIN,
            host => host,
        };
        let endpoint = self.endpoint(host);
        Session::open(self, &endpoint, "", Some(login), PATIENCE)?.check()
    }

    /// Every tag that a repository has at its registry, as names.
    pub fn tags(&self, repository: &Reference, login: Option<&Login>) -> Result<Vec<Reference>> {
        let tags = self.first(repository, "pull", login, PATIENCE, |mut session| {
            session.tags(&repository.path)
        })?;
        let name = |tag: String| format!("{}:{tag}", repository.repository()).parse();
        tags.into_iter().map(name).collect()
    }

    /// Opens the first endpoint of an image that does what is asked. Gives the
    /// last one's refusal when none does.
    fn first<T>(
        &self,
        name: &Reference,
        actions: &str,
        login: Option<&Login>,
        patience: Duration,
        mut ask: impl FnMut(Session) -> Result<T>,
    ) -> Result<T> {
        let mut refused = None;
        for endpoint in self.endpoints(name) {
            let login = login.filter(|_| !endpoint.is_mirror);
            let scope = format!("repository:{}:{actions}", name.path);
            let opened = Session::open(self, &endpoint, &scope, login, patience);
            match opened.and_then(&mut ask) {
                Ok(done) => return Ok(done),
                Err(error) => {
                    if endpoint.is_mirror {
                        log::info!("mirror {}: {error}", endpoint.base);
                    }
                    refused = Some(error);
                }
            }
        }
        Err(refused.unwrap_or_else(|| Error::internal("no registry is known")))
    }

    fn endpoints(&self, name: &Reference) -> Vec<Endpoint> {
        let mirrors = self.mirrors.iter().map(|uri| Endpoint {
            base: base(uri),
            is_insecure: uri.scheme_str() == Some("http")
                || self.is_insecure(uri.authority().map_or("", |host| host.as_str())),
            is_mirror: true,
        });
        let mirrors = mirrors.filter(|_| name.domain == DEFAULT_DOMAIN);
        mirrors.chain([self.endpoint(&name.domain)]).collect()
    }

    fn endpoint(&self, domain: &str) -> Endpoint {
        let host = match domain {
            DEFAULT_DOMAIN => HUB,
            host => host,
        };
        Endpoint {
            base: format!("https://{host}"),
            is_insecure: self.is_insecure(host),
            is_mirror: false,
        }
    }

    /// Docker's rule: what is on this machine, and what was named.
    fn is_insecure(&self, authority: &str) -> bool {
        let host = match authority.rsplit_once(':') {
            Some((host, port)) if port.bytes().all(|b| b.is_ascii_digit()) => host,
            _ => authority,
        };
        let ip = host.trim_matches(['[', ']']).parse::<IpAddr>().ok();
        let is_own = host == "localhost" || ip.is_some_and(|ip| ip.is_loopback());
        let is_within = |block: &str| ip.is_some_and(|ip| contains(block, ip));
        let mut named = self.insecure.iter();
        is_own || named.any(|one| one == authority || one == host || is_within(one))
    }
}

/// Whether `ADDRESS/BITS` has an address in it.
fn contains(block: &str, ip: IpAddr) -> bool {
    let Some((start, bits)) = block.split_once('/') else {
        return false;
    };
    let (Ok(start), Ok(bits)) = (start.parse::<IpAddr>(), bits.parse::<u32>()) else {
        return false;
    };
    let (start, ip, length) = match (start, ip) {
        (IpAddr::V4(start), IpAddr::V4(ip)) => {
            (u128::from(start.to_bits()), u128::from(ip.to_bits()), 32)
        }
        (IpAddr::V6(start), IpAddr::V6(ip)) => (start.to_bits(), ip.to_bits(), 128),
        _ => return false,
    };
    let rest = u32::saturating_sub(length, bits);
    start.checked_shr(rest).unwrap_or(0) == ip.checked_shr(rest).unwrap_or(0)
}

fn mirror(text: &str) -> Result<Uri> {
    let wrong = |why: &str| Error::invalid(format!("invalid mirror: {text:?}: {why}"));
    let uri: Uri = text.parse().map_err(|_| wrong("it is no URL"))?;
    match uri.scheme_str() {
        Some("http" | "https") => {}
        _ => return Err(wrong("it must begin with http:// or https://")),
    }
    match uri.path_and_query().map_or("/", |path| path.as_str()) {
        "/" | "" => Ok(uri),
        _ => Err(wrong("a path is not allowed: name the host alone")),
    }
}

fn base(uri: &Uri) -> String {
    let scheme = uri.scheme_str().unwrap_or("https");
    let host = uri.authority().map_or("", |host| host.as_str());
    format!("{scheme}://{host}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_named_and_own_hosts_need_no_certificate() {
        let named = ["reg.lan:5000".to_owned(), "10.1.0.0/16".to_owned()];
        let registries = Registries::new(&[], &named).unwrap();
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
        assert!(contains("::/0", "fd00::1".parse().unwrap()));
        assert!(!contains("0.0.0.0/x", "1.1.1.1".parse().unwrap()));
    }

    #[test]
    fn mirrors_stand_before_the_hub_alone() {
        let mirrors = ["http://cache.lan:5000/".to_owned()];
        let registries = Registries::new(&mirrors, &[]).unwrap();
        let bases = |name: &str| -> Vec<String> {
            let endpoints = registries.endpoints(&name.parse().unwrap());
            endpoints.into_iter().map(|of| of.base).collect()
        };
        let both = ["http://cache.lan:5000", "https://registry-1.docker.io"];
        assert_eq!(bases("redis"), both);
        assert_eq!(bases("ghcr.io/a/b"), ["https://ghcr.io"]);
        for wrong in ["cache.lan", "ftp://x", "https://x/y"] {
            assert!(
                Registries::new(&[wrong.to_owned()], &[]).is_err(),
                "{wrong}"
            );
        }
    }
}
