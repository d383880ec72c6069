//! The file of a report: a line that names the format, and the sealed JSON.
//!
//! The key of the enrolment seals both versions. In version 2, it seals the site's public key, and
//! the JSON that the site's key pair has sealed first.

use crate::keys::{KEY_BYTES, Signer, SiteKey, decode_key};
use crate::{pairs, report_path};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skep_model::site::{Enrolment, KeyPair, Report, Site};
use skep_site_control::Member;

/// The largest file of a report, in bytes. A healthy site's has about 500.
pub const REPORT_BYTES_MAX: usize = 16 << 10;
/// The same, with the output of `doctor` or of commands.
pub const DIAGNOSIS_BYTES_MAX: usize = 128 << 10;
const START: &[u8] = b"skep-report-1\n";
const PAIR_START: &[u8] = b"skep-report-2\n";
/// The room for the start, a public key, two salts and two tags, in bytes.
const ENVELOPE_BYTES: usize = 144;
const DAMAGED: &str = "it is cut short, damaged, or not written by this site";

/// Returns the file of a site's report. Only the owner can read it if the site's order was sealed.
///
/// # Errors
/// A key is damaged, or the site lacks the key pair for such a report.
pub fn seal_own_report(site: &Site, pair: &KeyPair, mut report: Report) -> Result<Vec<u8>, String> {
    let enrolment = &site.enrolment;
    let Some(seal) = &site.order.seal else {
        report.public_key.clone_from(&pair.public);
        return seal_report(enrolment, report);
    };
    if pair.private.is_empty() {
        return Err("the site has not been able to store its new key".to_owned());
    }
    let path = report_path(&enrolment.name);
    let inner =
        pairs::agree(pair, &seal.owner_key, &enrolment.key)?.seal(&path, encode(report)?)?;
    let content = [&decode_key(&pair.public)?[..], &inner].concat();
    let sealed = SiteKey::parse(&enrolment.key)?.seal(&path, content)?;
    Ok([PAIR_START, &sealed].concat())
}

/// Returns a file of version 1.
///
/// # Errors
/// The site's key is damaged.
pub fn seal_report(site: &Enrolment, report: Report) -> Result<Vec<u8>, String> {
    let sealed = SiteKey::parse(&site.key)?.seal(&report_path(&site.name), encode(report)?)?;
    Ok([START, &sealed].concat())
}

/// Shortens a report that is too large. A site in trouble must not fall silent for that.
fn encode(mut report: Report) -> Result<Vec<u8>, String> {
    let has_output = report
        .commands
        .iter()
        .any(|result| !result.output.is_empty());
    let limit = if has_output || report.diagnosis.is_some() {
        DIAGNOSIS_BYTES_MAX
    } else {
        REPORT_BYTES_MAX
    };
    let mut content = serde_json::to_vec(&report).map_err(|error| error.to_string())?;
    while content.len() + ENVELOPE_BYTES > limit && halve_largest(&mut report) {
        content = serde_json::to_vec(&report).map_err(|error| error.to_string())?;
    }
    Ok(content)
}

/// Returns false if nothing is left to cut. The worst conditions come first, and so stay.
fn halve_largest(report: &mut Report) -> bool {
    let bytes_of = |json: serde_json::Result<Vec<u8>>| json.map_or(0, |json| json.len());
    let conditions = bytes_of(serde_json::to_vec(&report.conditions));
    let boards = bytes_of(serde_json::to_vec(&report.boards));
    let mut texts = vec![
        &mut report.problem,
        &mut report.deployment.message,
        &mut report.upgrade.message,
        &mut report.os.message,
    ];
    texts.extend(
        report
            .diagnosis
            .as_mut()
            .map(|diagnosis| &mut diagnosis.text),
    );
    texts.extend(report.commands.iter_mut().map(|result| &mut result.output));
    let longest = texts.into_iter().max_by_key(|text| text.len());
    if let Some(text) = longest.filter(|text| text.len() > conditions.max(boards)) {
        text.truncate(text.floor_char_boundary(text.len() / 2));
    } else if conditions > boards {
        report.conditions.truncate(report.conditions.len() / 2);
    } else if report.boards.iter().any(|board| board.os.is_some()) {
        let described = report.boards.iter().filter(|board| board.os.is_some());
        let kept = described.count() / 2;
        let described = report.boards.iter_mut().filter(|board| board.os.is_some());
        described.skip(kept).for_each(|board| board.os = None);
    } else if report.boards.is_empty() {
        return false;
    } else {
        report.boards.truncate(report.boards.len() / 2);
    }
    true
}

/// The content of a report's file, as far as the key of the enrolment opens it.
struct Envelope {
    /// Of version 2, only the public key.
    report: Report,
    /// What the writer's key pair has sealed. `None` in version 1.
    inner: Option<Vec<u8>>,
}

fn parse(json: &[u8]) -> Result<Report, String> {
    serde_json::from_slice(json).map_err(|error| error.to_string())
}

fn open_envelope(bytes: &[u8], path: &str, key: &str) -> Result<Envelope, String> {
    if bytes.len() > DIAGNOSIS_BYTES_MAX {
        return Err(format!("it has more than {DIAGNOSIS_BYTES_MAX} bytes"));
    }
    let of_pair = bytes.strip_prefix(PAIR_START);
    let sealed = of_pair
        .or(bytes.strip_prefix(START))
        .ok_or("it is no report")?;
    let content = SiteKey::parse(key)?.open(path, sealed).ok_or(DAMAGED)?;
    if of_pair.is_some() {
        let (public_key, inner) = content.split_at_checked(KEY_BYTES).ok_or(DAMAGED)?;
        return Ok(Envelope {
            report: Report {
                public_key: STANDARD.encode(public_key),
                ..Report::default()
            },
            inner: Some(inner.to_vec()),
        });
    }
    let report = Report {
        proven_in: 0,
        ..parse(&content)?
    };
    // No order could be sealed to such a key, and a rekey would fail for all sites.
    if !report.public_key.is_empty() {
        decode_key(&report.public_key)?;
    }
    Ok(Envelope {
        report,
        inner: None,
    })
}

/// Returns what any card of a site can read of a report. Of a sealed one, that is its public key.
///
/// # Errors
/// The file is not a report of this site.
pub fn open_report(bytes: &[u8], site: &str, key: &str) -> Result<Report, String> {
    let path = report_path(site);
    let envelope = open_envelope(bytes, &path, key);
    Ok(envelope
        .map_err(|reason| format!("{path} is refused: {reason}"))?
        .report)
}

impl Signer {
    /// Opens a report as the owner. [`Member::hear`] decides whether it is the site's own.
    ///
    /// # Errors
    /// The file is not a report of this site.
    pub fn open_report(&self, bytes: &[u8], site: &str, member: &Member) -> Result<Report, String> {
        let path = report_path(site);
        let opened = || {
            let Envelope { report, inner } = open_envelope(bytes, &path, &member.key)?;
            let Some(inner) = inner else {
                return Ok(report);
            };
            let key = pairs::agree(&self.pair, &report.public_key, &member.key)?;
            match key.open(&path, &inner) {
                Some(content) => Ok(Report {
                    public_key: report.public_key,
                    proven_in: self.generation,
                    ..parse(&content)?
                }),
                // A site that was restored from an old backup must be able to show its new key.
                None if member.pin.is_sealed() => Ok(report),
                None => Err("it is sealed to the key of an older or a newer roster".to_owned()),
            }
        };
        opened().map_err(|reason: String| format!("{path} is refused: {reason}"))
    }
}
