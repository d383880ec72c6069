//! The data model. Specs (desired state) and statuses (observed state) are separate types with
//! separate writers.
//!
//! Specs use the Docker Engine API's field names, so that one type serves the API (JSON), the Raft
//! log and the disk (postcard). Two rules follow:
//! - Do not use `skip_serializing_if` or `flatten`, because postcard is not self-describing.
//! - Add fields only at the end of a struct. In the log, a new field needs a new format version and
//!   an encoding that older versions cannot misread: see [`ContainerSpec`]'s privileges.
//!
//! Durations are in nanoseconds and sizes in bytes, as in the API.

mod access;
#[doc(hidden)]
pub mod access_key;
#[doc(hidden)]
pub mod alerts;
mod assignment;
mod autoscale;
mod boolean;
mod cluster;
mod compose;
pub(crate) mod constraint;
mod container;
mod depend;
mod deployment;
mod device;
pub(crate) mod dirty_nodes;
mod event;
mod fence;
mod file;
#[doc(hidden)]
pub mod health;
mod host_path;
mod id;
mod image_tag;
mod lock;
mod network;
mod node;
mod observed;
mod project_mount;
#[doc(hidden)]
pub mod redaction;
#[doc(hidden)]
pub mod replication;
pub(crate) mod serde_bytes;
mod service;
mod signal;
#[doc(hidden)]
pub mod stack;
mod status_text;
mod storage;
mod task;
mod time;
mod upgrade;
mod volume;

#[doc(hidden)]
pub use crate::deprecated::model::*;
pub use access::*;
pub use assignment::*;
pub use autoscale::*;
pub(crate) use boolean::{label_bool, parse_bool};
pub use cluster::*;
pub use compose::*;
pub use container::*;
pub use depend::*;
pub use deployment::*;
pub use device::*;
pub use event::*;
pub use fence::*;
pub use file::*;
pub use host_path::*;
pub(crate) use id::base36;
pub use id::*;
pub use image_tag::*;
pub use lock::*;
pub use network::*;
pub use node::*;
pub use observed::*;
pub use project_mount::*;
pub use service::*;
pub use signal::*;
pub use status_text::*;
pub use storage::*;
pub use task::*;
pub use time::*;
pub use upgrade::*;
pub use volume::*;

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
