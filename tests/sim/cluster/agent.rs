//! Models the agent's membership loop around the real decisions of `skep_control::membership`. It
//! renews certificates, completes CA rotations and detects removal, against real engines.
//!
//! A certificate is a plain struct, and a CA is its name. Links do not verify certificates, so the
//! scenarios check them.

use super::node::id;
use super::operators::Subject;
use super::{Cluster, Params, Rng};
use skep_control::engine::{Input, NodeJoin, Request, RequestReply};
use skep_control::membership::removal::RemovalDetector;
use skep_control::membership::renewal::{
    self, CertificateStatus, Issuer, RenewalOutcome, RenewalSchedule,
};
use skep_control::membership::rotation::{self, RotationProgress};
use skep_model::{Availability, NodeRole, TlsDescription};
use std::convert::Infallible;
use std::time::Duration;

/// Lifetime of a certificate, in seconds. It is short so that a run covers several renewals.
pub(super) const LIFETIME_SECS: u64 = 600;
/// Interval at which the agents run, in ms.
const TICK_MS: u64 = 100;
/// Timeout of a certificate request, in ms.
const REQUEST_TIMEOUT_MS: u64 = 5_000;
/// Duration of a network fault, and of the calm after any fault, in ms.
const FAULT_MS: u64 = 20_000;
const CALM_MS: u64 = 70_000;

/// A node's certificate and trusted CAs. They survive restarts. Times are in seconds.
#[derive(Debug, Default)]
pub(super) struct Credentials {
    pub(super) issuer: String,
    renew_at: u64,
    pub(super) not_after: u64,
    /// The trusted CAs, starting with the signing CA.
    trusted: Vec<String>,
    /// Number of certificates that the node has had.
    pub(super) count: u64,
    /// How far the node's wall clock is behind, until its next certificate corrects it.
    pub(super) clock_lag: u64,
}

/// The state that an agent loses when it restarts.
#[derive(Default)]
pub(super) struct Agent {
    incarnation: u64,
    schedule: RenewalSchedule,
    pub(super) removal: RemovalDetector,
    /// When the loop runs next, in simulation time.
    wake_at: u64,
    request: Option<CertificateRequest>,
}

/// A certificate request in flight.
struct CertificateRequest {
    ticket: u64,
    leader: usize,
    deadline: u64,
    /// `None` if the request only checks whether the node was removed.
    issuer: Option<Issuer>,
}

/// A cluster whose nodes all run the membership loop.
pub(super) struct Fleet {
    pub(super) cluster: Cluster,
    pub(super) credentials: Vec<Credentials>,
    pub(super) agents: Vec<Agent>,
}

fn describe_ca(ca: &str) -> TlsDescription {
    TlsDescription {
        cert_issuer_subject: "swarm-ca".into(),
        cert_issuer_public_key: ca.into(),
        ..TlsDescription::default()
    }
}

impl Fleet {
    pub(super) fn new(seed: u64, managers: usize, workers: usize) -> Self {
        let nodes = 0..managers + workers;
        let mut fleet = Self {
            cluster: Cluster::with_params(Rng::new(seed), Params::plain(managers, workers)),
            credentials: nodes.clone().map(|_| Credentials::default()).collect(),
            agents: nodes.clone().map(|_| Agent::default()).collect(),
        };
        let cas = fleet.cas_of(fleet.leader());
        for n in nodes {
            fleet.install(n, cas.clone());
        }
        fleet
    }

    pub(super) fn leader(&self) -> usize {
        self.cluster.leader().expect("the cluster is calm")
    }

    /// Returns the true wall time, in seconds.
    pub(super) fn unix_time(&self) -> u64 {
        self.cluster.now / 1_000
    }

    /// Runs the cluster and its agents for `ms`, and calls `check` after every tick.
    pub(super) fn run(&mut self, ms: u64, check: &impl Fn(&Self)) {
        for _ in 0..ms / TICK_MS {
            self.cluster.run(TICK_MS);
            for n in 0..self.agents.len() {
                self.tick(n);
            }
            for (n, by) in std::mem::take(&mut self.cluster.network.rejections) {
                self.agents[n].removal.on_rejected(id(by));
                self.agents[n].wake_at = 0;
                self.tick(n);
            }
            check(self);
        }
    }

