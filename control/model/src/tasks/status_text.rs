//! The facts that format 1 can carry only inside a status text. Released nodes read these texts, so
//! they never change.
//!
//! Invariant: only this file looks into the text of a status. All other code uses its types.

use crate::{HookKind, TaskStatus, UpdateStatus};

/// Error of a task that ended because its node went down.
pub const NODE_DOWN_ERROR: &str = "task: the node went down while it ran";

/// Prefix of the error of a task whose container never started.
pub const START_FAILED_PREFIX: &str = "starting container failed";
/// Why the node has stopped a task that had joined the namespace of another service's task.
pub const OWNER_EXITED_ERROR: &str = "the container whose namespace it had joined has exited";

/// Prefix of the error of a task whose template could not be expanded.
pub const EXPANSION_ERROR_PREFIX: &str = "expanding ";

/// Message of a running task that its node asks to have replaced, because a catalogue config has
/// changed.
pub const OUTDATED_MESSAGE: &str = "waiting to be replaced: a config has changed";

/// Part of the error of a task whose node cannot reach the nodes that may have its image. The task
/// waits, and its node tries again.
pub const IMAGE_OUT_OF_REACH: &str = "waits for a node that has its image";

/// Error of a task that has never passed its health check, and that its node leaves running.
pub const UNHEALTHY_ERROR: &str = "task: unhealthy, and left running";
/// The same once the task has had its time to become healthy.
pub const NEVER_HEALTHY_ERROR: &str =
    "task: has never passed its health check, and is left running";
/// That time, in ms. Then the task fails its update and its revision.
pub const FIRST_CHECK_MS: u64 = 90_000;

/// Prefix of the error of a running task for which its node did not update some project files.
pub const HELD_BACK_PREFIX: &str = "held back ";

/// Precedes each notice of files that were set aside, at the end of a task's message.
pub const SET_ASIDE_SEPARATOR: &str = "; project files: ";

/// Returns the notices in a task's message, each with the command that brings its files back.
pub fn set_aside_notices(message: &str) -> impl Iterator<Item = &str> {
    message.split(SET_ASIDE_SEPARATOR).skip(1)
}

/// Prefix of the autoscaling reason, which follows the update's result in the status message.
pub const SCALED_PREFIX: &str = "scaled from ";

/// Part of the message of an update that the leader paused or rolled back. A task's ID follows.
const TASK_CAUSE: &str = "due to failure or early termination of task";

/// Parts of the errors that a retry on the same node is unlikely to cure.
const NODE_ERRORS: [&str; 6] = [
    "bind source path does not exist",
    "is not mounted at",
    "no space left on device",
    "read-only file system",
    "address already in use",
    "port is already allocated",
];

/// A cause of a task's error on which the cluster acts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskError {
    NodeDown,
    StartFailed,
    TemplateExpansion,
    ImageOutOfReach,
    Unhealthy,
    NeverHealthy,
    FilesHeldBack,
}

impl TaskError {
    pub fn of(text: &str) -> Option<Self> {
        match text {
            NODE_DOWN_ERROR => Some(Self::NodeDown),
            UNHEALTHY_ERROR => Some(Self::Unhealthy),
            NEVER_HEALTHY_ERROR => Some(Self::NeverHealthy),
            _ if text.starts_with(START_FAILED_PREFIX) => Some(Self::StartFailed),
            _ if text.starts_with(EXPANSION_ERROR_PREFIX) => Some(Self::TemplateExpansion),
            _ if text.starts_with(HELD_BACK_PREFIX) => Some(Self::FilesHeldBack),
            _ if text.contains(IMAGE_OUT_OF_REACH) => Some(Self::ImageOutOfReach),
            _ => None,
        }
    }
}

impl HookKind {
    /// Returns the error of a task whose hook has this `problem`. Scripts look for Compose's words in it.
    /// Readers see it too, so it quotes neither the hook nor its output.
    pub fn error(self, index: usize, service: &str, problem: &str) -> String {
        let key = self.key();
        format!(
            "{key}[{index}]: {service} hook {problem}, and its output is in the container's log"
        )
    }

    /// Returns the kind of the hook whose failure a task's error reports.
    pub fn of_error(text: &str) -> Option<Self> {
        let (key, _) = text.split_once('[')?;
        Self::ALL.into_iter().find(|kind| kind.key() == key)
    }
}

impl TaskStatus {
    /// Returns the cause of the task's error, if it is one on which the cluster acts.
    pub fn error(&self) -> Option<TaskError> {
        TaskError::of(&self.err)
    }

    /// Returns true if the task could not start for lack of something that another node may have.
    pub fn blames_node(&self) -> bool {
        NODE_ERRORS.iter().any(|text| self.err.contains(text))
    }

    /// Returns true if the task failed with an
    /// [`expansion_error`](crate::template::expansion_error), which may quote the template.
    pub fn has_expansion_error(&self) -> bool {
        self.error() == Some(TaskError::TemplateExpansion)
    }

    /// Returns the error for those who may not see the task's spec. Only an error in a template
    /// quotes that spec: a node leaves arguments, environment values and options out of all others.
    pub fn public_error(&self) -> String {
        if self.has_expansion_error() {
            "expanding a template failed".to_owned()
        } else {
            self.err.clone()
        }
    }

    /// Returns true if the task's node asks to have it replaced.
    pub fn wants_replacement(&self) -> bool {
        self.message == OUTDATED_MESSAGE
    }
}

/// The two parts of the message of an [`UpdateStatus`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UpdateMessage<'a> {
    /// The progress or result of the last update. May be empty.
    pub update: &'a str,
    /// The autoscaler's last step, with its reason.
    pub scaled: Option<&'a str>,
}

impl<'a> UpdateMessage<'a> {
    pub fn parse(message: &'a str) -> Self {
        match message.find(SCALED_PREFIX) {
            Some(start) => Self {
                update: message[..start].trim_end_matches("; "),
                scaled: Some(&message[start..]),
            },
            None => Self {
                update: message,
                scaled: None,
            },
        }
    }
}

impl UpdateStatus {
    /// Returns true if a task's failure led to this status.
    pub fn blames_task(&self) -> bool {
        self.message.contains(TASK_CAUSE)
    }

    /// Returns the reason for the current replica count if the autoscaler set it.
    pub fn scaled(&self) -> Option<&str> {
        UpdateMessage::parse(&self.message).scaled
    }

    /// Records in the status message that the replica count changed because of `why`.
    pub fn set_scaled(&mut self, before: u64, after: u64, why: &str) {
        let reason = format!("{SCALED_PREFIX}{before} to {after}: {why}");
        self.message = match UpdateMessage::parse(&self.message).update {
            "" => reason,
            update => format!("{update}; {reason}"),
        };
    }
}
