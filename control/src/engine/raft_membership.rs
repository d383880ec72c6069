//! Membership in the engine: promotion, demotion, creating a cluster and leaving it.
//!
//! ```text
//! spec: manager ─► manager certificate   ─► Raft ID ─► learner ─► voter
//! spec: worker  ─► (leadership transfer) ─► removed from Raft  ─► no Raft ID
//! ```
//! Invariant: a Raft ID is random and never reused. A node participates in Raft only under
//! the ID that the leader lists for it.

use super::*;
use crate::dispatcher::assignments::UNSPECIFIED_ADDR;
use crate::request;
use crate::state::Change;
use crate::view::NOT_A_MANAGER;
use skep_model::error::WAS_REMOVED;

/// How long a leaving manager waits to be removed from Raft, in milliseconds. It then leaves
/// anyway, because the leave was forced.
const LEAVE_TIMEOUT_MS: u64 = 3_000;
/// Interval between repeated leave announcements, in milliseconds.
const LEAVE_RETRY_MS: u64 = 500;

/// A manager's pending leave.
#[derive(Debug)]
pub(super) struct PendingLeave {
    ticket: Ticket,
    deadline: Millis,
    retry_at: Millis,
}

impl Engine {
    /// Fails unless this node is free to start a cluster.
    pub(super) fn check_in_no_cluster(&self) -> Result<(), ApiError> {
        if self.pending_erases.is_some() {
            let message = "the node is still leaving its swarm: try again";
            return Err(ApiError::unavailable(message));
        }
        match self.node {
            Some(_) => Err(request::already_in_swarm()),
            None => Ok(()),
        }
    }

    /// Creates a cluster with this node as its only member.
    pub(super) fn init_cluster(
        &mut self,
        ticket: Ticket,
        init: &SwarmInit,
    ) -> Result<(), ApiError> {
        self.check_in_no_cluster()?;
        let node = match init.founding.node.as_str() {
            "" => NodeId::from(self.random.id()),
            _ => init.founding.node.clone(),
        };
        // Never 0, which Raft reserves for "none", and never reused.
        let raft_id = self.random.next_u64().max(1);
        let mut init = init.clone();
        if init.advertise_addr.is_empty() {
            init.advertise_addr.clone_from(&self.listen_addr);
        }
        let changes =
            request::new_cluster(&init, &node, raft_id, &self.description, &mut self.random)?;
        let (raft, records) = Quorum::bootstrap(node.clone(), raft_id, self.random.next_u64())
            .map_err(|e| ApiError::internal(format!("cannot initialize the cluster: {e}")))?;
        self.raft_log.push(records);
        self.become_member(NodeMembership {
            cluster: cluster_id_in(&changes),
            node: node.clone(),
            role: NodeRole::Manager,
            addr: init.advertise_addr.parse().unwrap_or(UNSPECIFIED_ADDR),
            managers: Vec::new(),
        });
        let first = (ticket, changes, RequestReply::Node(node));
        self.manager = Some(Manager::new(raft, Some(first)));
        Ok(())
    }

    /// Discards all cluster state, and responds to `drain_tickets` once that is durable.
    pub(super) fn leave(
        &mut self,
        at: Moment,
        tickets: impl IntoIterator<Item = Ticket>,
        effects: &mut Effects,
    ) {
        if let Some(leader) = self.leader().filter(|_| !self.is_leader()).cloned() {
            self.send(&leader, Message::Leaving, effects);
        }
        if let Some(mut manager) = self.manager.take() {
            for ticket in manager.drain_tickets() {
                let error = ApiError::unavailable(NOT_A_MANAGER);
                effects.answers.push((ticket, Err(error)));
            }
        }
        if let Some(mut gossip) = self.gossip.take() {
            gossip.leave(at.now);
            let goodbyes = gossip.take().datagrams.into_iter();
            effects
                .datagrams
                .extend(goodbyes.map(|(to, bytes)| Datagram { to, bytes }));
        }
        self.eviction = None;
        self.duplicate_since = None;
        self.required_log_version = None;
        self.damage = None;
        self.locked_log = None;
        self.last_lock = None;
        self.has_leader_update = false;
        self.is_stopping = false;
        self.is_back_soon = false;
        self.node = None;
        self.member = None;
        self.cluster_info = None;
        self.set_node_records(NodeRecords::default());
        self.restrictions = None;
        self.last_trust = None;
        self.known_leader = KnownLeader::default();
        self.reporter.set_leader(None);
        self.liveness.reset(None);
        self.outages = Outages::default();
        self.state = State::default();
        self.stale_routes.all = true;
        self.worker.leave(at);
        self.raft_log.discard();
        self.pending_erases.get_or_insert_default().extend(tickets);
    }

