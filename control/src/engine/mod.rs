//! The engine: dispatches inputs to the subsystems, collects their output as effects, and owns the
//! timers. It has no policy of its own, and the caller performs all I/O.
//!
//! Invariant: a response is released only after the state that it depends on is durable, and a step
//! only after the record that it must not outlive.

mod autolock;
mod catalog;
mod floating;
mod gossip_input;
mod io;
mod leader;
mod log_version;
mod lone_tasks;
mod manager;
mod node_session;
mod outage;
mod raft_membership;
mod recovery;
mod replication;
mod restore;
mod routes;
mod stacks;
mod storage;
mod task_steps;
mod unresolved;
mod worker_access;

pub use crate::discovery::Routes;
pub use crate::gossip::{Condition, Images, Keys, Load};
pub use crate::request::{
    ApiError, BootstrapCa, CaRotate, JoinAccepted, Kind, NodeJoin, Request, RequestReply, SwarmInit,
};
pub use crate::view::View;
pub use crate::wal::encryption::{KEY_BYTES, LogKey, LogKeys};
pub use crate::wal::format::{Corrupt, Log, OldLogPolicy, Unreadable, Write};
pub use crate::wire::{Contact, Message, Peer, TransportEvent};
pub use crate::worker::{Observation, Step};
pub use gossip_input::KeySource;
pub use io::{Datagram, Effects, Input, Ticket, Trust};
pub use skep_model::error::WAS_REMOVED;
pub use skep_model::{Event, Millis, NodeDescription, WallTime};

use crate::access::Restrictions;
use crate::consensus::{Consensus as Quorum, Record};
use crate::discovery::{RouteBuilder, RunningTask};
use crate::gossip::Gossip;
use crate::limits::NodeLimits;
use crate::liveness::Liveness;
use crate::outages::Outages;
use crate::state::State;
use crate::wal::writer::WriteQueue;
use crate::wire::{ClusterInfo, NodeRecords};
use crate::worker::reporter::Reporter;
use crate::worker::{Moment, NodeRecord, Worker};
use manager::Manager;
use node_session::KnownLeader;
use raft_membership::PendingLeave;
use skep_model::dirty_nodes::DirtyNodes;
use skep_model::random::Random;
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use task_steps::DeferredWork;

/// The node log is compacted once it exceeds this many bytes and is several times its compacted
/// size.
const NODE_LOG_FLOOR: u64 = 256 << 10;

/// The engine's startup configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// Seed for IDs and tokens. Must come from the operating system's RNG at every start.
    pub seed: [u8; 32],
    /// The `ip:port` at which other nodes reach this one, unless `swarm init` specifies an address.
    pub listen_addr: String,
    /// The membership in this node's certificate. `None` if the node is not in a cluster.
    pub member: Option<NodeMembership>,
    /// The encryption keys of the Raft log. `None` until the unlock key is supplied (see
    /// [`Engine::unlock`]).
    pub log_keys: Option<LogKeys>,
}

/// The identity in a node's certificate, and the addresses that it needs to connect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeMembership {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub role: NodeRole,
    /// The address at which other nodes reach this one.
    pub addr: std::net::SocketAddr,
    /// The managers to contact first, from the join response. May be empty.
    pub managers: Vec<Contact>,
}

/// The state recovered at startup.
#[derive(Clone, Debug, Default)]
pub struct Recovered {
    /// The contents of [`Log::Consensus`], including trailing zeros. Empty if the file is missing.
    pub consensus: Vec<u8>,
    /// The contents of [`Log::Node`], in the same form.
    pub node: Vec<u8>,
    /// The task and standalone containers that the executor found: `Prepared` if never started,
    /// `Preparing` if part of the preparation is gone, `Started` if running, `Exited` if it ended
    /// while the agent was down, and `Lost` if it went down with the host. An unlisted task has no
    /// container and is prepared again.
    pub found: Vec<Observation>,
    /// The previous agent's routes and NAT rules are still in the kernel. False after a reboot.
    pub leads_on: bool,
}

