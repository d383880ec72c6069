//! One simulated node: an engine and the state that outlives it.
//!
//! Each node has its own clocks. The monotonic clock restarts from a random value at each boot, and
//! the wall clock is arbitrary.

use super::checker_tests::InjectedBug;
use super::vault::Vault;
use super::{Cluster, Event, address_change};
use crate::disk::Disk;
use crate::executor::{ContainerEvent, Executor};
use crate::rng::Rng;
use skep_control::discovery::Routes;
use skep_control::engine::{
    Config, Effects, Engine, Input, KeySource, Keys, NodeMembership, Peer, Recovered, Step, Trust,
};
use skep_control::worker::Observation;
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// A copy of all persistent state of a node.
#[derive(Clone)]
pub(super) struct DiskImage {
    disk: Disk,
    executor: Executor,
    vault: Vault,
    member: Option<NodeMembership>,
    /// The node's join count when the copy was made, which identifies the membership.
    pub(crate) joins: u64,
}

pub(crate) struct Node {
    n: usize,
    pub(crate) engine: Option<Engine>,
    pub(super) disk: Disk,
    pub(crate) executor: Executor,
    pub(crate) vault: Vault,
    /// The membership in the node's certificate. It is as durable as the disk.
    pub(crate) member: Option<NodeMembership>,
    /// The issuer of the node's certificate. Empty unless the scenario runs `agent`.
    pub(crate) tls: TlsDescription,
    pub(crate) joins: u64,
    pub(crate) incarnation: u64,
    /// Next wakeup, in simulation time.
    pub(crate) wake_at: Option<u64>,
    /// The time at which the node lost power or its agent died.
    pub(crate) off_since: Option<u64>,
    /// Prevents the node from starting.
    pub(crate) is_kept_off: bool,
    pub(crate) is_link_stalled: bool,
    /// Start and end time of a freeze.
    pub(crate) frozen: Option<(u64, u64)>,
    /// Maximum extra delay of each operation, in ms.
    pub(crate) lag_ms: u64,
    /// Extra time of each write, in ms.
    pub(crate) fsync_ms: u64,
    /// The node's list of removed peers and its expected role.
    pub(crate) trust: Trust,
    /// Number of times the node may have lost data, synced or not.
    pub(crate) losses: u64,
    /// Number of address changes.
    pub(crate) moves: u8,
    /// The last routes that the engine produced.
    pub(crate) routes: Routes,
    /// The previous agent's forwarding rules are still in the kernel.
    has_old_rules: bool,
    pub(crate) disk_image: Option<DiskImage>,
    pub(crate) wall: i64,
    /// Tasks that were running at a power cut.
    lost: BTreeSet<TaskId>,
    /// The time until which the executor is busy with each task.
    busy_until: BTreeMap<TaskId, u64>,
    /// Offset of the node's monotonic clock from simulation time, in ms.
    clock_offset: i64,
}

pub(crate) fn id(n: usize) -> NodeId {
    NodeId(format!("{:0>25}", format!("n{n}")))
}

