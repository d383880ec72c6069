//! An authenticated session with one repository of a registry, for transferring manifests and
//! blobs. The caller must verify downloaded blobs against their digests.

use super::{
    Endpoint,
    cache::ManifestCache,
    http::{Answer, Asked, Client, Contact, Sent, Upload},
    login::{self, Login},
    url,
};
use crate::{
    config::null_as_default,
    digest::Digest,
    error::{Error, Kind, Result},
    manifest::{Descriptor, OCI_INDEX, OCI_MANIFEST},
};
use hyper::{
    Method, StatusCode, Uri,
    header::{
        ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderName, LINK, LOCATION, RANGE, WWW_AUTHENTICATE,
    },
};
use serde::Deserialize;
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
/// Maximum number of pages in a tag list. `TAG_BYTES_MAX` limits the total size of its tags.
const TAG_PAGES_MAX: usize = 2000;
const TAG_BYTES_MAX: usize = 4 << 20;
/// The header with a manifest's digest.
const CONTENT_DIGEST: &str = "docker-content-digest";
/// Maximum bytes of a non-JSON error body to include in the message.
const REFUSAL_BYTES_MAX: usize = 256;
/// The `Accept` header for OCI and Docker manifests and indexes.
const DOCUMENTS: &str = "application/vnd.oci.image.index.v1+json, \
     application/vnd.docker.distribution.manifest.list.v2+json, \
     application/vnd.oci.image.manifest.v1+json, \
     application/vnd.docker.distribution.manifest.v2+json";

