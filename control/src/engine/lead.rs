//! The spine's leader half: what each node is told, and what they report.
//!
//! **Invariant:** a status is believed from its owner only. Everything here is
//! begun anew with each lead, so that nothing of an old one is trusted.

use super::*;
use crate::assign::{Concerned, assignments, bulletin};
use crate::gossip::Record;
use crate::outages::Return;
use crate::plan::{Planner, Reach as Planned, Reaches};
use crate::report::is_overtaken;
use crate::skew::Skew;
use crate::tell::{Lack, Told};
use crate::wire::{Assign, Bulletin, Report, Reported};

/// What a leader knows that is not in the tables.
#[derive(Debug, Default)]
pub(super) struct Lead {
    pub(super) term: u64,
    pub(super) told: Told,
    /// Which nodes are there, as planning needs it.
    pub(super) reaches: Reaches,
    pub(super) planner: Planner,
    /// What tasks use, of services that scale by themselves.
    pub(super) usage: BTreeMap<AssignmentId, TaskLoad>,
    /// What nodes say of themselves.
    pub(super) described: BTreeMap<NodeId, NodeDescription>,
    /// What their certificates say. Only who has reported is in here.
    pub(super) certified: BTreeMap<NodeId, NodeRole>,
    /// Each node's state as it was last logged.
    pub(super) logged: BTreeMap<NodeId, NodeState>,
    /// How nodes came back, until that is logged.
    pub(super) returns: BTreeMap<NodeId, Return>,
    skews: BTreeMap<NodeId, Skew>,
    /// How often each was heard lately.
    heard: BTreeMap<NodeId, Tally>,
    /// Of whom `reaches` may not say what is so.
    pub(super) unreached: Touched,
    /// Whose address may not be what the tables say.
    pub(super) unaddressed: Touched,
    /// Planning waits so long for nodes that are not heard of yet.
    plan_after: Millis,
    /// Managers that go on purpose.
    pub(super) leaving: BTreeSet<NodeId>,
    /// What all nodes are told, term apart, and what each is told to be, with
    /// its addresses.
    common: Bulletin,
    each: BTreeMap<NodeId, (NodeRole, Vec<Address>)>,
    /// The directory in `common` lacks changes of services or networks.
    is_directory_stale: bool,
    /// Such changes alone do not rebuild it before then.
    directory_rests_until: Millis,
}

/// Rebuilding the directory and the routes costs time for each service, so a burst
/// of changes is batched: the pause after a rebuild is 1 ms for so many services and
/// networks.
const ENTRIES_PER_REST_MS: usize = 4;
/// A swarm with no more entries never pauses.
const UNBATCHED_ENTRIES: usize = 16;
/// The longest such pause, in ms.
const DIRECTORY_REST_MS_MAX: u64 = 1_000;

/// How long a new leader waits to hear of every node before it plans, in
/// milliseconds: a round trip and a handshake over a slow net.
const FAIR_MS: u64 = 1_000;
/// What a node may say of itself, in bytes: it goes into the log. Plugins,
/// labels and certificates take some three thousand.
const DESCRIPTION_BYTES_MAX: usize = 64 << 10;
/// What is kept of the words of one attempt: the longest of the runtime's errors
/// have some hundred bytes.
const WORDS_BYTES_MAX: usize = 2 << 10;
/// What is kept of all attempts of an assignment, in bytes, the latest first: it
/// stays in the leader's memory, and a report may have sixteen megabytes.
const SEEN_BYTES_MAX: usize = 256 << 10;

/// Reports of one node that are taken in within a second; the excess is not,
/// and not acknowledged either, so that an honest node says it again. Such a
/// node waits for one answer after the other and has some two hundred things
/// to say while it starts fifty containers.
const REPORTS_MAX: u32 = 500;
const SECOND_MS: u64 = 1_000;

/// The reports of one node within a second.
#[derive(Debug, Default)]
struct Tally {
    since: Millis,
    reports: u32,
    /// The number of the latest.
    number: u64,
    /// It is said once.
    is_warned: bool,
}

