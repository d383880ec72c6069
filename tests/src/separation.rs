//! Separates nodes from each other and from this machine.
//!
//! Every dockerd gets its own system directories, so that it cannot reach the machine's images.
//! Boards share no pages, so in a benchmark each node also runs its own copy of every program.

use crate::background::Background;
use crate::lan::netns_command;
use crate::wait::until;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

/// The directories that dockerd and containerd use whatever their flags say. They would read the
/// machine's `daemon.json` there, and connect to its containerd.
const DOCKER_DIRS: &str = "/etc/docker /opt/containerd /run/containerd /run/docker";

static IS_ENABLED: AtomicBool = AtomicBool::new(false);

/// Gives every node and dockerd that this process creates from now on its own programs.
pub fn separate_nodes() {
    IS_ENABLED.store(true, Ordering::Relaxed);
}

/// Returns the root of the system that has the peer's programs. After [`separate_nodes`] it is
/// Debian 13's Docker, which `tests/runner/docker-trixie` unpacks, and otherwise the machine's own.
pub fn docker_root() -> PathBuf {
    if IS_ENABLED.load(Ordering::Relaxed) {
        crate::target().join("docker-trixie")
    } else {
        PathBuf::from("/")
    }
}

/// Returns the program that a node runs: `program` itself, or a copy of it in `dir`.
pub(crate) fn own_copy(program: &Path, dir: &Path) -> PathBuf {
    if !IS_ENABLED.load(Ordering::Relaxed) {
        return program.to_path_buf();
    }
    let copy = dir.join(program.file_name().expect("a program has a name"));
    crate::copy_executable(program, &copy);
    copy
}

/// Starts a process that holds a mount namespace in which [`DOCKER_DIRS`] are below `dir`, and
/// `/usr` is that of [`docker_root`]. The namespace must outlive dockerd, because a restarted one
/// shares mounts with its old containerd.
pub(crate) fn hold_docker_mounts(netns: &str, dir: &Path) -> Background {
    let script = format!(
        "for d in {DOCKER_DIRS}; do mkdir -p $d \"$0$d\"; mount --bind \"$0$d\" $d; done; \
         mount --rbind \"$1/usr\" /usr; echo mounted; exec sleep infinity"
    );
    let mut command = netns_command(netns, &["unshare", "--mount", "sh", "-ec", &script]);
    let mut holder = Background::start(command.arg(dir).arg(docker_root()));
    until("dockerd's directories are mounted", || {
        assert!(!holder.has_exited(), "{}", holder.output());
        holder.output().contains("mounted\n").then_some(())
    });
    holder
}
