//! Deterministic simulation of a Raft group in virtual time, with message loss, duplication and
//! reordering, partitions, slow disks, crashes, and restored or wiped disks.
//!
//! After each step it checks that each term has at most one leader, that all members agree on each
//! index, and that no read is stale. At the end it checks that no acknowledged entry was lost.

use crate::consensus::*;
use skep_model::random::Random;
use std::collections::BTreeSet;

/// Exclusive upper bound for message and write latency, in ticks.
const DELAY_TICKS: usize = 3;

/// The state machine: the applied (index, value) pairs, in order.
type StateMachine = Vec<(u64, u64)>;

pub(super) struct Member {
    pub(super) consensus: Option<Consensus>,
    /// The durable records, which survive a crash.
    pub(super) disk: Vec<Record>,
    /// Pending writes: the records, their ready number, and the tick at which they become durable.
    writes: VecDeque<(Vec<Record>, u64, usize)>,
    pub(super) state: StateMachine,
    pub(super) applied: u64,
    image: Option<Vec<Record>>,
    proposed: BTreeMap<u64, u64>,
    reads: BTreeMap<u64, u64>,
}

/// A simulated cluster.
pub(super) struct Simulation {
    pub(super) random: Random,
    pub(super) now: usize,
    pub(super) members: BTreeMap<u64, Member>,
    /// Messages in flight: (delivery tick, sender, recipient, bytes).
    in_flight: Vec<(usize, u64, u64, Vec<u8>)>,
    /// Blocked links, as (sender, recipient).
    pub(super) blocked_links: BTreeSet<(u64, u64)>,
    /// Exclusive upper bound for latency, in ticks. `loss` and `duplication` are percentages of
    /// messages.
    pub(super) delay: usize,
    pub(super) loss: usize,
    pub(super) duplication: usize,
    /// Extra message latency, in ticks.
    pub(super) message_delay: usize,
    /// Extra write latency, in ticks.
    pub(super) write_delay: usize,
    leaders: BTreeMap<u64, u64>,
    committed: BTreeMap<u64, u64>,
    pub(super) acked: BTreeSet<u64>,
    acked_index: u64,
    last_value: u64,
    pub(super) is_agreement_checked: bool,
    pub(super) reads_done: usize,
    pub(super) snapshots_taken: usize,
}

