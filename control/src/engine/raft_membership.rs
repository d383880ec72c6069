//! Membership in the engine: promotion, demotion, creating a cluster and leaving it.
//!
//! ```text
//! spec: manager ─► manager certificate   ─► Raft ID ─► learner ─► voter
//! spec: worker  ─► (leadership transfer) ─► removed from Raft  ─► no Raft ID
//! ```
//! Invariant: a Raft ID is random and never reused. A node participates in Raft only under
//! the ID that the leader lists for it.

use super::*;
use crate::assign::NOWHERE;
use crate::refusal::WAS_REMOVED;
use crate::request;
use crate::state::Change;
use crate::view::NOT_A_MANAGER;

/// How long a leaving manager waits to be removed from Raft, in milliseconds. It then leaves
/// anyway, because the leave was forced.
const LEAVE_MS: u64 = 3_000;
/// Interval between repeated leave announcements, in milliseconds.
const LEAVE_AGAIN_MS: u64 = 500;

/// A manager's pending leave.
#[derive(Debug)]
pub(super) struct Leaving {
    ticket: Ticket,
    until: Millis,
    again_at: Millis,
}

impl Engine {
    /// Creates a cluster with this node as its only member.
    pub(super) fn found(&mut self, ticket: Ticket, init: &SwarmInit) -> Result<(), Refusal> {
        if self.erasing.is_some() {
            let message = "the node is still leaving its swarm: try again";
            return Err(Refusal::unavailable(message));
        }
        if self.node.is_some() {
            return Err(request::already());
        }
        let node = match init.founding.node.as_str() {
            "" => NodeId::from(self.random.id()),
            _ => init.founding.node.clone(),
        };
        // Never 0, which Raft reserves for "none", and never reused.
        let raft_id = self.random.word().max(1);
        let mut init = init.clone();
        if init.advertise_addr.is_empty() {
            init.advertise_addr.clone_from(&self.listen_addr);
        }
        let changes = request::new_cluster(&init, &node, raft_id, &self.about, &mut self.random)?;
        let (quorum, records) = Quorum::bootstrap(node.clone(), raft_id, self.random.word())
            .map_err(|e| Refusal::internal(format!("cannot initialize the cluster: {e}")))?;
        self.consensus_disk.push(records);
        self.become_member(Member {
            cluster: cluster_of(&changes),
            node: node.clone(),
            role: NodeRole::Manager,
            addr: init.advertise_addr.parse().unwrap_or(NOWHERE),
            managers: Vec::new(),
        });
        let first = (ticket, changes, Answer::Node(node));
        self.manager = Some(Manager::new(quorum, Some(first)));
        Ok(())
    }

    /// Discards all cluster state, and responds to `tickets` once that is durable.
    pub(super) fn leave(
        &mut self,
        at: Moment,
        tickets: impl IntoIterator<Item = Ticket>,
        effects: &mut Effects,
    ) {
        if let Some(leader) = self.leader().filter(|_| !self.leads()).cloned() {
            self.send(&leader, Message::Leaving, effects);
        }
        if let Some(mut manager) = self.manager.take() {
            for ticket in manager.tickets() {
                let refusal = Refusal::unavailable(NOT_A_MANAGER);
                effects.answers.push((ticket, Err(refusal)));
            }
        }
        if let Some(mut gossip) = self.gossip.take() {
            gossip.leave(at.now);
            let goodbyes = gossip.take().datagrams.into_iter();
            effects
                .datagrams
                .extend(goodbyes.map(|(to, bytes)| Datagram { to, bytes }));
        }
        self.outcast = None;
        self.doubted_since = None;
        self.behind = None;
        self.damage = None;
        self.locked = None;
        self.lock_told = None;
        self.is_told = false;
        self.is_stopping = false;
        self.is_back_soon = false;
        self.node = None;
        self.member = None;
        self.bulletin = None;
        self.restrictions = None;
        self.trusted = None;
        self.led = Led::default();
        self.reporter.follow(None);
        self.reach.become_node(None);
        self.outages = Outages::default();
        self.state = State::default();
        self.stale_routes.all = true;
        self.worker.leave(at);
        self.consensus_disk.forget();
        self.erasing.get_or_insert_default().extend(tickets);
    }

