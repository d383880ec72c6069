//! The leader's part of the engine: sends assignments and bulletins to the nodes and processes
//! their reports.
//!
//! Invariant: a task status is accepted only from the node that owns the assignment. All state here
//! is rebuilt for each leadership, so nothing from an earlier one is trusted.

use super::*;
use crate::assign::{Concerned, assignments, bulletin};
use crate::gossip::Record;
use crate::outages::Return;
use crate::plan::{Planner, Reach as Planned, Reaches};
use crate::report::is_overtaken;
use crate::skew::Skew;
use crate::tell::{Lack, Told};
use crate::wire::{Assign, Bulletin, Report, Reported};

/// The leader's in-memory state, which is not replicated.
#[derive(Debug, Default)]
pub(super) struct Lead {
    pub(super) term: u64,
    pub(super) told: Told,
    /// Node liveness, in the form that the planner uses.
    pub(super) reaches: Reaches,
    pub(super) planner: Planner,
    /// Resource usage of the tasks of autoscaled services.
    pub(super) usage: BTreeMap<AssignmentId, TaskLoad>,
    /// The description that each node has reported.
    pub(super) described: BTreeMap<NodeId, NodeDescription>,
    /// The role in each node's certificate. Contains only nodes that have reported.
    pub(super) certified: BTreeMap<NodeId, NodeRole>,
    /// Each node's state as it was last logged.
    pub(super) logged: BTreeMap<NodeId, NodeState>,
    /// How each node returned from an outage, kept until it is logged.
    pub(super) returns: BTreeMap<NodeId, Return>,
    skews: BTreeMap<NodeId, Skew>,
    /// Each node's recent report count, for rate limiting.
    heard: BTreeMap<NodeId, Tally>,
    /// Nodes whose entry in `reaches` may be out of date.
    pub(super) unreached: Touched,
    /// Nodes whose address may differ from the one in the cluster state.
    pub(super) unaddressed: Touched,
    /// Until this time, planning waits for nodes that have not reported yet.
    plan_after: Millis,
    /// Managers that have announced that they are leaving.
    pub(super) leaving: BTreeSet<NodeId>,
    /// The part of the bulletin that all nodes share, without the term. `each` holds every node's
    /// own role and addresses.
    common: Bulletin,
    each: BTreeMap<NodeId, (NodeRole, Vec<Address>)>,
    /// The directory in `common` lacks changes of services or networks.
    is_directory_stale: bool,
    /// Such changes alone do not trigger a rebuild of the directory before this time.
    directory_rests_until: Millis,
}

/// Number of services and networks per 1 ms of pause after a directory rebuild. Rebuilding the
/// directory and the routes takes time per service, so the pause batches a burst of changes.
const ENTRIES_PER_REST_MS: usize = 4;
/// A swarm with at most this many directory entries never pauses.
const UNBATCHED_ENTRIES: usize = 16;
/// Maximum pause after a directory rebuild, in ms.
const DIRECTORY_REST_MS_MAX: u64 = 1_000;

/// How long a new leader waits for every node to report before it plans, in milliseconds. Covers a
/// handshake and a round trip on a slow network.
const FAIR_MS: u64 = 1_000;
/// Maximum size of a node description, which is written to the Raft log. Plugins, labels and
/// certificates take about 3,000 bytes.
const DESCRIPTION_BYTES_MAX: usize = 64 << 10;
/// Maximum length of an attempt's status message and of its error. The runtime's longest errors
/// have a few hundred bytes.
const WORDS_BYTES_MAX: usize = 2 << 10;
/// Maximum size of the attempts kept per assignment, newest first. They stay in the leader's
/// memory, and a report can be 16 MB.
const SEEN_BYTES_MAX: usize = 256 << 10;

/// Maximum reports accepted per node and second. Further ones are not acknowledged, so the node
/// resends them. A correct node waits for each acknowledgement and sends about 200 reports while it
/// starts 50 containers.
const REPORTS_MAX: u32 = 500;
const SECOND_MS: u64 = 1_000;

/// Counts one node's reports in the current second.
#[derive(Debug, Default)]
struct Tally {
    since: Millis,
    reports: u32,
    /// The sequence number of the latest report.
    number: u64,
    /// The rate limit warning was already logged.
    is_warned: bool,
}

