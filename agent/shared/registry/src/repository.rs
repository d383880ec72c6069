//! An authenticated session with one repository of a registry, for transferring manifests and
//! blobs. The caller must verify downloaded blobs against their digests.

use super::auth::{self, Login};
use super::cache::ManifestCache;
use super::client::{Client, UploadProgress};
use super::{Endpoint, location};
use hyper::{
    Method, StatusCode, Uri,
    header::{
        ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderName, LINK, LOCATION, RANGE, WWW_AUTHENTICATE,
    },
};
use serde::Deserialize;
use skep_http::{ContactState, HttpRequest, HttpResponse, UploadBody, url};
use skep_images::oci::config::null_as_default;
use skep_images::oci::digest::Digest;
use skep_images::oci::manifest::Descriptor;
use skep_images::{Error, Kind, Result};
use std::{
    collections::BTreeMap,
    io::{self, Read},
    rc::Rc,
    time::Duration,
};

/// Maximum number of redirects per request, as in Go.
pub(super) const REDIRECTS_MAX: usize = 10;
/// Longest `Retry-After` delay that a request waits for, up to `RETRIES_MAX` times.
const RETRY_WAIT_MAX: Duration = Duration::from_secs(5);
const RETRIES_MAX: usize = 2;
const RETRY_WAIT_UNSTATED: Duration = Duration::from_secs(1);
/// Maximum number of pages in a tag list. `TAG_BYTES_MAX` limits the total size of its tags.
const TAG_PAGES_MAX: usize = 2000;
const TAG_BYTES_MAX: usize = 4 << 20;
/// The header with a manifest's digest.
const CONTENT_DIGEST: &str = "docker-content-digest";
/// Maximum bytes of a non-JSON error body to include in the message.
const ERROR_BODY_BYTES_MAX: usize = 256;
/// The `Accept` header for OCI and Docker manifests and indexes.
const ACCEPT_MANIFESTS: &str = "application/vnd.oci.image.index.v1+json, \
     application/vnd.docker.distribution.manifest.list.v2+json, \
     application/vnd.oci.image.manifest.v1+json, \
     application/vnd.docker.distribution.manifest.v2+json";

pub(super) struct Session {
    /// `https://HOST[:PORT]`, and a mirror's path.
    pub(super) base_url: String,
    client: Rc<Client>,
    cache: ManifestCache,
    login: Option<Login>,
    /// The token scope, such as `repository:team/app:pull`.
    scope: String,
    /// The `Authorization` header for each origin that sent a challenge.
    authorizations: BTreeMap<String, String>,
    /// Origins that may receive the credentials: the registry and the target of its `/v2/`
    /// redirect. Blob storage is excluded.
    trusted_origins: Vec<String>,
}

impl Session {
    /// Detects whether the registry uses TLS, and authenticates.
    pub(super) fn open(
        client: Rc<Client>,
        cache: ManifestCache,
        endpoint: &Endpoint,
        scope: &str,
        login: Option<&Login>,
    ) -> Result<Self> {
        let mut session = Self {
            base_url: endpoint.base_url.clone(),
            client,
            cache,
            login: login.cloned(),
            scope: scope.to_owned(),
            authorizations: BTreeMap::new(),
            trusted_origins: Vec::new(),
        };
        let http_url = endpoint.base_url.replacen("https://", "http://", 1);
        let response = match session.ping() {
            Err(_)
                if endpoint.is_insecure
                    && http_url != session.base_url
                    && session.client.http.contact.get() != ContactState::Responded =>
            {
                // The registry may not support TLS at all.
                session.base_url = http_url;
                session.ping()?
            }
            response => response?,
        };
        match response.status() {
            StatusCode::UNAUTHORIZED => session.authorize(&response)?,
            status if status.is_success() => {}
            _ => {
                let url = response.url.to_string();
                return Err(session
                    .response_error(response)
                    .within(format_args!("Get {url:?}")));
            }
        }
        Ok(session)
    }

    /// Requests `/v2/` and records the origins that may receive the credentials.
    fn ping(&mut self) -> Result<HttpResponse> {
        let first = self.url("/v2/")?;
        let response = self.send(&Method::GET, first.clone(), &[], &[], false)?;
        self.trusted_origins = vec![url::origin(&first)];
        if url::is_tls(&response.url) || !url::is_tls(&first) {
            self.trusted_origins.push(url::origin(&response.url));
        }
        Ok(response)
    }

