//! Parts of URLs, and the resolution of `Location` headers.

use crate::error::{Error, Result};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use hyper::Uri;
use percent_encoding::percent_decode_str;

pub(super) fn parse(text: &str) -> Result<Uri> {
    text.parse().map_err(|e| {
        Error::internal(format!(
            "the registry returned the invalid URL {text:?}: {e}"
        ))
    })
}

pub(super) fn is_tls(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

/// Returns the host, without the brackets of an IPv6 address.
pub(super) fn host(url: &Uri) -> &str {
    url.host().unwrap_or_default().trim_matches(['[', ']'])
}

pub(super) fn port(url: &Uri) -> u16 {
    url.port_u16().unwrap_or(if is_tls(url) { 443 } else { 80 })
}

/// Returns `HOST[:PORT]` as written.
pub(super) fn authority(url: &Uri) -> &str {
    url.authority().map_or("", |authority| authority.as_str())
}

/// Returns the scheme, host and port, which form the scope of a credential.
pub(super) fn origin(url: &Uri) -> String {
    let scheme = url.scheme_str().unwrap_or_default();
    format!(
        "{scheme}://{}:{}",
        host(url).to_ascii_lowercase(),
        port(url)
    )
}

/// Converts a URL's `USER[:PASSWORD]` to the header value of basic authentication.
pub(super) fn basic_authorization(userinfo: &str) -> String {
    let colon = if userinfo.contains(':') { "" } else { ":" };
    let pair: Vec<u8> = percent_decode_str(&format!("{userinfo}{colon}")).collect();
    format!("Basic {}", STANDARD.encode(pair))
}

/// Resolves a reference against the URL that it came from (RFC 3986, section 5.2).
pub(super) fn join(base: &Uri, reference: &str) -> Result<Uri> {
    let scheme = base.scheme_str().unwrap_or("https");
    let root = format!("{scheme}://{}", authority(base));
    let first = reference.split(['/', '?']).next().unwrap_or_default();
    parse(&match reference.as_bytes() {
        _ if first.ends_with(':') => reference.to_owned(),
        [b'/', b'/', ..] => format!("{scheme}:{reference}"),
        [b'/', ..] => format!("{root}{reference}"),
        [b'?', ..] => format!("{root}{}{reference}", base.path()),
        _ => {
            let (directory, _) = base.path().rsplit_once('/').unwrap_or_default();
            format!("{root}{directory}/{reference}")
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_resolved() {
        let base = parse("https://a:1/b/c?d").unwrap();
        for (reference, joined) in [
            ("http://x/y", "http://x/y"),
            ("//x/y", "https://x/y"),
            ("/y?to=http://z", "https://a:1/y?to=http://z"),
            ("?last=2", "https://a:1/b/c?last=2"),
            ("y", "https://a:1/b/y"),
        ] {
            assert_eq!(join(&base, reference).unwrap(), joined);
        }
    }
}
