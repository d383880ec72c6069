//! The routes that report on the swarm's copies of images, verify them, and gather them for a
//! backup.

use serde::{Deserialize, Serialize};

/// `GET` returns the leader's list of [`ImageCopies`].
pub const COPIES_PATH: &str = "/skep/v1/images/copies";
/// `POST` verifies the node's images. It returns `false` if that continues in the background.
pub const VERIFY_PATH: &str = "/skep/v1/images/verify";
/// `GET` returns this manager's list of [`ImageCopies`], in which only a leader names nodes. `POST`
/// takes one of them, fetches that image to this manager, and returns its digest.
pub const NEEDED_PATH: &str = "/skep/v1/swarm/backup/images";
/// `POST` takes a list of digests, and returns those images as an archive for `POST /images/load`.
pub const ARCHIVE_PATH: &str = "/skep/v1/swarm/backup/archive";

/// An image that the swarm needs for one architecture, and its confirmed copies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageCopies {
    pub image: String,
    pub architecture: String,
    /// One service that needs it.
    pub service: String,
    /// False if only a rollback needs it.
    pub is_current: bool,
    /// The hostnames of the nodes that keep it.
    pub nodes: Vec<String>,
    /// More copies may be on their way.
    pub is_pending: bool,
    /// Why a node could not take a copy.
    pub error: Option<String>,
}

impl ImageCopies {
    /// Names the image in a message.
    pub fn label(&self) -> String {
        let name = self.image.split('@').next().unwrap_or_default();
        let purpose = if self.is_current {
            ""
        } else {
            "a rollback of "
        };
        format!(
            "{name} ({}, for {purpose}service {})",
            self.architecture, self.service
        )
    }
}
