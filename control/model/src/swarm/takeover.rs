//! A *takeover*: the survivor of two managers leads alone, and its replicas become the primaries.

use crate::NodeId;
use serde::{Deserialize, Serialize};

/// What a takeover by one manager would do. That manager computes it without a leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Takeover {
    pub survivor: NodeId,
    pub hostname: String,
    /// The hostnames of the boards that must be off.
    pub lost_boards: Vec<String>,
    /// The fleet has no leader, so the survivor becomes its only manager.
    pub ends_quorum: bool,
    /// The replicated volumes whose primaries move to the survivor.
    pub volumes: Vec<String>,
    /// A sentence about each piece of data on the lost boards.
    pub consequences: Vec<String>,
}
