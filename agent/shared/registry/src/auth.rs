//! Registry authentication: parses the credentials that Docker clients send, and responds to a
//! registry's Basic or Bearer challenge.

use super::client::Client;
use super::repository::{REDIRECTS_MAX, response_error};
use super::{HUB_HOST, HUB_LOGIN_HOST, location};
use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE, URL_SAFE_NO_PAD},
};
use hyper::{
    Method,
    header::{AUTHORIZATION, CONTENT_TYPE, WWW_AUTHENTICATE},
};
use serde::{Deserialize, Serialize};
use skep_http::{HttpRequest, HttpResponse, UploadBody, url};
use skep_images::oci::reference::DEFAULT_DOMAIN;
use skep_images::{Error, Result};
use skep_units::percent_encode;
use std::fmt;

/// Maximum size of an `X-Registry-Auth` header. Identity tokens are a few kilobytes.
const HEADER_BYTES_MAX: usize = 64 << 10;
/// The OAuth client ID sent to token servers.
const OAUTH_CLIENT_ID: &str = "skep";

/// Registry credentials: a user name and password, or a token.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Login {
    pub username: String,
    pub password: String,
    /// Base64 of `NAME:PASSWORD`, the legacy form of both fields.
    pub auth: String,
    pub serveraddress: String,
    /// A refresh token, issued by a token server in place of a password and exchanged for access
    /// tokens.
    pub identitytoken: String,
    /// An access token that is sent to the registry as is.
    pub registrytoken: String,
}

/// Omits the secrets, to keep them out of logs.
impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Login({} at {})", self.username, self.serveraddress)
    }
}

impl Login {
    /// Parses an `X-Registry-Auth` header. Returns `None` if it contains no credentials.
    pub fn from_header(text: &str) -> Result<Option<Self>> {
        let invalid = |reason: &dyn fmt::Display| {
            Error::invalid(format!("invalid X-Registry-Auth header: {reason}"))
        };
        if text.len() > HEADER_BYTES_MAX {
            return Err(invalid(&format_args!("more than {HEADER_BYTES_MAX} bytes")));
        }
        // Some clients omit the padding, and some use standard instead of URL-safe base64.
        let text = text.trim_end_matches('=').replace('+', "-");
        let json = URL_SAFE_NO_PAD.decode(text.replace('/', "_"));
        let json = json.map_err(|e| invalid(&e))?;
        if json.iter().all(u8::is_ascii_whitespace) {
            return Ok(None);
        }
        let mut login: Self = serde_json::from_slice(&json).map_err(|e| invalid(&e))?;
        login.open();
        Ok((!login.is_empty()).then_some(login))
    }

    /// Encodes the credentials as an `X-Registry-Auth` header value.
    #[must_use]
    pub fn to_header(&self) -> String {
        let json = serde_json::to_vec(self).unwrap_or_default();
        URL_SAFE.encode(json)
    }

    /// Decodes `auth` into `username` and `password`.
    pub fn open(&mut self) {
        let pair = STANDARD.decode(&self.auth).ok();
        let pair = pair.and_then(|pair| String::from_utf8(pair).ok());
        if let Some((name, password)) = pair.as_deref().and_then(|pair| pair.split_once(':')) {
            // Strip legacy NUL padding.
            let password = password.trim_end_matches('\0');
            self.username = name.to_owned();
            self.password = password.to_owned();
            self.auth.clear();
        }
    }

    /// Returns the registry that the credentials are for, as written in image names. Empty if the
    /// client specified none.
    pub(super) fn registry(&self) -> &str {
        let address = self.serveraddress.as_str();
        let address = address.split_once("://").map_or(address, |(_, rest)| rest);
        match address.split('/').next().unwrap_or_default() {
            HUB_HOST | HUB_LOGIN_HOST => DEFAULT_DOMAIN,
            host => host,
        }
    }

    /// Returns true if the credentials may be sent to the registry with this
    /// [`skep_images::Reference::domain`]: they are for that registry or specify none.
    #[must_use]
    pub fn is_for(&self, domain: &str) -> bool {
        let registry = self.registry();
        registry.is_empty() || registry.eq_ignore_ascii_case(domain)
    }

