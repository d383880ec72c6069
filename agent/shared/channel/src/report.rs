//! The file of a report: a line that names the format, and the sealed JSON.

use crate::keys::SiteKey;
use crate::report_path;
use skep_control::model::site::{Enrolment, Report};

/// The largest file of a report, in bytes. A healthy site's has about 500.
pub const REPORT_BYTES_MAX: usize = 16 << 10;
/// The same, with the output of `doctor` or of commands.
pub const DIAGNOSIS_BYTES_MAX: usize = 128 << 10;
const START: &[u8] = b"skep-report-1\n";
/// The room for the start, the salt and the tag, in bytes.
const ENVELOPE_BYTES: usize = 64;

/// Shortens a report that is too large. A site in trouble must not fall silent for that.
///
/// # Errors
/// The site's key is damaged.
pub fn seal_report(site: &Enrolment, mut report: Report) -> Result<Vec<u8>, String> {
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
    let sealed = SiteKey::parse(&site.key)?.seal(&report_path(&site.name), content)?;
    Ok([START, &sealed].concat())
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

/// # Errors
/// The file is not a report of this site.
pub fn open_report(bytes: &[u8], site: &str, key: &str) -> Result<Report, String> {
    let path = report_path(site);
    let opened = || {
        if bytes.len() > DIAGNOSIS_BYTES_MAX {
            return Err(format!("it has more than {DIAGNOSIS_BYTES_MAX} bytes"));
        }
        let sealed = bytes.strip_prefix(START).ok_or("it is no report")?;
        let content = SiteKey::parse(key)?.open(&path, sealed);
        let content = content.ok_or("it is cut short, damaged, or not written by this site")?;
        serde_json::from_slice(&content).map_err(|error| error.to_string())
    };
    opened().map_err(|reason: String| format!("{path} is refused: {reason}"))
}
