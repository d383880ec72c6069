//! What workers may do to the swarm.

use crate::{Cluster, ClusterSpec};
use serde::{Deserialize, Serialize};
use std::str::FromStr;

/// The swarm's label that holds its [`WorkerAccess`].
pub const WORKER_ACCESS_LABEL: &str = "skep.worker-access";

/// Ends each refusal that the worker access causes.
pub const WORKER_ACCESS_REMEDY: &str =
    "trust all workers with `skep swarm update --worker-access full` on a manager";

/// What a worker's API socket may do beyond its own node, least first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum WorkerAccess {
    /// Only what its own containers need.
    #[default]
    None,
    /// It may also list and inspect services, tasks, nodes and networks.
    Read,
    /// Everything that a manager's socket may do.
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

impl ClusterSpec {
    /// Stores the default, unless the owner has chosen. It must be stored, because a manager that
    /// runs 0.5.0 takes a missing label for `full`.
    pub fn set_default_worker_access(&mut self) {
        let label = self.labels.entry(WORKER_ACCESS_LABEL.to_owned());
        label.or_insert_with(|| WorkerAccess::default().as_str().to_owned());
    }
}

impl Cluster {
    /// Returns what workers may do. A value that this version does not know allows nothing. Only a
    /// fleet that 0.5.0 has founded lacks the label, until its leader has closed it.
    pub fn worker_access(&self) -> WorkerAccess {
        let label = self.spec.labels.get(WORKER_ACCESS_LABEL);
        label.map_or(WorkerAccess::Full, |text| {
            text.parse().unwrap_or(WorkerAccess::None)
        })
    }
}
