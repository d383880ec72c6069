//! One simulated node: an engine and the state that outlives it.
//!
//! Each node has its own clocks. The monotonic clock restarts from a random value at each boot, and
//! the wall clock is arbitrary.

use super::broken::Broken;
use super::vault::Vault;
use super::{Cluster, Event, moves};
use crate::chance::Chance;
use crate::disk::Disk;
use crate::executor::{Executor, Fate};
use skep_control::engine::{
    Config, Effects, Engine, Input, KeySource, Keys, Member, Peer, Recovered, Step, Trust,
};
use skep_control::model::*;
use skep_control::routes::Routes;
use skep_control::worker::Observation;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// A copy of all persistent state of a node.
#[derive(Clone)]
pub(super) struct Card {
    disk: Disk,
    executor: Executor,
    vault: Vault,
    member: Option<Member>,
    /// The node's join count when the copy was made, which identifies the membership.
    pub(super) joins: u64,
}

pub(super) struct Node {
    n: usize,
    pub(super) engine: Option<Engine>,
    pub(super) disk: Disk,
    pub(super) executor: Executor,
    pub(super) vault: Vault,
    /// The membership in the node's certificate. It is as durable as the disk.
    pub(super) member: Option<Member>,
    pub(super) joins: u64,
    pub(super) starts: u64,
    /// Next wakeup, in simulation time.
    pub(super) wake_at: Option<u64>,
    /// The time at which the node lost power or its agent died.
    pub(super) off_since: Option<u64>,
    /// Prevents the node from starting.
    pub(super) is_away: bool,
    pub(super) is_link_stalled: bool,
    /// Start and end time of a freeze.
    pub(super) still: Option<(u64, u64)>,
    /// Maximum extra delay of each operation, in ms.
    pub(super) lag_ms: u64,
    /// The node's list of removed peers and its expected role.
    pub(super) trust: Trust,
    /// Number of times the node may have lost data, synced or not.
    pub(super) losses: u64,
    /// Number of address changes.
    pub(super) moves: u8,
    /// The last routes that the engine produced.
    pub(super) routes: Routes,
    /// The previous agent's forwarding rules are still in the kernel.
    leads_on: bool,
    pub(super) card: Option<Card>,
    pub(super) wall: i64,
    /// Tasks that were running at a power cut.
    lost: BTreeSet<TaskId>,
    /// The time until which the executor is busy with each task.
    busy: BTreeMap<TaskId, u64>,
    /// Offset of the node's monotonic clock from simulation time, in ms.
    ahead: i64,
}

pub(super) fn id(n: usize) -> NodeId {
    NodeId(format!("{:0>25}", format!("n{n}")))
}

pub(super) fn describe(n: usize) -> NodeDescription {
    NodeDescription {
        hostname: format!("pi{n}"),
        resources: Resources {
            nano_cpus: 4 * SECOND,
            memory_bytes: 1 << 30,
            ..Resources::default()
        },
        ..NodeDescription::default()
    }
}

/// Fake signing keys that use a simple checksum.
struct Mark(NodeId);

impl Keys for Mark {
    fn sign(&self, bytes: &[u8]) -> Vec<u8> {
        let sum = bytes.iter().fold(7u64, |sum, byte| {
            sum.wrapping_mul(31).wrapping_add(u64::from(*byte))
        });
        sum.to_le_bytes().to_vec()
    }
    fn public(&self) -> Vec<u8> {
        self.0.0.clone().into_bytes()
    }
    fn verify(&self, node: &NodeId, public: &[u8], bytes: &[u8], signature: &[u8]) -> bool {
        node.0.as_bytes() == public && self.sign(bytes) == signature
    }
}

fn signs_as(n: usize) -> KeySource {
    Box::new(move || Box::new(Mark(id(n))))
}

impl Node {
    pub(super) fn new(n: usize, chance: &mut Chance) -> Self {
        Self {
            n,
            engine: None,
            disk: Disk::default(),
            executor: Executor::default(),
            vault: Vault::new(chance),
            member: None,
            joins: 0,
            starts: 0,
            wake_at: None,
            off_since: Some(0),
            is_away: false,
            is_link_stalled: false,
            still: None,
            lag_ms: 0,
            trust: Trust::default(),
            losses: 0,
            moves: 0,
            routes: Routes::default(),
            leads_on: false,
            card: None,
            wall: 0,
            lost: BTreeSet::new(),
            busy: BTreeMap::new(),
            ahead: chance.below(1 << 30) as i64,
        }
    }

