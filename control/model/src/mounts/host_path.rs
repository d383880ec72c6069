//! *Host paths*: the sources of bind mounts that the swarm looks for on all nodes, and creates if
//! none has them.

use crate::*;

/// The service label with the targets of those bind mounts, separated by commas.
pub const CREATE_DIRS_LABEL: &str = "skep.create-dirs";
/// Maximum number of host paths that a node reports. The quota of their records allows fewer.
pub const HOST_PATHS_MAX: usize = 4_096;
/// Linux's `PATH_MAX`.
pub const PATH_BYTES_MAX: usize = 4_096;

/// The kernel or the agent provides what is below these, so it is no data and is never created.
const SYSTEM_PATHS: [&str; 6] = [
    "/dev",
    "/proc",
    "/sys",
    "/run/docker.sock",
    "/var/run/docker.sock",
    "/var/lib/docker",
];
/// A boot empties these.
const VOLATILE_PATHS: [&str; 4] = ["/run", "/var/run", "/tmp", "/dev/shm"];
/// udisks mounts disks here.
const RUN_MEDIA: &str = "/run/media";

/// What the leader asks of a node about one path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathQuery {
    pub path: String,
    /// The answer repeats it. It changes when the path comes into use again.
    pub round: u64,
    /// Create the directory if it is missing.
    pub creates: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathState {
    Present,
    Missing {
        /// The directory would be on another file system than the root.
        is_on_disk: bool,
        /// How many of its parent directories exist.
        parents: usize,
    },
    /// The node cannot tell or cannot create it, for this reason.
    Unavailable(String),
}

/// A node's answer for each path, with the round of its query.
pub type PathInventory = BTreeMap<String, (u64, PathState)>;

/// The replicated record of one host path.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostPath {
    pub round: u64,
    /// Some service mounts it.
    pub is_used: bool,
    /// No node had it before skep created it.
    pub is_created: bool,
    pub nodes: BTreeMap<NodeId, PathRole>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathRole {
    /// The node is to create it.
    Creating,
    /// A service keeps its files there.
    Holding,
    /// A service that was removed kept its files there.
    Released,
}

fn is_below(path: &str, top: &str) -> bool {
    path.strip_prefix(top)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

pub fn is_volatile_path(path: &str) -> bool {
    VOLATILE_PATHS.iter().any(|top| is_below(path, top)) && !is_below(path, RUN_MEDIA)
}

pub(crate) fn binds_ordinary_path(mount: &Mount) -> bool {
    mount.kind == "bind" && is_ordinary_path(&mount.source)
}

/// Returns true if the path can be a directory of the application.
pub fn is_ordinary_path(path: &str) -> bool {
    let path = path.trim_end_matches('/');
    let is_system =
        SYSTEM_PATHS.iter().any(|top| is_below(path, top)) && !path.starts_with("/dev/shm/");
    path.starts_with('/')
        && path.len() < PATH_BYTES_MAX
        && !is_system
        && !path.ends_with(".sock")
        && !path.contains("{{")
}

/// Returns the host paths of a task, each with whether the task can write to it.
pub fn host_paths<'a>(labels: &Labels, task: &'a TaskSpec) -> Vec<(&'a str, bool)> {
    let Some(targets) = labels.get(CREATE_DIRS_LABEL).map(|it| format!(",{it},")) else {
        return Vec::new();
    };
    let mounts = task.container_spec.mounts.iter();
    mounts
        .filter(|it| binds_ordinary_path(it) && targets.contains(&format!(",{},", it.target)))
        .map(|it| (it.source.trim_end_matches('/'), !it.read_only))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_stays_readable() {
        let stored = r#"{"round":7,"is_used":true,"is_created":true,"nodes":{"a":"Creating","b":"Holding","c":"Released"}}"#;
        let record: HostPath = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), stored);
    }
}