    /// Starts leaving. One of several managers first waits to be removed from Raft, so that the
    /// quorum does not count on its vote.
    pub(super) fn begin_to_leave(&mut self, at: Moment, ticket: Ticket, effects: &mut Effects) {
        let managers = self.managers();
        let is_missed = self.manager.is_some()
            && managers.all > 1
            && managers.reachable > managers.all / 2
            && self.leader().is_some();
        let earlier = self.leaving.take().map(|of| of.ticket);
        if !is_missed || earlier.is_some() {
            return self.leave(at, earlier.into_iter().chain([ticket]), effects);
        }
        self.leaving = Some(Leaving {
            ticket,
            until: at.now.plus(LEAVE_MS),
            again_at: at.now,
        });
    }

    /// Handles the managers' notice that this node was removed, possibly while it was off or
    /// unreachable.
    pub(super) fn removed(&mut self, at: Moment) {
        if self.node.is_none() || self.outcast.is_some() {
            return;
        }
        log::error!("this node was removed from its swarm: it stops what it ran for it");
        self.cast_out(at, Outcast::Removed);
    }

    /// Stops all cluster tasks and all communication until this node leaves. The node log records
    /// this first, so that a restart with no reachable manager does not start the tasks again.
    pub(super) fn cast_out(&mut self, at: Moment, why: Outcast) {
        self.outcast = Some(why);
        self.gossip = None;
        if self.manager.is_some() {
            self.cease_to_take_part();
        }
        self.worker.leave(at);
        self.bulletin = None;
        self.restrictions = None;
        self.is_told = false;
        self.led = Led::default();
        self.reporter.follow(None);
        self.reach.become_node(self.node.clone());
        self.stale_routes.all = true;
    }

    /// Returns the error for requests while this node is excluded from its cluster.
    pub(super) fn outcast_refusal(&self) -> Option<Refusal> {
        let message = match self.outcast? {
            Outcast::Double(addr) => format!(
                "this board has the key of the node at {addr}, which was there before (is its card a copy?): leave the swarm by force, remove the data directory and join again"
            ),
            Outcast::Removed => WAS_REMOVED.to_owned(),
        };
        Some(Refusal::unavailable(message))
    }

    /// Advances a pending leave. Returns true if the node has left.
    pub(super) fn go_on_leaving(&mut self, at: Moment, effects: &mut Effects) -> bool {
        let Some(leaving) = &mut self.leaving else {
            return false;
        };
        let (ticket, is_late) = (leaving.ticket, leaving.until <= at.now);
        if self.manager.is_none() || is_late {
            self.leaving = None;
            self.leave(at, Some(ticket), effects);
            return true;
        }
        if leaving.again_at > at.now {
            return false;
        }
        leaving.again_at = at.now.plus(LEAVE_AGAIN_MS);
        self.hand_over();
        if !self.leads()
            && let Some(leader) = self.leader().cloned()
        {
            self.send(&leader, Message::Leaving, effects);
        }
        false
    }

    pub(super) fn leaving_due(&self) -> Option<Millis> {
        self.leaving.as_ref().map(|of| of.again_at.min(of.until))
    }

