//! What a user asks for: services, the labels that extend them, their files, and stacks.

mod autoscale;
mod compose;
pub mod constraint;
mod container_options;
mod depend;
mod deployment;
mod device;
mod fence;
mod file;
mod hooks;
mod lasting;
pub mod origin;
pub mod project;
mod release_number;
pub mod revision_diff;
mod service;
pub mod stack;
mod stopped;
pub mod updates;
pub mod variables;

pub use autoscale::*;
pub use compose::*;
pub use container_options::*;
pub use depend::*;
pub use deployment::*;
pub use device::*;
pub use fence::*;
pub use file::*;
pub use hooks::*;
pub use lasting::TAKES_OVER_LABEL;
pub use lasting::{JOB_RUN_LABEL, LASTING_CONTAINERS_MAX, NEW_CONTAINER_LABEL, RESTART_UNIT};
pub use project::STOP_ORDER_LABEL;
pub use service::*;
pub use stopped::NODE_REMOVED_LABEL;
pub use stopped::RESTORING_LABEL;
pub use stopped::STOPPED_LABEL;
