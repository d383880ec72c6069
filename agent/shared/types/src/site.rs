//! The routes by which a card, an admin or a USB stick reaches a site's leader.

use serde::{Deserialize, Serialize};
use skep_model::site::Blob;

/// `POST` takes the text of `site.json`, and `DELETE` ends the swarm's life as a site.
pub const SITE_PATH: &str = "/skep/v1/site";
/// Returns a [`SiteStatus`].
pub const STATUS_PATH: &str = "/skep/v1/site/status";
/// Takes the file of an order.
pub const ORDER_PATH: &str = "/skep/v1/site/order";
/// Takes the file that [`SiteStatus::missing`] names.
pub const BLOB_PATH: &str = "/skep/v1/site/blob";
/// Returns the file of a new report.
pub const REPORT_PATH: &str = "/skep/v1/site/report";

/// What a stick needs to know. Any worker may read it, so it has nothing of the order's content.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SiteStatus {
    /// Empty if the swarm is no site.
    pub name: String,
    /// Of the site's public key. Empty if it has none.
    pub fingerprint: String,
    /// A file that the order needs, and that the leader lacks.
    pub missing: Option<Blob>,
    /// A job is under way, and has no verdict yet.
    pub is_busy: bool,
    pub has_failed: bool,
    /// One line for each job.
    pub summary: Vec<String>,
}