impl Tally {
    /// Counts a report. Returns false if it is out of order or over the rate limit.
    fn takes(&mut self, now: Millis, node: &NodeId, number: u64) -> bool {
        if is_overtaken(number, self.number) {
            return false;
        }
        self.number = number;
        if now.since(self.since) >= SECOND_MS {
            (self.since, self.reports) = (now, 0);
        }
        self.reports = self.reports.saturating_add(1);
        let takes = self.reports <= REPORTS_MAX;
        if !takes && !self.is_warned {
            self.is_warned = true;
            log::warn!(
                "node {node} reports more than {REPORTS_MAX} times a second: the excess is not heard"
            );
        }
        takes
    }
}

impl Lead {
    fn rebuild_bulletin(&mut self, now: Millis, state: &State) {
        let mut common = bulletin(state);
        let entries = common.directory.len() + common.networks.len();
        let rest_ms = (entries.saturating_sub(UNBATCHED_ENTRIES) / ENTRIES_PER_REST_MS) as u64;
        self.directory_rests_until = now.plus(rest_ms.min(DIRECTORY_REST_MS_MAX));
        self.is_directory_stale = false;
        common.version = self.common.version;
        if common != self.common {
            common.version = state.version();
            self.told.want_all(common.version, false);
            self.common = common;
        }
    }

    /// Returns when the postponed changes of services go into the directory.
    pub(super) fn directory_due(&self) -> Option<Millis> {
        self.is_directory_stale
            .then_some(self.directory_rests_until)
    }

    /// Marks the liveness and address of `nodes` as possibly changed.
    pub(super) fn touch(&mut self, nodes: &Touched) {
        self.unreached.add(nodes);
        self.unaddressed.add(nodes);
    }

    /// Updates the planner's view of node liveness. `untaken` returns the assignments that a lost
    /// node never received.
    pub(super) fn look_at(
        &mut self,
        now: Millis,
        state: &State,
        reach: &Reach,
        own: &NodeId,
        untaken: impl Fn(&NodeId) -> BTreeSet<AssignmentId>,
    ) {
        let touched = std::mem::take(&mut self.unreached);
        if touched.all {
            self.reaches.retain(|node| state.node(node).is_some());
        }
        for id in touched.among(state.nodes().map(|node| &node.id)) {
            if state.node(id).is_none() {
                self.reaches.forget(id);
                continue;
            }
            let has_reported = id == own || self.certified.contains_key(id);
            let untaken = match reach.is_lost(id) {
                true => untaken(id),
                false => BTreeSet::new(),
            };
            let reach = match reach.state(id) {
                NodeState::Ready if has_reported => Planned::Up,
                NodeState::Ready | NodeState::Unknown => Planned::Unknown,
                NodeState::Down | NodeState::Disconnected => Planned::Down,
            };
            self.reaches.note(now, id, reach);
            self.reaches.note_untaken(id, untaken);
        }
    }

    /// Records that a node has applied its assignments as of log index `generation`, which confirms
    /// the assignments that ended before it.
    fn note_generation(&mut self, state: &State, node: &NodeId, generation: u64) {
        let before = self.reaches.note_generation(node, generation);
        if generation > before {
            let is_news = |of: &&Assignment| !of.is_live() && of.meta.version.index > before;
            for ended in state.assignments_on(node).filter(is_news) {
                self.planner.saw(state, &ended.id);
            }
        }
    }

    /// Drops all state for a node that was removed from the cluster.
    fn forget(&mut self, node: &NodeId) {
        self.each.remove(node);
        self.told.remove(node);
        self.described.remove(node);
        self.certified.remove(node);
        self.heard.remove(node);
        self.skews.remove(node);
        self.logged.remove(node);
        self.returns.remove(node);
    }

    /// Records a node's description and notifies the planner if it changed.
    pub(super) fn describe(&mut self, node: &NodeId, about: &NodeDescription) {
        if self.described.get(node) != Some(about) {
            self.described.insert(node.clone(), about.clone());
            self.planner.described(node);
        }
    }
}

impl Engine {
    /// Returns true if this leader may plan: it has a lease, the directory is current, and every
    /// node has reported, is down, or has had time to report.
    pub(super) fn may_plan(&self, now: Millis) -> bool {
        // A burst of changes is planned in batches too, when the directory is rebuilt.
        let lead = self.lead().filter(|lead| !lead.is_directory_stale);
        let Some(lead) = lead.filter(|_| self.has_lease()) else {
            return false;
        };
        let is_known = |node: &Node| match self.reach.state(&node.id) {
            NodeState::Down | NodeState::Disconnected => true,
            NodeState::Unknown => false,
            NodeState::Ready => {
                self.node.as_ref() == Some(&node.id) || lead.certified.contains_key(&node.id)
            }
        };
        lead.plan_after <= now || self.state.nodes().all(is_known)
    }
    pub(super) fn plan_due(&self, now: Millis) -> Option<Millis> {
        let after = self.lead()?.plan_after;
        (after > now && !self.may_plan(now)).then_some(after)
    }