    /// Transfers leadership if this node is the leader and another voter is available.
    pub(super) fn hand_over(&mut self) {
        if let Some(manager) = &mut self.manager {
            manager.quorum.transfer();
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
        let (Some(mut manager), Some(own)) = (self.manager.take(), self.node.clone()) else {
            return;
        };
        manager.abandon_unresolved(effects);
        for (ticket, refusal) in manager.give_up() {
            effects.answers.push((ticket, Err(refusal)));
        }
        let waiting = std::mem::take(&mut manager.requests);
        let (quorum, records) = match manager.quorum.force_alone() {
            Ok(alone) => alone,
            Err(e) => {
                // The log is unchanged, so a restart recovers it.
                let message = format!("cannot go on alone: {e}; restart the agent");
                let refusal = Refusal::internal(message);
                effects.answers.push((ticket, Err(refusal)));
                return;
            }
        };
        self.consensus_disk.push(records);
        let others = self.state.nodes().filter(|node| node.id != own);
        let managers =
            others.filter(|node| node.raft_id.is_some() || node.spec.role == NodeRole::Manager);
        let changes = managers.map(|node| {
            let mut node = node.clone();
            node.raft_id = None;
            node.spec.role = NodeRole::Worker;
            Change::PutNode(Box::new(node))
        });
        let first = (ticket, changes.chain(settings).collect(), Answer::Node(own));
        let mut manager = Manager::new(quorum, Some(first));
        manager.requests = waiting;
        self.manager = Some(manager);
        self.reporter.follow(None);
    }

    /// Starts or stops the local Raft member to match the leader's list of managers. Returns true
    /// if anything changed.
    pub(super) fn take_part(&mut self) -> bool {
        let (Some(member), Some(told)) = (&self.member, &self.bulletin) else {
            return false;
        };
        let mut managers = told.managers.iter();
        let named = managers.find(|manager| manager.contact.node == member.node);
        let named = named.map(|manager| manager.raft_id);
        match (&self.manager, named) {
            (None, None) if self.behind.is_some() && self.is_told => {
                self.cease_to_take_part();
                true
            }
            (None, Some(raft_id)) => {
                let is_ready = member.role == NodeRole::Manager
                    // A sole manager has no peer from which to recover a lost log.
                    && told.managers.len() > 1
                    && self.outcast.is_none()
                    && self.erasing.is_none()
                    && self.locked.is_none()
                    && self.behind.is_none()
                    && self.consensus_disk.is_idle();
                is_ready && self.begin_to_take_part(raft_id)
            }
            (Some(manager), named) => {
                let is_other = self.is_told && named != Some(manager.quorum.raft_id());
                let is_out = manager.lead.is_none() && manager.first.is_none() && is_other;
                if let Some(why) = manager.quorum.stale() {
                    log::warn!("this node begins anew as a manager: {why}");
                } else if !is_out {
                    return false;
                }
                self.cease_to_take_part();
                true
            }
            (None, None) => false,
        }
    }

    fn begin_to_take_part(&mut self, raft_id: u64) -> bool {
        let Some(node) = self.node.clone() else {
            return false;
        };
        match Quorum::join(node, raft_id, self.random.word()) {
            Ok((quorum, records)) => {
                self.consensus_disk.push(records);
                self.manager = Some(Manager::new(quorum, None));
                self.is_record_stale = true;
                true
            }
            Err(e) => {
                log::error!("cannot take part as a manager: {e}");
                false
            }
        }
    }

    /// Discards the Raft log and the cluster state, so that this node becomes a worker or rejoins
    /// Raft.
    pub(super) fn cease_to_take_part(&mut self) {
        self.behind = None;
        self.is_record_stale = true;
        self.refuse_all();
        self.state = State::default();
        self.consensus_disk.forget();
        self.erasing.get_or_insert_default();
        let worker = &self.worker;
        self.seen.retain(|id, _| worker.seen(id).is_some());
    }

    /// Drops the manager state and fails all pending requests.
    pub(super) fn refuse_all(&mut self) {
        if let Some(mut manager) = self.manager.take() {
            for ticket in manager.tickets() {
                let refusal = Err(self.not_a_manager());
                self.refusals.push((ticket, refusal));
            }
        }
    }

    /// On the leader, makes one change to align the Raft membership and node addresses with the
    /// desired state. Returns true if it did.
    pub(super) fn adjust_members(&mut self, at: Moment, effects: &mut Effects) -> bool {
        let (Some(manager), Some(own)) = (&mut self.manager, &self.node) else {
            return false;
        };
        let Some(lead) = &mut manager.lead else {
            return false;
        };
        if manager.quorum.is_changing() || self.state.cluster().is_none() {
            return false;
        }
        let quorum = &mut manager.quorum;
        let mut change = None;
        let own_role = self.member.as_ref().map(|member| member.role);
        // For nodes other than managers, only an address change matters here.
        let touched = &lead.unaddressed;
        let managing = self.state.nodes_managing().map(|node| &node.id);
        let touched = touched.among(self.state.nodes().map(|node| &node.id));
        let looked_at: BTreeSet<&NodeId> = managing.chain(touched).collect();
        for node in looked_at.into_iter().filter_map(|id| self.state.node(id)) {
            let addr = match node.id == *own {
                true => self.member.as_ref().map(|member| member.addr),
                false => self.reach.heard(&node.id),
            };
            change = moved(node, addr);
            if change.is_some() {
                break;
            }
            let certified = match node.id == *own {
                true => own_role,
                false => lead.certified.get(&node.id).copied(),
            };
            let step = next_step(node, certified, lead.leaving.contains(&node.id), quorum);
            let done = match step {
                Step::None => continue,
                Step::Listen(raft_id) => quorum.add_learner(raft_id),
                Step::Vote(raft_id) => quorum.promote(raft_id),
                Step::PutOut(raft_id) if raft_id == quorum.raft_id() => {
                    match quorum.transfer() {
                        Some(_) => return true,
                        None => log::warn!("no other manager can take over leadership"),
                    }
                    continue;
                }
                Step::PutOut(raft_id) => quorum.remove(raft_id),
                Step::Change(node) => {
                    change = Some(node);
                    break;
                }
            };
            match done {
                Ok(_) => return true,
                Err(e) => log::debug!("Raft membership change deferred: {e}"),
            }
        }
        if let Some(mut node) = change {
            if node.raft_id == Some(0) {
                // Never 0, which Raft reserves for "none", and never reused.
                node.raft_id = Some(self.random.word().max(1));
            }
            self.propose(at, vec![Change::PutNode(node)], None, effects);
            return true;
        }
        lead.unaddressed = Touched::default();
        let nodes = self.state.nodes_managing();
        let known: BTreeSet<u64> = nodes.filter_map(|node| node.raft_id).collect();
        let members = quorum.members();
        let mut all = members.voters.iter().chain(&members.learners);
        let stray = all.find(|id| !known.contains(*id)).copied();
        stray.is_some_and(|id| quorum.remove(id).is_ok())
    }
}

/// Returns the updated node if its address has changed.
fn moved(node: &Node, addr: Option<std::net::SocketAddr>) -> Option<Box<Node>> {
    let addr = addr.filter(|addr| addr.port() != 0 && node.addr.parse() != Ok(*addr))?;
    let mut node = node.clone();
    node.addr = addr.to_string();
    Some(Box::new(node))
}

/// The next step in changing one node's Raft membership.
enum Step {
    None,
    /// Update the node. A Raft ID of 0 requests a new random one.
    Change(Box<Node>),
    Listen(u64),
    Vote(u64),
    PutOut(u64),
}

fn next_step(node: &Node, certified: Option<NodeRole>, is_going: bool, quorum: &Quorum) -> Step {
    let wants = node.spec.role == NodeRole::Manager;
    let takes_part = |id: u64| quorum.voters().contains(&id) || quorum.learners().contains(&id);
    let change = |change: &dyn Fn(&mut Node)| {
        let mut node = node.clone();
        change(&mut node);
        Step::Change(Box::new(node))
    };
    match node.raft_id {
        _ if wants && is_going => change(&|node| node.spec.role = NodeRole::Worker),
        None if wants && certified == Some(NodeRole::Manager) => {
            change(&|node| node.raft_id = Some(0))
        }
        None => Step::None,
        Some(id) if !wants && takes_part(id) => Step::PutOut(id),
        Some(_) if !wants => change(&|node| node.raft_id = None),
        Some(id) if !takes_part(id) => Step::Listen(id),
        Some(id) if quorum.learners().contains(&id) => {
            let progress = quorum.progress(id);
            match progress.is_some_and(|of| of.is_active && of.is_caught_up()) {
                true => Step::Vote(id),
                false => Step::None,
            }
        }
        Some(_) => Step::None,
    }
}

fn cluster_of(changes: &[Change]) -> ClusterId {
    let id = changes.iter().find_map(|change| match change {
        Change::PutCluster(cluster) => Some(cluster.id.clone()),
        _ => None,
    });
    id.unwrap_or_default()
}