    /// Starts leaving. One of several managers first waits to be removed from Raft, so that the
    /// quorum does not count on its vote.
    pub(super) fn start_leave(&mut self, at: Moment, ticket: Ticket, effects: &mut Effects) {
        let managers = self.manager_counts();
        let is_needed = self.manager.is_some()
            && managers.total > 1
            && managers.reachable > managers.total / 2
            && self.leader().is_some();
        let earlier = self.leaving.take().map(|it| it.ticket);
        if !is_needed || earlier.is_some() {
            return self.leave(at, earlier.into_iter().chain([ticket]), effects);
        }
        self.leaving = Some(PendingLeave {
            ticket,
            deadline: at.now.plus(LEAVE_TIMEOUT_MS),
            retry_at: at.now,
        });
    }

    /// Handles the managers' notice that this node was removed, possibly while it was off or
    /// unreachable.
    pub(super) fn on_removed(&mut self, at: Moment) {
        if self.node.is_none() || self.eviction.is_some() {
            return;
        }
        log::error!("this node was removed from its swarm: stopping its swarm tasks");
        self.evict(at, Eviction::Removed);
    }

    /// Stops all cluster tasks and all communication until this node leaves. The node log records
    /// this first, so that a restart with no reachable manager does not start the tasks again.
    pub(super) fn evict(&mut self, at: Moment, reason: Eviction) {
        self.eviction = Some(reason);
        self.gossip = None;
        if self.manager.is_some() {
            self.stop_raft_member();
        }
        self.worker.leave(at);
        self.cluster_info = None;
        self.set_node_records(NodeRecords::default());
        self.restrictions = None;
        self.has_leader_update = false;
        self.known_leader = KnownLeader::default();
        self.reporter.set_leader(None);
        self.liveness.reset(self.node.clone());
        self.stale_routes.all = true;
    }

    /// Returns the error for requests while this node is excluded from its cluster.
    pub(super) fn eviction_error(&self) -> Option<ApiError> {
        let message = match self.eviction? {
            Eviction::Duplicate(addr) => format!(
                "this host has the same key as the existing node at {addr}, possibly from a cloned disk: leave the swarm by force, remove the data directory and join again"
            ),
            Eviction::Removed => WAS_REMOVED.to_owned(),
        };
        Some(ApiError::unavailable(message))
    }

    /// Advances a pending leave. Returns true if the node has left.
    pub(super) fn advance_leave(&mut self, at: Moment, effects: &mut Effects) -> bool {
        let Some(leaving) = &mut self.leaving else {
            return false;
        };
        let ticket = leaving.ticket;
        let is_expired = leaving.deadline <= at.now;
        if self.manager.is_none() || is_expired {
            self.leaving = None;
            self.leave(at, Some(ticket), effects);
            return true;
        }
        if leaving.retry_at > at.now {
            return false;
        }
        leaving.retry_at = at.now.plus(LEAVE_RETRY_MS);
        self.transfer_leadership();
        if !self.is_leader()
            && let Some(leader) = self.leader().cloned()
        {
            self.send(&leader, Message::Leaving, effects);
        }
        false
    }

    pub(super) fn leave_deadline(&self) -> Option<Millis> {
        self.leaving.as_ref().map(|it| it.retry_at.min(it.deadline))
    }

    /// Transfers leadership if this node is the leader and another voter is available.
    pub(super) fn transfer_leadership(&mut self) {
        if let Some(manager) = &mut self.manager {
            manager.raft.transfer();
        }
    }

