//! The spine: leads inputs to the organs and their results out as effects;
//! owns the timers. No policy of its own.
//!
//! **Invariant:** an answer leaves only after what it depends on is durable,
//! and a step only after the record that it must not outlive. It does not know
//! where bytes go, how steps are done or who asks.

mod agree;
mod behind;
mod hear;
mod lead;
mod lock;
mod manager;
mod member;
mod members;
mod outage;
mod restrict;
mod route;
mod start;
mod unresolved;
mod work;

pub use crate::gossip::{Condition, Images, Keys, Load};
pub use crate::journal::{Corrupt, Log, Older, Unreadable, Write};
pub use crate::model::{Event, Millis, NodeDescription, WallTime};
pub use crate::refusal::WAS_REMOVED;
pub use crate::request::{
    Answer, CaRotate, Founding, Joined, Kind, NodeJoin, Refusal, Request, SwarmInit,
};
pub use crate::routes::Routes;
pub use crate::seal::{KEY_BYTES, LogKey, LogKeys};
pub use crate::view::View;
pub use crate::wire::{Contact, Heard, Message, Peer};
pub use crate::worker::{Observation, Step};
pub use hear::KeySource;

use crate::access::Restrictions;
use crate::consensus::{Consensus as Quorum, Record};
use crate::disk::Disk;
use crate::gossip::Gossip;
use crate::limits::NodeRoom;
use crate::model::*;
use crate::outages::Outages;
use crate::random::Random;
use crate::reach::Reach;
use crate::report::Reporter;
use crate::routes::{Routing, Running};
use crate::state::State;
use crate::touched::Touched;
use crate::wire::Bulletin;
use crate::worker::{Moment, NodeRecord, Worker};
use manager::Manager;
use member::Led;
use members::Leaving;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use work::Waiting;

/// The node's log is compacted when it is larger, and several times what it is
/// worth. In bytes.
const NODE_LOG_FLOOR: u64 = 256 << 10;

/// What the engine is told once.
#[derive(Clone, Debug)]
pub struct Config {
    /// From the operating system's source, fresh at every start: ids and
    /// tokens come from it.
    pub seed: [u8; 32],
    /// `ip:port`: where others reach this node unless an init names an
    /// address.
    pub listen_addr: String,
    /// Which cluster this node's certificate is of; `None`: of none.
    pub member: Option<Member>,
    /// What the consensus log is sealed with; `None`: nobody has given the
    /// unlock key yet (see [`Engine::unlock`]).
    pub log_keys: Option<LogKeys>,
}

/// What a node's certificate says, and how it begins to talk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub role: NodeRole,
    /// Where others reach this node.
    pub addr: std::net::SocketAddr,
    /// Whom to ask first: what the join was told, or nobody.
    pub managers: Vec<Contact>,
}

/// What survived, to start from.
#[derive(Clone, Debug, Default)]
pub struct Recovered {
    /// The whole file of [`Log::Consensus`], trailing zeros and all; empty
    /// when there is none.
    pub consensus: Vec<u8>,
    /// The same of [`Log::Node`].
    pub node: Vec<u8>,
    /// What the executor found of tasks and standalone containers: `Prepared`
    /// for what never started, `Preparing` where part of that is gone, `Started`
    /// for what runs, `Exited` for what ended meanwhile, `Lost` for what went
    /// down with the machine. A task that it does not name has no container and
    /// is prepared again.
    pub found: Vec<Observation>,
    /// The network leads on as the last agent was told; false after a boot.
    pub leads_on: bool,
}

/// Names a request for its answer; the caller's own count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// What happened.
#[derive(Clone, Debug)]
pub enum Input {
    Request {
        ticket: Ticket,
        request: Request,
    },
    Observed(Observation),
    /// Every write of the effects that carried this number, and of all before,
    /// is durable.
    Stored(u64),
    /// `wake_at` has come; harmless at any other time.
    Wake,
    /// What this node is; at start and when it changes.
    Describe(NodeDescription),
    /// This node was taken into a cluster; its certificate is durable.
    Joined(Box<Member>),
    /// It has another certificate now: what it may be.
    Certified(NodeRole),
    /// The consensus log is to be sealed with that, all of it: the key is
    /// durable.
    Rekey(LogKey),
    /// Others reach this node here from now on.
    Moved(std::net::SocketAddr),
    /// The managers say that this node is not in the cluster any more.
    Removed,
    /// The agent will end soon, and comes back or not: a leader hands over. Go
    /// on calling; a second or so is enough.
    Stopping,
    /// It comes back soon, and what runs here runs on: the others are told, and
    /// wait for it. Before `Stopping`.
    BackSoon,
    /// How this node is doing; at start and when it changes.
    Condition(Condition),
    /// What this node's containers without a service are called; at start and
    /// when it changes.
    Named(Vec<ContainerNames>),
    /// Another node, or its absence.
    Heard(Heard),
}

