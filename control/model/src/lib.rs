//! The data model. Specs (desired state) and statuses (observed state) are separate types with
//! separate writers.
//!
//! Specs use the Docker Engine API's field names, so that one type serves the API (JSON), the Raft
//! log and the disk (postcard). Two rules follow:
//! - Do not use `skip_serializing_if` or `flatten`, because postcard is not self-describing.
//! - Add fields only at the end of a struct. In the log, a new field needs a new format version and
//!   an encoding that older versions cannot misread: see [`ContainerSpec`]'s privileges.
//!
//! Like all crates in `control`, this one does no I/O and reads no clock.
//!
//! Durations are in nanoseconds and sizes in bytes, as in the API.

pub mod calendar;
pub mod data_report;
pub mod data_terms;
pub mod error;
pub mod identity;
pub mod labels;
mod monitoring;
mod mounts;
pub mod random;
pub mod replication;
pub mod secrecy;
mod services;
mod short_list;
pub mod subnet;
mod swarm;
mod tasks;
mod values;

pub use monitoring::*;
pub use mounts::*;
pub use services::*;
pub use short_list::short_list;
pub use swarm::*;
pub use tasks::*;
pub use values::*;

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// User labels and options. Ordered, so that iteration is deterministic.
pub type Labels = BTreeMap<String, String>;

/// The log index of an object's last change. Every update includes the version that it read, and is
/// rejected if that is stale ("update out of sequence").
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "PascalCase", default)]
pub struct Version {
    pub index: u64,
}

/// Metadata of every replicated object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Meta {
    pub version: Version,
    pub created_at: WallTime,
    pub updated_at: WallTime,
}