    /// Implements `init --force-new-cluster`: this manager continues alone, and the other managers
    /// become workers in case they return. Also applies `settings`.
    pub(super) fn force_new_cluster(
        &mut self,
        ticket: Ticket,
        settings: Vec<Change>,
        effects: &mut Effects,
    ) {
        let Some(mut manager) = self.manager.take() else {
            return;
        };
        let Some(own) = self.node.clone() else {
            return;
        };
        manager.abandon_unresolved(effects);
        for (ticket, error) in manager.abort_pending() {
            effects.answers.push((ticket, Err(error)));
        }
        let waiting = std::mem::take(&mut manager.requests);
        let (raft, records) = match manager.raft.force_alone() {
            Ok(alone) => alone,
            Err(e) => {
                // The log is unchanged, so a restart recovers it.
                let message = format!("failed to force a new cluster: {e}; restart the agent");
                let error = ApiError::internal(message);
                effects.answers.push((ticket, Err(error)));
                return;
            }
        };
        self.raft_log.push(records);
        let mut changes = request::demote_other_managers(&self.state, &own);
        changes.extend(settings);
        let first = (ticket, changes, RequestReply::Node(own));
        let mut manager = Manager::new(raft, Some(first));
        manager.requests = waiting;
        self.manager = Some(manager);
        self.reporter.set_leader(None);
    }

    /// Starts or stops the local Raft member to match the leader's list of managers. Returns true
    /// if anything changed.
    pub(super) fn sync_raft_membership(&mut self) -> bool {
        let Some(member) = &self.member else {
            return false;
        };
        let Some(info) = &self.cluster_info else {
            return false;
        };
        let mut managers = info.managers.iter();
        let listed = managers.find(|manager| manager.contact.node == member.node);
        let listed = listed.map(|manager| manager.raft_id);
        match (&self.manager, listed) {
            (None, None) if self.required_log_version.is_some() && self.has_leader_update => {
                self.stop_raft_member();
                true
            }
            (None, Some(raft_id)) => {
                let is_ready = member.role == NodeRole::Manager
                    // A sole manager has no peer from which to recover a lost log.
                    && info.managers.len() > 1
                    && self.eviction.is_none()
                    && self.pending_erases.is_none()
                    && self.locked_log.is_none()
                    && self.required_log_version.is_none()
                    && self.raft_log.is_idle();
                is_ready && self.start_raft_member(raft_id)
            }
            (Some(manager), listed) => {
                let is_unlisted = self.has_leader_update && listed != Some(manager.raft.raft_id());
                let should_stop = manager.leader_state.is_none()
                    && manager.initial_proposal.is_none()
                    && is_unlisted;
                if let Some(reason) = manager.raft.stale() {
                    log::warn!("discarding the Raft log to rejoin as a manager: {reason}");
                } else if !should_stop {
                    return false;
                }
                self.stop_raft_member();
                true
            }
            (None, None) => false,
        }
    }

    fn start_raft_member(&mut self, raft_id: u64) -> bool {
        let Some(node) = self.node.clone() else {
            return false;
        };
        match Quorum::join(node, raft_id, self.random.next_u64()) {
            Ok((raft, records)) => {
                self.raft_log.push(records);
                self.manager = Some(Manager::new(raft, None));
                self.is_record_stale = true;
                true
            }
            Err(e) => {
                log::error!("failed to start the Raft member: {e}");
                false
            }
        }
    }

    /// Discards the Raft log and the cluster state, so that this node becomes a worker or rejoins
    /// Raft.
    pub(super) fn stop_raft_member(&mut self) {
        self.required_log_version = None;
        self.is_record_stale = true;
        self.drop_manager();
        self.state = State::default();
        self.raft_log.discard();
        self.pending_erases.get_or_insert_default();
        let worker = &self.worker;
        self.observed.retain(|id, _| worker.seen(id).is_some());
    }

    /// Drops the manager state and fails all pending requests.
    pub(super) fn drop_manager(&mut self) {
        if let Some(mut manager) = self.manager.take() {
            for ticket in manager.drain_tickets() {
                let error = Err(self.not_leader_error());
                self.immediate_responses.push((ticket, error));
            }
        }
    }

