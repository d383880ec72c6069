//! Calls a URL that a user has configured, with the host's CAs and proxies.
//!
//! Invariant: no error quotes more of the URL than its host, because the rest may be a secret.

use crate::client::{Client, HttpRequest, UploadBody};
use crate::error::{Error, Result};
use crate::proxy::Proxies;
use crate::timeout::timeout_after;
use crate::tls::{CERTS_DIR, TlsConfigs};
use crate::url;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE};
use hyper::{Method, Uri};
use smol::future::{FutureExt as _, block_on};
use std::ops::ControlFlow;
use std::time::Duration;

/// Maximum length of a URL, in bytes.
const URL_BYTES_MAX: usize = 4_096;

/// An HTTP or HTTPS URL. Its user and password are sent as basic authentication.
pub struct Webhook {
    url: Uri,
    authorization: Option<String>,
}

impl Webhook {
    /// # Errors
    /// The text is no such URL.
    pub fn parse(text: &str) -> Result<Self> {
        let parsed = || {
            let whole: Uri = text.parse().ok().filter(|_| text.len() <= URL_BYTES_MAX)?;
            let scheme = whole
                .scheme_str()
                .filter(|scheme| matches!(*scheme, "http" | "https"))?;
            let authority = url::authority(&whole);
            let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
            let url: Uri = format!("{scheme}://{host}{}", whole.path_and_query()?)
                .parse()
                .ok()?;
            let authorization = (!user.is_empty()).then(|| url::basic_authorization(user));
            let has_valid_port =
                url.host() == Some(host) || url.port_u16().is_some_and(|port| port > 0);
            (has_valid_port && !url::host(&url).is_empty()).then_some(Self { url, authorization })
        };
        parsed().ok_or_else(|| {
            Error::invalid(format!(
                "invalid URL: use http://HOST[:PORT]/PATH or https://HOST[:PORT]/PATH, without \
                 spaces and with at most {URL_BYTES_MAX} bytes"
            ))
        })
    }

    /// Returns the scheme, host and port.
    pub fn origin(&self) -> String {
        url::origin(&self.url)
    }

    /// Posts `json`, or without it sends a GET. Blocks.
    ///
    /// # Errors
    /// No 2xx status arrives within the timeout.
    pub fn call(&self, json: Option<String>, timeout: Duration) -> Result<()> {
        let content_type = json
            .as_ref()
            .map(|_| (CONTENT_TYPE, "application/json".to_owned()));
        let authorization = self
            .authorization
            .clone()
            .map(|value| (AUTHORIZATION, value));
        let request = HttpRequest {
            method: if json.is_some() {
                Method::POST
            } else {
                Method::GET
            },
            url: self.url.clone(),
            headers: content_type.into_iter().chain(authorization).collect(),
            body: json
                .map(|json| UploadBody::from_bytes(json.into_bytes()))
                .unwrap_or_default(),
        };
        let client = Client::new(
            TlsConfigs::new(CERTS_DIR.into(), false),
            Proxies::from_environment(),
            timeout,
        );
        let status = block_on(
            client
                .exchange(request, &mut |_| ControlFlow::Continue(()))
                .or(timeout_after(timeout)),
        )?
        .status();
        match status.is_success() {
            true => Ok(()),
            false => Err(Error::internal(format!("it answered {status}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_web_urls_are_accepted_and_their_secrets_are_not_shown() {
        let hook = Webhook::parse("https://ann:p%40ss@[fd00::1]:8443?token=1").unwrap();
        assert_eq!(hook.url, "https://[fd00::1]:8443/?token=1");
        assert_eq!(hook.authorization.as_deref(), Some("Basic YW5uOnBAc3M="));
        assert_eq!(
            Webhook::parse("http://a:b@nas/x").unwrap().origin(),
            "http://nas:80"
        );
        for text in [
            "nas/secret",
            "ftp://nas/secret",
            "http:///secret",
            "http://nas:99999/secret",
            "http://nas/secret\r\nA: b",
        ] {
            assert!(
                !Webhook::parse(text)
                    .err()
                    .expect(text)
                    .to_string()
                    .contains("secret")
            );
        }
    }
}
