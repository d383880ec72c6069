//! The inputs of the runtime spec: what the agent sends to the shim ([`SpecInputs`]), and what the
//! shim reads from the host and the image ([`HostFacts`]).
//!
//! [`SpecInputs`] is part of the shim's postcard protocol, so its fields keep their order.

use crate::capabilities::Capabilities;
use oci_spec::runtime::LinuxDeviceType;
use serde::{Deserialize, Serialize};
use skep_model::ContainerCreate;
use std::path::{Path, PathBuf};

/// A host directory or file that is mounted into the container: a bind, the directory of a named or
/// anonymous volume, or a file that the agent generates (/etc/hosts, /etc/hostname,
/// /etc/resolv.conf, secrets, configs).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BindMount {
    pub source: PathBuf,
    /// If not empty, only this part of the volume is mounted. The shim resolves it below `source`.
    pub subpath: PathBuf,
    /// The absolute path in the container.
    pub target: PathBuf,
    pub read_only: bool,
    /// Empty means `rprivate`, as in Docker.
    pub propagation: String,
    pub non_recursive: bool,
}

/// Devices that every container has, below `/dev`.
pub const DEFAULT_DEVICES: [&str; 6] = ["null", "zero", "full", "random", "urandom", "tty"];

impl SpecInputs {
    /// Returns whether the mounts below a bind's source are read-only too. That is
    /// the default for a read-only bind, as in Docker.
    pub fn is_recursive_read_only(&self, bind: &BindMount) -> bool {
        let mut mounts = self.create.host.mounts.iter();
        let mount = mounts.find(|mount| Path::new(&mount.target) == bind.target);
        let options = mount.and_then(|mount| mount.bind_options.as_ref());
        bind.read_only && !options.is_some_and(|options| options.read_only_non_recursive)
    }

    /// Returns the targets of the user's other mounts that lie below this bind.
    pub fn nested_targets<'a>(&'a self, bind: &'a BindMount) -> impl Iterator<Item = &'a Path> {
        let host = &self.create.host;
        let tmpfs = host.mounts.iter().filter(|entry| entry.kind == "tmpfs");
        let tmpfs = tmpfs.map(|entry| &entry.target).chain(host.tmpfs.keys());
        let binds = self.mounts.iter().map(|entry| entry.target.as_path());
        let all = binds.chain(tmpfs.map(Path::new));
        all.filter(|target| target.starts_with(&bind.target) && *target != bind.target)
    }
}

/// The [`BindMount::propagation`] of a [`BindMount::symlink`]. Requests cannot name it, and the
/// shim's protocol has no other field for it.
const SYMLINK: &str = "symlink";

impl BindMount {
    /// Mounts the symlink `source` itself over the file at `target`. Such a mount is left out of
    /// the spec, and the shim mounts it afterwards.
    pub fn symlink(source: PathBuf, target: PathBuf) -> Self {
        Self {
            source,
            target,
            propagation: SYMLINK.to_owned(),
            ..Self::default()
        }
    }

    pub fn is_symlink(&self) -> bool {
        self.propagation == SYMLINK
    }

    /// Returns whether the target is `/dev` or a default device. The runtime creates those itself
    /// and fails if they exist. Such a mount is therefore left out of the spec, and the shim mounts
    /// it afterwards.
    pub fn shadows_default_device(&self) -> bool {
        let Ok(below) = self.target.strip_prefix("/dev") else {
            return false;
        };
        let mut defaults = DEFAULT_DEVICES.iter().chain(&[""]);
        defaults.any(|name| below.as_os_str() == *name)
    }

    /// Returns whether mounts that the container makes below it should propagate to the host.
    pub fn is_shared(&self) -> bool {
        matches!(self.propagation.as_str(), "shared" | "rshared")
    }
}

/// A namespace of the container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Namespace {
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
pub struct SpecInputs {
    /// The container ID: 64 hexadecimal characters.
    pub id: String,
    /// The create request, with the image's configuration merged in ([`crate::merge()`]).
    pub create: ContainerCreate,
    /// Binds and volumes with their host directories, and generated files. tmpfs mounts are read
    /// from `create`.
    pub mounts: Vec<BindMount>,
    pub network: Namespace,
    /// The PID namespace to join. Only used if the mode in `create` is `container:…`.
    pub pid: Option<PathBuf>,
    pub ipc: Option<PathBuf>,
    /// The cgroup path `/PARENT/ID`, the same in every hierarchy.
    pub cgroup_path: PathBuf,
    /// The contents of the file named by `seccomp=FILE`, if the client sent a path instead of the
    /// profile itself.
    pub seccomp_profile: Option<String>,
}

/// A device node of the host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Device {
    /// The path on the host.
    pub host: PathBuf,
    /// The path in the container.
    pub path: PathBuf,
    pub block: bool,
    pub major: u32,
    pub minor: u32,
    /// Permission bits.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// The cgroup device permissions: any of `r`, `w` and `m`.
    pub permissions: String,
}

impl Device {
    pub(crate) fn kind(&self) -> LinuxDeviceType {
        if self.block {
            LinuxDeviceType::B
        } else {
            LinuxDeviceType::C
        }
    }
}

/// Information gathered from the host and the image just before the container starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostFacts {
    /// The path of the mounted root file system.
    pub root: PathBuf,
    /// The image's own `/etc/passwd` and `/etc/group`; empty when missing.
    pub passwd: String,
    pub group: String,
    /// The contents of the file mounted at `/etc/passwd`, if there is one.
    pub mounted_passwd: Option<String>,
    pub kernel: KernelFeatures,
    /// The devices named by the device, throttle and weight settings in `create`. With
    /// `privileged`, all of the host's devices.
    pub devices: Vec<Device>,
    /// The path of this binary, for `--init`.
    pub init: PathBuf,
    /// The host path of the `/dev/shm` to bind-mount, if the IPC namespace is shared.
    pub shm: Option<PathBuf>,
}

/// The features that the kernel supports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KernelFeatures {
    pub cgroup_v2: bool,
    pub memory: bool,
    /// `memsw` on v1, `memory.swap` on v2.
    pub swap: bool,
    pub pids: bool,
    pub cpu: bool,
    pub cpuset: bool,
    pub blkio: bool,
    /// Device rules can be enforced. cgroup v1 uses the devices controller. On v2 the shim loads
    /// its own BPF program and reports whether the kernel accepts it.
    pub devices: bool,
    /// The capabilities that this node has and can therefore grant.
    pub capabilities: Capabilities,
    pub seccomp: bool,
}
