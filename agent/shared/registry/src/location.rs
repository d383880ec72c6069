//! Parses the URLs that a registry returns, as in `Location` headers.

use hyper::Uri;
use hyper::header::LOCATION;
use skep_http::HttpResponse;
use skep_http::url::authority;
use skep_images::{Error, Result};

pub(super) fn parse(text: &str) -> Result<Uri> {
    text.parse().map_err(|e| {
        Error::internal(format!(
            "the registry returned the invalid URL {text:?}: {e}"
        ))
    })
}

/// Returns the redirect target, if the response is a redirect.
pub(super) fn redirect(response: &HttpResponse) -> Result<Option<Uri>> {
    let location = response.header(LOCATION);
    if location.is_empty() || !response.status().is_redirection() {
        return Ok(None);
    }
    join(&response.url, location).map(Some)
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