pub(crate) fn node_description(n: usize) -> NodeDescription {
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
struct FakeKeys {
    node: NodeId,
}

impl Keys for FakeKeys {
    fn sign(&self, bytes: &[u8]) -> Vec<u8> {
        let sum = bytes.iter().fold(7u64, |sum, byte| {
            sum.wrapping_mul(31).wrapping_add(u64::from(*byte))
        });
        sum.to_le_bytes().to_vec()
    }
    fn public(&self) -> Vec<u8> {
        self.node.0.clone().into_bytes()
    }
    fn verify(&self, node: &NodeId, public: &[u8], bytes: &[u8], signature: &[u8]) -> bool {
        node.0.as_bytes() == public && self.sign(bytes) == signature
    }
}

fn key_source(n: usize) -> KeySource {
    Box::new(move || Box::new(FakeKeys { node: id(n) }))
}

impl Node {
    pub(crate) fn new(n: usize, rng: &mut Rng) -> Self {
        Self {
            n,
            engine: None,
            disk: Disk::default(),
            executor: Executor::default(),
            vault: Vault::new(rng),
            member: None,
            tls: TlsDescription::default(),
            joins: 0,
            incarnation: 0,
            wake_at: None,
            off_since: Some(0),
            is_kept_off: false,
            is_link_stalled: false,
            frozen: None,
            lag_ms: 0,
            fsync_ms: 0,
            trust: Trust::default(),
            losses: 0,
            moves: 0,
            routes: Routes::default(),
            has_old_rules: false,
            disk_image: None,
            wall: 0,
            lost: BTreeSet::new(),
            busy_until: BTreeMap::new(),
            clock_offset: rng.below(1 << 30) as i64,
        }
    }

    pub(crate) fn is_on(&self) -> bool {
        self.engine.is_some()
    }
    /// Returns whether the agent is running and unlocked, so that it can accept connections.
    pub(crate) fn is_serving(&self) -> bool {
        self.is_on() && !self.vault.is_locked()
    }
    pub(crate) fn frozen_until(&self, now: u64) -> Option<u64> {
        let (_, until) = self.frozen?;
        (until > now).then_some(until)
    }
    /// Returns when the engine should next be woken.
    pub(crate) fn wakes_at(&self) -> Option<u64> {
        let wake = self.wake_at.filter(|_| self.is_on())?;
        Some(wake.max(self.frozen_until(wake).unwrap_or(0)))
    }
    /// Returns the node's current address, which its agent may not have noticed yet.
    pub(crate) fn addr(&self) -> SocketAddr {
        address_change::addr(self.n, self.moves)
    }
    pub(crate) fn peer(&self) -> Option<Peer> {
        Some(Peer {
            node: id(self.n),
            role: self.member.as_ref()?.role,
            addr: self.addr(),
        })
    }
    pub(crate) fn description(&self) -> NodeDescription {
        NodeDescription {
            tls: self.tls.clone(),
            ..node_description(self.n)
        }
    }
    pub(crate) fn member_role(&self) -> Option<NodeRole> {
        self.member.as_ref().map(|member| member.role)
    }
    pub(crate) fn distrusts(&self, other: usize) -> bool {
        self.trust.removed.contains(&id(other))
    }

    pub(crate) fn step(&mut self, now: u64, input: Input) -> Option<Effects> {
        let at = self.clock(now);
        let effects = self.engine.as_mut()?.handle(at, WallTime(self.wall), input);
        Some(effects)
    }

    pub(crate) fn clock(&self, now: u64) -> Millis {
        Millis((now as i64 + self.clock_offset) as u64)
    }
    fn to_sim_time(&self, at: Millis) -> u64 {
        (at.0 as i64).saturating_sub(self.clock_offset).max(0) as u64
    }

    /// Saves a copy of the node's disk.
    pub(crate) fn save_disk_image(&mut self) {
        self.disk_image = Some(DiskImage {
            disk: self.disk.clone(),
            executor: self.executor.clone(),
            vault: self.vault.clone(),
            member: self.member.clone(),
            joins: self.joins,
        });
    }

    /// Restores an earlier copy of the disk while the node is off.
    pub(crate) fn restore_disk_image(&mut self, image: DiskImage, rng: &mut Rng) {
        self.disk = image.disk;
        self.disk.lose_power(rng);
        self.executor.restore(image.executor);
        self.vault = image.vault;
        self.vault.drop_pending();
        self.member = image.member;
        self.lost = self.executor.lose_power();
        self.losses += 1;
    }

    /// Flips a bit in a log while the agent is down. Everything recorded after that bit may be lost
    /// too.
    pub(crate) fn flip_bit(&mut self, rng: &mut Rng) {
        self.disk.flip_bit(rng);
        self.executor.clear_history();
        self.losses += 1;
    }

    /// Cuts the node's power.
    pub(crate) fn lose_power(&mut self, now: u64, rng: &mut Rng) {
        self.end_agent(now);
        self.disk.lose_power(rng);
        self.losses += 1;
        self.lost.extend(self.executor.lose_power());
        self.frozen = None;
        self.executor.is_read_only = false;
        self.has_old_rules = false;
        self.routes = Routes::default();
        self.clock_offset = rng.below(1 << 30) as i64 - now as i64;
    }

    /// Kills only the agent. Writes that had reached the kernel become durable, and the others are
    /// lost.
    pub(crate) fn kill_agent(&mut self, now: u64, rng: &mut Rng) {
        self.end_agent(now);
        if rng.percent(50) {
            self.disk.sync(u64::MAX);
        } else {
            self.disk.lose_power(rng);
            self.losses += 1;
        }
    }

    fn end_agent(&mut self, now: u64) {
        self.has_old_rules = self.member.is_some();
        self.engine = None;
        self.wake_at = None;
        self.vault.drop_pending();
        self.busy_until.clear();
        self.off_since.get_or_insert(now);
        self.trust = Trust::default();
    }

    fn start(&mut self, now: u64, seed: [u8; 32], rng: &mut Rng) {
        self.incarnation += 1;
        self.vault.start(self.member.is_some(), rng);
        self.off_since = None;
        let (consensus, node) = self.disk.files();
        let recovered = Recovered {
            consensus,
            node,
            found: self.executor.observe_all(&self.lost),
            leads_on: self.has_old_rules,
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
            engine.gossip_with(key_source(self.n));
        }
        self.engine = Some(engine);
    }

    /// Passes the unlocked keys to the engine.
    pub(crate) fn unlock_engine(&mut self) {
        if let Some(engine) = &mut self.engine
            && let Some(keys) = self.vault.log_keys()
        {
            let unlocked = engine.unlock(&keys);
            unlocked.expect("it is the key that it was locked with");
            engine.gossip_with(key_source(self.n));
        }
    }
}

fn format_observation(observation: &Observation) -> String {
    match observation {
        Observation::Started { task, .. } => format!("{task} started"),
        Observation::Exited { task, code, .. } => format!("{task} exited with {code}"),
        observation => format!("{observation:?}"),
    }
}

impl Cluster {
    /// Starts a node's agent unless it is running or the node is kept off.
    pub(crate) fn start(&mut self, n: usize) {
        if self.nodes[n].is_on() || self.nodes[n].is_kept_off {
            return;
        }
        let seed = self.rng.seed();
        self.nodes[n].start(self.now, seed, &mut self.rng);
        let is_locked = self.nodes[n].vault.is_locked();
        let how = if is_locked { ", locked" } else { "" };
        self.log(format!("{n} starts{how}"));
        self.input(n, Input::Describe(self.nodes[n].description()));
        self.schedule(address_change::ADDRESS_POLL_MS, Event::PollAddress(n));
        if is_locked {
            self.schedule_unlock(n);
        }
    }

    pub(crate) fn apply_effects(&mut self, n: usize, mut effects: Effects) {
        self.queue_key_changes(n, &mut effects);
        let now = self.now;
        let incarnation = self.nodes[n].incarnation;
        for step in effects.steps {
            self.checks.check_step(n, &step);
            if let Some(capacity) = &mut self.capacity {
                capacity.on_step(n, &step);
            }
            self.check_promises(|promises, cluster| promises.on_step(cluster, n, &step));
            if let Step::Prepare(run) = &step {
                let name = format!("{} as {}", run.name, run.task);
                self.log(format!("{n} prepares {name}"));
            }
            if matches!(step, Step::KeepFiles { .. }) {
                continue;
            }
            let is_stop = matches!(step, Step::Stop { .. } | Step::Remove { .. });
            if is_stop && self.injected_bug == Some(InjectedBug::StopsIgnored) {
                continue;
            }
            let node = &mut self.nodes[n];
            let (after, event) =
                node.executor
                    .begin_step(step, self.faults_disabled, &mut self.rng);
            let after = after + self.rng.below(node.lag_ms);
            // The steps of one task run sequentially.
            let task = event.task().clone();
            let begin = node.busy_until.get(&task).copied().unwrap_or(0).max(now);
            node.busy_until.insert(task, begin + after);
            self.schedule(begin + after - now, Event::Container(n, incarnation, event));
        }
        if !effects.writes.is_empty() && !self.nodes[n].executor.is_read_only {
            if self.injected_bug != Some(InjectedBug::DiskDropsWrites) {
                self.nodes[n].disk.write(effects.stored, effects.writes);
            }
            let after = 1 + self.rng.below(10) + self.rng.below(self.nodes[n].lag_ms);
            let after = after + self.nodes[n].fsync_ms;
            self.schedule(after, Event::Stored(n, incarnation, effects.stored));
        }
        let node = &mut self.nodes[n];
        if let Some(routes) = effects.routes {
            node.routes = routes;
        }
        let late = self.rng.below(node.lag_ms);
        node.wake_at = effects
            .wake_at
            .map(|at| node.to_sim_time(at).max(now) + late);
        for (ticket, response) in effects.answers {
            self.on_response(n, ticket, response);
        }
        for (to, message) in effects.sends {
            self.send(n, &to.node, &message);
        }
        for datagram in effects.datagrams {
            self.send_datagram(n, &datagram.to.node, datagram.bytes);
        }
        if let Some(trust) = effects.trust {
            self.apply_trust(n, trust);
        }
    }

    pub(crate) fn on_stored(&mut self, n: usize, incarnation: u64, number: u64) {
        let node = &mut self.nodes[n];
        if node.incarnation == incarnation && node.is_on() {
            node.disk.sync(number);
            self.input(n, Input::Stored(number));
        }
    }

    pub(crate) fn on_container_event(&mut self, n: usize, incarnation: u64, event: ContainerEvent) {
        let node = &mut self.nodes[n];
        // Containers can exit without an agent. All other executor work is lost with the agent that
        // started it.
        let is_current = node.incarnation == incarnation && node.is_on();
        if !is_current && !matches!(event, ContainerEvent::Exit(_, Some(_), _)) {
            return;
        }
        let has_started = matches!(event, ContainerEvent::Start(_));
        let is_requested = matches!(event, ContainerEvent::Exit(_, None, _));
        let (observation, next) =
            node.executor
                .apply_event(event, self.faults_disabled, &mut self.rng);
        if let Some((after, event)) = next {
            self.schedule(after, Event::Container(n, incarnation, event));
        }
        if let Some(observation) = &observation {
            self.log(format!("{n} sees {}", format_observation(observation)));
            self.check_capacity(observation, is_requested);
            self.check_promises(|promises, cluster| promises.observe(cluster, n, observation));
        }
        if has_started {
            self.check_after_start(n);
        }
        if let Some(observation) = observation {
            self.input(n, Input::Observed(observation));
        }
    }
}
