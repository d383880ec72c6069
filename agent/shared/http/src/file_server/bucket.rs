//! Signs the requests to an S3 bucket, whose URL is `s3+https://KEY:SECRET@HOST/PATH`.
//!
//! Invariant: a signature has the server's time, because a board's clock may be in 1970.

use crate::client::HttpResponse;
use crate::error::{Error, Result};
use hyper::header::DATE;
use hyper::{Method, Uri};
use percent_encoding::percent_decode_str;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

const SCHEME_PREFIX: &str = "s3+";
const REGION_PARAMETER: &str = "?region=";
/// Servers without regions accept this one.
const DEFAULT_REGION: &str = "us-east-1";
/// How long a signed request may take to begin, in seconds.
const VALID_SECONDS: u64 = 900;
/// A smaller difference between the two clocks makes no signature invalid, in seconds.
const SKEW_SECONDS_MAX: u64 = 60;

/// What the last bucket's clock was ahead of this machine's, in seconds. It outlives each client,
/// so that a board with a wrong clock does not send every request twice.
static CLOCK_OFFSET: AtomicI64 = AtomicI64::new(0);

pub(super) struct Bucket {
    access_key: String,
    secret_key: String,
    region: String,
}

fn unix_seconds(time: SystemTime) -> i64 {
    let since_epoch = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    since_epoch.as_secs().cast_signed()
}

/// Returns the region in a host such as `s3.eu-west-1.amazonaws.com` or `s3.us-west-004.backblazeb2.com`.
fn region_in(host: &str) -> Option<&str> {
    let mut labels = host.split('.').skip_while(|label| *label != "s3").skip(1);
    let region = labels.next().filter(|label| label.contains('-'))?;
    // The provider's own name has two labels.
    (labels.count() >= 2).then_some(region)
}

impl Bucket {
    /// Returns the bucket and its plain URL, or `None` if the text names another kind of server.
    pub(super) fn parse(text: &str) -> Result<Option<(Self, String)>> {
        let Some(text) = text.strip_prefix(SCHEME_PREFIX) else {
            return Ok(None);
        };
        let parts = || {
            let (scheme, rest) = text.split_once("://")?;
            // A secret key may have a slash, which the user need not encode.
            let (credentials, location) = rest.rsplit_once('@')?;
            let (access_key, secret_key) = credentials.split_once(':')?;
            let decoded = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
            let (location, region) = match location.split_once(REGION_PARAMETER) {
                Some((location, region)) => (location, Some(region)),
                None => (location, region_in(location.split('/').next()?)),
            };
            let bucket = Self {
                access_key: decoded(access_key),
                secret_key: decoded(secret_key),
                region: region.unwrap_or(DEFAULT_REGION).to_owned(),
            };
            let is_whole = !access_key.is_empty() && !secret_key.is_empty();
            is_whole.then(|| (bucket, format!("{scheme}://{location}")))
        };
        parts().map(Some).ok_or_else(|| {
            Error::invalid(
                "invalid URL of a bucket: use s3+https://ACCESS_KEY:SECRET_KEY@HOST/BUCKET[?region=NAME]",
            )
        })
    }

    /// Returns the URL with a signature in its query.
    pub(super) fn sign(&self, method: &Method, url: &Uri) -> Result<Uri> {
        let invalid = |reason: String| Error::invalid(format!("cannot sign the request: {reason}"));
        let method = match *method {
            Method::GET => rusty_s3::Method::Get,
            Method::HEAD => rusty_s3::Method::Head,
            Method::PUT => rusty_s3::Method::Put,
            Method::DELETE => rusty_s3::Method::Delete,
            _ => return Err(invalid(format!("a bucket has no method {method}"))),
        };
        let seconds =
            unix_seconds(SystemTime::now()).saturating_add(CLOCK_OFFSET.load(Ordering::Relaxed));
        let time = jiff::Timestamp::from_second(seconds);
        let time = time.map_err(|error| invalid(error.to_string()))?;
        let plain = url::Url::parse(&url.to_string());
        let signed = rusty_s3::signing::sign(
            &time,
            method,
            plain.map_err(|error| invalid(error.to_string()))?,
            &self.access_key,
            &self.secret_key,
            None,
            &self.region,
            VALID_SECONDS,
            std::iter::empty(),
            std::iter::empty(),
        );
        let signed = signed.as_str().parse::<Uri>();
        signed.map_err(|error| invalid(error.to_string()))
    }
}

/// Takes the time of a bucket's response. Returns true if the request had another.
pub(super) fn correct_clock(response: &HttpResponse) -> bool {
    let Ok(stated) = httpdate::parse_http_date(response.header(DATE)) else {
        return false;
    };
    let offset = unix_seconds(stated) - unix_seconds(SystemTime::now());
    CLOCK_OFFSET
        .swap(offset, Ordering::Relaxed)
        .abs_diff(offset)
        > SKEW_SECONDS_MAX
}

/// Returns the code in a bucket's error document, such as `SignatureDoesNotMatch`.
pub(super) fn error_code(body: &[u8]) -> Option<&str> {
    const CODE_BYTES_MAX: usize = 64;
    let (_, rest) = std::str::from_utf8(body).ok()?.split_once("<Code>")?;
    let (code, _) = rest.split_once('<')?;
    let is_word = code.bytes().all(|letter| letter.is_ascii_alphanumeric());
    (is_word && code.len() <= CODE_BYTES_MAX).then_some(code)
}

/// Returns the explanation in a bucket's error document. The server is not trusted, so it has only printable ASCII.
pub(super) fn error_message(body: &[u8]) -> Option<String> {
    const MESSAGE_BYTES_MAX: usize = 200;
    let (_, rest) = std::str::from_utf8(body).ok()?.split_once("<Message>")?;
    let (message, _) = rest.split_once('<')?;
    let printable = message.chars().filter(|letter| matches!(letter, ' '..='~'));
    Some(printable.take(MESSAGE_BYTES_MAX).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_gives_the_keys_and_the_region() {
        for (location, region) in [
            ("shops.s3.eu-west-1.amazonaws.com", "eu-west-1"),
            ("s3.us-west-004.backblazeb2.com/shops", "us-west-004"),
            ("s3.my-company.example/shops", "us-east-1"),
            ("nas:8333/shops?region=home", "home"),
        ] {
            let text = format!("s3+https://KEY:a/b+c%40@{location}");
            let (bucket, url) = Bucket::parse(&text).unwrap().unwrap();
            assert_eq!(bucket.secret_key, "a/b+c@");
            assert_eq!(bucket.region, region);
            assert!(!url.contains(['@', '?']), "{url}");
        }
        for text in ["s3+https://nas/shops", "s3+https://KEY:@nas/shops"] {
            assert!(Bucket::parse(text).is_err(), "{text}");
        }
    }
}
