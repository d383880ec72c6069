//! Translates a Docker container description into an OCI runtime spec. No I/O.
//!
//! Contains Docker's Linux defaults (capabilities, seccomp profile, masked and read-only paths,
//! devices, mounts). It also merges an image's configuration into a create request, resolves user
//! names from the image's own files, and translates a service's task into a create request.
//!
//! Invariants: the same inputs produce the same spec. A feature that this machine lacks, such as a
//! limit whose cgroup controller is missing, is omitted with a warning and never causes a failure.
//!
//! | Module | Role |
//! |---|---|
//! | [`task`], [`mod@merge`] | build the create request, in the agent |
//! | `inputs` | the create request with resolved paths, and the facts about the host |
//! | `spec` | assembles the spec from `process`, `mounts` and `resources`, in the shim |
//! | `user`, `capabilities` | resolve names to IDs and bit sets |
//! | [`seccomp`], `block_io`, `cgroup_update` | settings that the shim applies itself |
//!
//! The spec has the types of `oci_spec::runtime`, which libcontainer uses too. `Default` is not
//! empty for `Spec`, `Process`, `Linux`, `Root` and `LinuxCapabilities`: it describes a sample
//! container. This crate overwrites each such field, and the golden tests detect any that is left.

mod block_io;
mod capabilities;
mod cgroup_update;
mod inputs;
pub mod merge;
mod mounts;
mod process;
mod resources;
pub mod seccomp;
mod spec;
pub mod task;
mod user;

pub use block_io::{DiskLimit, disk_limits};
pub use capabilities::Capabilities;
pub use cgroup_update::cgroup_writes;
pub use inputs::{
    BindMount, DEFAULT_DEVICES, Device, HostFacts, KernelFeatures, Namespace, SpecInputs,
};
pub use merge::merge;
pub use mounts::{MASKED_PATHS, READONLY_PATHS};
pub use process::{
    DEFAULT_PATH, ExecConfig, exec_process, has_temporary_capabilities, program_name,
};
pub use spec::{LaunchPlan, check_security, runtime_spec};
pub use user::resolve as resolve_user;

#[cfg(test)]
mod tests;
