//! Asks the managers whether this node was removed from its swarm, and disconnects it if so.
//! `skep_control::membership::removal` decides when to ask.

use crate::swarm::{Swarm, lock};
use skep_base::clock::monotonic;
use skep_control::engine::Input;
use skep_control::membership::removal::RemovalDetector;
use skep_model::NodeId;

impl Swarm {
    /// Records that the peer `by` rejected this node as removed.
    pub(crate) fn record_rejection(&self, by: NodeId) {
        lock(&self.shared.removal).on_rejected(by);
        self.wake_renewal();
    }

    /// Returns whether the managers have confirmed this node's removal.
    pub(crate) fn is_removed(&self) -> bool {
        lock(&self.shared.removal).is_removed()
    }

    pub(super) fn reset_removal(&self) {
        *lock(&self.shared.removal) = RemovalDetector::default();
    }

    /// Checks with the managers whether this node was removed, if a peer has rejected it.
    pub(crate) async fn verify_removal(&self) {
        let leader = self.shared.engine.view(|view| view.leader()).await;
        let leader = leader.map(|leader| leader.node);
        let is_due = lock(&self.shared.removal).start_query(monotonic(), leader.as_ref());
        let Some(member) = self.membership().filter(|_| is_due) else {
            return;
        };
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
        lock(&self.shared.removal).on_not_a_member();
        self.send_input(Input::Removed).await;
        // Peers reject this node, and it has nothing to send.
        self.close().await;
    }
}
