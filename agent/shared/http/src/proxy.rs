//! Chooses the proxy for a request from `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`,
//! by the rules of Go's `httpproxy`, which dockerd uses.

use crate::error::{Error, Result};
use crate::url;
use hyper::Uri;
use std::{fmt, net::IpAddr};

/// The proxy settings. An empty value is unset.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Proxies {
    /// The proxy for `http://` URLs.
    pub http: String,
    /// The proxy for `https://` URLs.
    pub https: String,
    /// Hosts, domains and CIDR blocks that are reached directly, separated by commas.
    pub no_proxy: String,
}

/// Masks passwords, to keep them out of logs.
impl fmt::Debug for Proxies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let masked = self.masked();
        write!(
            f,
            "Proxies({:?})",
            [masked.http, masked.https, masked.no_proxy]
        )
    }
}

pub(crate) struct Proxy {
    /// Without credentials.
    pub(crate) url: Uri,
    /// The value of `Proxy-Authorization`.
    pub(crate) authorization: Option<String>,
}

impl Proxies {
    /// Reads the proxy environment variables. Upper-case names take precedence over lower-case
    /// ones.
    #[must_use]
    pub fn from_environment() -> Self {
        let read = |name: &str| {
            let values = [name.to_owned(), name.to_lowercase()].map(std::env::var);
            let value = values.into_iter().flatten().find(|text| !text.is_empty());
            value.unwrap_or_default()
        };
        Self {
            http: read("HTTP_PROXY"),
            https: read("HTTPS_PROXY"),
            no_proxy: read("NO_PROXY"),
        }
    }

    /// Returns the settings with their credentials hidden, as `docker info` shows them.
    #[must_use]
    pub fn masked(&self) -> Self {
        let mask = |text: &str| match split_proxy_url(text) {
            (scheme, Some(_), host) => format!("{scheme}://xxxxx:xxxxx@{host}"),
            _ => text.to_owned(),
        };
        Self {
            http: mask(&self.http),
            https: mask(&self.https),
            no_proxy: self.no_proxy.clone(),
        }
    }

    pub(crate) fn proxy_for(&self, target: &Uri) -> Result<Option<Proxy>> {
        let (variable, setting) = if url::is_tls(target) {
            ("HTTPS_PROXY", &self.https)
        } else {
            ("HTTP_PROXY", &self.http)
        };
        if setting.is_empty() || self.bypasses_proxy(target) {
            return Ok(None);
        }
        let (scheme, credentials, host) = split_proxy_url(setting.trim());
        let parsed = format!("{scheme}://{host}").parse().ok();
        let Some(url) = parsed.filter(|_| ["http", "https"].contains(&scheme)) else {
            return Err(Error::invalid(format!(
                "{variable} has the invalid proxy URL {scheme}://{host}: set it to \
                 http://HOST:PORT or https://HOST:PORT"
            )));
        };
        let authorization = credentials.map(url::basic_authorization);
        Ok(Some(Proxy { url, authorization }))
    }

    fn bypasses_proxy(&self, target: &Uri) -> bool {
        let host = url::host(target).to_ascii_lowercase();
        let ip = host.parse::<IpAddr>().ok();
        let port = format!(":{}", url::port(target));
        let matches = |entry: &str| {
            let name = entry.trim_suffix(&port);
            match (ip, name.trim_start_matches('*')) {
                _ if entry == "*" => true,
                (Some(ip), name) => {
                    let block = skep_units::parse_cidr(entry);
                    block.is_some_and(|block| block.contains(&ip))
                        || name.trim_matches(['[', ']']).parse() == Ok(ip)
                }
                (None, "") => false,
                (None, domain) if domain.starts_with('.') => host.ends_with(domain),
                (None, domain) => host == domain || host.ends_with(&format!(".{domain}")),
            }
        };
        host == "localhost"
            || ip.is_some_and(|ip| ip.is_loopback())
            || (self.no_proxy.to_ascii_lowercase().split(',')).any(|entry| matches(entry.trim()))
    }
}

/// Splits `[SCHEME://][USER:PASSWORD@]HOST`.
fn split_proxy_url(text: &str) -> (&str, Option<&str>, &str) {
    let (scheme, rest) = text.split_once("://").unwrap_or(("http", text));
    match rest.rsplit_once('@') {
        Some((credentials, host)) => (scheme, Some(credentials), host),
        None => (scheme, None, rest),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_proxy_accepts_the_same_forms_as_go() {
        let proxies = Proxies {
            https: "ann:p%40ss@proxy.lan:3128".into(),
            no_proxy: "Example.org, *.lan,nas:5000,10.0.0.0/8,[fd00::1]:443".into(),
            ..Proxies::default()
        };
        let choose = |host: &str| proxies.proxy_for(&format!("https://{host}").parse().unwrap());
        let direct = "example.org a.example.org a.lan nas:5000 10.1.2.3 [fd00::1] 127.0.0.2";
        for host in direct.split(' ') {
            assert!(choose(host).unwrap().is_none(), "{host}");
        }
        for host in ["badexample.org", "lan", "nas", "11.0.0.1", "[fd00::1]:5000"] {
            let proxy = choose(host).unwrap().expect(host);
            assert_eq!(proxy.url, "http://proxy.lan:3128");
            assert_eq!(proxy.authorization.unwrap(), "Basic YW5uOnBAc3M=");
        }
        assert!(!format!("{proxies:?}").contains("p%40ss"));
    }
}