/// Why a node is excluded from its cluster although it still has a member certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Eviction {
    /// The node at this address has the same key and had it first.
    Duplicate(std::net::SocketAddr),
    /// This node was removed from the cluster.
    Removed,
}

/// The control plane of one node, as a state machine without I/O.
pub struct Engine {
    /// The time of the last step.
    now: Millis,
    random: Random,
    listen_addr: String,
    description: NodeDescription,
    condition: Condition,
    machine_faults: health::MachineFaults,
    agent_faults: health::AgentFaults,
    storage: std::sync::Arc<NodeStorage>,
    names: Vec<ContainerNames>,
    state: State,
    /// This node's ID, while it is in a cluster.
    node: Option<NodeId>,
    /// The membership in this node's certificate.
    member: Option<NodeMembership>,
    /// The latest cluster information from a leader.
    cluster_info: Option<Box<ClusterInfo>>,
    /// Decoded from the cluster information; `None`: workers have full access.
    restrictions: Option<Restrictions>,
    /// The records that a leader has sent since this node started.
    node_records: NodeRecords,
    floating: crate::floating::Election,
    /// Since when this node has received messages only from managers that it does not know.
    orphaned_since: Option<Millis>,
    /// A leader has sent this node an update since startup.
    has_leader_update: bool,
    known_leader: KnownLeader,
    /// When a leader's message last arrived, or when this node started listening.
    leader_contact_at: Millis,
    /// The newest Raft log format version that this node can read.
    max_log_version: u16,
    /// While this binary is on trial: the newest version that the previous binary reads.
    fallback_log_version: Option<u16>,
    /// The log format version that this node lacks and needs in order to act as a manager.
    required_log_version: Option<u16>,
    /// The damage found in the Raft log at startup.
    damage: Option<String>,
    /// The agent is about to exit, so another manager should be leader.
    is_stopping: bool,
    /// The agent will restart soon after it exits.
    is_back_soon: bool,
    /// A pending leave, which completes once the cluster no longer needs this node.
    leaving: Option<PendingLeave>,
    reporter: Reporter,
    liveness: Liveness,
    outages: Outages,
    boot_grace: outage::BootGrace,
    keys: Option<KeySource>,
    gossip: Option<Gossip>,
    /// This node's gossip record may be out of date.
    is_record_stale: bool,
    /// Why this node is excluded from its cluster. An excluded node does no cluster work and sends
    /// no messages.
    eviction: Option<Eviction>,
    /// Since when managers have rejected this node as a duplicate without sending it any other
    /// message.
    duplicate_since: Option<Millis>,
    /// Responses to other nodes, queued for the next effects.
    replies: Vec<(Contact, Message)>,
    immediate_responses: Vec<(Ticket, Result<RequestReply, ApiError>)>,
    last_trust: Option<Trust>,
    is_trust_stale: bool,
    manager: Option<Manager>,
    worker: Worker,
    observed: BTreeMap<AssignmentId, Observed>,

    raft_log: WriteQueue<Record>,
    /// The still encrypted Raft log of a locked manager.
    locked_log: Option<Vec<u8>>,
    /// The lock setting last emitted in `Effects::lock`.
    last_lock: Option<Lock>,
    node_log: WriteQueue<NodeRecord>,
    /// Number of the last effects with writes.
    last_write: u64,
    waiting: DeferredWork,
    /// Pending leave requests. The Raft log is erased only after the node log has recorded the
    /// leave. Otherwise a crash in between would leave the node running its old assignments.
    pending_erases: Option<Vec<Ticket>>,
    /// Responses that wait for `Stored`.
    pending_responses: VecDeque<(u64, Ticket, RequestReply)>,
    routing: RouteBuilder,
    /// This node's tasks that receive traffic although they are not healthy.
    lone_tasks: BTreeSet<AssignmentId>,
    /// The networks that the routes cover.
    routed_networks: BTreeSet<NetworkId>,
    /// Nodes whose routing information may have changed.
    stale_routes: DirtyNodes,
    routes_throttled_until: Millis,
    /// Increases whenever the service catalogue may have changed.
    catalog_version: u64,
}