    fn authorize(&mut self, response: &HttpResponse) -> Result<()> {
        let origin = url::origin(&response.url);
        let login = self
            .login
            .as_ref()
            .filter(|_| self.trusted_origins.contains(&origin));
        let Some(header) = auth::authorization_for(response, login, &self.scope, &self.client)?
        else {
            let url = response.url.to_string();
            let message = format!("Get {url:?}: no basic auth credentials");
            return Err(Error::unauthorized(message));
        };
        self.authorizations.insert(origin, header);
        Ok(())
    }

    /// Returns the delay that the registry has set, and lets the session send requests again.
    pub(super) fn take_retry_after(&self) -> Option<Duration> {
        self.client.throttled.take().map(|(wait, _)| wait)
    }

    /// Checks that the registry accepts the credentials.
    pub(super) fn check_login(&mut self) -> Result<()> {
        let response = self.ping()?;
        match response.status() {
            status if status.is_success() => Ok(()),
            status => Err(Error::unauthorized(format!(
                "login attempt to {}/v2/ failed with status: {status}",
                self.base_url
            ))),
        }
    }

    /// Returns a manifest or index, by tag or digest.
    ///
    /// Docker Hub counts each GET against the pull allowance, but not a HEAD. So a
    /// HEAD finds the digest, and the content comes from `stored` or the cache if
    /// either has it.
    pub(super) fn get_manifest(
        &mut self,
        path: &str,
        reference: &str,
        stored: &dyn Fn(&Digest) -> Option<Vec<u8>>,
    ) -> Result<(Descriptor, Vec<u8>)> {
        let url = self.url(&format!("/v2/{path}/manifests/{reference}"))?;
        let accept = [(ACCEPT, ACCEPT_MANIFESTS.to_owned())];
        let head = self.send(&Method::HEAD, url.clone(), &accept, &[], true)?;
        if head.retry_after().is_some() {
            return Err(self.response_error(head));
        }
        // After any other failure, the GET reports the reason, or succeeds if the registry does not
        // support HEAD.
        let digest = reference
            .parse()
            .or_else(|_| head.header(CONTENT_DIGEST).parse());
        let cached = digest.ok().filter(|_| head.status().is_success());
        let cached = cached.and_then(|digest: Digest| {
            let text = stored(&digest).or_else(|| self.cache.get(&digest));
            text.filter(|text| Digest::of(text) == digest)
        });
        let (media_type, text) = match cached {
            Some(text) => (head.header(CONTENT_TYPE).to_owned(), text),
            None => {
                drop(head);
                let response = self.get(url, &accept)?;
                (
                    response.header(CONTENT_TYPE).to_owned(),
                    response.read_document().map_err(crate::http_error)?,
                )
            }
        };
        let digest = Digest::of(&text);
        if reference.contains(':') && reference != digest.to_string() {
            return Err(Error::invalid(format!(
                "manifest verification failed for digest {reference}: its content has the digest \
                 {digest}"
            )));
        }
        self.cache.put(digest, &text);
        Ok((
            Descriptor::new(&media_type, digest, text.len() as u64),
            text,
        ))
    }

    /// Returns the digest of a manifest or index. It reads the content only from a registry whose HEAD
    /// does not tell.
    pub(super) fn manifest_digest(&mut self, path: &str, reference: &str) -> Result<Digest> {
        let url = self.url(&format!("/v2/{path}/manifests/{reference}"))?;
        let accept = [(ACCEPT, ACCEPT_MANIFESTS.to_owned())];
        let head = self.send(&Method::HEAD, url.clone(), &accept, &[], true)?;
        let digest = match head.status() {
            // The response to a HEAD has no body that would name the reason.
            StatusCode::NOT_FOUND => {
                return Err(Error::not_found(format!(
                    "manifest unknown: {path} has no image {reference}"
                )));
            }
            StatusCode::METHOD_NOT_ALLOWED | StatusCode::NOT_IMPLEMENTED => None,
            _ => self.check_status(head)?.header(CONTENT_DIGEST).parse().ok(),
        };
        match digest {
            Some(digest) => Ok(digest),
            None => Ok(Digest::of(
                &self
                    .get(url, &accept)?
                    .read_document()
                    .map_err(crate::http_error)?,
            )),
        }
    }