    pub(super) fn leads(&self) -> bool {
        self.manager.as_ref().is_some_and(|of| of.lead.is_some())
    }
    /// Returns whether this node is the leader and a quorum has responded recently.
    pub(super) fn has_lease(&self) -> bool {
        self.leads()
            && self
                .manager
                .as_ref()
                .is_some_and(|of| of.quorum.has_lease())
    }
    pub(super) fn lead(&self) -> Option<&Lead> {
        self.manager.as_ref()?.lead.as_ref()
    }
    pub(super) fn lead_mut(&mut self) -> Option<&mut Lead> {
        self.manager.as_mut()?.lead.as_mut()
    }

    /// Initializes the leader state after this node has won `term`.
    pub(super) fn begin_lead(&mut self, at: Moment, term: u64) {
        let (Some(manager), Some(own)) = (&mut self.manager, &self.node) else {
            return;
        };
        log::info!("this node leads the swarm, in term {term}");
        let mut lead = Lead {
            term,
            plan_after: at.now.plus(FAIR_MS),
            unreached: Touched::all(),
            unaddressed: Touched::all(),
            usage: self.worker.loads().collect(),
            ..Lead::default()
        };
        for node in self.state.nodes().filter(|node| node.id != *own) {
            lead.told.add(&node.id, self.state.version());
        }
        let is_alone = self.state.nodes().all(|node| node.id == *own);
        manager.lead = Some(lead);
        manager.replan();
        let own = own.clone();
        if !is_alone {
            self.reach.watch(at.now);
        }
        // Drop the task states of other nodes, which were reported to an earlier leader.
        let worker = &self.worker;
        self.seen.retain(|id, _| worker.seen(id).is_some());
        self.follow(term, &own);
        self.concern(at, &Concerned::everybody());
    }

    /// Drops the leader state after this node has lost leadership.
    pub(super) fn end_lead(&mut self, now: Millis, effects: &mut Effects) {
        if let Some(manager) = &mut self.manager {
            if let Some(lead) = manager.lead.take() {
                log::info!("this node leads no more, after term {}", lead.term);
                manager.keep_proposal(lead.term, now);
            }
            self.reach.forget_silent();
            manager.forget_plans();
            for (ticket, refusal) in manager.give_up() {
                effects.answers.push((ticket, Err(refusal)));
            }
        }
        self.reporter.follow(None);
    }

    /// Schedules updates for the nodes that a change of the cluster state affects.
    pub(super) fn concern(&mut self, at: Moment, concerned: &Concerned) {
        let (Some(own), Some(manager)) = (self.node.clone(), &mut self.manager) else {
            return;
        };
        let Some(lead) = &mut manager.lead else {
            return;
        };
        let version = self.state.version();
        for node in concerned.nodes.iter().filter(|node| **node != own) {
            if self.state.node(node).is_some() {
                lead.told.want_assignment(node, version);
            }
        }
        if concerned.all {
            lead.told.want_all(version, true);
        }
        lead.is_directory_stale |= concerned.directory;
        // A node must know a service and its networks before it gets a task.
        let is_urgent = concerned.all || !concerned.nodes.is_empty();
        let is_due = is_urgent || lead.directory_rests_until <= at.now;
        let rebuilds = concerned.bulletin || (lead.is_directory_stale && is_due);
        if rebuilds || !concerned.rows.is_empty() {
            self.announce(at.now, &own, &concerned.rows, rebuilds);
        }
        if concerned.all || concerned.nodes.contains(&own) {
            self.worker.assign(at, assignments(&self.state, &own));
            self.stale_routes.nodes.insert(own);
        }
    }