impl Engine {
    /// Processes one input and returns its effects. `now` must be monotonic, but `wall` may go
    /// backwards.
    pub fn handle(&mut self, now: Millis, wall: WallTime, input: Input) -> Effects {
        let at = Moment { now, wall };
        let mut effects = Effects::default();
        self.now = now;
        self.tick_raft(now);
        self.dispatch(at, input, &mut effects);
        self.settle(at, &mut effects);
        effects
    }

    fn dispatch(&mut self, at: Moment, input: Input, effects: &mut Effects) {
        let now = at.now;
        match input {
            Input::Request {
                ticket,
                request,
                caller,
            } => self.handle_request(at, ticket, request, caller, effects),
            Input::Observed(observation) => self.worker.observe(at, observation),
            Input::Stored(number) => self.on_stored(number, effects),
            Input::Wake => self.wake(at),
            Input::Describe(description) => self.set_description(description),
            Input::Joined(member) => self.on_joined(*member),
            Input::Certified(role) => self.on_certified(role),
            Input::Rekey(key) => self.rekey(&key),
            Input::Moved(addr) => self.on_address_changed(now, addr),
            Input::Removed => self.on_removed(at),
            Input::Stopping => {
                self.is_stopping = true;
                self.floating.touch();
                self.waiting.expedite(now);
                self.worker.renew_before_end();
                self.transfer_leadership();
            }
            Input::BackSoon => {
                self.is_back_soon = true;
                // The handover goes out in the same record, which is published at once.
                self.floating.touch();
                self.elect_holders(now);
                self.is_record_stale = true;
                self.waiting.expedite(now);
                self.worker.renew_before_end();
            }
            Input::Condition(condition) => {
                if self.condition != condition {
                    self.is_record_stale = true;
                    self.stale_routes.nodes.extend(self.node.clone());
                }
                self.condition = condition;
            }
            Input::Named(names) => {
                self.is_record_stale |= self.names != names;
                self.names = names;
            }
            Input::Heard(event) => self.on_transport_event(at, event),
            Input::DiskError(error) => self.set_disk_error(error),
            Input::Machine(faults) => {
                self.machine_faults = faults;
                self.is_record_stale = true;
            }
            Input::Agent(faults) => {
                self.agent_faults = faults;
                self.is_record_stale = true;
            }
            Input::Lan(input) => self.floating.handle(now, input),
            Input::Copies(copies) => self.set_copies(copies),
            Input::Notes(notes) => self.set_notes(notes),
            Input::Data(data) => self.set_data(data),
            Input::FailedDisks(disks) => self.set_failed_disks(disks),
            Input::Paths(paths) => self.set_paths(paths),
            Input::Volumes(volumes) => self.set_volumes(volumes),
            Input::Prepared(observation, ports) => {
                if let Observation::Prepared { task, .. } = &observation {
                    self.worker.set_exposed_ports(task, ports);
                }
                self.worker.observe(at, observation);
            }
            Input::Rendered(task, status) => {
                self.worker.set_render_status(&task, status);
                self.wake(at);
            }
            Input::HeldBack(task, files) => self.worker.set_held_back(&task, &files),
            Input::SetAside(task, notice) => self.worker.note_set_aside(&task, &notice),
            Input::Restart(task, reason) => self.worker.restart_task(at, &task, reason),
            Input::StopContainer(task) => self.worker.stop_container(at, &task),
            Input::StartContainer(task) => self.worker.start_container(at, &task),
        }
    }

    /// Returns when the lease of this node's fenced tasks expires. `None` if there are none or no
    /// leader has responded yet. The caller must enforce the deadline outside the engine, which may
    /// no longer be running by then.
    pub fn lease(&self) -> Option<Millis> {
        self.worker.lease()
    }