    /// Injects one random fault, ends it, and lets the cluster recover.
    pub(super) fn survive_fault(&mut self, check: &impl Fn(&Self)) {
        let cluster = &mut self.cluster;
        let random = cluster.rng.below(cluster.nodes.len() as u64) as usize;
        let leader = cluster.leader().unwrap_or(random);
        match cluster.rng.below(6) {
            0 => cluster.power_off(random),
            1 => cluster.power_off(leader),
            2 => cluster.kill_agent(random),
            3 => cluster.isolate(leader),
            4 => cluster.partition(),
            _ => (0..cluster.nodes.len()).for_each(|n| cluster.power_off(n)),
        }
        self.run(FAULT_MS, check);
        self.cluster.heal();
        self.run(CALM_MS, check);
    }

    /// Cuts a node's power until `switch_on`.
    pub(super) fn switch_off(&mut self, n: usize) {
        self.cluster.nodes[n].is_kept_off = true;
        self.cluster.power_off(n);
    }

    pub(super) fn switch_on(&mut self, n: usize) {
        self.cluster.nodes[n].is_kept_off = false;
        self.cluster.start(n);
    }

    /// Advances one agent: handles its events, and runs its loop if that is due.
    fn tick(&mut self, n: usize) {
        let node = &self.cluster.nodes[n];
        let agent = &mut self.agents[n];
        if !node.is_serving() {
            return;
        }
        if agent.incarnation != node.incarnation {
            *agent = Agent {
                incarnation: node.incarnation,
                ..Agent::default()
            };
        }
        if let Some(request) = agent.request.take() {
            return self.poll_request(n, request);
        }
        let trusted = &node.trust.ca_certs_pem;
        let credentials = &mut self.credentials[n];
        if !trusted.is_empty() && *trusted != credentials.trusted {
            credentials.trusted.clone_from(trusted);
            agent.wake_at = 0;
        }
        self.report_expiry(n);
        if self.agents[n].wake_at <= self.cluster.now {
            self.run_loop(n);
        }
    }

    /// Lets the leader reject a certificate that has expired by the true time.
    fn report_expiry(&mut self, n: usize) {
        if self.credentials[n].not_after > self.unix_time() {
            return;
        }
        let Some(leader) = self.reachable_leader(n) else {
            return;
        };
        let node = &self.cluster.nodes[n];
        let managers = &node.member.as_ref().expect("it is a member").managers;
        let view = self.cluster.view_of(n).expect("it runs");
        let managers = [&view.managers()[..], managers].concat();
        let agent = &mut self.agents[n];
        let now = node.clock(self.cluster.now);
        if agent.schedule.on_expiry_report(now, &id(leader), &managers) {
            agent.wake_at = 0;
        }
    }

    /// Runs one iteration of the agent's loop, up to its first request.
    fn run_loop(&mut self, n: usize) {
        let view = self.cluster.view_of(n).expect("it runs");
        let now = self.cluster.nodes[n].clock(self.cluster.now);
        let leader = view.leader().map(|leader| leader.node);
        let is_expired = self.credentials[n].not_after <= self.local_time(n);
        let issuer = Issuer::choose(view, self.role(n), is_expired);
        if self.agents[n].removal.start_query(now, leader.as_ref()) {
            return self.request_certificate(n, None);
        }
        match self.time_to_renewal(n) {
            Some(Duration::ZERO) if issuer == Issuer::ThisNode => {
                self.install(n, self.cas_of(n));
                self.finish_request(n, Some(issuer), true);
            }
            Some(Duration::ZERO) => self.request_certificate(n, Some(issuer)),
            left => self.sleep(n, renewal::idle_sleep(left)),
        }
    }

    fn request_certificate(&mut self, n: usize, issuer: Option<Issuer>) {
        let Some(leader) = self.reachable_leader(n) else {
            return self.finish_request(n, issuer, false);
        };
        let node = &self.cluster.nodes[n];
        let request = Request::NodeJoin(Box::new(NodeJoin {
            token: None,
            node: id(n),
            addr: node.addr(),
            description: node.description(),
            availability: Availability::Active,
            wants: self.role(n),
        }));
        self.agents[n].request = Some(CertificateRequest {
            ticket: self.cluster.submit(leader, request, Subject::Agent),
            leader,
            deadline: self.cluster.now + REQUEST_TIMEOUT_MS,
            issuer,
        });
    }

