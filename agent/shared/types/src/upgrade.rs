//! The status of an upgrade of the swarm's agents: the response of `GET /skep/v1/upgrade`.

use serde::{Deserialize, Serialize};
use skep_model::{ReleaseArchive, UpgradeProgress};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpgradeStatus {
    pub state: UpgradeState,
    /// Why the upgrade is blocked.
    pub message: String,
    pub archives: Vec<ReleaseArchive>,
    pub nodes: Vec<NodeUpgrade>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UpgradeState {
    /// The swarm has never been upgraded this way.
    #[default]
    None,
    Running,
    Blocked,
    /// Only nodes that are down remain.
    AwaitingReturns,
    Halted,
    Cancelled,
    Complete,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeUpgrade {
    #[serde(rename = "ID")]
    pub id: String,
    pub hostname: String,
    pub progress: UpgradeProgress,
}