    /// Lists the tags of a repository, following the `Link` to each next page.
    pub(super) fn list_tags(&mut self, path: &str) -> Result<Vec<String>> {
        let mut url = self.url(&format!("/v2/{path}/tags/list"))?;
        let mut tags = Vec::new();
        let mut bytes = 0;
        for _ in 0..TAG_PAGES_MAX {
            let response = self.get(url, &[])?;
            let links = response
                .header(LINK)
                .split('<')
                .filter_map(|link| link.split_once('>'));
            let next = links
                .into_iter()
                .find(|(_, params)| params.contains("next"));
            let next = next
                .map(|(target, _)| location::join(&response.url, target))
                .transpose()?;
            let page: TagList =
                serde_json::from_slice(&response.read_document().map_err(crate::http_error)?)
                    .map_err(|e| {
                        Error::internal(format!("invalid tag list from the registry: {e}"))
                    })?;
            bytes += page
                .tags
                .iter()
                .map(|tag| tag.len() + size_of::<String>())
                .sum::<usize>();
            tags.extend(page.tags);
            match next {
                None => return Ok(tags),
                Some(_) if bytes > TAG_BYTES_MAX => break,
                Some(next) => url = next,
            }
        }
        let message = format!("{path} has too many tags to list: pull them by name");
        Err(Error::invalid(message))
    }

    /// Requests a blob, starting at byte offset `offset`.
    pub(super) fn get_blob(
        &mut self,
        path: &str,
        digest: &Digest,
        offset: u64,
    ) -> Result<HttpResponse> {
        let url = self.url(&format!("/v2/{path}/blobs/{digest}"))?;
        let range = [(RANGE, format!("bytes={offset}-"))];
        let is_from_start = offset == 0;
        let mut response = self.get(url, if is_from_start { &[] } else { &range })?;
        if !is_from_start && response.status() != StatusCode::PARTIAL_CONTENT {
            // The registry ignored the range, so skip the bytes that are already stored.
            io::copy(&mut (&mut response).take(offset), &mut io::sink())?;
        }
        Ok(response)
    }

    pub(super) fn has_blob(&mut self, path: &str, digest: &Digest) -> Result<bool> {
        let url = self.url(&format!("/v2/{path}/blobs/{digest}"))?;
        let response = self.send(&Method::HEAD, url, &[], &[], true)?;
        match response.status() {
            StatusCode::NOT_FOUND => Ok(false),
            _ => self.check_status(response).map(|_| true),
        }
    }

    /// Uploads a blob. `on_progress` receives the number of bytes sent so far.
    pub(super) fn put_blob(
        &mut self,
        path: &str,
        digest: &Digest,
        body: UploadBody,
        on_progress: &mut UploadProgress<'_>,
    ) -> Result<()> {
        let url = self.url(&format!("/v2/{path}/blobs/uploads/"))?;
        let response = self.send(&Method::POST, url, &[], &[], true)?;
        if response.status() != StatusCode::ACCEPTED {
            return Err(self.response_error(response));
        }
        let location = location::join(&response.url, response.header(LOCATION))?;
        let separator = if location.query().is_some() { '&' } else { '?' };
        let url = location::parse(&format!("{location}{separator}digest={digest}"))?;
        let headers = [(CONTENT_TYPE, "application/octet-stream".to_owned())];
        let response = self.send_once(&Method::PUT, url, &headers, body, on_progress)?;
        self.check_status(response).map(drop)
    }

    /// Uploads a manifest or index under a tag or its digest.
    pub(super) fn put_manifest(
        &mut self,
        path: &str,
        reference: &str,
        text: Vec<u8>,
        kind: &str,
    ) -> Result<()> {
        let url = self.url(&format!("/v2/{path}/manifests/{reference}"))?;
        let kind = [(CONTENT_TYPE, kind.to_owned())];
        let response = self.send(&Method::PUT, url, &kind, &text, true)?;
        self.check_status(response).map(drop)
    }

    fn get(&mut self, url: Uri, headers: &[(HeaderName, String)]) -> Result<HttpResponse> {
        let response = self.send(&Method::GET, url, headers, &[], true)?;
        self.check_status(response)
    }

