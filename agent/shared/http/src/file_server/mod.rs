//! Reads and writes the files below one URL of a static server or a bucket.
//!
//! Invariants:
//! - The server is not trusted: each small file has a limit in bytes and in time.
//! - No error quotes the URL's user or password.
//! - A request that began on HTTPS never continues on HTTP.

mod bucket;
mod write;

use crate::client::{Client, HttpRequest, HttpResponse, UploadBody};
use crate::error::{Error, Result};
use crate::keep_alive::KeepAlive;
use crate::proxy::Proxies;
use crate::timeout::{timeout_after, timeout_error};
use crate::tls::{CERTS_DIR, TlsConfigs};
use crate::url;
use crate::webhook::Webhook;
use bucket::Bucket;
use hyper::header::{
    AUTHORIZATION, CACHE_CONTROL, CONTENT_LENGTH, CONTENT_RANGE, ETAG, HeaderName, IF_NONE_MATCH,
    LAST_MODIFIED, LOCATION, RANGE,
};
use hyper::{Method, StatusCode, Uri};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use smol::future::{FutureExt as _, block_on};
use std::cell::Cell;
use std::io::{self, Read};
use std::ops::ControlFlow;
use std::time::{Duration, Instant, SystemTime};

/// Timeout for the connection, the TLS handshake and the response's head, each.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for a whole request, and separately for a small file's body.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(60);
/// The most redirects that a download follows.
const REDIRECTS_MAX: usize = 3;
/// The pauses of [`FileServer::with_retries`]. They are few, because the server may be overloaded.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(3)];
/// The longest `Retry-After` that such a retry waits for. The caller waits for a longer one.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(10);
/// How long a bucket's error document may take to arrive.
const ERROR_TIMEOUT: Duration = Duration::from_secs(1);
/// With these, nginx and S3 turn away a request above their rate limit.
const RATE_LIMITED: [StatusCode; 2] = [
    StatusCode::TOO_MANY_REQUESTS,
    StatusCode::SERVICE_UNAVAILABLE,
];

pub struct FileServer {
    /// Without a final slash.
    base: String,
    authorization: Option<String>,
    bucket: Option<Bucket>,
    client: Client,
    retry_pauses: &'static [Duration],
    /// The `Retry-After` of the last response.
    retry_after: Cell<Option<Duration>>,
    last_status: Cell<Option<StatusCode>>,
    keeps_versions: Cell<bool>,
    lacks_bucket: Cell<bool>,
}

/// All of a request but its URL.
struct Request<'a> {
    method: Method,
    headers: &'a [(HeaderName, String)],
    /// Returns the body again for each try.
    body: &'a dyn Fn() -> io::Result<UploadBody>,
    /// Follows a large body, which has no limit in time.
    progress: Option<&'a dyn Fn(u64)>,
    /// It follows another request of the same call, and is therefore repeated by itself. If the
    /// caller repeated both, a rate limit would turn this one away each time.
    is_follow_up: bool,
}

impl Request<'_> {
    fn new(method: Method) -> Self {
        Self {
            method,
            headers: &[],
            body: &|| Ok(UploadBody::default()),
            progress: None,
            is_follow_up: false,
        }
    }
}

/// Why a file was not read or written. The texts name its URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileError {
    /// No response has arrived.
    Unreachable(String),
    NotFound(String),
    /// A proxy or a gateway does not reach the server, or the server is out of order.
    Unavailable(String),
    /// The server wants the request again later.
    Busy(String),
    /// The server wants a password, or another one.
    Unauthorized(String),
    /// The response is another error, too large or cut short.
    Refused(String),
}

pub struct SmallFile {
    pub bytes: Vec<u8>,
    /// Empty if the server gives none.
    pub etag: String,
    pub modified: Option<SystemTime>,
}

/// The rest of a large file.
pub struct Remainder {
    /// Where it begins. That is 0 if the server knows no ranges.
    pub offset: u64,
    /// The size of the whole file, if the server states it.
    pub file_size: Option<u64>,
    pub body: Box<dyn Read + Send>,
}

/// Returns the URL with its path in the form that a header allows, and that a bucket's server signs.
fn encode_path(url: &str, is_bucket: bool) -> String {
    const IN_BUCKET: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'.')
        .remove(b'_')
        .remove(b'~')
        .remove(b'/')
        .remove(b'%');
    let start = url
        .match_indices('/')
        .nth(2)
        .map_or(url.len(), |(start, _)| start);
    let encoded = if is_bucket {
        IN_BUCKET
    } else {
        &AsciiSet::EMPTY
    };
    format!(
        "{}{}",
        &url[..start],
        utf8_percent_encode(&url[start..], encoded)
    )
}