    /// On the leader, makes one change to align the Raft membership and node addresses with the
    /// desired state. Returns true if it did.
    pub(super) fn reconcile_members(&mut self, at: Moment, effects: &mut Effects) -> bool {
        let Some(manager) = &mut self.manager else {
            return false;
        };
        let Some(own) = &self.node else {
            return false;
        };
        let Some(leader) = &mut manager.leader_state else {
            return false;
        };
        if manager.raft.is_changing() || self.state.cluster().is_none() {
            return false;
        }
        let raft = &mut manager.raft;
        let mut change = None;
        let own_role = self.member.as_ref().map(|member| member.role);
        // For nodes other than managers, only an address change matters here.
        let dirty = &leader.dirty_addresses;
        let managing = self.state.nodes_managing().map(|node| &node.id);
        let dirty = dirty.iter_among(self.state.nodes().map(|node| &node.id));
        let candidates: BTreeSet<&NodeId> = managing.chain(dirty).collect();
        for node in candidates.into_iter().filter_map(|id| self.state.node(id)) {
            let addr = if node.id == *own {
                self.member.as_ref().map(|member| member.addr)
            } else {
                self.liveness.gossip_addr(&node.id)
            };
            change = with_new_address(node, addr);
            if change.is_some() {
                break;
            }
            let cert_role = if node.id == *own {
                own_role
            } else {
                leader.cert_roles.get(&node.id).copied()
            };
            let step = next_step(node, cert_role, leader.leaving.contains(&node.id), raft);
            let result = match step {
                MembershipStep::None => continue,
                MembershipStep::AddLearner(raft_id) => raft.add_learner(raft_id),
                MembershipStep::Promote(raft_id) => raft.promote(raft_id),
                MembershipStep::Remove(raft_id) if raft_id == raft.raft_id() => {
                    match raft.transfer() {
                        Some(_) => return true,
                        None => log::warn!("no other manager can take over leadership"),
                    }
                    continue;
                }
                MembershipStep::Remove(raft_id) => raft.remove(raft_id),
                MembershipStep::UpdateNode(node) => {
                    change = Some(node);
                    break;
                }
            };
            match result {
                Ok(_) => return true,
                Err(e) => log::debug!("Raft membership change deferred: {e}"),
            }
        }
        if let Some(mut node) = change {
            if node.raft_id == Some(0) {
                // Never 0, which Raft reserves for "none", and never reused.
                node.raft_id = Some(self.random.next_u64().max(1));
            }
            self.propose(at, vec![Change::PutNode(node)], None, effects);
            return true;
        }
        leader.dirty_addresses = DirtyNodes::default();
        let nodes = self.state.nodes_managing();
        let known: BTreeSet<u64> = nodes.filter_map(|node| node.raft_id).collect();
        let members = raft.members();
        let mut all = members.voters.iter().chain(&members.learners);
        let stray = all.find(|id| !known.contains(*id)).copied();
        stray.is_some_and(|id| raft.remove(id).is_ok())
    }
}

/// Returns the updated node if its address has changed.
fn with_new_address(node: &Node, addr: Option<std::net::SocketAddr>) -> Option<Box<Node>> {
    let addr = addr.filter(|addr| addr.port() != 0 && node.addr.parse() != Ok(*addr))?;
    let mut node = node.clone();
    node.addr = addr.to_string();
    Some(Box::new(node))
}

/// The next step in changing one node's Raft membership.
enum MembershipStep {
    None,
    /// Update the node. A Raft ID of 0 requests a new random one.
    UpdateNode(Box<Node>),
    AddLearner(u64),
    Promote(u64),
    Remove(u64),
}

fn next_step(
    node: &Node,
    cert_role: Option<NodeRole>,
    is_leaving: bool,
    raft: &Quorum,
) -> MembershipStep {
    let wants_manager = node.spec.role == NodeRole::Manager;
    let is_member = |id: u64| raft.voters().contains(&id) || raft.learners().contains(&id);
    let change = |change: &dyn Fn(&mut Node)| {
        let mut node = node.clone();
        change(&mut node);
        MembershipStep::UpdateNode(Box::new(node))
    };
    match node.raft_id {
        _ if wants_manager && is_leaving => change(&|node| node.spec.role = NodeRole::Worker),
        None if wants_manager && cert_role == Some(NodeRole::Manager) => {
            change(&|node| node.raft_id = Some(0))
        }
        None => MembershipStep::None,
        Some(id) if !wants_manager && is_member(id) => MembershipStep::Remove(id),
        Some(_) if !wants_manager => change(&|node| node.raft_id = None),
        Some(id) if !is_member(id) => MembershipStep::AddLearner(id),
        Some(id) if raft.learners().contains(&id) => {
            let progress = raft.progress(id);
            if progress.is_some_and(|it| it.is_active && it.is_caught_up()) {
                MembershipStep::Promote(id)
            } else {
                MembershipStep::None
            }
        }
        Some(_) => MembershipStep::None,
    }
}

fn cluster_id_in(changes: &[Change]) -> ClusterId {
    let id = changes.iter().find_map(|change| match change {
        Change::PutCluster(cluster) => Some(cluster.id.clone()),
        _ => None,
    });
    id.unwrap_or_default()
}