/// A message for another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Send {
    pub to: Contact,
    pub message: Message,
}

/// A datagram for another node; it may get lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Datagram {
    pub to: Contact,
    pub bytes: Vec<u8>,
}

/// Whom this node may talk to; replaces what was given before.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trust {
    /// Certificates of the cluster's authorities, PEM. Empty: as before.
    pub ca_certs_pem: Vec<String>,
    /// Cut off at once, whatever their certificates say.
    pub removed: BTreeSet<NodeId>,
    /// What this node's certificate is to say; the edge gets another when it
    /// says something else, and answers with `Certified`.
    pub role: NodeRole,
    /// To show beside that, PEM: who knows a retiring authority only believes
    /// the one of now by them. As before when `ca_certs_pem` is empty.
    pub ca_crosses_pem: Vec<String>,
}

/// What shall be done, in this order: routes, steps, writes, then the rest.
/// Writes are done in order; `Stored(stored)` follows when all are durable.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Effects {
    pub routes: Option<Routes>,
    pub steps: Vec<Step>,
    pub writes: Vec<Write>,
    /// The number to give back in `Stored`; meaningful when there are writes.
    pub stored: u64,
    pub answers: Vec<(Ticket, Result<Answer, Refusal>)>,
    pub events: Vec<Event>,
    pub sends: Vec<Send>,
    pub datagrams: Vec<Datagram>,
    pub trust: Option<Trust>,
    /// How this node's secrets are to lie on its disk, when that may be
    /// something else. What carries a lower version than what was obeyed
    /// already is old.
    pub lock: Option<Lock>,
    /// No record under any other key is left.
    pub rekeyed: Option<LogKey>,
    /// When to send `Wake` at the latest; replaces the one before. `None`:
    /// nothing is due.
    pub wake_at: Option<Millis>,
}

/// What a node is whose certificate still says that it is a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcast {
    /// The board there has this node's key, and had it first.
    Double(std::net::SocketAddr),
    /// It was removed from the cluster.
    Removed,
}

/// A node's decisions.
pub struct Engine {
    /// The time of the last step.
    now: Millis,
    random: Random,
    listen_addr: String,
    about: NodeDescription,
    condition: Condition,
    names: Vec<ContainerNames>,
    state: State,
    /// This node, while it is in a cluster.
    node: Option<NodeId>,
    /// What its certificate says.
    member: Option<Member>,
    /// What it was last told of the cluster.
    bulletin: Option<Box<Bulletin>>,
    /// Decoded from the bulletin; `None`: workers have full access.
    restrictions: Option<Restrictions>,
    /// Since when only managers that this node does not know have spoken to it.
    orphaned_since: Option<Millis>,
    /// By a leader, since the start.
    is_told: bool,
    led: Led,
    /// When a leader was heard last, or this node began to listen.
    led_at: Millis,
    /// The newest version of the managers' log that it reads.
    reads: u16,
    /// Which version it would have to read to have a part as a manager.
    behind: Option<u16>,
    /// What was wrong with the managers' log at the start.
    damage: Option<String>,
    /// The agent ends soon: others are to lead.
    is_stopping: bool,
    /// And comes back.
    is_back_soon: bool,
    /// It leaves as soon as it is not missed.
    leaving: Option<Leaving>,
    reporter: Reporter,
    reach: Reach,
    outages: Outages,
    keys: Option<KeySource>,
    gossip: Option<Gossip>,
    /// What this node says of itself may be something else.
    is_record_stale: bool,
    /// Why this node has no business in its cluster; it does nothing for it
    /// then, and says nothing to anybody.
    outcast: Option<Outcast>,
    /// Since when managers take this board for a copy of another one, and none
    /// says anything else to it.
    doubted_since: Option<Millis>,
    /// Answers to other nodes, for the next effects.
    replies: Vec<Send>,
    refusals: Vec<(Ticket, Result<Answer, Refusal>)>,
    trusted: Option<Trust>,
    is_trust_stale: bool,
    manager: Option<Manager>,
    worker: Worker,
    seen: BTreeMap<AssignmentId, Seen>,

