//! The labels with which a service has all its data replicated, as `x-skep-replicate` sets them.

use super::{DRIVER, Options};
use crate::*;
use serde::{Deserialize, Serialize};
use std::path::Path;

/// Service label: `true`, or the options of replicated volumes as `KEY=VALUE` with commas.
pub const REPLICATE_LABEL: &str = "skep.replicate";
/// Service label: `NODE:DIRECTORY`, the project directory in which the node may have its data.
pub const ADOPT_LABEL: &str = "skep.adopt";

/// Returns the options that [`REPLICATE_LABEL`] writes, if it asks for replication.
pub fn replicate_options(labels: &Labels) -> Option<Labels> {
    let text = labels.get(REPLICATE_LABEL)?;
    if let Some(is_on) = parse_bool(text) {
        return is_on.then(Labels::new);
    }
    let pairs = text.split(',').map(|pair| {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        (key.trim().to_owned(), value.trim().to_owned())
    });
    Some(pairs.collect())
}

/// Returns true if the service's tasks get their anonymous volumes again, and those that their
/// image declares.
pub fn keeps_volumes(labels: &Labels) -> bool {
    (is_compose(labels) || replicate_options(labels).is_some()) && !crate::is_one_off(labels)
}

impl Options {
    /// Returns the options that a service writes for a volume that it wants replicated. `mount` is
    /// `None` for a volume that the node has named.
    pub fn requested(spec: &ServiceSpec, mount: Option<&Mount>) -> Option<Labels> {
        let of_project = replicate_options(&spec.labels).filter(|_| !spec.mode.is_global());
        match mount.and_then(Self::written) {
            Some(own) => Some(
                of_project
                    .into_iter()
                    .flatten()
                    .chain(own.clone())
                    .collect(),
            ),
            None => of_project.filter(|_| mount.is_none_or(|mount| obstacle(mount).is_none())),
        }
    }
}

/// Returns why the named volume of a mount cannot be replicated.
pub fn obstacle(mount: &Mount) -> Option<&'static str> {
    let driver = mount.volume_options.as_ref();
    let driver = driver.and_then(|options| options.driver_config.as_ref());
    let mounts_storage = driver.is_some_and(|driver| {
        !driver.options.is_empty() && ![DRIVER, PROJECT_DRIVER].contains(&driver.name.as_str())
    });
    if mounts_storage {
        Some("its driver options mount other storage")
    } else if mount.source.contains("{{") {
        let varies = super::options::varies_with_task(&mount.source);
        varies.then_some("its name changes with the node or the task")
    } else {
        let is_invalid = super::check_name(&mount.source).is_err();
        is_invalid.then_some("its name is too long")
    }
}

/// Returns true if the leader has the files of the bind mount `before` copied into the project volume
/// that takes its place in `spec`.
pub fn is_adopted(before: &Mount, after: &Mount, spec: &ServiceSpec) -> bool {
    stands_for(after, before) && Options::requested(spec, Some(after)).is_some()
}

/// Returns true if `volume` mounts the project volume for the directory that `bind` writes to.
pub fn stands_for(volume: &Mount, bind: &Mount) -> bool {
    let project = volume.project().filter(|project| !project.is_immutable);
    binds_data(bind)
        && Path::new(&bind.target) == Path::new(&volume.target)
        && project.is_some_and(|project| Path::new(&bind.source).ends_with(project.path))
}

/// The host directories that a new volume's first primary copies. Raft holds it under the volume's
/// name until that primary exists.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Adoption {
    /// The host's path for each path within the volume.
    pub paths: BTreeMap<String, String>,
    /// The tasks that bound those paths have stopped.
    pub is_quiet: bool,
    /// The node has yet to confirm that it can read the paths, and has room for their copies. The
    /// tasks run on until then.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unchecked: bool,
    /// Why the node cannot make the copy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl Adoption {
    /// Returns true if the task binds one of the paths, or something below one.
    pub fn is_bound_by(&self, task: &TaskSpec) -> bool {
        let mounts = task.container_spec.mounts.iter();
        let mut sources = mounts.filter(|mount| binds_data(mount));
        sources.any(|mount| {
            let mut paths = self.paths.values();
            paths.any(|path| Path::new(&mount.source).starts_with(path))
        })
    }
}
