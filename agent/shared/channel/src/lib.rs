//! The files of a channel, as both a site and its owner read and write them. No I/O.
//!
//! ```text
//! orders/SITE           signed by the owner, and sealed with the site's key
//! blobs/DIGEST          bundles, deltas and release archives; an order names them
//! reports/SITE          sealed with the site's key
//! reports/SITE.doctor   the same, with the output of `doctor`
//! reports/SITE.run      the same, with the output of the last commands of `sites run`
//! roster/, cards/       what several owners share: see `revisions`
//! ```
//!
//! After a rekey, the site's own key pair seals them too: see `pairs`.
//!
//! Invariant: nothing in an order or a report is used before its whole file is authenticated.
//!
//! Errors are sentences for the user.

mod blob;
mod keys;
mod order;
mod pairs;
mod report;
mod revisions;
#[cfg(test)]
mod tests;

pub use blob::{blob_name, blob_path, digest_of, has_digest};
pub use keys::{Signer, backup_passphrase, backup_passphrases, new_site_key};
pub use order::{ORDER_BYTES_MAX, open_order, resembles_order};
pub use pairs::new_key_pair;
pub use report::{
    DIAGNOSIS_BYTES_MAX, REPORT_BYTES_MAX, open_report, seal_own_report, seal_report,
};
pub use revisions::{
    Files, Newest, REVISION_BYTES_MAX, ROSTER_DIR, Revisions, SharedKey, cards_path, key_id,
    open_cards, seal_cards,
};

use skep_images::bundle::PublicKey;
use skep_model::site::Enrolment;

pub const ORDERS_DIR: &str = "orders";
pub const BLOBS_DIR: &str = "blobs";
pub const REPORTS_DIR: &str = "reports";

pub fn order_path(site: &str) -> String {
    format!("{ORDERS_DIR}/{site}")
}

pub fn report_path(site: &str) -> String {
    format!("{REPORTS_DIR}/{site}")
}

/// No site's name has a dot.
pub fn diagnosis_path(site: &str) -> String {
    format!("{REPORTS_DIR}/{site}.doctor")
}

pub fn outputs_path(site: &str) -> String {
    format!("{REPORTS_DIR}/{site}.run")
}

/// Reads and checks the file that makes a swarm a site.
///
/// # Errors
/// The file is damaged, or of a later version.
pub fn parse_enrolment(text: &str) -> Result<Enrolment, String> {
    let checked = || {
        let enrolment: Enrolment = serde_json::from_str(text).map_err(|error| error.to_string())?;
        if enrolment.skep_site != 1 {
            return Err(format!("its format is {}, not 1", enrolment.skep_site));
        }
        skep_site_control::check_name(&enrolment.name)?;
        keys::SiteKey::parse(&enrolment.key)?;
        let recovery_key = enrolment.recovery_key.parse::<PublicKey>();
        recovery_key.map_err(|error| error.message)?;
        Ok(enrolment)
    };
    checked().map_err(|reason: String| {
        format!("it is not what \"skep sites add\" writes ({reason}): copy it again")
    })
}