    consensus_disk: Disk<Record>,
    /// The consensus log of a manager that is locked, as it was found.
    locked: Option<Vec<u8>>,
    /// The edge was told.
    lock_told: Option<Lock>,
    node_disk: Disk<NodeRecord>,
    /// Number of the last effects with writes.
    writes: u64,
    waiting: Waiting,
    /// The cluster is left: its log goes once the node's log says so, for
    /// else a crash in between would have the node run on what it was told.
    erasing: Option<Vec<Ticket>>,
    /// Answers that wait for `Stored`.
    answers: VecDeque<(u64, Ticket, Answer)>,
    routing: Routing,
    /// The networks that they are of.
    near: BTreeSet<NetworkId>,
    /// What nodes say that may be something else now.
    stale_routes: Touched,
    routes_rest_until: Millis,
}

impl Engine {
    /// Takes in one input and says what to do about it. `now` never goes
    /// back; `wall` may.
    pub fn step(&mut self, now: Millis, wall: WallTime, input: Input) -> Effects {
        let at = Moment { now, wall };
        let mut effects = Effects::default();
        self.now = now;
        self.tick(now);
        match input {
            Input::Request { ticket, request } => self.request(at, ticket, request, &mut effects),
            Input::Observed(observation) => self.worker.observe(at, observation),
            Input::Stored(number) => self.stored(number, &mut effects),
            Input::Wake => self.wake(at),
            Input::Describe(about) => self.describe(about),
            Input::Joined(member) => self.joined(*member),
            Input::Certified(role) => self.certified(role),
            Input::Rekey(key) => self.rekey(&key),
            Input::Moved(addr) => self.moved(now, addr),
            Input::Removed => self.removed(at),
            Input::Stopping => {
                self.is_stopping = true;
                self.waiting.hurry(now);
                self.worker.renew_before_end();
                self.hand_over();
            }
            Input::BackSoon => {
                self.is_back_soon = true;
                self.is_record_stale = true;
                self.waiting.hurry(now);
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
            Input::Heard(heard) => self.heard(at, heard),
        }
        self.settle(at, &mut effects);
        effects
    }

    /// Until when fenced tasks may run here, where there are any; `None` also
    /// until a leader has answered. Outside of the engine somebody is to stop
    /// them then: it may be gone.
    pub fn lease(&self) -> Option<Millis> {
        self.worker.lease()
    }

    /// What a reader may see now.
    pub fn view(&self) -> View<'_> {
        static NONE: BTreeMap<ServiceId, Unplaced> = BTreeMap::new();
        let manager = self.manager.as_ref();
        let is_lost = !self.is_told && self.state.cluster().is_none();
        View {
            state: &self.state,
            seen: &self.seen,
            pending: manager.map_or(&NONE, Manager::pending),
            reach: &self.reach,
            everywhere: self,
            gossip: self.gossip.as_ref(),
            node: self.node.as_ref().filter(|_| self.is_in_cluster()),
            bulletin: self.bulletin.as_deref(),
            access: self
                .restrictions
                .as_ref()
                .map_or(WorkerAccess::Full, |of| of.access),
            leader_wait_ms: self.leader_wait_ms(self.now),
            behind: self.behind,
            damage: self.damage.as_deref().filter(|_| is_lost),
            voters: manager.map(|manager| manager.quorum.voters()),
            is_leader: self.leads(),
            leader: self.leader(),
        }
    }

    /// The cluster is made, or this node was taken into it.
    fn is_in_cluster(&self) -> bool {
        self.state.cluster().is_some() || self.member.is_some()
    }

    /// Who leads, as far as this node knows.
    fn leader(&self) -> Option<&NodeId> {
        match &self.manager {
            Some(manager) if manager.lead.is_some() => self.node.as_ref(),
            // A manager that hears of no leader knows that there is none, and of
            // the next one before that tells it anything.
            Some(manager) => {
                let own = manager.quorum.raft_id();
                let raft_id = manager.quorum.leader().filter(|id| *id != own)?;
                let mut managers = self.state.nodes_managing();
                let named = managers.find(|node| node.raft_id == Some(raft_id));
                let named = named.map(|node| &node.id);
                self.unless_down(named.or(self.led.node.as_ref())?)
            }
            None => self.unless_down(self.led.node.as_ref()?),
        }
    }