    fn is_empty(&self) -> bool {
        let Self {
            username,
            identitytoken,
            registrytoken,
            ..
        } = self;
        username.is_empty() && identitytoken.is_empty() && registrytoken.is_empty()
    }

    fn basic_auth_header(&self) -> String {
        let pair = format!("{}:{}", self.username, self.password);
        format!("Basic {}", STANDARD.encode(pair))
    }
}

/// A parsed `WWW-Authenticate` challenge.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Challenge {
    is_bearer: bool,
    realm: String,
    service: String,
}

/// Parses `Bearer realm="…",service="…"` or `Basic realm="…"`.
fn parse_challenge(header: &str) -> Challenge {
    let (scheme, mut rest) = header.split_once(' ').unwrap_or((header, ""));
    let mut parsed = Challenge {
        is_bearer: scheme.eq_ignore_ascii_case("bearer"),
        ..Challenge::default()
    };
    while let Some((key, value)) = rest.split_once('=') {
        let value = value.trim_start();
        let (text, after) = match value.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"').unwrap_or((quoted, "")),
            None => value.split_once(',').unwrap_or((value, "")),
        };
        match key.trim_start_matches([',', ' ']).trim_end() {
            "realm" => text.clone_into(&mut parsed.realm),
            "service" => text.clone_into(&mut parsed.service),
            _ => {}
        }
        rest = after;
    }
    parsed
}

/// A token server's response.
#[derive(Deserialize)]
#[serde(default)]
#[derive(Default)]
struct TokenResponse {
    token: String,
    access_token: String,
}

/// Returns the `Authorization` header for a 401 response, fetching a token if necessary. Returns
/// `None` if the challenge is Basic and there are no credentials.
pub(super) fn authorization_for(
    response: &HttpResponse,
    login: Option<&Login>,
    scope: &str,
    client: &Client,
) -> Result<Option<String>> {
    if let Some(login) = login.filter(|login| !login.registrytoken.is_empty()) {
        return Ok(Some(format!("Bearer {}", login.registrytoken)));
    }
    let challenge = parse_challenge(response.header(WWW_AUTHENTICATE));
    if !challenge.is_bearer {
        return Ok(login.map(Login::basic_auth_header));
    }
    let token = fetch_token(&challenge, login, scope, client)?;
    Ok(Some(format!("Bearer {token}")))
}

fn fetch_token(
    challenge: &Challenge,
    login: Option<&Login>,
    scope: &str,
    client: &Client,
) -> Result<String> {
    let mut fields = vec![("service", challenge.service.as_str())];
    if !scope.is_empty() {
        fields.push(("scope", scope));
    }
    let refresh = login.filter(|login| !login.identitytoken.is_empty());
    let mut headers = Vec::new();
    let mut address = challenge.realm.clone();
    let (method, body) = match refresh {
        Some(login) => {
            fields.push(("grant_type", "refresh_token"));
            fields.push(("client_id", OAUTH_CLIENT_ID));
            fields.push(("refresh_token", login.identitytoken.as_str()));
            let kind = "application/x-www-form-urlencoded".to_owned();
            headers.push((CONTENT_TYPE, kind));
            (Method::POST, form_encode(&fields).into_bytes())
        }
        None => {
            if let Some(login) = login {
                fields.push(("account", login.username.as_str()));
                headers.push((AUTHORIZATION, login.basic_auth_header()));
            }
            address += if address.contains('?') { "&" } else { "?" };
            address += &form_encode(&fields);
            (Method::GET, Vec::new())
        }
    };
    let response = send_token_request(client, (method, &address), &headers, &body)?;
    let status = response.status();
    if !status.is_success() {
        return Err(response_error(client, response));
    }
    let parsed: TokenResponse =
        serde_json::from_slice(&response.read_document().map_err(crate::http_error)?)
            .map_err(|e| Error::internal(format!("invalid response from the token server: {e}")))?;
    match (parsed.token, parsed.access_token) {
        (token, _) if !token.is_empty() => Ok(token),
        (_, token) if !token.is_empty() => Ok(token),
        _ => Err(Error::unauthorized(format!(
            "authorization server did not include a token in the response ({status})"
        ))),
    }
}