    pub(super) fn is_on(&self) -> bool {
        self.engine.is_some()
    }
    /// Returns whether the agent is running and unlocked, so that it can accept connections.
    pub(super) fn is_there(&self) -> bool {
        self.is_on() && !self.vault.is_locked()
    }
    pub(super) fn still_until(&self, now: u64) -> Option<u64> {
        let (_, until) = self.still?;
        (until > now).then_some(until)
    }
    /// Returns when the engine should next be woken.
    pub(super) fn wakes_at(&self) -> Option<u64> {
        let wake = self.wake_at.filter(|_| self.is_on())?;
        Some(wake.max(self.still_until(wake).unwrap_or(0)))
    }
    /// Returns the node's current address, which its agent may not have noticed yet.
    pub(super) fn addr(&self) -> SocketAddr {
        moves::addr(self.n, self.moves)
    }
    pub(super) fn peer(&self) -> Option<Peer> {
        Some(Peer {
            node: id(self.n),
            role: self.member.as_ref()?.role,
            addr: self.addr(),
        })
    }
    pub(super) fn member_role(&self) -> Option<NodeRole> {
        self.member.as_ref().map(|member| member.role)
    }
    pub(super) fn distrusts(&self, other: usize) -> bool {
        self.trust.removed.contains(&id(other))
    }

    pub(super) fn step(&mut self, now: u64, input: Input) -> Option<Effects> {
        let at = self.clock(now);
        let effects = self.engine.as_mut()?.step(at, WallTime(self.wall), input);
        Some(effects)
    }

    fn clock(&self, now: u64) -> Millis {
        Millis((now as i64 + self.ahead) as u64)
    }
    fn of_world(&self, at: Millis) -> u64 {
        (at.0 as i64).saturating_sub(self.ahead).max(0) as u64
    }

    /// Saves a copy of the node's disk.
    pub(super) fn copy_card(&mut self) {
        self.card = Some(Card {
            disk: self.disk.clone(),
            executor: self.executor.clone(),
            vault: self.vault.clone(),
            member: self.member.clone(),
            joins: self.joins,
        });
    }

    /// Restores an earlier copy of the disk while the node is off.
    pub(super) fn put_card(&mut self, card: Card, chance: &mut Chance) {
        self.disk = card.disk;
        self.disk.lose_power(chance);
        self.executor.put_back(card.executor);
        self.vault = card.vault;
        self.vault.end();
        self.member = card.member;
        self.lost = self.executor.lose_power();
        self.losses += 1;
    }

    /// Flips a bit in a log while the agent is down. Everything recorded after that bit may be lost
    /// too.
    pub(super) fn forget_a_bit(&mut self, chance: &mut Chance) {
        self.disk.forget_a_bit(chance);
        self.executor.begin_anew();
        self.losses += 1;
    }

    /// Cuts the node's power.
    pub(super) fn lose_power(&mut self, now: u64, chance: &mut Chance) {
        self.end_agent(now);
        self.disk.lose_power(chance);
        self.losses += 1;
        self.lost.extend(self.executor.lose_power());
        self.still = None;
        self.leads_on = false;
        self.routes = Routes::default();
        self.ahead = chance.below(1 << 30) as i64 - now as i64;
    }

    /// Kills only the agent. Writes that had reached the kernel become durable, and the others are
    /// lost.
    pub(super) fn kill_agent(&mut self, now: u64, chance: &mut Chance) {
        self.end_agent(now);
        if chance.percent(50) {
            self.disk.sync(u64::MAX);
        } else {
            self.disk.lose_power(chance);
            self.losses += 1;
        }
    }

    fn end_agent(&mut self, now: u64) {
        self.leads_on = self.member.is_some();
        self.engine = None;
        self.wake_at = None;
        self.vault.end();
        self.busy.clear();
        self.off_since.get_or_insert(now);
        self.trust = Trust::default();
    }

    fn start(&mut self, now: u64, seed: [u8; 32], chance: &mut Chance) {
        self.starts += 1;
        self.vault.start(self.member.is_some(), chance);
        self.off_since = None;
        let (consensus, node) = self.disk.files();
        let recovered = Recovered {
            consensus,
            node,
            found: self.executor.found(&self.lost),
            leads_on: self.leads_on,
        };
        let config = Config {
            seed,
            listen_addr: self.addr().to_string(),
            member: self.member.clone(),
            log_keys: self.vault.log_keys(),
        };
        let engine = Engine::new(self.clock(now), WallTime(self.wall), config, recovered);
        let mut engine = engine.expect("a torn tail is no damage");
        if !self.vault.is_locked() {
            engine.gossip_with(signs_as(self.n));
        }
        self.engine = Some(engine);
    }