    /// Sends a request, follows its redirects, and waits out a short `Retry-After`.
    /// With `authorizes`, it answers one challenge of each origin.
    fn send(
        &mut self,
        method: &Method,
        mut url: Uri,
        headers: &[(HeaderName, String)],
        body: &[u8],
        authorizes: bool,
    ) -> Result<HttpResponse> {
        let first = url.to_string();
        let mut redirects = 0;
        let mut retries = 0;
        let mut challengers = Vec::new();
        let wait_max = RETRY_WAIT_MAX.min(self.client.http.timeout / 2);
        while redirects <= REDIRECTS_MAX {
            let body = UploadBody::from_bytes(body.to_vec());
            let response = self.send_once(method, url.clone(), headers, body, &mut |_| Ok(()))?;
            let origin = url::origin(&url);
            let is_challenge = response.status() == StatusCode::UNAUTHORIZED;
            // A limit for each second often names no delay.
            let is_limited = response.status() == StatusCode::TOO_MANY_REQUESTS;
            let wait = response.retry_after();
            let wait = wait.or(is_limited.then_some(RETRY_WAIT_UNSTATED));
            let wait = wait.filter(|wait| *wait <= wait_max);
            if is_challenge && authorizes && !challengers.contains(&origin) {
                challengers.push(origin);
                self.authorize(&response)?;
            } else if let Some(wait) = wait.filter(|_| retries < RETRIES_MAX) {
                retries += 1;
                std::thread::sleep(wait);
            } else if let Some(next) = location::redirect(&response)? {
                redirects += 1;
                url = next;
            } else {
                return Ok(response);
            }
        }
        let message = format!("{method} {first:?}: stopped after {REDIRECTS_MAX} redirects");
        Err(Error::internal(message))
    }

    fn send_once(
        &self,
        method: &Method,
        url: Uri,
        headers: &[(HeaderName, String)],
        body: UploadBody,
        on_progress: &mut UploadProgress<'_>,
    ) -> Result<HttpResponse> {
        let mut headers = headers.to_vec();
        let authorization = self.authorizations.get(&url::origin(&url));
        headers.extend(authorization.map(|value| (AUTHORIZATION, value.clone())));
        let method = method.clone();
        let request = HttpRequest {
            method,
            url,
            headers,
            body,
        };
        self.client.send(request, on_progress)
    }

    fn url(&self, path: &str) -> Result<Uri> {
        location::parse(&format!("{}{path}", self.base_url))
    }

    fn check_status(&self, response: HttpResponse) -> Result<HttpResponse> {
        if response.status().is_success() {
            Ok(response)
        } else {
            Err(self.response_error(response))
        }
    }

    fn response_error(&self, response: HttpResponse) -> Error {
        response_error(&self.client, response)
    }
}

#[derive(Deserialize)]
struct TagList {
    #[serde(deserialize_with = "null_as_default")]
    tags: Vec<String>,
}

/// A registry's JSON error body.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ErrorBody {
    errors: Vec<ErrorDetail>,
    /// Used by Docker's own token server.
    details: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ErrorDetail {
    code: String,
    message: String,
}

/// Turns a failed response into an error. After a `Retry-After`, the client sends no
/// further requests.
pub(super) fn response_error(client: &Client, response: HttpResponse) -> Error {
    let wait = response.retry_after();
    let mut error = parse_error(response);
    if let Some(wait) = wait {
        error.message += &format!(" (the registry sent Retry-After: {} s)", wait.as_secs());
        client.throttled.replace(Some((wait, error.clone())));
    }
    error
}

/// Formats a failed response as Docker does: `manifest unknown: …`.
fn parse_error(response: HttpResponse) -> Error {
    let status = response.status();
    // RFC 6750: authenticated but not authorized. The repository may also not exist.
    if response
        .header(WWW_AUTHENTICATE)
        .contains("insufficient_scope")
    {
        let message = "denied: requested access to the resource is denied";
        return Error::not_found(message);
    }
    let text = response.read_document().unwrap_or_default();
    let body: ErrorBody = serde_json::from_slice(&text).unwrap_or_default();
    let message = match (body.errors.first(), body.details.as_str()) {
        (Some(reason), _) => {
            let code = reason.code.to_ascii_lowercase().replace('_', " ");
            format!("{code}: {}", reason.message)
        }
        (None, "") if status == StatusCode::UNAUTHORIZED => {
            "unauthorized: authentication required".to_owned()
        }
        (None, "") if status == StatusCode::TOO_MANY_REQUESTS => {
            format!("toomanyrequests: {status}: wait, log in, or use a mirror")
        }
        (None, "") => {
            let excerpt = text.get(..ERROR_BODY_BYTES_MAX).unwrap_or(&text);
            let excerpt = String::from_utf8_lossy(excerpt);
            let excerpt = excerpt.trim();
            let colon = if excerpt.is_empty() { "" } else { ": " };
            format!("received unexpected HTTP status: {status}{colon}{excerpt}")
        }
        (None, details) => format!("unauthorized: {details}"),
    };
    let kind = match status {
        StatusCode::UNAUTHORIZED => Kind::Unauthorized,
        StatusCode::NOT_FOUND | StatusCode::FORBIDDEN => Kind::NotFound,
        _ => Kind::Internal,
    };
    Error { kind, message }
}