impl Tally {
    /// Whether one more is taken in.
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

    /// Those may be elsewhere, or not there.
    pub(super) fn touch(&mut self, nodes: &Touched) {
        self.unreached.add(nodes);
        self.unaddressed.add(nodes);
    }

    /// Brings up to date for planning who is there; `untaken` says what a node
    /// that is lost never got.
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

    /// A node has its assignment of that log index: what ended before is over there.
    fn note_generation(&mut self, state: &State, node: &NodeId, generation: u64) {
        let before = self.reaches.note_generation(node, generation);
        if generation > before {
            let is_news = |of: &&Assignment| !of.is_live() && of.meta.version.index > before;
            for ended in state.assignments_on(node).filter(is_news) {
                self.planner.saw(state, &ended.id);
            }
        }
    }

    /// It is no node of the cluster any more.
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

    /// A node says that of itself.
    pub(super) fn describe(&mut self, node: &NodeId, about: &NodeDescription) {
        if self.described.get(node) != Some(about) {
            self.described.insert(node.clone(), about.clone());
            self.planner.described(node);
        }
    }
}

impl Engine {
    /// Every node was heard of, or had the time to be.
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
    /// Returns whether this node leads and a quorum has answered it recently.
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

    /// This node leads from now on.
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
        // What others said before was said to somebody else.
        let worker = &self.worker;
        self.seen.retain(|id, _| worker.seen(id).is_some());
        self.follow(term, &own);
        self.concern(at, &Concerned::everybody());
    }

    /// Another node leads, or none.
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

    /// The tables have changed: notes whom that concerns.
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

    /// What every node must know, or some node of itself, may be something else
    /// now.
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
                // Nothing that it is sent arrives any more: it hears that it
                // was removed when it connects.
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
            // By which they say that they have it; the rest need not hear it.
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
            // A node alone has the tables to start from; should they be damaged, its
            // log is to say whether there are others.
            let names_several = |told: &Bulletin| told.managers.len() > 1;
            let named_several = self.bulletin.as_deref().is_some_and(names_several);
            let is_kept = !is_alone || named_several || names_several(&for_own);
            self.told_bulletin(now, for_own, is_kept);
        }
        self.greet_rows(now, touched);
    }

    /// Tells nodes what they lack.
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
        // First what it is to be, then what it is to do: networks are told of
        // before the tasks on them.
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

    /// A node says what it is and what is seen there.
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
                    "node {id} says more of itself than {DESCRIPTION_BYTES_MAX} bytes: not heard"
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

    /// Answers a report, which renews the leases of the node's fenced tasks.
    fn acknowledge(&mut self, from: &Peer, number: u64, wants_whole: bool) {
        let id = &from.node;
        // Else its fenced tasks would go on after others took their place.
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

    /// A node goes on purpose, as it says itself.
    pub(super) fn leaves(&mut self, now: Millis, node: &NodeId) {
        let is_manager = self.state.node(node).is_some_and(|of| of.raft_id.is_some());
        if is_manager && let Some(manager) = &mut self.manager {
            if let Some(lead) = &mut manager.lead {
                lead.leaving.insert(node.clone());
            }
            // Its vote counts until it is put out.
            return manager.replan();
        }
        match &mut self.gossip {
            // Its word may come late, when it has joined again.
            Some(gossip) => gossip.farewell(now, node),
            None if self.reach.leave(node) => self.reach_changed(),
            None => {}
        }
    }
}

/// What `node` was given and nobody has word of: neither did it report that to
/// this leader, nor does it say so in its record, which comes through others.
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

/// Bytes of it as the log keeps it.
fn weight(said: &impl serde::Serialize) -> usize {
    postcard::to_allocvec(said).map_or(usize::MAX, |bytes| bytes.len())
}

/// No more of it than an honest node says.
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

/// What another node's clock said, on this node's.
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