    /// Updates the shared bulletin if `rebuilds` is set, and the role and addresses of the
    /// `touched` nodes.
    fn announce(&mut self, now: Millis, own: &NodeId, touched: &Touched, rebuilds: bool) {
        let state = &self.state;
        let Some(manager) = &mut self.manager else {
            return;
        };
        let is_alone = manager.is_alone();
        let Some(lead) = &mut manager.lead else {
            return;
        };
        lead.touch(touched);
        let version = state.version();
        let told = touched.among(lead.each.keys());
        let gone = told.filter(|id| state.node(id).is_none());
        let gone: Vec<NodeId> = gone.cloned().collect();
        let rows = touched.among(state.nodes().map(|node| &node.id));
        let mut has_others = false;
        for id in rows.chain(&gone) {
            let told = state.node(id).map(|node| {
                let addresses = node.addresses.clone();
                (node.certified_role(), addresses)
            });
            if told.as_ref() == lead.each.get(id) {
                continue;
            }
            let Some(told) = told else {
                // Messages no longer reach a removed node. It learns of its removal when it next
                // connects.
                lead.forget(id);
                self.reach.forget(id);
                continue;
            };
            lead.each.insert(id.clone(), told);
            has_others = true;
            if id != own {
                lead.told.add(id, version);
            }
        }
        lead.leaving
            .retain(|id| state.node(id).is_some_and(|of| of.raft_id.is_some()));
        if rebuilds {
            lead.rebuild_bulletin(now, state);
        }
        if has_others {
            // The changed nodes acknowledge this version. The others need no update.
            lead.common.version = version;
        }
        if rebuilds || touched.nodes.contains(own) {
            let (role, addresses) = lead.each.get(own).cloned().unwrap_or_default();
            let for_own = Bulletin {
                term: lead.term,
                role,
                addresses,
                ..lead.common.clone()
            };
            // A single node restarts from the cluster state. Persist the bulletin when there are
            // other nodes, so that the node log shows this if the cluster state is damaged.
            let names_several = |told: &Bulletin| told.managers.len() > 1;
            let named_several = self.bulletin.as_deref().is_some_and(names_several);
            let is_kept = !is_alone || named_several || names_several(&for_own);
            self.told_bulletin(now, for_own, is_kept);
        }
        self.greet_rows(now, touched);
    }

    /// Sends pending updates to the nodes.
    pub(super) fn tell(&mut self, now: Millis, effects: &mut Effects) {
        let Some(lead) = self.lead_mut() else { return };
        for lack in lead.told.take(now) {
            self.tell_node(&lack, effects);
        }
    }

    fn tell_node(&self, lack: &Lack, effects: &mut Effects) {
        let Some(lead) = self.lead() else { return };
        let Some(node) = self.state.node(&lack.node) else {
            return;
        };
        // Send the bulletin before the assignments, so that the node knows the networks before the
        // tasks that use them.
        if lack.bulletin {
            let bulletin = Bulletin {
                term: lead.term,
                role: node.certified_role(),
                addresses: node.addresses.clone(),
                ..lead.common.clone()
            };
            self.send(&node.id, Message::Bulletin(Box::new(bulletin)), effects);
        }
        if lack.assignment {
            let assign = Assign {
                term: lead.term,
                set: assignments(&self.state, &node.id),
            };
            self.send(&node.id, Message::Assign(Box::new(assign)), effects);
        }
    }

    /// Processes a node's report of its description and task states.
    pub(super) fn take_report(&mut self, at: Moment, from: &Peer, report: Report) {
        let (now, id) = (at.now, &from.node);
        let Some(manager) = &mut self.manager else {
            return;
        };
        let Some(lead) = &mut manager.lead else {
            return;
        };
        let takes = |tally: &mut Tally| tally.takes(now, id, report.number);
        if self.state.node(id).is_none() || !takes(lead.heard.entry(id.clone()).or_default()) {
            return;
        }
        lead.told.has(id, report.generation, report.bulletin);
        self.reach.note_silent(now, id, false);
        let wants_whole = !report.is_whole && !lead.certified.contains_key(id);
        if !wants_whole {
            match report.description {
                Some(about) if weight(&about) > DESCRIPTION_BYTES_MAX => log::warn!(
                    "node {id} sent a description larger than {DESCRIPTION_BYTES_MAX} \
                     bytes: ignored"
                ),
                Some(about) => lead.describe(id, &about),
                None => {}
            }
            if lead.certified.insert(id.clone(), from.role).is_none() {
                lead.unreached.nodes.insert(id.clone());
            }
            lead.note_generation(&self.state, id, report.generation);
            let mut said: BTreeSet<AssignmentId> = BTreeSet::new();
            for (assignment, seen) in report.seen {
                let of = self.state.assignment(&assignment);
                if of.is_none_or(|of| of.node.as_ref() != Some(id)) {
                    continue;
                }
                said.insert(assignment.clone());
                lead.planner.saw(&self.state, &assignment);
                if let Some(seen) = seen {
                    let mut seen = rebased(bounded(seen), report.now, now);
                    let skew = lead.skews.entry(id.clone()).or_default();
                    // After a restart of its agent, a node's monotonic times are too late.
                    let clocks = (!report.is_whole).then_some((now, at.wall));
                    skew.correct(&mut seen, self.seen.get(&assignment), clocks);
                    self.seen.insert(assignment, seen);
                } else {
                    self.seen.remove(&assignment);
                }
            }
            let own = |load: &(AssignmentId, TaskLoad)| said.contains(&load.0);
            lead.usage.extend(report.loads.into_iter().filter(own));
            if report.is_whole {
                for of in self.state.assignments_on(id) {
                    if !said.contains(&of.id) {
                        lead.planner.saw(&self.state, &of.id);
                        self.seen.remove(&of.id);
                    }
                }
            }
            manager.replan();
        }
        self.acknowledge(from, report.number, wants_whole);
    }

