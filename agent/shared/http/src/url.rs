//! The parts of a URL.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use hyper::Uri;
use percent_encoding::percent_decode_str;

pub fn is_tls(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

/// Returns the host, without the brackets of an IPv6 address.
pub fn host(url: &Uri) -> &str {
    url.host().unwrap_or_default().trim_matches(['[', ']'])
}

pub(crate) fn port(url: &Uri) -> u16 {
    url.port_u16().unwrap_or(if is_tls(url) { 443 } else { 80 })
}

/// Returns `HOST[:PORT]` as written.
pub fn authority(url: &Uri) -> &str {
    url.authority().map_or("", |authority| authority.as_str())
}

/// Returns the scheme, host and port, which form the scope of a credential.
pub fn origin(url: &Uri) -> String {
    let scheme = url.scheme_str().unwrap_or_default();
    format!(
        "{scheme}://{}:{}",
        host(url).to_ascii_lowercase(),
        port(url)
    )
}

/// Converts a URL's `USER[:PASSWORD]` to the header value of basic authentication.
pub(crate) fn basic_authorization(userinfo: &str) -> String {
    let colon = if userinfo.contains(':') { "" } else { ":" };
    let pair: Vec<u8> = percent_decode_str(&format!("{userinfo}{colon}")).collect();
    format!("Basic {}", STANDARD.encode(pair))
}
