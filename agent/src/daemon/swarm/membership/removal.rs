//! Detects that this node was removed from its swarm, possibly while it was off. Peers then reject
//! it, and only the managers can confirm why.
//!
//! Invariant: a peer's rejection is not trusted by itself, or one compromised node could stop all
//! the others. This node queries the leader, and a quorum confirms the response. While this node
//! has a leader, rejections by other peers are ignored.

use crate::daemon::swarm::{Swarm, lock};
use skep_control::engine::Input;
use skep_control::model::NodeId;
use std::time::{Duration, Instant};

/// Minimum interval between queries. Each may cause a new certificate to be issued.
const QUERY_INTERVAL: Duration = Duration::from_secs(5);

/// What this node knows about its own removal.
#[derive(Default)]
pub(crate) struct RemovalState {
    /// The peer that last rejected this node.
    rejected_by: Option<NodeId>,
    queried_at: Option<Instant>,
    is_confirmed: bool,
}

impl Swarm {
    /// Records that the peer `by` rejected this node as removed.
    pub(crate) fn record_rejection(&self, by: NodeId) {
        lock(&self.0.removal).rejected_by = Some(by);
        self.wake_renewal();
    }

    /// Returns whether the managers have confirmed this node's removal.
    pub(crate) fn is_removed(&self) -> bool {
        lock(&self.0.removal).is_confirmed
    }

    pub(super) fn reset_removal(&self) {
        *lock(&self.0.removal) = RemovalState::default();
    }

    /// Checks with the managers whether this node was removed, if a peer has rejected it. An
    /// unanswered query is repeated, because peers keep rejecting this node.
    pub(crate) async fn verify_removal(&self) {
        let rejected_by = {
            let mut removal = lock(&self.0.removal);
            let is_early = removal
                .queried_at
                .is_some_and(|at| at.elapsed() < QUERY_INTERVAL);
            let skip = removal.is_confirmed || is_early;
            removal.rejected_by.take().filter(|_| !skip)
        };
        let Some(by) = rejected_by else { return };
        let leader = self.0.engine.view(|view| view.leader()).await;
        let has_leader = leader.is_some_and(|leader| leader.node != by);
        let Some(member) = self.membership().filter(|_| !has_leader) else {
            return;
        };
        lock(&self.0.removal).queried_at = Some(Instant::now());
        let role = member
            .certificate()
            .map(|cert| cert.role)
            .unwrap_or_default();
        if let Err(error) = self.request_renewal(&member, role).await {
            log::info!("peers reject this node, and no manager confirmed its removal: {error}");
        }
    }

    /// Marks this node as removed. It no longer participates in the swarm, and stays in that state
    /// until `swarm leave`.
    pub(crate) async fn mark_removed(&self) {
        lock(&self.0.removal).is_confirmed = true;
        self.send_input(Input::Removed).await;
        // Peers reject this node, and it has nothing to send.
        self.close().await;
    }
}
