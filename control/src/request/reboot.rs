//! Decides whether a manager may reboot.
//!
//! A manager answers for a while after it was told to reboot, so liveness alone would let the next
//! one follow it. Each permission is therefore a record, which outlasts a change of leader, and
//! which counts until that manager is up with another process.
//!
//! Invariant: unless forced, a majority of the voters is ready and not about to reboot.

use super::*;
use crate::state::records::{REBOOTS, Record, RecordKind};

/// What a manager tells the leader about its own reboot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RebootStep {
    /// It reboots only if the leader agrees.
    Ask,
    /// It reboots in any case.
    Force,
    /// The reboot could not be started.
    Cancel,
}

/// The managers that may reboot, each with the boot ID that gossip had for it then.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Reboots {
    managers: BTreeMap<NodeId, u32>,
}

impl Record for Reboots {
    const KIND: &'static RecordKind = &REBOOTS;
}

/// `voters` are Raft IDs. `boot_id` returns 0 for a node that gossip does not know.
pub(crate) fn evaluate(
    context: &Context<'_>,
    voters: &[u64],
    boot_id: &dyn Fn(&NodeId) -> u32,
    node: &NodeId,
    step: RebootStep,
) -> Outcome {
    let state = context.state;
    let mut reboots = state.record::<Reboots>("").unwrap_or_default();
    let pending = &mut reboots.managers;
    pending.retain(|id, old| {
        id != node && state.node(id).is_some() && [0, *old].contains(&boot_id(id))
    });
    if step == RebootStep::Ask {
        let votes = |it: &&Node| it.raft_id.is_some_and(|id| voters.contains(&id));
        let mut left = 0;
        let mut absent = String::new();
        for other in state.nodes().filter(votes).filter(|it| it.id != *node) {
            let name = &other.description.hostname;
            if pending.contains_key(&other.id) {
                absent += &format!("; {name} is not back from its reboot");
            } else if context.liveness.state(&other.id) != NodeState::Ready {
                absent += &format!("; {name} is not ready");
            } else {
                left += 1;
            }
        }
        if left <= voters.len() / 2 {
            return Err(ApiError::conflict(format!(
                "the swarm would lose its quorum, with {left} of {} managers left{absent}",
                voters.len()
            )));
        }
    }
    if step != RebootStep::Cancel {
        pending.insert(node.clone(), boot_id(node));
    }
    Ok(Accepted {
        changes: Vec::from_iter(state.put_record("", &reboots)?),
        reply: RequestReply::Done,
    })
}

#[cfg(test)]
mod compat {
    #[test]
    fn reads_format_1() {
        skep_compat::json::<super::Reboots>("reboots");
    }
}