    fn poll_request(&mut self, n: usize, request: CertificateRequest) {
        let response = self
            .cluster
            .operators
            .agent_responses
            .remove(&request.ticket);
        let is_answered = match response {
            None if self.cluster.now < request.deadline => {
                self.agents[n].request = Some(request);
                return;
            }
            _ if !self.cluster.can_communicate(n, request.leader) => false,
            Some(Ok(RequestReply::Joined(joined))) => {
                self.install(n, joined.ca_certs_pem);
                true
            }
            Some(Ok(RequestReply::NotAMember)) => {
                self.cluster.log(format!("{n} accepts its removal"));
                self.agents[n].removal.on_not_a_member();
                self.cluster.input(n, Input::Removed);
                true
            }
            _ => false,
        };
        self.finish_request(n, request.issuer, is_answered);
    }

    fn finish_request(&mut self, n: usize, issuer: Option<Issuer>, is_answered: bool) {
        let Some(issuer) = issuer else {
            // After a removal check, the loop continues at the next tick.
            return;
        };
        let signs_itself = !is_answered && issuer == Issuer::ManagersThenThisNode;
        if signs_itself {
            self.install(n, self.cas_of(n));
        }
        let outcome = match self.time_to_renewal(n) {
            _ if !is_answered && !signs_itself => RenewalOutcome::Failed,
            Some(Duration::ZERO) => RenewalOutcome::StillDue,
            _ => RenewalOutcome::Renewed,
        };
        let delay = self.agents[n].schedule.on_attempt(outcome);
        self.sleep(n, delay);
    }

    /// Advances a CA rotation, and schedules the next iteration of the loop.
    fn sleep(&mut self, n: usize, duration: Duration) {
        let view = self.cluster.view_of(n).expect("it runs");
        let Ok(progress) = rotation::progress(view, |cluster| {
            Ok::<_, Infallible>(describe_ca(&cluster.ca_cert_pem))
        });
        if progress == RotationProgress::Complete {
            self.cluster.submit(n, Request::CaRetire, Subject::Agent);
        }
        let duration = match progress {
            RotationProgress::Idle => duration,
            _ => duration.min(rotation::POLL_INTERVAL),
        };
        self.agents[n].wake_at = self.cluster.now + duration.as_millis() as u64;
    }

    /// Stores a new certificate from the first of `cas`, and notifies the engine.
    fn install(&mut self, n: usize, cas: Vec<String>) {
        let signed_at = self.unix_time();
        let jitter = self.cluster.rng.below(256) as u8;
        let issuer = cas[0].clone();
        let not_after = signed_at + LIFETIME_SECS;
        self.cluster.log(format!("{n} is certified by {issuer}"));
        let node = &mut self.cluster.nodes[n];
        node.tls = describe_ca(&issuer);
        let now = node.clock(self.cluster.now);
        let description = node.description();
        self.credentials[n] = Credentials {
            issuer,
            renew_at: skep_ca::certificate::renew_at(signed_at, not_after, jitter),
            not_after,
            trusted: cas,
            count: self.credentials[n].count + 1,
            clock_lag: 0,
        };
        self.agents[n].schedule.on_installed(now);
        self.cluster.input(n, Input::Describe(description));
        self.cluster.input(n, Input::Certified(self.role(n)));
    }

    fn time_to_renewal(&self, n: usize) -> Option<Duration> {
        let agent = &self.agents[n];
        let credentials = &self.credentials[n];
        let status = CertificateStatus {
            role: self.role(n),
            renew_at: credentials.renew_at,
            is_from_current_ca: credentials.issuer == credentials.trusted[0],
        };
        let now = self.local_time(n);
        let left = agent.schedule.time_to_renewal(now, status, self.role(n));
        (!agent.removal.is_removed()).then_some(left)
    }

    fn local_time(&self, n: usize) -> u64 {
        self.unix_time() - self.credentials[n].clock_lag
    }

    fn role(&self, n: usize) -> NodeRole {
        self.cluster.params.role(n)
    }

    fn reachable_leader(&self, n: usize) -> Option<usize> {
        let leader = self.cluster.leader()?;
        self.cluster.can_communicate(n, leader).then_some(leader)
    }

    /// Returns the trusted CAs in a manager's cluster state.
    fn cas_of(&self, manager: usize) -> Vec<String> {
        let view = self.cluster.view_of(manager).expect("it runs");
        view.cluster().expect("it is a manager").ca_certs_pem()
    }
}