    /// Passes the unlocked keys to the engine.
    pub(super) fn give_keys(&mut self) {
        if let (Some(engine), Some(keys)) = (&mut self.engine, self.vault.log_keys()) {
            let unlocked = engine.unlock(&keys);
            unlocked.expect("it is the key that it was locked with");
            engine.gossip_with(signs_as(self.n));
        }
    }
}

fn short(seen: &Observation) -> String {
    match seen {
        Observation::Started { task, .. } => format!("{task} started"),
        Observation::Exited { task, code, .. } => format!("{task} exited with {code}"),
        seen => format!("{seen:?}"),
    }
}

impl Cluster {
    /// Starts a node's agent unless it is running or the node is kept off.
    pub(super) fn start(&mut self, n: usize) {
        if self.nodes[n].is_on() || self.nodes[n].is_away {
            return;
        }
        let seed = self.chance.seed();
        self.nodes[n].start(self.now, seed, &mut self.chance);
        let is_locked = self.nodes[n].vault.is_locked();
        let how = if is_locked { ", locked" } else { "" };
        self.note(format!("{n} starts{how}"));
        self.input(n, Input::Describe(describe(n)));
        self.after(moves::LOOK_MS, Event::Follow(n));
        if is_locked {
            self.call_an_operator(n);
        }
    }

    pub(super) fn carry_out(&mut self, n: usize, mut effects: Effects) {
        self.seal(n, &mut effects);
        let now = self.now;
        let start = self.nodes[n].starts;
        for step in effects.steps {
            self.checks.step(n, &step);
            if let Some(capacity) = &mut self.capacity {
                capacity.step(n, &step);
            }
            if let Step::Prepare(run) = &step {
                let name = format!("{} as {}", run.name, run.task);
                self.note(format!("{n} prepares {name}"));
            }
            let is_end = matches!(step, Step::Stop { .. } | Step::Remove { .. });
            if is_end && self.broken == Some(Broken::NothingStops) {
                continue;
            }
            let node = &mut self.nodes[n];
            let (after, fate) = node.executor.begin(step, self.is_calm, &mut self.chance);
            let after = after + self.chance.below(node.lag_ms);
            // The steps of one task run sequentially.
            let task = fate.task().clone();
            let begin = node.busy.get(&task).copied().unwrap_or(0).max(now);
            node.busy.insert(task, begin + after);
            self.after(begin + after - now, Event::Fate(n, start, fate));
        }
        if !effects.writes.is_empty() {
            if self.broken != Some(Broken::DiskLies) {
                self.nodes[n].disk.write(effects.stored, effects.writes);
            }
            let after = 1 + self.chance.below(10) + self.chance.below(self.nodes[n].lag_ms);
            self.after(after, Event::Stored(n, start, effects.stored));
        }
        let node = &mut self.nodes[n];
        if let Some(routes) = effects.routes {
            node.routes = routes;
        }
        let late = self.chance.below(node.lag_ms);
        node.wake_at = effects.wake_at.map(|at| node.of_world(at).max(now) + late);
        for (ticket, answer) in effects.answers {
            self.answered(n, ticket, answer);
        }
        for send in effects.sends {
            self.send(n, &send.to.node, &send.message);
        }
        for datagram in effects.datagrams {
            self.send_datagram(n, &datagram.to.node, datagram.bytes);
        }
        if let Some(trust) = effects.trust {
            self.trust(n, trust);
        }
    }

    pub(super) fn stored(&mut self, n: usize, start: u64, number: u64) {
        let node = &mut self.nodes[n];
        if node.starts == start && node.is_on() {
            node.disk.sync(number);
            self.input(n, Input::Stored(number));
        }
    }

    pub(super) fn fate(&mut self, n: usize, start: u64, fate: Fate) {
        let node = &mut self.nodes[n];
        // Containers can exit without an agent. All other executor work is lost with the agent that
        // started it.
        let is_own = node.starts == start && node.is_on();
        if !is_own && !matches!(fate, Fate::Die(_, Some(_), _)) {
            return;
        }
        let has_started = matches!(fate, Fate::Start(_));
        let is_told = matches!(fate, Fate::Die(_, None, _));
        let (seen, next) = node.executor.happen(fate, self.is_calm, &mut self.chance);
        if let Some((after, fate)) = next {
            self.after(after, Event::Fate(n, start, fate));
        }
        if let Some(seen) = &seen {
            self.note(format!("{n} sees {}", short(seen)));
            self.checks_of_capacity(seen, is_told);
        }
        if has_started {
            self.checks_of_start(n);
        }
        if let Some(seen) = seen {
            self.input(n, Input::Observed(seen));
        }
    }
}