    fn unless_down<'a>(&self, node: &'a NodeId) -> Option<&'a NodeId> {
        (!self.reach.is_down(node)).then_some(node)
    }

    fn wake(&mut self, at: Moment) {
        self.worker.wake(at);
        if let Some(gossip) = &mut self.gossip {
            gossip.wake(at.now);
        }
        self.seek(at.now);
        if self.reach.wake(at.now) {
            self.reach_changed();
        }
        let lead = self.manager.as_mut().and_then(|of| of.lead.as_mut());
        let is_linked = |node: &NodeId| self.reach.is_linked(node);
        let silent = lead.map_or_else(Vec::new, |lead| lead.told.wake(at.now, is_linked));
        for node in silent {
            self.reach.note_silent(at.now, &node, true);
            self.reach_changed();
        }
        if let Some(manager) = &mut self.manager {
            manager.wake(at.now);
        }
    }

    fn describe(&mut self, about: NodeDescription) {
        self.worker.set_room(NodeRoom::of(&about));
        self.about = about;
        self.reporter.note_about();
        self.is_record_stale = true;
        if let Some(manager) = &mut self.manager {
            manager.replan();
        }
    }

    fn stored(&mut self, number: u64, effects: &mut Effects) {
        if self.consensus_disk.stored(number)
            && let Some(manager) = &mut self.manager
        {
            manager.stored();
        }
        if self.node_disk.stored(number) {
            self.waiting.done += 1;
        }
        while let Some((_, ticket, answer)) = self
            .answers
            .pop_front_if(|(waits_for, _, _)| *waits_for <= number)
        {
            effects.answers.push((ticket, Ok(answer)));
        }
    }

    /// Lets every organ go on until none has anything more to say.
    fn settle(&mut self, at: Moment, effects: &mut Effects) {
        if self.lead().and_then(lead::Lead::directory_due).is_some() {
            self.concern(at, &crate::assign::Concerned::default());
        }
        loop {
            self.renew(at);
            let committed = self.manage(at, effects);
            let worked = self.collect();
            let is_other = self.take_part() || self.go_on_leaving(at, effects);
            let heard = self.hear(at, effects);
            if !committed && !worked && !is_other && !heard {
                break;
            }
        }
        self.tick(at.now);
        effects.answers.append(&mut self.refusals);
        self.tell(at.now, effects);
        effects.sends.append(&mut self.replies);
        self.report(at.now, effects);
        self.trust(effects);
        self.route(at.now, effects);
        self.release(effects);
        self.keep_bulletin(at.now);
        self.flush(effects);
        self.tell_lock(effects);
        effects.wake_at = self.due().into_iter().chain(self.plan_due(at.now)).min();
    }

    /// When something comes due.
    fn due(&self) -> Option<Millis> {
        let manager = self.manager.as_ref();
        let manager = manager.and_then(|manager| manager.due(self.is_stopping));
        let told = self.lead().and_then(|lead| lead.told.due());
        let report = self.reporter.due().filter(|_| !self.leads());
        let all = [
            self.worker.due(),
            manager,
            told,
            self.lead().and_then(lead::Lead::directory_due),
            report,
            self.reach.due(),
            self.leaving_due(),
            self.routes_due(),
            self.waiting.bulletin_due,
            self.gossip.as_ref().and_then(Gossip::due),
        ];
        all.into_iter().flatten().min()
    }

    /// Fenced tasks run on a lease: the leader is asked in time, and one that
    /// leads gives itself its own.
    fn renew(&mut self, at: Moment) {
        if !self.worker.renews(at.now) {
            return;
        }
        if self.has_lease() {
            self.worker.confirmed(at, at.now);
        } else {
            self.reporter.note_told();
        }
    }

    fn flush(&mut self, effects: &mut Effects) {
        let number = self.writes + 1;
        if self.node_disk.is_idle()
            && let Some(tickets) = self.erasing.take()
        {
            effects.writes.push(self.consensus_disk.erase(number));
            let answers = tickets.into_iter();
            let answers = answers.map(|ticket| (number, ticket, Answer::Done));
            self.answers.extend(answers);
        }
        if self.consensus_disk.is_ready()
            && let Some(manager) = &mut self.manager
        {
            let state = &self.state;
            let disk = &mut self.consensus_disk;
            manager.writing();
            let all = || manager.compact(state);
            let write = disk.write(number, &mut self.random, all);
            effects.writes.push(write);
        }
        if self.node_disk.is_ready() {
            let bulletin = &self.bulletin;
            let all = || {
                let told = bulletin.iter().cloned().map(NodeRecord::Bulletin);
                self.worker.all_records().into_iter().chain(told).collect()
            };
            let write = self.node_disk.write(number, &mut self.random, all);
            effects.writes.push(write);
        }
        if !effects.writes.is_empty() {
            self.writes = number;
            effects.stored = number;
        }
    }
}

#[cfg(test)]
mod tests;
