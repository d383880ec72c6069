//! Translates a Docker container description into an OCI runtime spec. No I/O.
//!
//! Contains Docker's Linux defaults (capabilities, seccomp profile, masked and read-only paths,
//! devices, mounts). It also merges an image's configuration into a create request, resolves user
//! names from the image's own files, and translates a service's task into a create request.
//!
//! Invariants: the same inputs produce the same spec. A feature that this machine lacks, such as a
//! limit whose cgroup controller is missing, is omitted with a warning and never causes a failure.
//!
//! The spec is built as JSON, the form that the specification defines and libcontainer reads.

mod capabilities;
mod disks;
mod live;
mod merge;
mod mounts;
mod process;
mod resources;
pub(crate) mod seccomp;
mod spec;
pub(crate) mod task;
pub(crate) mod user;

pub(crate) use capabilities::Capabilities;
pub(crate) use disks::{DiskLimit, disk_limits};
pub(crate) use live::cgroup_writes;
pub(crate) use merge::merge;
pub(crate) use mounts::{MASKED_PATHS, READONLY_PATHS};
pub(crate) use process::{ExecConfig, exec_process};
pub(crate) use spec::{check_security, runtime_spec};

use serde::{Deserialize, Serialize};
use skep_control::model::ContainerCreate;
use std::path::{Path, PathBuf};

/// A host directory or file that is mounted into the container: a bind, the directory of a named or
/// anonymous volume, or a file that the agent generates (/etc/hosts, /etc/hostname,
/// /etc/resolv.conf, secrets, configs).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BindMount {
    pub(crate) source: PathBuf,
    /// If not empty, only this part of the volume is mounted. The shim resolves it below `source`.
    pub(crate) subpath: PathBuf,
    /// The absolute path in the container.
    pub(crate) target: PathBuf,
    pub(crate) read_only: bool,
    /// Empty means `rprivate`, as in Docker.
    pub(crate) propagation: String,
    pub(crate) non_recursive: bool,
}

/// Devices that every container has, below `/dev`.
pub(crate) const DEFAULT_DEVICES: [&str; 6] = ["null", "zero", "full", "random", "urandom", "tty"];

impl SpecInputs {
    /// Returns whether the mounts below a bind's source are read-only too. That is
    /// the default for a read-only bind, as in Docker.
    pub(crate) fn is_recursive_read_only(&self, bind: &BindMount) -> bool {
        let mut mounts = self.create.host.mounts.iter();
        let mount = mounts.find(|mount| Path::new(&mount.target) == bind.target);
        let options = mount.and_then(|mount| mount.bind_options.as_ref());
        bind.read_only && !options.is_some_and(|options| options.read_only_non_recursive)
    }

    /// Returns the targets of the user's other mounts that lie below this bind.
    pub(crate) fn nested_targets<'a>(
        &'a self,
        bind: &'a BindMount,
    ) -> impl Iterator<Item = &'a Path> {
        let host = &self.create.host;
        let tmpfs = host.mounts.iter().filter(|entry| entry.kind == "tmpfs");
        let tmpfs = tmpfs.map(|entry| &entry.target).chain(host.tmpfs.keys());
        let binds = self.mounts.iter().map(|entry| entry.target.as_path());
        let all = binds.chain(tmpfs.map(Path::new));
        all.filter(|target| target.starts_with(&bind.target) && *target != bind.target)
    }
}

impl BindMount {
    /// Returns whether the target is `/dev` or a default device. The runtime creates those itself
    /// and fails if they exist. Such a mount is therefore left out of the spec, and the shim mounts
    /// it afterwards.
    pub(crate) fn shadows_default_device(&self) -> bool {
        let Ok(below) = self.target.strip_prefix("/dev") else {
            return false;
        };
        let mut defaults = DEFAULT_DEVICES.iter().chain(&[""]);
        defaults.any(|name| below.as_os_str() == *name)
    }

