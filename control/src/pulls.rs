//! Coordinates image pulls: when many nodes need the same image, one pulls it from the registry and
//! the others download it from that node.
//!
//! The leader keeps this state in memory, so an image may be pulled twice after a leader change.
//!
//! Invariant: no node waits for a puller that has failed, stopped reporting or is too slow. A node
//! gets the pull lease only once, whatever it reports.

use crate::model::{Millis, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Interval at which pulling and waiting nodes report, in milliseconds.
pub const SAY_EVERY_MS: u64 = 2_000;
/// Other nodes stop waiting for a puller that has not reported for this long.
const SILENT_MS: u64 = 5 * SAY_EVERY_MS;
/// How long a silent puller's lease is remembered.
const WANTS_MS: u64 = 6 * SILENT_MS;
/// How long a failure is remembered, so that every waiting node learns of it.
const FAILED_MS: u64 = 3 * SAY_EVERY_MS;
/// How long later requesters are directed to a node that has the image.
const HAS_MS: u64 = 60_000;
/// After this long, the lease passes to the next node.
const PULL_MS: u64 = 1_800_000;
/// Limits on tracked images and on the length of their names in bytes. Pulls beyond them are not
/// coordinated.
const IMAGES_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 1024;

/// A node's reported progress with an image that no peer had.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Said {
    /// It is pulling the image or is about to.
    Wants,
    Has,
    Failed,
}

/// The leader's instruction to a node that needs the image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Turn {
    Pull,
    /// Wait, because another node is pulling it.
    Wait,
    /// Download it from a node that has it.
    Take,
}

#[derive(Debug)]
struct Pull {
    node: NodeId,
    since: Millis,
    said: Said,
    said_at: Millis,
}

impl Pull {
    fn new(now: Millis, node: &NodeId, said: Said) -> Self {
        Self {
            node: node.clone(),
            since: now,
            said,
            said_at: now,
        }
    }

    fn is_over(&self, now: Millis) -> bool {
        let known = match self.said {
            Said::Wants => WANTS_MS,
            Said::Has => HAS_MS,
            Said::Failed => FAILED_MS,
        };
        self.said_at.plus(known) <= now
    }

    /// Returns the instruction for any other node that needs the image.
    fn turn_of_others(&self, now: Millis) -> Turn {
        let is_silent = self.said_at.plus(SILENT_MS) <= now;
        let is_slow = self.since.plus(PULL_MS) <= now;
        match self.said {
            Said::Wants if !is_silent && !is_slow => Turn::Wait,
            Said::Wants | Said::Failed => Turn::Pull,
            Said::Has => Turn::Take,
        }
    }
}

/// The registry pulls in progress, by image.
#[derive(Debug, Default)]
pub struct Pulls(BTreeMap<String, Pull>);

