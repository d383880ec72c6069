//! An upgrade of the swarm's agents: the release, each node's progress, and what the leader and a
//! node say to each other about it.
//!
//! These types are JSON, in the cluster state and between nodes. Two versions always read them at
//! once, so a new field needs a default, and a new variant must wait until all nodes know it.

use crate::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// One archive of a release.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ReleaseArchive {
    /// The file's name, for messages.
    pub name: String,
    /// `arm64`, `armhf` or `amd64`.
    pub architecture: String,
    /// `sha256:…`.
    pub digest: String,
    /// Bytes.
    pub size: u64,
}

/// What the operator asked for: the body of `POST /skep/v1/upgrade`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpgradeSpec {
    /// At most one for each architecture.
    pub archives: Vec<ReleaseArchive>,
    /// The text of `SHA256SUMS`, or empty.
    pub checksums: String,
    /// The text of `SHA256SUMS.minisig`, or empty.
    pub signature: String,
    /// How long a new binary may be out of the swarm during its trial.
    pub timeout_seconds: u32,
    /// How long a new binary must work in the swarm to pass its trial.
    pub monitor_seconds: u32,
}

impl Default for UpgradeSpec {
    fn default() -> Self {
        Self {
            archives: Vec::new(),
            checksums: String::new(),
            signature: String::new(),
            timeout_seconds: 60,
            monitor_seconds: 15,
        }
    }
}

/// How far one node is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpgradeProgress {
    #[default]
    Waiting,
    /// It may fetch and verify its archive, but not restart.
    Fetching,
    /// It may restart with the new binary.
    Trying,
    Upgraded,
    /// It takes no part, for this reason.
    Skipped(String),
    /// It runs its previous binary, for this reason. This halts the rollout.
    Failed(String),
}

impl UpgradeProgress {
    /// Returns true if it is the node's turn.
    pub fn is_active(&self) -> bool {
        matches!(self, Self::Fetching | Self::Trying)
    }
}

/// The progress of the nodes that were members when the upgrade began.
pub type UpgradeNodes = BTreeMap<NodeId, UpgradeProgress>;

/// The swarm's latest upgrade, as the cluster state holds it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Upgrade {
    /// A node tries a release once for each ID, so a retry gets a new one.
    pub id: String,
    pub spec: UpgradeSpec,
    pub nodes: UpgradeNodes,
    pub is_cancelled: bool,
}

impl Upgrade {
    /// Returns true if some node has failed.
    pub fn is_halted(&self) -> bool {
        let mut all = self.nodes.values();
        all.any(|progress| matches!(progress, UpgradeProgress::Failed(_)))
    }

    /// Returns true if it is some node's turn.
    pub fn is_active(&self) -> bool {
        self.nodes.values().any(UpgradeProgress::is_active)
    }

    /// Returns true if no node will need the archives again.
    pub fn is_over(&self) -> bool {
        let is_waiting = self
            .nodes
            .values()
            .any(|it| *it == UpgradeProgress::Waiting);
        !self.is_active() && (self.is_cancelled || !(is_waiting || self.is_halted()))
    }
}

/// What the leader tells a node whose turn it is. The leader repeats it until the turn is over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpgradeOrder {
    /// See [`Upgrade::id`].
    pub id: String,
    pub spec: UpgradeSpec,
    /// Whether the node may restart once it has the binary.
    pub may_restart: bool,
}

/// A node's response to an [`UpgradeOrder`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpgradeReport {
    Fetching,
    /// The node has verified the binary, and waits for permission to restart.
    Ready,
    Trying,
    /// The node runs the release's binary, and its trial is over.
    Upgraded,
    /// The node cannot take part, for this reason.
    Unsupported(String),
    /// The node runs its previous binary, for this reason.
    Failed(String),
}
