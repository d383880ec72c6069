//! Detects that this node was removed from its swarm, possibly while it was off. Peers then reject
//! it, and only the managers can confirm why.
//!
//! Invariant: a peer's rejection is not trusted by itself, or one compromised node could stop all
//! the others. This node queries the leader, and a quorum confirms the response. While this node
//! has a leader, rejections by other peers are ignored.

use super::{Swarm, lock};
use skep_control::engine::Input;
use skep_control::model::NodeId;
use std::time::{Duration, Instant};

/// Minimum interval between queries. Each may cause a new certificate to be issued.
const ASK_EVERY: Duration = Duration::from_secs(5);

/// What this node knows about its own removal.
#[derive(Default)]
pub(super) struct Removal {
    /// The peer that last rejected this node.
    doubted_by: Option<NodeId>,
    asked: Option<Instant>,
    is_certain: bool,
}

impl Swarm {
    /// Records that the peer `by` rejected this node as removed.
    pub(super) fn doubt(&self, by: NodeId) {
        lock(&self.0.removal).doubted_by = Some(by);
        self.ring();
    }

    /// Returns whether the managers have confirmed this node's removal.
    pub(super) fn is_removed(&self) -> bool {
        lock(&self.0.removal).is_certain
    }

    pub(super) fn forget_removal(&self) {
        *lock(&self.0.removal) = Removal::default();
    }

    /// Checks with the managers whether this node was removed, if a peer has rejected it. An
    /// unanswered query is repeated, because peers keep rejecting this node.
    pub(super) async fn settle_doubt(&self) {
        let doubted_by = {
            let mut removal = lock(&self.0.removal);
            let is_early = removal.asked.is_some_and(|at| at.elapsed() < ASK_EVERY);
            let is_over = removal.is_certain || is_early;
            removal.doubted_by.take().filter(|_| !is_over)
        };
        let Some(by) = doubted_by else { return };
        let leader = self.0.spine.view(|view| view.leader()).await;
        let is_led = leader.is_some_and(|leader| leader.node != by);
        let Some(member) = self.member().filter(|_| !is_led) else {
            return;
        };
        lock(&self.0.removal).asked = Some(Instant::now());
        let role = member.certificate().map(|it| it.role).unwrap_or_default();
        if let Err(error) = self.ask_for(&member, role).await {
            log::info!("others refuse this node, and no manager says why: {error}");
        }
    }

    /// Marks this node as removed. It no longer participates in the swarm, and stays in that state
    /// until `swarm leave`.
    pub(super) async fn hear_of_removal(&self) {
        lock(&self.0.removal).is_certain = true;
        self.tell(Input::Removed).await;
        // Peers reject this node, and it has nothing to send.
        self.close().await;
    }
}