impl Pulls {
    /// Records a node's progress with an image and returns its instruction. The `image` key
    /// includes everything else that must match for another node's copy to be usable.
    ///
    /// A node that is not to run the image cannot make others wait. Otherwise a compromised node
    /// could block any image.
    pub fn hear(
        &mut self,
        now: Millis,
        from: &NodeId,
        image: &str,
        said: Said,
        is_to_run: bool,
    ) -> Turn {
        self.0.retain(|_, pull| !pull.is_over(now));
        // Accept a failure report anyway: losing the task may be why the pull failed.
        if !is_to_run && said != Said::Failed {
            return Turn::Pull;
        }
        let Some(pull) = self.0.get_mut(image) else {
            let has_room = self.0.len() < IMAGES_MAX && image.len() <= NAME_BYTES_MAX;
            if has_room && said == Said::Wants {
                self.0.insert(image.to_owned(), Pull::new(now, from, said));
            }
            return Turn::Pull;
        };
        if pull.node != *from {
            let turn = pull.turn_of_others(now);
            let is_next = pull.said == said && said == Said::Wants && turn == Turn::Pull;
            // A node may have started pulling under a previous leader and finish first.
            if is_next || said == Said::Has {
                *pull = Pull::new(now, from, said);
            }
            return turn;
        }
        // A retry after a failure must not make the others wait again.
        if (pull.said, said) != (Said::Failed, Said::Wants) {
            (pull.said, pull.said_at) = (said, now);
        }
        Turn::Pull
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes that all need the same image.
    #[derive(Default)]
    struct Nodes(Pulls);

    impl Nodes {
        fn say(&mut self, now: u64, node: &str, said: Said) -> Turn {
            let node = NodeId::from(node);
            self.0.hear(Millis(now), &node, "web:1", said, true)
        }

        fn want(&mut self, now: u64, node: &str) -> Turn {
            self.say(now, node, Said::Wants)
        }
    }

    /// Two nodes request an image in turn. The first then reports `said`, and the second asks again
    /// after `later` milliseconds. Returns the three instructions.
    fn turns(said: Option<Said>, later: u64) -> [Turn; 3] {
        let mut nodes = Nodes::default();
        let first = nodes.want(0, "a");
        let second = nodes.want(0, "b");
        if let Some(said) = said {
            nodes.say(0, "a", said);
        }
        [first, second, nodes.want(later, "b")]
    }

    #[test]
    fn one_node_pulls_and_the_others_download_from_it() {
        let then = |turn| [Turn::Pull, Turn::Wait, turn];
        assert_eq!(turns(None, SAY_EVERY_MS), then(Turn::Wait));
        assert_eq!(turns(Some(Said::Has), SAY_EVERY_MS), then(Turn::Take));
    }

    #[test]
    fn no_node_waits_for_a_failed_silent_or_slow_puller() {
        let then = [Turn::Pull, Turn::Wait, Turn::Pull];
        assert_eq!(turns(Some(Said::Failed), SAY_EVERY_MS), then);
        assert_eq!(turns(None, SILENT_MS), then);

        let mut nodes = Nodes::default();
        for now in (0..PULL_MS).step_by(SAY_EVERY_MS as usize) {
            nodes.want(now, "a");
            assert_eq!(nodes.want(now, "b"), Turn::Wait);
        }
        assert_eq!(nodes.want(PULL_MS, "b"), Turn::Pull);
    }

    #[test]
    fn repeated_requests_do_not_renew_the_pull_lease() {
        let mut nodes = Nodes::default();
        for now in (0..PULL_MS).step_by(SILENT_MS as usize) {
            assert_eq!(nodes.want(now, "a"), Turn::Pull);
            assert_eq!(nodes.want(now, "b"), Turn::Wait);
        }
        nodes.want(PULL_MS, "a");
        assert_eq!(nodes.want(PULL_MS, "b"), Turn::Pull);
        assert_eq!(nodes.want(PULL_MS, "a"), Turn::Wait);
    }

    #[test]
    fn a_retry_after_a_failure_does_not_make_others_wait() {
        let mut nodes = Nodes::default();
        for said in [Said::Wants, Said::Failed, Said::Wants] {
            assert_eq!(nodes.say(0, "a", said), Turn::Pull);
        }
        assert_eq!(nodes.want(0, "b"), Turn::Pull);
    }

    #[test]
    fn a_pull_started_under_a_previous_leader_is_shared() {
        let mut nodes = Nodes::default();
        assert_eq!(nodes.want(0, "a"), Turn::Pull);
        assert_eq!(nodes.want(0, "b"), Turn::Wait);
        nodes.say(0, "b", Said::Has);
        assert_eq!(nodes.want(0, "c"), Turn::Take);
    }

    #[test]
    fn a_node_without_a_task_for_the_image_cannot_block_others() {
        let mut nodes = Nodes::default();
        for said in [Said::Wants, Said::Has] {
            let thief = NodeId::from("thief");
            nodes.0.hear(Millis(0), &thief, "web:1", said, false);
        }
        assert_eq!(nodes.want(0, "a"), Turn::Pull);
    }
}
