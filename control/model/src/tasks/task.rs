//! Task states and the owner of each state transition.

use crate::*;

/// A task's lifecycle state. States only advance, so of two reports the greater one wins. As in
/// swarmkit, the numbers leave gaps for new states.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
#[repr(u16)]
pub enum TaskState {
    /// Created, no node yet.
    #[default]
    New = 0,
    /// Waiting for a suitable node.
    Pending = 64,
    /// Assigned to a node that has not received it yet.
    Assigned = 192,
    /// The node has received it.
    Accepted = 256,
    /// The node is preparing the image, root file system and network.
    Preparing = 320,
    /// Prepared, and held until its desired state is `Running`.
    Ready = 384,
    /// The process is starting, or waits for its first healthy probe.
    Starting = 448,
    Running = 512,
    /// Exited with 0.
    Complete = 576,
    /// Stopped on request.
    Shutdown = 640,
    /// Exited with another code, was killed or turned unhealthy.
    Failed = 704,
    /// Could not be prepared: no image, bad mount.
    Rejected = 768,
    /// To be deleted once its node has stopped it.
    Remove = 800,
    /// Its node was down for too long.
    Orphaned = 832,
}

/// The component that may advance a task's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateOwner {
    /// The leader, which creates and schedules tasks.
    Leader,
    /// Only the node that the task is assigned to.
    Node,
    /// The state is terminal.
    Nobody,
}

impl TaskState {
    /// Returns the only component that may advance this state. With one owner per state, two
    /// writers can never conflict. The node may skip states, because after a restart a task can be
    /// further along than last recorded.
    pub fn mover(self) -> StateOwner {
        match self {
            Self::New | Self::Pending => StateOwner::Leader,
            Self::Assigned
            | Self::Accepted
            | Self::Preparing
            | Self::Ready
            | Self::Starting
            | Self::Running => StateOwner::Node,
            Self::Complete
            | Self::Shutdown
            | Self::Failed
            | Self::Rejected
            | Self::Remove
            | Self::Orphaned => StateOwner::Nobody,
        }
    }

    /// Returns true if `owner` may move a task from this state to `next`.
    pub fn may_become(self, next: Self, owner: StateOwner) -> bool {
        self < next && self.mover() == owner
    }

    /// Returns true if the task is not running and never will again.
    pub fn is_terminal(self) -> bool {
        self > Self::Running
    }

    /// Returns the name used in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Pending => "pending",
            Self::Assigned => "assigned",
            Self::Accepted => "accepted",
            Self::Preparing => "preparing",
            Self::Ready => "ready",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Complete => "complete",
            Self::Shutdown => "shutdown",
            Self::Failed => "failed",
            Self::Rejected => "rejected",
            Self::Remove => "remove",
            Self::Orphaned => "orphaned",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_only_go_forward_and_end() {
        use TaskState::*;
        let all = [
            New, Pending, Assigned, Accepted, Preparing, Ready, Starting, Running, Complete,
            Shutdown, Failed, Rejected, Remove, Orphaned,
        ];
        for from in all {
            for to in all {
                for owner in [StateOwner::Leader, StateOwner::Node, StateOwner::Nobody] {
                    let is_allowed = from.may_become(to, owner);
                    assert!(!is_allowed || from < to);
                    assert!(!is_allowed || owner != StateOwner::Leader || from <= Pending);
                    assert!(!is_allowed || owner != StateOwner::Node || !from.is_terminal());
                }
            }
        }
    }
}