pub(super) struct Session {
    /// `https://HOST[:PORT]`, and a mirror's path.
    pub(super) base: String,
    client: Rc<Client>,
    cache: ManifestCache,
    login: Option<Login>,
    /// The token scope, such as `repository:team/app:pull`.
    scope: String,
    /// The `Authorization` header for each origin that sent a challenge.
    authorizations: BTreeMap<String, String>,
    /// Origins that may receive the credentials: the registry and the target of its `/v2/`
    /// redirect. Blob storage is excluded.
    own: Vec<String>,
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
            base: endpoint.base.clone(),
            client,
            cache,
            login: login.cloned(),
            scope: scope.to_owned(),
            authorizations: BTreeMap::new(),
            own: Vec::new(),
        };
        let plain = endpoint.base.replacen("https://", "http://", 1);
        let answer = match session.ping() {
            Err(_)
                if endpoint.is_insecure
                    && plain != session.base
                    && session.client.contact.get() != Contact::Answered =>
            {
                // The registry may not support TLS at all.
                session.base = plain;
                session.ping()?
            }
            answer => answer?,
        };
        match answer.status() {
            StatusCode::UNAUTHORIZED => session.authorize(&answer)?,
            status if status.is_success() => {}
            _ => {
                let url = answer.url.to_string();
                return Err(session.refusal(answer).within(format_args!("Get {url:?}")));
            }
        }
        Ok(session)
    }

    /// Requests `/v2/` and records the origins that may receive the credentials.
    fn ping(&mut self) -> Result<Answer> {
        let first = self.url("/v2/")?;
        let answer = self.follow(&Method::GET, first.clone(), &[], &[], false)?;
        self.own = vec![url::origin(&first)];
        if url::is_tls(&answer.url) || !url::is_tls(&first) {
            self.own.push(url::origin(&answer.url));
        }
        Ok(answer)
    }

    fn authorize(&mut self, refused: &Answer) -> Result<()> {
        let origin = url::origin(&refused.url);
        let login = self.login.as_ref().filter(|_| self.own.contains(&origin));
        let Some(header) = login::answer(refused, login, &self.scope, &self.client)? else {
            let url = refused.url.to_string();
            let message = format!("Get {url:?}: no basic auth credentials");
            return Err(Error::unauthorized(message));
        };
        self.authorizations.insert(origin, header);
        Ok(())
    }

    /// Checks that the registry accepts the credentials.
    pub(super) fn check(&mut self) -> Result<()> {
        let answer = self.ping()?;
        match answer.status() {
            status if status.is_success() => Ok(()),
            status => Err(Error::unauthorized(format!(
                "login attempt to {}/v2/ failed with status: {status}",
                self.base
            ))),
        }
    }

    /// Returns a manifest or index, by tag or digest.
    ///
    /// Docker Hub counts each GET against the pull allowance, but not a HEAD. So a
    /// HEAD finds the digest, and the content comes from `stored` or the cache if
    /// either has it.
    pub(super) fn manifest(
        &mut self,
        path: &str,
        which: &str,
        stored: &dyn Fn(&Digest) -> Option<Vec<u8>>,
    ) -> Result<(Descriptor, Vec<u8>)> {
        let url = self.url(&format!("/v2/{path}/manifests/{which}"))?;
        let accept = [(ACCEPT, DOCUMENTS.to_owned())];
        let head = self.follow(&Method::HEAD, url.clone(), &accept, &[], true)?;
        if head.retry_after().is_some() {
            return Err(self.refusal(head));
        }
        // After any other failure, the GET reports the reason, or succeeds if the registry does not
        // support HEAD.
        let digest = which
            .parse()
            .or_else(|_| head.header(CONTENT_DIGEST).parse());
        let known = digest.ok().filter(|_| head.status().is_success());
        let known = known.and_then(|digest: Digest| {
            let text = stored(&digest).or_else(|| self.cache.get(&digest));
            text.filter(|text| Digest::of(text) == digest)
        });
        let (kind, text) = match known {
            Some(text) => (head.header(CONTENT_TYPE).to_owned(), text),
            None => {
                drop(head);
                let answer = self.get(url, &accept)?;
                (answer.header(CONTENT_TYPE).to_owned(), answer.document()?)
            }
        };
        let digest = Digest::of(&text);
        if which.contains(':') && which != digest.to_string() {
            return Err(Error::invalid(format!(
                "manifest verification failed for digest {which}: its content has the digest \
                 {digest}"
            )));
        }
        self.cache.put(digest, &text);
        Ok((Descriptor::new(&kind, digest, text.len() as u64), text))
    }

    /// Lists the tags of a repository, following the `Link` to each next page.
    pub(super) fn tags(&mut self, path: &str) -> Result<Vec<String>> {
        let mut url = self.url(&format!("/v2/{path}/tags/list"))?;
        let (mut tags, mut bytes) = (Vec::new(), 0);
        for _ in 0..TAG_PAGES_MAX {
            let answer = self.get(url, &[])?;
            let links = answer
                .header(LINK)
                .split('<')
                .filter_map(|of| of.split_once('>'));
            let next = links.into_iter().find(|(_, about)| about.contains("next"));
            let next = next.map(|(to, _)| url::join(&answer.url, to)).transpose()?;
            let page: Tags = serde_json::from_slice(&answer.document()?)
                .map_err(|e| Error::internal(format!("invalid tag list from the registry: {e}")))?;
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

    /// Requests a blob, starting at byte offset `from`.
    pub(super) fn blob(&mut self, path: &str, digest: &Digest, from: u64) -> Result<Answer> {
        let url = self.url(&format!("/v2/{path}/blobs/{digest}"))?;
        let range = [(RANGE, format!("bytes={from}-"))];
        let is_whole = from == 0;
        let mut answer = self.get(url, if is_whole { &[] } else { &range })?;
        if !is_whole && answer.status() != StatusCode::PARTIAL_CONTENT {
            // The registry ignored the range, so skip the bytes that are already stored.
            io::copy(&mut (&mut answer).take(from), &mut io::sink())?;
        }
        Ok(answer)
    }

    pub(super) fn has_blob(&mut self, path: &str, digest: &Digest) -> Result<bool> {
        let url = self.url(&format!("/v2/{path}/blobs/{digest}"))?;
        let answer = self.follow(&Method::HEAD, url, &[], &[], true)?;
        match answer.status() {
            StatusCode::NOT_FOUND => Ok(false),
            _ => self.successful(answer).map(|_| true),
        }
    }

    /// Uploads a blob. `sent` receives the number of bytes sent so far.
    pub(super) fn put_blob(
        &mut self,
        path: &str,
        digest: &Digest,
        body: Upload,
        sent: &mut Sent<'_>,
    ) -> Result<()> {
        let url = self.url(&format!("/v2/{path}/blobs/uploads/"))?;
        let answer = self.follow(&Method::POST, url, &[], &[], true)?;
        if answer.status() != StatusCode::ACCEPTED {
            return Err(self.refusal(answer));
        }
        let place = url::join(&answer.url, answer.header(LOCATION))?;
        let mark = if place.query().is_some() { '&' } else { '?' };
        let url = url::parse(&format!("{place}{mark}digest={digest}"))?;
        let kind = [(CONTENT_TYPE, "application/octet-stream".to_owned())];
        let answer = self.once(&Method::PUT, url, &kind, body, sent)?;
        self.successful(answer).map(drop)
    }

    /// Uploads a manifest or index under a tag or its digest.
    pub(super) fn put_manifest(
        &mut self,
        path: &str,
        which: &str,
        text: Vec<u8>,
        kind: &str,
    ) -> Result<()> {
        let url = self.url(&format!("/v2/{path}/manifests/{which}"))?;
        let kind = [(CONTENT_TYPE, kind.to_owned())];
        let answer = self.follow(&Method::PUT, url, &kind, &text, true)?;
        self.successful(answer).map(drop)
    }

    fn get(&mut self, url: Uri, headers: &[(HeaderName, String)]) -> Result<Answer> {
        let answer = self.follow(&Method::GET, url, headers, &[], true)?;
        self.successful(answer)
    }

    /// Sends a request, follows its redirects, and waits out a short `Retry-After`.
    /// With `authorizes`, it answers one challenge of each origin.
    fn follow(
        &mut self,
        method: &Method,
        mut url: Uri,
        headers: &[(HeaderName, String)],
        body: &[u8],
        authorizes: bool,
    ) -> Result<Answer> {
        let first = url.to_string();
        let (mut redirects, mut retries, mut challengers) = (0, 0, Vec::new());
        let wait_max = RETRY_WAIT_MAX.min(self.client.timeout / 2);
        while redirects <= REDIRECTS_MAX {
            let body = Upload::bytes(body.to_vec());
            let answer = self.once(method, url.clone(), headers, body, &mut |_| Ok(()))?;
            let origin = url::origin(&url);
            let is_challenge = answer.status() == StatusCode::UNAUTHORIZED;
            let wait = answer.retry_after().filter(|wait| *wait <= wait_max);
            if is_challenge && authorizes && !challengers.contains(&origin) {
                challengers.push(origin);
                self.authorize(&answer)?;
            } else if let Some(wait) = wait.filter(|_| retries < RETRIES_MAX) {
                retries += 1;
                std::thread::sleep(wait);
            } else if let Some(next) = answer.redirect()? {
                redirects += 1;
                url = next;
            } else {
                return Ok(answer);
            }
        }
        let message = format!("{method} {first:?}: stopped after {REDIRECTS_MAX} redirects");
        Err(Error::internal(message))
    }

    fn once(
        &self,
        method: &Method,
        url: Uri,
        headers: &[(HeaderName, String)],
        body: Upload,
        sent: &mut Sent<'_>,
    ) -> Result<Answer> {
        let mut headers = headers.to_vec();
        let authorization = self.authorizations.get(&url::origin(&url));
        headers.extend(authorization.map(|value| (AUTHORIZATION, value.clone())));
        let method = method.clone();
        let asked = Asked {
            method,
            url,
            headers,
            body,
        };
        self.client.send(asked, sent)
    }

    fn url(&self, path: &str) -> Result<Uri> {
        url::parse(&format!("{}{path}", self.base))
    }

    fn successful(&self, answer: Answer) -> Result<Answer> {
        match answer.status().is_success() {
            true => Ok(answer),
            false => Err(self.refusal(answer)),
        }
    }

    fn refusal(&self, answer: Answer) -> Error {
        refusal(&self.client, answer)
    }
}

#[derive(Deserialize)]
struct Tags {
    #[serde(deserialize_with = "null_as_default")]
    tags: Vec<String>,
}

/// A registry's JSON error body.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Refusal {
    errors: Vec<Reason>,
    /// Used by Docker's own token server.
    details: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Reason {
    code: String,
    message: String,
}

/// Turns a failed response into an error. After a `Retry-After`, the client sends no
/// further requests.
pub(super) fn refusal(client: &Client, answer: Answer) -> Error {
    let wait = answer.retry_after();
    let mut error = error_of(answer);
    if let Some(wait) = wait {
        error.message += &format!(" (the registry sent Retry-After: {} s)", wait.as_secs());
        client.throttled.replace(Some((wait, error.clone())));
    }
    error
}

/// Formats a failed response as Docker does: `manifest unknown: …`.
fn error_of(answer: Answer) -> Error {
    let status = answer.status();
    // RFC 6750: authenticated but not authorized. The repository may also not exist.
    if answer
        .header(WWW_AUTHENTICATE)
        .contains("insufficient_scope")
    {
        let message = "denied: requested access to the resource is denied";
        return Error::not_found(message);
    }
    let text = answer.document().unwrap_or_default();
    let told: Refusal = serde_json::from_slice(&text).unwrap_or_default();
    let message = match (told.errors.first(), told.details.as_str()) {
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
            let shown = text.get(..REFUSAL_BYTES_MAX).unwrap_or(&text);
            let shown = String::from_utf8_lossy(shown);
            let shown = shown.trim();
            let colon = if shown.is_empty() { "" } else { ": " };
            format!("received unexpected HTTP status: {status}{colon}{shown}")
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

/// Returns the document's declared media type, or the OCI default for its kind if it declares none.
pub(super) fn document_type(said: &str, is_index: bool) -> &str {
    match (said, is_index) {
        ("", true) => OCI_INDEX,
        ("", false) => OCI_MANIFEST,
        (said, _) => said,
    }
}
