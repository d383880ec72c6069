//! Calls a URL that a user has configured, with the host's CAs and proxies.
//!
//! Invariant: no error quotes more of the URL than its host, because the rest may be a secret.

use crate::client::{Client, HttpRequest, HttpResponse, UploadBody};
use crate::error::{Error, Result};
use crate::proxy::Proxies;
use crate::timeout::timeout_after;
use crate::tls::{CERTS_DIR, TlsConfigs};
use crate::url;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderName};
use hyper::{Method, StatusCode, Uri};
use smol::future::{FutureExt as _, block_on};
use std::ops::ControlFlow;
use std::time::Duration;

/// Maximum length of a URL, in bytes.
const URL_BYTES_MAX: usize = 4_096;
/// How much of a refusal's body is shown, in bytes, and how long that may take to arrive.
const REASON_BYTES_MAX: usize = 200;
const REASON_TIMEOUT: Duration = Duration::from_secs(1);
/// A shorter part of a URL is a word such as `api`, and no token.
const SECRET_BYTES_MIN: usize = 6;

/// What a server has made of a request. The texts have its status and its own words.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    Accepted,
    /// The same request would fail again.
    Refused(String),
    /// The server takes no request now.
    Busy(String),
}

/// An HTTP or HTTPS URL. Its user and password are sent as basic authentication.
pub struct Webhook {
    pub(crate) url: Uri,
    pub(crate) authorization: Option<String>,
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
        let method = json.as_ref().map_or(Method::GET, |_| Method::POST);
        let response = self.send(method, Vec::new(), json, timeout)?;
        match self.verdict(response) {
            Verdict::Accepted => Ok(()),
            Verdict::Refused(reason) | Verdict::Busy(reason) => Err(Error::internal(reason)),
        }
    }

    /// Posts JSON whose field `text` is the message for people. Blocks.
    ///
    /// # Errors
    /// No response arrives within the timeout.
    pub fn post_alert(&self, json: String, timeout: Duration) -> Result<Verdict> {
        // ntfy shows the raw JSON unless it is given a template. Its headers would win over one that
        // the URL names, and other servers ignore them.
        let mut parameters = self.url.query().unwrap_or_default().split('&');
        let has_template = parameters.any(|pair| {
            let name = pair.split('=').next().unwrap_or_default();
            ["template", "tpl", "x-template"].contains(&name)
        });
        let headers = [("x-template", "yes"), ("x-message", "{{.text}}")]
            .into_iter()
            .filter(|_| !has_template)
            .map(|(name, value)| (HeaderName::from_static(name), value.to_owned()));
        let response = self.send(Method::POST, headers.collect(), Some(json), timeout)?;
        Ok(self.verdict(response))
    }

    /// Returns true if the URL's server answers at all. It requests nothing secret. Blocks.
    pub fn probe(&self, timeout: Duration) -> bool {
        let server = Self::parse(&format!("{}/", self.origin()));
        server.is_ok_and(|server| server.send(Method::HEAD, Vec::new(), None, timeout).is_ok())
    }

    fn send(
        &self,
        method: Method,
        mut headers: Vec<(HeaderName, String)>,
        json: Option<String>,
        timeout: Duration,
    ) -> Result<HttpResponse> {
        if json.is_some() {
            headers.push((CONTENT_TYPE, "application/json".to_owned()));
        }
        if let Some(authorization) = &self.authorization {
            headers.push((AUTHORIZATION, authorization.clone()));
        }
        let request = HttpRequest {
            method,
            url: self.url.clone(),
            headers,
            body: json
                .map(|json| UploadBody::from_bytes(json.into_bytes()))
                .unwrap_or_default(),
        };
        let client = Client::new(
            TlsConfigs::new(CERTS_DIR.into(), false),
            Proxies::from_environment(),
            timeout,
        );
        block_on(
            client
                .exchange(request, &mut |_| ControlFlow::Continue(()))
                .or(timeout_after(timeout)),
        )
    }

    fn verdict(&self, mut response: HttpResponse) -> Verdict {
        let status = response.status();
        if status.is_success() {
            return Verdict::Accepted;
        }
        let start = response.next_frame(REASON_TIMEOUT).ok().flatten();
        let reason = match self.quote(&start.unwrap_or_default()) {
            body if body.is_empty() => format!("it answered {status}"),
            body => format!("it answered {status}: {body}"),
        };
        let is_passing = [StatusCode::REQUEST_TIMEOUT, StatusCode::TOO_MANY_REQUESTS];
        if status.is_server_error() || is_passing.contains(&status) {
            Verdict::Busy(reason)
        } else {
            Verdict::Refused(reason)
        }
    }

    /// Returns the start of a response's body as one line. An error page may repeat the URL.
    fn quote(&self, body: &[u8]) -> String {
        let text = String::from_utf8_lossy(body).replace(char::is_control, " ");
        let mut text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        let secret = self.url.path_and_query().map_or("", |path| path.as_str());
        let parts = secret.split(['/', '?', '&', '=', ':']);
        for part in parts.filter(|part| part.len() >= SECRET_BYTES_MIN) {
            text = text.replace(part, "…");
        }
        text.truncate(text.floor_char_boundary(REASON_BYTES_MAX));
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_one_short_line_without_the_url() {
        let hook = Webhook::parse("https://chat/api/bot12:s3cret-token?chat_id=7").unwrap();
        let page = format!(
            "Cannot POST\r\n/api/bot12:s3cret-token \x1b[2J{}",
            "é".repeat(500)
        );
        let quoted = hook.quote(page.as_bytes());
        assert!(
            quoted.starts_with("Cannot POST /api/bot12:… [2Jé"),
            "{quoted}"
        );
        assert!(quoted.len() <= REASON_BYTES_MAX);
    }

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