/// Sends a token request, and follows redirects. Credentials stay on the realm's host,
/// and never go from TLS to plain HTTP.
fn send_token_request(
    client: &Client,
    (method, realm): (Method, &str),
    headers: &[(hyper::header::HeaderName, String)],
    body: &[u8],
) -> Result<HttpResponse> {
    let first = location::parse(realm)?;
    let mut target = first.clone();
    for _ in 0..=REDIRECTS_MAX {
        let is_trusted = url::host(&target).eq_ignore_ascii_case(url::host(&first))
            && (url::is_tls(&target) || !url::is_tls(&first));
        let request = HttpRequest {
            method: if is_trusted {
                method.clone()
            } else {
                Method::GET
            },
            url: target,
            headers: if is_trusted {
                headers.to_vec()
            } else {
                Vec::new()
            },
            body: UploadBody::from_bytes(if is_trusted {
                body.to_vec()
            } else {
                Vec::new()
            }),
        };
        let response = client.send(request, &mut |_| Ok(()))?;
        match location::redirect(&response)? {
            Some(next) => target = next,
            None => return Ok(response),
        }
    }
    let server = url::authority(&first);
    let message = format!("token server {server}: stopped after {REDIRECTS_MAX} redirects");
    Err(Error::internal(message))
}

/// URL-encodes fields for a query string or a form body.
fn form_encode(fields: &[(&str, &str)]) -> String {
    let pairs = fields
        .iter()
        .map(|(key, value)| format!("{key}={}", percent_encode(value)));
    pairs.collect::<Vec<_>>().join("&")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_bearer_and_basic_challenges() {
        let text = r#"Bearer realm="https://a.io/t?x=1,2",service="a.io",scope="x:y:pull,push""#;
        let read = parse_challenge(text);
        assert!(read.is_bearer && read.service == "a.io");
        assert_eq!(read.realm, "https://a.io/t?x=1,2");
        let basic = parse_challenge("basic realm=x, service=y");
        assert!(!basic.is_bearer && basic.realm == "x" && basic.service == "y");
        for garbage in ["", "Bearer", "Bearer =", "Bearer realm=\"", "é=\"é"] {
            parse_challenge(garbage);
        }
    }

    #[test]
    fn a_login_is_for_one_registry() {
        for (address, domain, is_for) in [
            ("https://index.docker.io/v1/", "docker.io", true),
            ("https://index.docker.io/v1/", "reg.lan:5000", false),
            ("reg.lan:5000", "reg.lan:5000", true),
            ("https://reg.lan:5000/v2/", "reg.lan:5000", true),
            ("reg.lan:5000", "reg.lan", false),
            ("reg.lan", "reg.lan.evil.example", false),
            ("", "reg.lan", true),
        ] {
            let login = Login {
                serveraddress: address.into(),
                ..Login::default()
            };
            assert_eq!(login.is_for(domain), is_for, "{address} {domain}");
        }
    }

    #[test]
    fn parses_registry_auth_headers_of_different_clients() {
        let login = Login {
            username: "ann".into(),
            password: "a?>b".into(),
            ..Login::default()
        };
        let header = login.to_header();
        assert_eq!(Login::from_header(&header).unwrap(), Some(login.clone()));
        let bare = header.trim_end_matches('=');
        assert_eq!(Login::from_header(bare).unwrap(), Some(login.clone()));
        // `{}`, which the Docker client sends without credentials, and docker-py's empty value.
        for empty in ["e30=", "e30", ""] {
            assert_eq!(Login::from_header(empty).unwrap(), None);
        }
        let old = format!(r#"{{"auth":"{}"}}"#, STANDARD.encode("ann:a?>b"));
        let old = URL_SAFE.encode(old);
        assert_eq!(Login::from_header(&old).unwrap(), Some(login));
        let error = Login::from_header("e30x").unwrap_err();
        assert!(error.message.starts_with("invalid X-Registry-Auth"));
    }
}
