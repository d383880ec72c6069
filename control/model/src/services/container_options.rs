//! The settings of a Compose service's containers for which Swarm's spec has no field.

use crate::*;

/// A service's [`ContainerOptions`], as JSON.
pub const CONTAINER_OPTIONS_LABEL: &str = "skep.container-options";

/// Each field has the name and the meaning of a Compose service's key. An empty one means Docker's default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerOptions {
    pub cgroup: String,
    pub cpu_shares: i64,
    pub cpuset: String,
    pub domainname: String,
    pub oom_kill_disable: bool,
    /// `OS/ARCHITECTURE[/VARIANT]`.
    pub platform: String,
    pub uts: String,
}

impl ContainerOptions {
    pub fn of(labels: &Labels) -> Self {
        let text = labels.get(CONTAINER_OPTIONS_LABEL);
        text.and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or_default()
    }

    /// Returns the platform that a node must be able to run, if there is one.
    pub fn required_platform(&self) -> Option<Platform> {
        let mut parts = self.platform.split('/').map(str::to_owned);
        Some(Platform {
            os: parts.next()?,
            architecture: parts.next()?,
        })
    }
}

/// Returns true if a node of 0.5.0 would start the task without some of its settings.
pub fn has_settings_beyond_floor(labels: &Labels, task: &TaskSpec) -> bool {
    let mut networks = task.networks.iter();
    labels.contains_key(CONTAINER_OPTIONS_LABEL)
        || networks.any(|network| network.driver_opts.contains_key(MAC_OPTION))
}
