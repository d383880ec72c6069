//! What clients ask of the leader about replicated volumes, and its answers.

use super::RoundTotals;
use crate::*;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all_fields = "PascalCase")]
pub enum VolumeRequest {
    /// Changes nothing. Without a name, shows all volumes.
    Show {
        name: Option<String>,
    },
    /// Creates an empty volume on `node`, or adopts a local one.
    Create {
        name: String,
        node: NodeId,
        options: Labels,
        labels: Labels,
    },
    Move {
        name: String,
        node: String,
    },
    Promote {
        name: String,
        node: String,
        is_dry_run: bool,
    },
    Remove {
        name: String,
    },
    /// Accepts the loss of the writes that the volume's failovers have left behind.
    Dismiss {
        name: String,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeReply {
    /// As they are once the request is applied.
    pub volumes: Vec<VolumeStatus>,
    /// What a promotion loses or a dismissal accepts, and what else the user should know of it.
    pub consequences: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeStatus {
    pub name: String,
    pub epoch: u64,
    /// The primary is first.
    pub copies: Vec<CopyStatus>,
    /// Why no task can start with it.
    pub unavailable: Option<String>,
    /// A replica is newer than the primary, so the owner must promote one of the copies.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_primary_older: bool,
    pub moving_to: Option<NodeId>,
    pub move_error: Option<String>,
    /// Why it has fewer current copies than it should. The warnings say so too.
    pub shortfall: Option<String>,
    /// Why it would not fail over or move, although its copies may be current. The warnings say so
    /// too.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub risks: Vec<String>,
    /// Each says what is wrong and what to do.
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CopyStatus {
    #[serde(rename = "NodeID")]
    pub node_id: NodeId,
    pub hostname: String,
    /// `primary`, `replica`, or `unlisted` for a copy that the record does not name.
    pub role: String,
    pub state: CopyState,
    /// How long ago the primary last had exactly this content.
    pub lag_ms: Option<u64>,
    /// Bytes read and sent so far, in a round that takes long.
    pub progress: Option<(u64, u64)>,
    #[serde(flatten)]
    pub totals: RoundTotals,
    pub error: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyState {
    /// It is not complete yet.
    #[default]
    Preparing,
    Ready,
    Lagging,
    /// Its node is not reachable.
    Down,
    /// Its node has lost it, or has been removed.
    Lost,
}

impl VolumeStatus {
    /// Returns true if a node of the swarm has, or may have, a complete replica.
    pub fn has_replica(&self) -> bool {
        let mut replicas = self.copies.iter().skip(1);
        replicas.any(|copy| !matches!(copy.state, CopyState::Lost | CopyState::Preparing))
    }
}