impl Simulation {
    pub(super) fn new(seed: u64) -> Self {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&seed.to_le_bytes());
        let mut sim = Self {
            random: Random::new(bytes),
            now: 0,
            members: BTreeMap::new(),
            in_flight: Vec::new(),
            blocked_links: BTreeSet::new(),
            delay: DELAY_TICKS,
            loss: 0,
            duplication: 0,
            message_delay: 0,
            write_delay: 0,
            leaders: BTreeMap::new(),
            committed: BTreeMap::new(),
            acked: BTreeSet::new(),
            acked_index: 0,
            last_value: 0,
            is_agreement_checked: true,
            reads_done: 0,
            snapshots_taken: 0,
        };
        let entropy = sim.random.next_u64();
        let (first, records) = Consensus::bootstrap("n".into(), 1, entropy).unwrap();
        sim.members.insert(1, Member::new(first, records));
        sim.settle();
        sim
    }

    /// Returns a stable cluster with the voters `1..=count`.
    pub(super) fn with_voters(seed: u64, count: u64) -> Self {
        let mut sim = Self::new(seed);
        for id in 2..=count {
            sim.add_learner(id);
            assert!(
                sim.run_until(200, |sim| sim.promote_if_caught_up(id)),
                "member {id} never caught up"
            );
        }
        let all = |sim: &Self| {
            let mut members = sim.members.values();
            members.all(|member| member.consensus.as_ref().unwrap().voters().len() as u64 == count)
        };
        assert!(sim.run_until(200, |sim| all(sim)), "not all are voters");
        sim
    }

    pub(super) fn leader(&self) -> Option<u64> {
        let as_leader = |member: &Member| {
            let consensus = member.consensus.as_ref()?;
            consensus
                .is_leader()
                .then_some((consensus.term(), consensus.raft_id()))
        };
        self.members
            .values()
            .filter_map(as_leader)
            .max()
            .map(|(_, id)| id)
    }

    pub(super) fn consensus(&mut self, id: u64) -> &mut Consensus {
        self.members
            .get_mut(&id)
            .unwrap()
            .consensus
            .as_mut()
            .unwrap()
    }

    /// Starts a member and has the leader propose it as a learner.
    pub(super) fn add_learner(&mut self, id: u64) {
        let entropy = self.random.next_u64();
        let (joined, records) = Consensus::join("n".into(), id, entropy).unwrap();
        self.members.insert(id, Member::new(joined, records));
        let done = self.run_until(200, |sim| {
            let Some(leader) = sim.leader() else {
                return false;
            };
            sim.consensus(leader).add_learner(id).is_ok()
        });
        assert!(done, "no leader added {id} as a learner");
    }

    pub(super) fn promote_if_caught_up(&mut self, id: u64) -> bool {
        let Some(leader) = self.leader() else {
            return false;
        };
        let consensus = self.consensus(leader);
        if consensus.voters().contains(&id) {
            return true;
        }
        match consensus.progress(id) {
            Some(progress) if progress.is_caught_up() => consensus.promote(id).ok(),
            Some(_) => None,
            // The leader changed before the learner was committed.
            None => consensus.add_learner(id).ok(),
        };
        false
    }

    pub(super) fn run_until(
        &mut self,
        ticks: usize,
        mut is_done: impl FnMut(&mut Self) -> bool,
    ) -> bool {
        for _ in 0..ticks {
            if is_done(self) {
                return true;
            }
            self.tick();
        }
        is_done(self)
    }

    /// Proposes a new value at the leader, if there is one.
    pub(super) fn propose(&mut self) -> Option<u64> {
        let leader = self.leader()?;
        self.propose_at(leader)
    }

    pub(super) fn propose_at(&mut self, id: u64) -> Option<u64> {
        let value = self.last_value + 1;
        let member = self.members.get_mut(&id)?;
        let data = value.to_le_bytes().to_vec();
        let number = member.consensus.as_mut()?.propose(data).ok()?;
        member.proposed.insert(number, value);
        self.last_value = value;
        self.settle();
        Some(value)
    }

    pub(super) fn read(&mut self, id: u64) {
        let acked = self.acked_index;
        let Some(member) = self.members.get_mut(&id) else {
            return;
        };
        let Some(consensus) = &mut member.consensus else {
            return;
        };
        if let Ok(read) = consensus.read() {
            member.reads.insert(read, acked);
        }
        self.settle();
    }

    pub(super) fn crash(&mut self, id: u64) {
        let member = self.members.get_mut(&id).unwrap();
        member.consensus = None;
        // A random prefix of the pending writes reaches the disk.
        let persisted = self.random.below(member.writes.len() + 1);
        for (records, ..) in member.writes.drain(..).take(persisted) {
            member.disk.extend(records);
        }
    }

    pub(super) fn save_image(&mut self, id: u64) {
        let member = self.members.get_mut(&id).unwrap();
        member.image = Some(member.disk.clone());
    }
    pub(super) fn restore_image(&mut self, id: u64) {
        let member = self.members.get_mut(&id).unwrap();
        if let Some(image) = member.image.clone() {
            member.disk = image;
        }
    }

    /// Handles stale members as the engine does: wipes their disks and lets them rejoin.
    pub(super) fn wipe_stale(&mut self) {
        let is_stale = |member: &Member| {
            let consensus = member.consensus.as_ref();
            consensus.is_some_and(|consensus| consensus.stale().is_some())
        };
        let ids: Vec<u64> = self.members.keys().copied().collect();
        for id in ids {
            if is_stale(&self.members[&id]) {
                assert!(
                    !self.is_agreement_checked,
                    "member {id} considers itself stale"
                );
                self.crash(id);
                self.members.get_mut(&id).unwrap().disk.clear();
                self.start(id);
            }
        }
    }

    /// Starts a member from its durable records.
    pub(super) fn start(&mut self, id: u64) {
        let entropy = self.random.next_u64();
        let member = self.members.get_mut(&id).unwrap();
        let (consensus, state) = match Consensus::recover(member.disk.clone(), entropy).unwrap() {
            Some(recovered) => recovered,
            None => {
                let (joined, records) = Consensus::join("n".into(), id, entropy).unwrap();
                member.disk = records;
                (joined, None)
            }
        };
        member.reset(consensus);
        let index = snapshot_index(&member.disk);
        if let Some(state) = state {
            member.state = crate::codec::decode(&state).unwrap();
            member.applied = index;
        }
        self.settle();
    }

    pub(super) fn tick(&mut self) {
        self.now += 1;
        let ids: Vec<u64> = self.members.keys().copied().collect();
        for id in &ids {
            let timeout = 9 + self.random.below(5);
            self.complete_writes(*id);
            if let Some(consensus) = &mut self.members.get_mut(id).unwrap().consensus {
                checked_tick(consensus, timeout);
            }
            // Settle after each member, so that no two tick at the same instant.
            self.settle();
            while self.delay == 1 && self.deliver() {
                ids.iter().for_each(|id| self.complete_writes(*id));
                self.settle();
            }
        }
        self.deliver();
        self.settle();
        self.check_leaders();
    }

    fn complete_writes(&mut self, id: u64) {
        let now = self.now;
        let member = self.members.get_mut(&id).unwrap();
        let Some(consensus) = &mut member.consensus else {
            return;
        };
        while let Some((records, number, _)) = member.writes.pop_front_if(|(.., due)| *due <= now) {
            member.disk.extend(records);
            consensus.stored(number);
        }
    }

    /// Delivers the messages that are due. Returns true if there were any.
    fn deliver(&mut self) -> bool {
        let now = self.now;
        let mut due = Vec::new();
        self.in_flight.retain_mut(|(at, from, to, bytes)| {
            let is_due = *at <= now;
            if is_due {
                due.push((*from, *to, std::mem::take(bytes)));
            }
            !is_due
        });
        let was_any = !due.is_empty();
        while !due.is_empty() {
            let (from, to, bytes) = due.swap_remove(self.random.below(due.len()));
            if self.blocked_links.contains(&(from, to)) {
                continue;
            }
            let Some(member) = self.members.get_mut(&to) else {
                continue;
            };
            if let Some(consensus) = &mut member.consensus {
                let received = consensus.receive(from, &bytes);
                assert!(
                    !self.is_agreement_checked || received.is_ok(),
                    "{received:?}"
                );
            }
        }
        was_any
    }

    /// Simulates `init --force-new-cluster`.
    pub(super) fn force_alone(&mut self, id: u64) {
        let member = self.members.get_mut(&id).unwrap();
        let (alone, records) = member.consensus.take().unwrap().force_alone().unwrap();
        member.writes.push_back((records, 0, self.now));
        member.consensus = Some(alone);
        self.settle();
    }

    pub(super) fn settle(&mut self) {
        let ids: Vec<u64> = self.members.keys().copied().collect();
        for id in ids {
            while let Some(ready) = self.next_ready(id) {
                self.handle_ready(id, ready);
            }
        }
    }

    fn next_ready(&mut self, id: u64) -> Option<Ready> {
        let member = self.members.get_mut(&id).unwrap();
        let consensus = member.consensus.as_mut()?;
        if consensus.wants_snapshot() {
            consensus.offer_snapshot(crate::codec::encode(&member.state));
        }
        consensus.ready()
    }

    fn handle_ready(&mut self, id: u64, ready: Ready) {
        let is_checked = self.is_agreement_checked;
        let member = self.members.get_mut(&id).unwrap();
        if let Some(state) = ready.restored {
            self.snapshots_taken += 1;
            member.state = crate::codec::decode(&state).unwrap();
            member.applied = member.state.last().map_or(0, |(index, _)| *index);
            for (index, value) in &member.state {
                assert!(
                    !is_checked || self.committed.get(index) == Some(value),
                    "snapshot differs"
                );
            }
        }
        for committed in ready.committed {
            let index = committed.index;
            assert!(index > member.applied, "entry {index} was applied twice");
            member.applied = index;
            let value = u64::from_le_bytes(committed.data.try_into().unwrap());
            member.state.push((index, value));
            let expected = *self.committed.entry(index).or_insert(value);
            assert!(
                !is_checked || expected == value,
                "member {id} differs at {index}"
            );
            let own = committed
                .proposal
                .and_then(|number| member.proposed.remove(&number));
            if let Some(proposed) = own {
                assert_eq!(proposed, value);
                self.acked.insert(value);
                self.acked_index = self.acked_index.max(index);
            }
        }
        for confirmed in ready.reads {
            let min_index = member.reads.remove(&confirmed.read).unwrap();
            self.reads_done += 1;
            assert!(
                !is_checked || confirmed.index >= min_index,
                "a read is stale"
            );
        }
        if !ready.records.is_empty() {
            let due = self.now + self.write_delay + self.random.below(self.delay);
            // Writes complete in order.
            let due = due.max(member.writes.back().map_or(0, |(.., due)| *due));
            member.writes.push_back((ready.records, ready.number, due));
        }
        for (to, bytes) in ready.sends {
            self.send(id, to, bytes);
        }
    }

    fn send(&mut self, from: u64, to: u64, bytes: Vec<u8>) {
        if self.random.below(100) < self.duplication {
            let due = self.now + self.random.below(20);
            self.in_flight.push((due, from, to, bytes.clone()));
        }
        if self.random.below(100) >= self.loss {
            let due = self.now + self.message_delay + self.random.below(self.delay);
            self.in_flight.push((due, from, to, bytes));
        }
    }

    /// Compacts the log between two writes, as the engine does. Returns false if the member is down
    /// or writing.
    pub(super) fn compact(&mut self, id: u64) -> bool {
        let member = self.members.get_mut(&id).unwrap();
        let Some(consensus) = &mut member.consensus else {
            return false;
        };
        let is_idle = member.writes.is_empty();
        if is_idle {
            member.disk = consensus.compact(crate::codec::encode(&member.state));
        }
        is_idle
    }

    fn check_leaders(&mut self) {
        for member in self.members.values() {
            let Some(consensus) = &member.consensus else {
                continue;
            };
            if consensus.is_leader() {
                let first = self
                    .leaders
                    .entry(consensus.term())
                    .or_insert(consensus.raft_id());
                assert_eq!(
                    *first,
                    consensus.raft_id(),
                    "two leaders in term {}",
                    consensus.term()
                );
            }
        }
    }

    /// Returns true if the member has no pending writes.
    pub(super) fn has_written(&self, id: u64) -> bool {
        self.members[&id].writes.is_empty()
    }

    /// Clears all faults, then asserts that the members converge and that no acknowledged entry is
    /// lost.
    pub(super) fn heal(&mut self) {
        self.blocked_links.clear();
        self.loss = 0;
        self.duplication = 0;
        let ids: Vec<u64> = self.members.keys().copied().collect();
        for id in ids {
            if self.members[&id].consensus.is_none() {
                self.start(id);
            }
        }
        let has_leader = self.run_until(200, |sim| {
            sim.wipe_stale();
            let leader = sim.leader();
            leader.is_some_and(|id| sim.consensus(id).has_caught_up())
        });
        assert!(has_leader, "no leader was elected");
        // The leader may be in a leadership transfer.
        let is_accepted = self.run_until(100, |sim| sim.propose().is_some());
        assert!(is_accepted, "the leader rejects proposals");
        let done = self.run_until(200, |sim| {
            sim.wipe_stale();
            sim.has_converged()
        });
        assert!(done, "the members did not converge");
        let state = &self.members[&self.leader().unwrap()].state;
        let present: BTreeSet<u64> = state.iter().map(|(_, value)| *value).collect();
        let lost: Vec<_> = self.acked.difference(&present).collect();
        assert!(lost.is_empty(), "acknowledged and lost: {lost:?}");
    }

    /// Returns true if every voter and learner has the leader's state.
    pub(super) fn has_converged(&mut self) -> bool {
        self.has_converged_among(true)
    }
    pub(super) fn have_voters_converged(&mut self) -> bool {
        self.has_converged_among(false)
    }

    fn has_converged_among(&mut self, with_learners: bool) -> bool {
        let Some(leader) = self.leader() else {
            return false;
        };
        if !self.consensus(leader).has_caught_up() {
            return false;
        }
        let mut members = self.consensus(leader).members().clone();
        if !with_learners {
            members.learners.clear();
        }
        let mut ids = members.voters.iter().chain(&members.learners);
        let state = &self.members[&leader].state;
        ids.all(|id| self.members[id].state == *state && self.members[id].consensus.is_some())
    }
}

