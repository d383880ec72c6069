//! What workers may do to the swarm.

use crate::model::Cluster;
use serde::{Deserialize, Serialize};
use std::str::FromStr;

/// The swarm's label that holds its [`WorkerAccess`].
pub const WORKER_ACCESS_LABEL: &str = "skep.worker-access";

/// What a worker's API socket may do beyond its own node, least first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum WorkerAccess {
    /// Only what its own containers need.
    None,
    /// It may also list and inspect services, tasks, nodes and networks.
    Read,
    /// Everything that a manager's socket may do, except reading keys and tokens.
    #[default]
    Full,
}

impl WorkerAccess {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Read => "read",
            Self::Full => "full",
        }
    }
}

impl FromStr for WorkerAccess {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut all = [Self::Full, Self::Read, Self::None].into_iter();
        all.find(|access| access.as_str() == text)
            .ok_or_else(|| format!("invalid worker access {text:?}: use full, read or none"))
    }
}

impl Cluster {
    /// Returns what workers may do. A value that this version does not know
    /// allows nothing.
    pub fn worker_access(&self) -> WorkerAccess {
        let label = self.spec.labels.get(WORKER_ACCESS_LABEL);
        label.map_or(WorkerAccess::Full, |text| {
            text.parse().unwrap_or(WorkerAccess::None)
        })
    }
}