impl FileError {
    pub fn into_message(self) -> String {
        match self {
            Self::Unreachable(text)
            | Self::NotFound(text)
            | Self::Unavailable(text)
            | Self::Busy(text)
            | Self::Unauthorized(text)
            | Self::Refused(text) => text,
        }
    }
}

impl FileServer {
    /// With an empty `proxy`, the environment chooses one.
    ///
    /// # Errors
    /// The URL or the proxy is invalid.
    pub fn new(url: &str, proxy: &str) -> Result<Self> {
        let (bucket, plain_url) = Bucket::parse(url)?.unzip();
        let url = plain_url.as_deref().unwrap_or(url);
        let parsed = Webhook::parse(&encode_path(url, bucket.is_some()))?;
        if url.contains(['?', '#']) {
            return Err(Error::invalid(
                "invalid URL: it names a directory, and so has no ? or #. In a password, write them as %3F and %23",
            ));
        }
        let proxies = match proxy {
            "" => Proxies::from_environment(),
            _ => {
                Webhook::parse(proxy).map_err(|error| error.within("the proxy"))?;
                Proxies {
                    http: proxy.to_owned(),
                    https: proxy.to_owned(),
                    no_proxy: String::new(),
                }
            }
        };
        let trust = TlsConfigs::new(CERTS_DIR.into(), false).with_slow_clock();
        Ok(Self {
            base: parsed.url.to_string().trim_end_matches('/').to_owned(),
            authorization: parsed.authorization,
            client: Client::new(trust, proxies, STEP_TIMEOUT),
            bucket,
            retry_pauses: &[],
            retry_after: Cell::default(),
            last_status: Cell::default(),
            keeps_versions: Cell::default(),
            lacks_bucket: Cell::default(),
        })
    }

    /// Returns the URL without its credentials.
    pub fn location(&self) -> &str {
        &self.base
    }

    pub fn is_bucket(&self) -> bool {
        self.bucket.is_some()
    }

    /// Returns for how long the last response wants no further request.
    pub fn retry_after(&self) -> Option<Duration> {
        self.retry_after.get()
    }

    /// Returns the status of the response to the last request, if one has arrived.
    pub fn last_status(&self) -> Option<StatusCode> {
        self.last_status.get()
    }

    /// Returns true if a bucket has given a file a version, so that a deletion only hides it.
    pub fn keeps_versions(&self) -> bool {
        self.keeps_versions.get()
    }

    /// Returns true if the last error of a bucket's server was that it has no such bucket.
    pub fn lacks_bucket(&self) -> bool {
        self.lacks_bucket.get()
    }

    /// Repeats a request that a rate limit turns away. Otherwise one that always follows closely on
    /// another, as a site's report does on its poll, would never get through.
    #[must_use]
    pub fn with_retries(mut self) -> Self {
        self.retry_pauses = &RETRY_PAUSES;
        self
    }

    /// Sends many small requests over one connection.
    #[must_use]
    pub fn with_keep_alive(mut self) -> Self {
        self.client.keep_alive = Some(KeepAlive::default());
        self
    }

    /// Returns `None` if the file still has this `etag`. Blocks.
    ///
    /// # Errors
    /// Also if the file has more than `bytes_max`.
    pub fn get(
        &self,
        path: &str,
        etag: &str,
        bytes_max: usize,
    ) -> Result<Option<SmallFile>, FileError> {
        let mut headers = vec![(CACHE_CONTROL, "no-cache".to_owned())];
        headers.extend((!etag.is_empty()).then(|| (IF_NONE_MATCH, etag.to_owned())));
        let mut response = self.follow(Method::GET, path, &headers)?;
        let file = if response.status() == StatusCode::NOT_MODIFIED && !etag.is_empty() {
            Ok(None)
        } else {
            self.read_small(path, &mut response, bytes_max).map(Some)
        };
        self.client.finish(response);
        file
    }