    /// Acknowledges a report, which renews the leases of the node's fenced tasks.
    fn acknowledge(&mut self, from: &Peer, number: u64, wants_whole: bool) {
        let id = &from.node;
        // Never acknowledge without a lease or to a down node. Its fenced tasks would keep running
        // after they were replaced.
        let leased = self.manager.as_ref().filter(|of| of.quorum.has_lease());
        let Some(manager) = leased.filter(|_| !self.reach.is_down(id)) else {
            return;
        };
        let reported = Reported {
            term: manager.lead.as_ref().map_or(0, |lead| lead.term),
            number,
            wants_whole,
        };
        let to = Contact {
            node: id.clone(),
            addr: from.addr,
        };
        let message = Message::Reported(reported);
        self.replies.push(Send { to, message });
    }

    /// Handles a node's announcement that it is leaving.
    pub(super) fn leaves(&mut self, now: Millis, node: &NodeId) {
        let is_manager = self.state.node(node).is_some_and(|of| of.raft_id.is_some());
        if is_manager && let Some(manager) = &mut self.manager {
            if let Some(lead) = &mut manager.lead {
                lead.leaving.insert(node.clone());
            }
            // It still counts toward the quorum until it is removed from Raft.
            return manager.replan();
        }
        match &mut self.gossip {
            // The message may arrive late, after the node has joined again.
            Some(gossip) => gossip.farewell(now, node),
            None if self.reach.leave(node) => self.reach_changed(),
            None => {}
        }
    }
}

/// Returns the assignments of `node` that it has neither reported to this leader nor listed in its
/// gossip record, which other nodes relay.
pub(super) fn untaken(
    state: &State,
    seen: &BTreeMap<AssignmentId, Seen>,
    record: Option<&Record>,
    node: &NodeId,
) -> BTreeSet<AssignmentId> {
    let Some(record) = record else {
        return BTreeSet::new();
    };
    let taken = record.tasks();
    let given = state.assignments_on(node).map(|of| &of.id);
    let untaken = given.filter(|id| !seen.contains_key(*id) && !taken.contains(*id));
    untaken.cloned().collect()
}

/// Returns the encoded size in bytes.
fn weight(said: &impl serde::Serialize) -> usize {
    postcard::to_allocvec(said).map_or(usize::MAX, |bytes| bytes.len())
}

/// Truncates a reported state to the size limits, which a correct node never exceeds.
fn bounded(mut seen: Seen) -> Seen {
    let surplus = seen.attempts.len().saturating_sub(ATTEMPTS_MAX);
    seen.attempts.drain(..surplus);
    let mut room = SEEN_BYTES_MAX;
    let mut fits = 0;
    for attempt in seen.attempts.iter_mut().rev() {
        for words in [&mut attempt.status.message, &mut attempt.status.err] {
            words.truncate(words.floor_char_boundary(WORDS_BYTES_MAX));
            words.shrink_to_fit();
        }
        let Some(left) = room.checked_sub(weight(attempt)) else {
            break;
        };
        room = left;
        fits += 1;
    }
    let surplus = seen.attempts.len() - fits;
    seen.attempts.drain(..surplus);
    seen
}

/// Converts the monotonic timestamps in `seen` from the sender's clock to this node's.
fn rebased(mut seen: Seen, theirs: Millis, ours: Millis) -> Seen {
    let rebase = |at: Millis| match at {
        Millis(0) => at,
        at => Millis(ours.0.saturating_sub(theirs.since(at))),
    };
    for attempt in &mut seen.attempts {
        attempt.running_since = attempt.running_since.map(rebase);
        attempt.ended = attempt.ended.map(rebase);
    }
    seen
}
