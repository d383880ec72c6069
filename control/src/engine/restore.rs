//! Restores a swarm from a backup, and takes back the nodes that joined after the backup.
//!
//! Invariant: the restored state is the first write of the Raft log, which is atomic. After a power
//! cut the node has either all of the swarm or none of it.

use super::*;
use crate::dispatcher::assignments::UNSPECIFIED_ADDR;
use crate::request::SwarmRestore;
use crate::state::Change;
use crate::wire::ReportAck;

/// How long the workers keep their tasks while the restored manager looks for them, in ms. It needs
/// several rounds of mDNS to find those whose addresses changed after the backup.
const WORKER_RETURN_MS: u64 = 60_000;

impl Engine {
    /// Makes this node the only manager of the swarm in a backup.
    pub(super) fn restore_cluster(
        &mut self,
        at: Moment,
        ticket: Ticket,
        restore: SwarmRestore,
    ) -> Result<(), ApiError> {
        self.check_in_no_cluster()?;
        let cluster = restore.cluster()?.id;
        let term = restore.last_position().term;
        let nodes = restore.backup.state().nodes();
        let workers = nodes.filter(|node| node.raft_id.is_none());
        let workers: Vec<NodeId> = workers.map(|node| node.id.clone()).collect();
        let (state, own) = restore.into_state(&self.description, at.wall, &mut self.random)?;
        let (raft, records) = Quorum::restore(
            own.id.clone(),
            own.raft_id.unwrap_or_default(),
            self.random.next_u64(),
            (term, state.version()),
            state.to_snapshot(),
        )
        .map_err(|e| ApiError::internal(format!("cannot restore the swarm: {e}")))?;
        self.raft_log.push(records);
        self.become_member(NodeMembership {
            cluster,
            node: own.id.clone(),
            role: NodeRole::Manager,
            addr: own.addr.parse().unwrap_or(UNSPECIFIED_ADDR),
            managers: Vec::new(),
        });
        self.liveness
            .wait_for(workers, at.now.plus(WORKER_RETURN_MS));
        self.state = state;
        // An empty proposal commits once the state is durable.
        let first = (ticket, Vec::new(), RequestReply::Node(own.id));
        self.manager = Some(Manager::new(raft, Some(first)));
        Ok(())
    }

    /// Makes the leader of a restored swarm look at a newly connected node that it has no record
    /// of.
    pub(super) fn note_unknown_peer(&mut self, node: &NodeId) {
        let manager = self.manager.as_mut();
        if let Some(manager) = manager.filter(|_| self.state.may_lack_members())
            && let Some(leader) = &mut manager.leader_state
        {
            leader.dirty_addresses.nodes.insert(node.clone());
            manager.is_membership_stale = true;
        }
    }

    /// On the leader, adds the nodes that joined after the backup as workers. They would otherwise
    /// run tasks that no manager knows, with addresses that it gives to others. Returns true if it
    /// proposed a change.
    pub(super) fn readmit_members(&mut self, at: Moment, effects: &mut Effects) -> bool {
        let leader = self
            .leader_state()
            .filter(|_| self.state.may_lack_members());
        let Some(leader) = leader else {
            return false;
        };
        let Some(gossip) = &self.gossip else {
            return false;
        };
        let members = gossip.members().map(|contact| &contact.node);
        let unknown = leader.dirty_addresses.iter_among(members).filter(|node| {
            gossip.is_up(node) && self.state.node(node).is_none() && !self.state.is_removed(node)
        });
        let mut changes = Vec::new();
        for contact in unknown.filter_map(|node| gossip.contact(node)) {
            if self.liveness.is_connected(&contact.node) {
                log::info!("node {} joined after the backup: added", contact.node);
                changes.push(Change::PutNode(Box::new(Node {
                    id: contact.node.clone(),
                    addr: contact.addr.to_string(),
                    ..Node::default()
                })));
            } else {
                // Gossip can name any node. Only a connection proves that it has a certificate.
                let message = Message::Reported(ReportAck {
                    term: leader.term,
                    number: 0,
                    wants_whole: false,
                });
                let to = contact.clone();
                effects.sends.push((to, message));
            }
        }
        let has_changes = !changes.is_empty();
        if has_changes {
            self.propose(at, changes, None, effects);
        }
        has_changes
    }
}