    fn read_small(
        &self,
        path: &str,
        response: &mut HttpResponse,
        bytes_max: usize,
    ) -> Result<SmallFile, FileError> {
        self.check(path, response)?;
        let refusal =
            |reason: String| FileError::Refused(format!("{}/{path}: {reason}", self.base));
        let deadline = Instant::now() + TOTAL_TIMEOUT;
        let mut bytes = Vec::new();
        loop {
            let left = deadline.checked_duration_since(Instant::now());
            let left = left.ok_or_else(|| refusal(timeout_error().message))?;
            let frame = response.next_frame(left);
            let frame = frame.map_err(|error| refusal(format!("it is cut short: {error}")))?;
            let Some(frame) = frame else { break };
            if bytes.len() + frame.len() > bytes_max {
                return Err(refusal(format!("it has more than {bytes_max} bytes")));
            }
            bytes.extend(frame);
        }
        Ok(SmallFile {
            bytes,
            etag: response.header(ETAG).to_owned(),
            modified: httpdate::parse_http_date(response.header(LAST_MODIFIED)).ok(),
        })
    }

    /// Requests a file from `offset` on. Blocks.
    ///
    /// # Errors
    /// The server does not send the file.
    pub fn get_from(&self, path: &str, offset: u64) -> Result<Remainder, FileError> {
        self.get_range(path, offset, None)
    }

    /// Like [`Self::get_from`], but the server need not send what is at `end` and after it.
    ///
    /// # Errors
    /// The server does not send the file.
    pub fn get_range(
        &self,
        path: &str,
        offset: u64,
        end: Option<u64>,
    ) -> Result<Remainder, FileError> {
        let last = end
            .map(|end| end.saturating_sub(1).to_string())
            .unwrap_or_default();
        let range =
            (offset > 0 || end.is_some()).then(|| (RANGE, format!("bytes={offset}-{last}")));
        let mut response = self.follow(Method::GET, path, range.as_slice())?;
        if end.is_some() && response.status() == StatusCode::RANGE_NOT_SATISFIABLE {
            // The file ends before the range.
            return Ok(Remainder {
                offset,
                file_size: None,
                body: Box::new(io::empty()),
            });
        }
        self.check(path, &mut response)?;
        let mut remainder_offset = 0;
        let mut file_size = response.header(CONTENT_LENGTH).parse().ok();
        if response.status() == StatusCode::PARTIAL_CONTENT {
            let stated = response.header(CONTENT_RANGE);
            if !stated.starts_with(&format!("bytes {offset}-")) {
                let reason = format!("{}/{path}: the server sends another range", self.base);
                return Err(FileError::Refused(reason));
            }
            remainder_offset = offset;
            file_size = stated.rsplit('/').next().and_then(|size| size.parse().ok());
        }
        Ok(Remainder {
            offset: remainder_offset,
            file_size,
            body: Box::new(response),
        })
    }

    fn url(&self, path: &str) -> Result<Uri, FileError> {
        let url = format!("{}/{path}", self.base);
        let parsed = url.parse();
        parsed.map_err(|error| FileError::Refused(format!("{url}: {error}")))
    }

    fn is_own(&self, url: &Uri) -> bool {
        let base = self.base.parse();
        base.is_ok_and(|base| url::origin(&base) == url::origin(url))
    }

    fn unreachable(&self, path: &str, error: &Error) -> FileError {
        FileError::Unreachable(format!("{}/{path}: {error}", self.base))
    }

    /// Sends a request without a body, and follows the redirects with which a CDN may answer.
    fn follow(
        &self,
        method: Method,
        path: &str,
        headers: &[(HeaderName, String)],
    ) -> Result<HttpResponse, FileError> {
        let mut request = Request {
            headers,
            ..Request::new(method)
        };
        let mut url = self.url(path)?;
        let mut redirects = 0;
        loop {
            let response = self.send(&url, &request);
            let response = response.map_err(|error| self.unreachable(path, &error))?;
            let location = match response.header(LOCATION) {
                location if location.starts_with('/') => url::origin(&response.url) + location,
                location => location.to_owned(),
            };
            let may_follow = response.status().is_redirection() && redirects < REDIRECTS_MAX;
            let Some(next) = Webhook::parse(&location).ok().filter(|_| may_follow) else {
                return Ok(response);
            };
            if url::is_tls(&url) && !url::is_tls(&next.url) {
                return Err(FileError::Refused(format!(
                    "{}/{path}: the server redirects from HTTPS to {}: correct its redirect",
                    self.base,
                    next.origin()
                )));
            }
            url = next.url;
            redirects += 1;
            request.is_follow_up = true;
        }
    }