impl Member {
    fn new(consensus: Consensus, disk: Vec<Record>) -> Self {
        Self {
            consensus: Some(consensus),
            disk,
            writes: VecDeque::new(),
            state: Vec::new(),
            applied: 0,
            image: None,
            proposed: BTreeMap::new(),
            reads: BTreeMap::new(),
        }
    }

    fn reset(&mut self, consensus: Consensus) {
        self.consensus = Some(consensus);
        self.writes.clear();
        self.state.clear();
        self.applied = 0;
        self.proposed.clear();
        self.reads.clear();
    }
}

/// Returns the index of the last snapshot in the log.
fn snapshot_index(disk: &[Record]) -> u64 {
    let snapshots = disk.iter().filter_map(|record| match record {
        Record::Snapshot { index, .. } => Some(*index),
        _ => None,
    });
    snapshots.max().unwrap_or(0)
}

/// Ticks `consensus` and asserts that a tick that `quiet_ticks` predicted has no effect.
fn checked_tick(consensus: &mut Consensus, timeout: usize) {
    let observe = |member: &Consensus| {
        let raft = &member.raw.raft;
        let has_output = member.raw.has_ready() || !member.outbox.is_empty();
        (raft.term, raft.state, raft.leader_id, has_output)
    };
    let quiet = consensus.quiet_ticks();
    let before = observe(consensus);
    consensus.tick(timeout);
    if quiet > 0 {
        assert_eq!(
            observe(consensus),
            before,
            "a tick predicted to be quiet had an effect"
        );
        let left = consensus.quiet_ticks();
        assert!(
            left >= quiet - 1,
            "{quiet} quiet ticks became {left} in one"
        );
    }
}
