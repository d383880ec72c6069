//! Compose's lifecycle *hooks*: commands that a node runs in a container after it has started, and
//! before it gets its stop signal.

use crate::*;
use serde::{Deserialize, Serialize};

/// A service's [`Hooks`], as JSON. It has commands and variables, so only an admin may read it.
pub const HOOKS_LABEL: &str = "skep.hooks";
/// A node adds it to a task with hooks. The value is the assignment, which a crash does not change.
pub const HOOKS_OF_LABEL: &str = "skep.hooks-of";

/// The time for all `post_start` hooks of a start. It allows for an import on a slow card, and ends well
/// before the leader gives up on a release.
const POST_START_MS_MAX: u64 = 600_000;
/// The least time for all `pre_stop` hooks of a stop. A longer grace period extends it.
const PRE_STOP_MS_MIN: u64 = 60_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HookKind {
    PostStart,
    PreStop,
}

impl HookKind {
    pub const ALL: [Self; 2] = [Self::PostStart, Self::PreStop];

    /// Returns the key of a Compose service.
    pub fn key(self) -> &'static str {
        match self {
            Self::PostStart => "post_start",
            Self::PreStop => "pre_stop",
        }
    }

    /// Returns the time that the hooks of this kind have together, in a container with this grace period.
    pub fn time_limit_ms(self, grace_ms: u64) -> u64 {
        match self {
            Self::PostStart => POST_START_MS_MAX,
            Self::PreStop => grace_ms.max(PRE_STOP_MS_MIN),
        }
    }
}

/// An empty field means the container's own setting.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Hook {
    pub command: Vec<String>,
    pub user: String,
    pub privileged: bool,
    pub working_dir: String,
    /// Each entry is `NAME=VALUE`.
    pub environment: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Hooks {
    pub post_start: Vec<Hook>,
    pub pre_stop: Vec<Hook>,
}

impl Hooks {
    /// Returns the hooks of a service. Only a service of a Compose project has any.
    pub fn of(labels: &Labels) -> Self {
        let label = labels.get(HOOKS_LABEL).filter(|_| is_compose(labels));
        let hooks = label.and_then(|text| serde_json::from_str(text).ok());
        hooks.unwrap_or_default()
    }

    pub fn of_kind(&self, kind: HookKind) -> &[Hook] {
        match kind {
            HookKind::PostStart => &self.post_start,
            HookKind::PreStop => &self.pre_stop,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.post_start.is_empty() && self.pre_stop.is_empty()
    }
}

impl Attempt {
    /// Returns true if the attempt of a service with these labels has begun to start, and its node has
    /// not reported the end of its `post_start` hooks.
    pub fn awaits_post_start(&self, labels: &Labels) -> bool {
        self.status.state == TaskState::Starting
            && !self.has_process()
            && !Hooks::of(labels).post_start.is_empty()
    }

    pub fn has_failed_post_start(&self) -> bool {
        HookKind::of_error(&self.status.err) == Some(HookKind::PostStart)
    }
}
