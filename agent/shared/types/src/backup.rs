//! What the routes for backups and restores exchange, beside the backup itself.

use serde::{Deserialize, Serialize};
use skep_control::engine::Contact;

/// `GET` returns the swarm's state, unencrypted.
pub const BACKUP_PATH: &str = "/skep/v1/swarm/backup";
/// `POST` takes that state as its body, and the JSON of `POST /swarm/init` as the parameter `init`.
pub const RESTORE_PATH: &str = "/skep/v1/swarm/restore";
/// `GET` returns a [`Position`].
pub const POSITION_PATH: &str = "/skep/v1/swarm/position";

/// Set on a backup if no leader confirmed that it has the latest changes.
pub const UNCONFIRMED_HEADER: &str = "skep-unconfirmed";

/// How far one node has followed its swarm.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Position {
    pub term: u64,
    pub index: u64,
    /// The node has the swarm's state.
    pub is_manager: bool,
    /// The leader that the node knows.
    pub leader: Option<Contact>,
}
