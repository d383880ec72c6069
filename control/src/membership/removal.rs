//! Decides when a node accepts that it was removed from its swarm, possibly while it was off. Peers
//! then reject it, and only the managers can confirm why.
//!
//! Invariant: a peer's rejection is not trusted by itself, or one compromised node could stop all
//! the others. The node queries the leader, and a quorum confirms the response. While the node has
//! a leader, rejections by other peers are ignored.

use skep_model::{Millis, NodeId};

/// Minimum interval between queries, in ms. Each may cause a new certificate to be issued.
const QUERY_INTERVAL_MS: u64 = 5_000;

/// What a node knows about its own removal.
#[derive(Debug, Default)]
pub struct RemovalDetector {
    /// The peer that last rejected this node.
    rejected_by: Option<NodeId>,
    queried_at: Option<Millis>,
    is_removed: bool,
}

impl RemovalDetector {
    /// Records that the peer `by` rejected this node as removed.
    pub fn on_rejected(&mut self, by: NodeId) {
        self.rejected_by = Some(by);
    }

    /// Consumes the last rejection, and returns whether the node must now check its membership by
    /// requesting a certificate. An unanswered query is repeated, because peers keep rejecting a
    /// removed node.
    pub fn start_query(&mut self, now: Millis, leader: Option<&NodeId>) -> bool {
        let Some(by) = self.rejected_by.take() else {
            return false;
        };
        let is_early = self
            .queried_at
            .is_some_and(|at| now.since(at) < QUERY_INTERVAL_MS);
        let has_leader = leader.is_some_and(|leader| *leader != by);
        if self.is_removed || is_early || has_leader {
            return false;
        }
        self.queried_at = Some(now);
        true
    }

    /// Records that the leader responded to a certificate request with "not a member".
    pub fn on_not_a_member(&mut self) {
        self.is_removed = true;
    }

    /// Returns whether the managers have confirmed this node's removal.
    pub fn is_removed(&self) -> bool {
        self.is_removed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queries(detector: &mut RemovalDetector, now: u64, by: &str, leader: Option<&str>) -> bool {
        detector.on_rejected(by.into());
        detector.start_query(Millis(now), leader.map(NodeId::from).as_ref())
    }

    #[test]
    fn a_rejection_counts_only_from_the_leader_or_without_one() {
        for (leader, expected) in [(Some("m1"), false), (Some("peer"), true), (None, true)] {
            let mut detector = RemovalDetector::default();
            assert_eq!(queries(&mut detector, 0, "peer", leader), expected);
            assert!(!detector.is_removed());
            assert!(!detector.start_query(Millis(60_000), None));
        }
    }

    #[test]
    fn queries_are_rate_limited_and_end_with_the_confirmation() {
        let mut detector = RemovalDetector::default();
        assert!(queries(&mut detector, 0, "peer", None));
        assert!(!queries(&mut detector, 4_999, "peer", None));
        assert!(queries(&mut detector, 5_000, "peer", None));
        detector.on_not_a_member();
        assert!(detector.is_removed());
        assert!(!queries(&mut detector, 60_000, "peer", None));
    }
}