    /// Returns a read-only view of the current state.
    pub fn view(&self) -> View<'_> {
        self.view_at(self.now)
    }

    /// Like [`Self::view`], at a later time. An idle engine gets no input, so its own time would keep a container that
    /// has run for long enough from ever counting as stable.
    pub fn view_at(&self, now: Millis) -> View<'_> {
        static NONE: BTreeMap<ServiceId, Unplaced> = BTreeMap::new();
        let manager = self.manager.as_ref();
        let is_lost = !self.has_leader_update && self.state.cluster().is_none();
        View {
            state: &self.state,
            observed: &self.observed,
            pending: manager.map_or(&NONE, Manager::unplaced),
            liveness: &self.liveness,
            storage: self.leader_state().map(|leader| &leader.storage),
            own_storage: &self.storage,
            all_routes: self,
            volumes: self,
            stored_files: self.worker.stored_files(),
            own_tasks: self,
            catalog: self,
            gossip: self.gossip.as_ref(),
            node: self.node.as_ref().filter(|_| self.is_in_cluster()),
            cluster_info: self.cluster_info.as_deref(),
            node_records: &self.node_records,
            floating: &self.floating,
            restrictions: self.restrictions.as_ref(),
            leader_wait_ms: self.leader_wait_ms(self.now),
            required_version: self.required_log_version,
            corruption: self.damage.as_deref().filter(|_| is_lost),
            voters: manager.map(|manager| manager.raft.voters()),
            is_leader: self.is_leader(),
            leader_time: manager.map(|manager| manager.leader_time(now)),
            has_leader_update: self.has_leader_update,
            leader: self.leader(),
        }
    }

    /// Returns true if this node has created or joined a cluster.
    fn is_in_cluster(&self) -> bool {
        self.state.cluster().is_some() || self.member.is_some()
    }

    /// Returns the leader, as far as this node knows.
    fn leader(&self) -> Option<&NodeId> {
        match &self.manager {
            Some(manager) if manager.leader_state.is_some() => self.node.as_ref(),
            // A manager uses its Raft state, which shows a lost or new leader before any update
            // from that leader arrives.
            Some(manager) => {
                let own = manager.raft.raft_id();
                let raft_id = manager.raft.leader().filter(|id| *id != own)?;
                let mut managers = self.state.nodes_managing();
                let named = managers.find(|node| node.raft_id == Some(raft_id));
                let named = named.map(|node| &node.id);
                self.unless_down(named.or(self.known_leader.node.as_ref())?)
            }
            None => self.unless_down(self.known_leader.node.as_ref()?),
        }
    }

    fn unless_down<'a>(&self, node: &'a NodeId) -> Option<&'a NodeId> {
        (!self.liveness.is_down(node)).then_some(node)
    }

    fn wake(&mut self, at: Moment) {
        self.worker.wake(at);
        if let Some(gossip) = &mut self.gossip {
            gossip.wake(at.now);
        }
        self.find_leader(at.now);
        self.expire_deadlines(at.now);
        let leader_state = self
            .manager
            .as_mut()
            .and_then(|it| it.leader_state.as_mut());
        let is_linked = |node: &NodeId| self.liveness.is_connected(node);
        let silent = leader_state.map_or_else(Vec::new, |leader_state| {
            leader_state.dispatcher.expire_timers(at.now, is_linked)
        });
        for node in silent {
            self.liveness.set_silent(at.now, &node, true);
            self.on_liveness_changed();
        }
        if let Some(manager) = &mut self.manager {
            manager.wake(at.now);
        }
    }

    fn set_description(&mut self, description: NodeDescription) {
        self.worker.set_limits(NodeLimits::for_node(&description));
        self.description = description;
        self.reporter.mark_description();
        self.is_record_stale = true;
        if let Some(manager) = &mut self.manager {
            manager.replan();
        }
    }

    fn on_stored(&mut self, number: u64, effects: &mut Effects) {
        if self.raft_log.acknowledge(number)
            && let Some(manager) = &mut self.manager
        {
            manager.on_stored();
        }
        if self.node_log.acknowledge(number) {
            self.waiting.completed_writes += 1;
        }
        while let Some((_, ticket, response)) = self
            .pending_responses
            .pop_front_if(|(waits_for, _, _)| *waits_for <= number)
        {
            effects.answers.push((ticket, Ok(response)));
        }
    }

    /// Runs all subsystems until none makes progress, then collects their effects.
    fn settle(&mut self, at: Moment, effects: &mut Effects) {
        if self
            .leader_state()
            .and_then(leader::LeaderState::directory_due)
            .is_some()
        {
            self.schedule_updates(
                at,
                &crate::dispatcher::assignments::AffectedNodes::default(),
            );
        }
        loop {
            self.renew_lease(at);
            self.confirm_own_starts(at);
            let committed = self.run_manager(at, effects);
            let worked = self.collect_worker_output(effects);
            self.choose_lone_tasks();
            let has_membership_changes =
                self.sync_raft_membership() || self.advance_leave(at, effects);
            let has_gossip_changes = self.process_gossip(at, effects) | self.elect_holders(at.now);
            if !committed && !worked && !has_membership_changes && !has_gossip_changes {
                break;
            }
        }
        self.tick_raft(at.now);
        effects.answers.append(&mut self.immediate_responses);
        self.send_updates(at.now, effects);
        effects.sends.append(&mut self.replies);
        self.send_report(at.now, effects);
        self.emit_trust(effects);
        self.update_routes(at.now, effects);
        self.release_steps(effects);
        self.persist_cluster_info(at.now);
        self.flush_logs(effects);
        self.emit_lock(effects);
        effects.wake_at = self
            .next_deadline()
            .into_iter()
            .chain(self.plan_due(at.now))
            .min();
    }

    /// Returns the earliest timer deadline.
    fn next_deadline(&self) -> Option<Millis> {
        let manager = self.manager.as_ref();
        let manager = manager.and_then(|manager| manager.next_deadline(self.is_stopping));
        let dispatch = self
            .leader_state()
            .and_then(|leader_state| leader_state.dispatcher.next_deadline());
        let report = self.reporter.next_retry().filter(|_| !self.is_leader());
        let all = [
            self.worker.due(),
            manager,
            dispatch,
            self.leader_state()
                .and_then(leader::LeaderState::directory_due),
            report,
            self.liveness.next_deadline(),
            self.leave_deadline(),
            self.routes_due(),
            self.floating.due(),
            self.waiting.info_write_due,
            self.waiting.grants_write_due,
            self.gossip.as_ref().and_then(Gossip::due),
        ];
        all.into_iter().flatten().min()
    }

    /// Renews the lease of fenced tasks when due. A leader with a quorum grants its own lease, and
    /// any other node requests it from the leader.
    fn renew_lease(&mut self, at: Moment) {
        if !self.worker.renews(at.now) {
            return;
        }
        if self.has_lease() {
            self.worker.confirmed(at, at.now);
        } else {
            self.reporter.mark_versions();
        }
    }

    /// On the leader, confirms the starts that wait for it. Other nodes ask in their reports.
    fn confirm_own_starts(&mut self, at: Moment) {
        if self.has_lease() && self.worker.awaits_confirmation() {
            self.worker.confirm_starts(at);
        }
    }

    fn flush_logs(&mut self, effects: &mut Effects) {
        let number = self.last_write + 1;
        if self.node_log.is_idle()
            && let Some(tickets) = self.pending_erases.take()
        {
            effects.writes.push(self.raft_log.erase(number));
            let responses = tickets.into_iter();
            let responses = responses.map(|ticket| (number, ticket, RequestReply::Done));
            self.pending_responses.extend(responses);
        }
        if self.raft_log.is_ready()
            && let Some(manager) = &mut self.manager
        {
            let state = &self.state;
            let disk = &mut self.raft_log;
            manager.on_write_started();
            let all = || manager.compact(state);
            let write = disk.next_write(number, &mut self.random, all);
            effects.writes.push(write);
        }
        if self.node_log.is_ready() {
            let cluster_info = &self.cluster_info;
            let all = || {
                let info_records = cluster_info.iter().cloned().map(NodeRecord::Bulletin);
                self.worker
                    .all_records()
                    .into_iter()
                    .chain(info_records)
                    .collect()
            };
            let write = self.node_log.next_write(number, &mut self.random, all);
            effects.writes.push(write);
        }
        if !effects.writes.is_empty() {
            self.last_write = number;
            effects.stored = number;
        }
    }
}

#[cfg(test)]
mod tests;