    /// Returns whether mounts that the container makes below it should propagate to the host.
    pub(crate) fn is_shared(&self) -> bool {
        matches!(self.propagation.as_str(), "shared" | "rshared")
    }
}

/// A namespace of the container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Namespace {
    /// A new namespace.
    #[default]
    Private,
    /// The host's namespace.
    Host,
    /// An existing namespace to join: another container's `/proc/PID/ns/…`, or RUN/netns/ID.
    Path(PathBuf),
}

/// The inputs of the runtime spec, as resolved by the agent.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct SpecInputs {
    /// The container ID: 64 hexadecimal characters.
    pub(crate) id: String,
    /// The create request, with the image's configuration merged in ([`merge()`]).
    pub(crate) create: ContainerCreate,
    /// Binds and volumes with their host directories, and generated files. tmpfs mounts are read
    /// from `create`.
    pub(crate) mounts: Vec<BindMount>,
    pub(crate) network: Namespace,
    /// The PID namespace to join. Only used if the mode in `create` is `container:…`.
    pub(crate) pid: Option<PathBuf>,
    pub(crate) ipc: Option<PathBuf>,
    /// The cgroup path `/PARENT/ID`, the same in every hierarchy.
    pub(crate) cgroup_path: PathBuf,
    /// The contents of the file named by `seccomp=FILE`, if the client sent a path instead of the
    /// profile itself.
    pub(crate) seccomp_profile: Option<String>,
}

/// A device node of the host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Device {
    /// The path on the host.
    pub(crate) host: PathBuf,
    /// The path in the container.
    pub(crate) path: PathBuf,
    pub(crate) block: bool,
    pub(crate) major: u32,
    pub(crate) minor: u32,
    /// Permission bits.
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// The cgroup device permissions: any of `r`, `w` and `m`.
    pub(crate) permissions: String,
}

/// Information gathered from the host and the image just before the container starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HostFacts {
    /// The path of the mounted root file system.
    pub(crate) root: PathBuf,
    /// The image's own `/etc/passwd` and `/etc/group`; empty when missing.
    pub(crate) passwd: String,
    pub(crate) group: String,
    /// The contents of the file mounted at `/etc/passwd`, if there is one.
    pub(crate) mounted_passwd: Option<String>,
    pub(crate) kernel: KernelFeatures,
    /// The devices named by the device, throttle and weight settings in `create`. With
    /// `privileged`, all of the host's devices.
    pub(crate) devices: Vec<Device>,
    /// The path of this binary, for `--init`.
    pub(crate) init: PathBuf,
    /// The host path of the `/dev/shm` to bind-mount, if the IPC namespace is shared.
    pub(crate) shm: Option<PathBuf>,
}

/// The features that the kernel supports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct KernelFeatures {
    pub(crate) cgroup_v2: bool,
    pub(crate) memory: bool,
    /// `memsw` on v1, `memory.swap` on v2.
    pub(crate) swap: bool,
    pub(crate) pids: bool,
    pub(crate) cpu: bool,
    pub(crate) cpuset: bool,
    pub(crate) blkio: bool,
    /// Device rules can be enforced. cgroup v1 uses the devices controller. On v2 the shim loads
    /// its own BPF program and reports whether the kernel accepts it.
    pub(crate) devices: bool,
    /// The capabilities that this node has and can therefore grant.
    pub(crate) capabilities: Capabilities,
    pub(crate) seccomp: bool,
}

/// Everything needed to start a container's init process.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct LaunchPlan {
    /// The runtime spec, `config.json`.
    pub(crate) spec: serde_json::Value,
    pub(crate) user: user::ResolvedUser,
    pub(crate) capabilities: Capabilities,
    pub(crate) no_new_privileges: bool,
    pub(crate) seccomp: seccomp::Policy,
    pub(crate) disks: Vec<DiskLimit>,
    pub(crate) warnings: Vec<String>,
}

#[cfg(test)]
mod tests;