    fn send_to(&self, path: &str, request: &Request<'_>) -> Result<HttpResponse, FileError> {
        let response = self.send(&self.url(path)?, request);
        response.map_err(|error| self.unreachable(path, &error))
    }

    fn send(&self, url: &Uri, request: &Request<'_>) -> Result<HttpResponse> {
        let pauses = if request.is_follow_up {
            &RETRY_PAUSES
        } else {
            self.retry_pauses
        };
        for pause in pauses {
            let response = self.send_signed(url, request)?;
            let wanted = response.retry_after().unwrap_or_default();
            if !RATE_LIMITED.contains(&response.status()) || wanted > RETRY_AFTER_MAX {
                return Ok(response);
            }
            // The server may limit connections too.
            drop(response);
            std::thread::sleep(wanted.max(*pause));
        }
        self.send_signed(url, request)
    }

    /// The credentials are for this server alone, wherever that redirects to.
    fn send_signed(&self, url: &Uri, request: &Request<'_>) -> Result<HttpResponse> {
        if !self.is_own(url) {
            return self.send_once(url.clone(), request, None);
        }
        let Some(bucket) = &self.bucket else {
            return self.send_once(url.clone(), request, self.authorization.clone());
        };
        let send = || self.send_once(bucket.sign(&request.method, url)?, request, None);
        let response = send()?;
        if response.status().is_client_error() && bucket::correct_clock(&response) {
            drop(response);
            return send();
        }
        Ok(response)
    }

    fn send_once(
        &self,
        url: Uri,
        request: &Request<'_>,
        authorization: Option<String>,
    ) -> Result<HttpResponse> {
        let mut headers = request.headers.to_vec();
        headers.extend(authorization.map(|value| (AUTHORIZATION, value)));
        let http_request = HttpRequest {
            method: request.method.clone(),
            url,
            headers,
            body: (request.body)()?,
        };
        let mut on_progress = |sent| {
            if let Some(progress) = request.progress {
                progress(sent);
            }
            ControlFlow::Continue(())
        };
        self.retry_after.set(None);
        self.last_status.set(None);
        let exchange = self.client.exchange(http_request, &mut on_progress);
        let response = match request.progress {
            Some(_) => block_on(exchange)?,
            None => block_on(exchange.or(timeout_after(TOTAL_TIMEOUT)))?,
        };
        self.retry_after.set(response.retry_after());
        self.last_status.set(Some(response.status()));
        if !matches!(
            response.header(HeaderName::from_static("x-amz-version-id")),
            "" | "null"
        ) {
            self.keeps_versions.set(true);
        }
        Ok(response)
    }

    fn check(&self, path: &str, response: &mut HttpResponse) -> Result<(), FileError> {
        let status = response.status();
        let server = if self.is_own(&response.url) {
            "the server".to_owned()
        } else {
            format!("it redirects to {}, which", url::origin(&response.url))
        };
        let mut text = format!("{}/{path}: {server} answers {status}", self.base);
        if self.is_bucket()
            && !status.is_success()
            && let Ok(Some(body)) = response.next_frame(ERROR_TIMEOUT)
            && let Some(code) = bucket::error_code(&body)
        {
            self.lacks_bucket.set(code == "NoSuchBucket");
            text += &format!(" ({code})");
            text.extend(bucket::error_message(&body).map(|message| format!(": {message}")));
        }
        match status {
            _ if status.is_success() => Ok(()),
            StatusCode::NOT_FOUND => Err(FileError::NotFound(text)),
            StatusCode::UNAUTHORIZED => Err(FileError::Unauthorized(text)),
            StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS => {
                Err(FileError::Busy(text))
            }
            StatusCode::PROXY_AUTHENTICATION_REQUIRED => Err(FileError::Unavailable(text)),
            _ if status.is_server_error() => Err(FileError::Unavailable(text)),
            _ => Err(FileError::Refused(text)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_encoded_once() {
        for (url, location) in [
            (
                "https://ann:a+b@nas/Läden/a%20b+c",
                "https://nas/L%C3%A4den/a%20b+c",
            ),
            (
                "s3+https://key:a/b@nas/shop/a+b=c%20?region=home",
                "https://nas/shop/a%2Bb%3Dc%20",
            ),
        ] {
            assert_eq!(FileServer::new(url, "").unwrap().location(), location);
        }
    }
}
