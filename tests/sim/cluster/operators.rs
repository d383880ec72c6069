//! Simulated operators, which send random requests and track which were acknowledged.
//!
//! An operator waits a few seconds for a response. A request may still take effect if it got no
//! response, if its error does not rule that out, or if it is still in flight when a later request
//! is answered.

use super::node::{describe, id};
use super::{Cluster, Event};
use crate::alone::spec;
use skep_control::engine::{
    Founding, Input, Joined, Member, NodeJoin, Refusal, Request, SwarmInit, Ticket, View,
};
use skep_control::model::*;
use skep_control::request::{Answer, Kind};
use std::collections::BTreeMap;

/// Timeout of an operator's request, in ms.
const PATIENCE_MS: u64 = 5_000;
/// Retry interval of a certificate request, in ms.
const CERTIFY_AGAIN_MS: u64 = 2_000;
/// Maximum number of services at a time.
const SERVICES_MAX: usize = 4;

/// The values that one object may legally have.
#[derive(Clone, Debug)]
pub(super) struct Promise<T> {
    /// The last acknowledged value.
    pub(super) kept: T,
    /// Earlier acknowledged values.
    pub(super) was: Vec<T>,
    /// Requested values whose outcome is unknown, with their tickets.
    pub(super) maybe: Vec<(u64, T)>,
}

impl<T: PartialEq> Promise<T> {
    fn new(kept: T) -> Self {
        let (was, maybe) = (Vec::new(), Vec::new());
        Self { kept, was, maybe }
    }
    pub(super) fn is(&self, found: &T) -> bool {
        self.kept == *found || self.maybe.iter().any(|(_, maybe)| maybe == found)
    }
}

/// The object that a request changes, and the requested value.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum About {
    /// `None` requests removal of the service.
    Service(String, Option<Box<ServiceSpec>>),
    /// `None` requests removal of the node.
    Node(usize, Option<Availability>),
    Certificate(usize),
    Swarm(Box<ClusterSpec>),
    Other,
}

pub(super) struct Asked {
    /// The node that received the request.
    n: usize,
    about: About,
}

#[derive(Default)]
pub(super) struct Operators {
    tickets: u64,
    pub(super) open: BTreeMap<u64, Asked>,
    /// The latest response and its ticket.
    answer: Option<(u64, Result<Answer, Refusal>)>,
    pub(super) services: BTreeMap<String, Promise<Option<ServiceSpec>>>,
    /// Each node's availability. `None` means that the node is not in the cluster state.
    pub(super) nodes: BTreeMap<usize, Promise<Option<Availability>>>,
    /// `None` until `swarm init`.
    pub(super) swarm: Option<Promise<ClusterSpec>>,
    /// Certificates that were issued but not yet delivered, as node and role.
    certified: Vec<(usize, NodeRole)>,
}

impl Operators {
    fn ask(&mut self, n: usize, about: About) -> u64 {
        self.tickets += 1;
        let ticket = self.tickets;
        match about.clone() {
            About::Service(name, wanted) => {
                let promise = self.services.entry(name);
                let promise = promise.or_insert_with(|| Promise::new(None));
                promise.maybe.push((ticket, wanted.map(|spec| *spec)));
            }
            About::Node(node, wanted) => {
                let promise = self.nodes.entry(node);
                let promise = promise.or_insert_with(|| Promise::new(None));
                promise.maybe.push((ticket, wanted));
            }
            About::Swarm(wanted) => {
                let promise = self.swarm.as_mut().expect("it is founded");
                promise.maybe.push((ticket, *wanted));
            }
            About::Certificate(_) | About::Other => {}
        }
        self.open.insert(ticket, Asked { n, about });
        ticket
    }

    pub(super) fn answered(&mut self, ticket: Ticket, answer: Result<Answer, Refusal>) {
        let Ticket(ticket) = ticket;
        let asked = self.open.remove(&ticket);
        let asked = asked.unwrap_or_else(|| panic!("{ticket} is answered twice: {answer:?}"));
        let is_open = |ticket: u64| self.open.contains_key(&ticket);
        match asked.about {
            About::Service(name, _) => {
                let promise = self.services.get_mut(&name).expect("it was asked about");
                settle(promise, ticket, &answer, is_open);
            }
            About::Node(node, _) => {
                let promise = self.nodes.get_mut(&node).expect("it was asked about");
                settle(promise, ticket, &answer, is_open);
            }
            About::Certificate(node) => {
                if let Ok(Answer::Joined(joined)) = &answer {
                    self.certified.push((node, joined.role));
                }
            }
            About::Swarm(_) => {
                let promise = self.swarm.as_mut().expect("it was asked about");
                settle(promise, ticket, &answer, is_open);
            }
            About::Other => {}
        }
        self.answer = Some((ticket, answer));
    }

    /// Drops the open requests to node `n`, which will never be answered.
    pub(super) fn forget_asked(&mut self, n: usize) {
        self.open.retain(|_, asked| asked.n != n);
    }

    /// Checks that a leader's state contains every acknowledged change.
    pub(super) fn hold(&self, view: &View<'_>) {
        if let (Some(promise), Some(found)) = (&self.swarm, view.cluster()) {
            assert!(
                promise.is(&found.spec),
                "the swarm: {promise:?} was promised, and is {:?}",
                found.spec
            );
            let is_locked = view.state().lock().key.is_some();
            let is_to_lock = found.spec.encryption_config.auto_lock_managers;
            assert_eq!(is_locked, is_to_lock, "there is a key to autolock");
        }
        for (name, promise) in &self.services {
            let found = view.state().service_named(name);
            let found = found.map(|service| service.spec.clone());
            assert!(
                promise.is(&found),
                "{name}: {promise:?} was promised, and is {found:?}"
            );
        }
        for (n, promise) in &self.nodes {
            let found = view.state().node(&id(*n));
            let found = found.map(|node| node.spec.availability);
            assert!(
                promise.is(&found),
                "{n}: {promise:?} was promised, and is {found:?}"
            );
        }
    }
}

fn settle<T>(
    promise: &mut Promise<T>,
    ticket: u64,
    answer: &Result<Answer, Refusal>,
    is_open: impl Fn(u64) -> bool,
) {
    let Some(at) = promise.maybe.iter().position(|(of, _)| *of == ticket) else {
        return;
    };
    match answer {
        Ok(_) => {
            let kept = promise.maybe.swap_remove(at).1;
            let before = std::mem::replace(&mut promise.kept, kept);
            promise.was.push(before);
            // This change supersedes earlier requests that will never be answered.
            promise.maybe.retain(|(of, _)| *of > ticket || is_open(*of));
        }
        // The change may have been applied despite the error.
        Err(refusal) if matches!(refusal.kind, Kind::Unavailable | Kind::Internal) => {}
        Err(_) => {
            promise.maybe.swap_remove(at);
        }
    }
}

impl Cluster {
    pub(super) fn answered(&mut self, n: usize, ticket: Ticket, answer: Result<Answer, Refusal>) {
        if let Err(refusal) = &answer {
            self.note(format!("{n} refuses {}: {refusal}", ticket.0));
        }
        self.operators.answered(ticket, answer);
    }

    /// Sends a request to node `n`. Returns the response if it succeeds in time.
    pub(super) fn ask(&mut self, n: usize, request: Request, about: About) -> Option<Answer> {
        self.ask_within(n, request, about, PATIENCE_MS)?.ok()
    }

    pub(super) fn ask_within(
        &mut self,
        n: usize,
        request: Request,
        about: About,
        timeout_ms: u64,
    ) -> Option<Result<Answer, Refusal>> {
        let ticket = self.operators.ask(n, about.clone());
        self.note(format!(
            "{n} is asked {ticket}: {}",
            short(&request, &about)
        ));
        self.operators.answer = None;
        let input = Input::Request {
            ticket: Ticket(ticket),
            request,
        };
        self.input(n, input);
        let end = self.now + timeout_ms;
        while self.now < end && self.operators.open.contains_key(&ticket) {
            self.run(20);
        }
        let answer = self.operators.answer.take();
        let (_, answer) = answer.filter(|(of, _)| *of == ticket)?;
        Some(answer)
    }

    pub(super) fn view_of(&self, n: usize) -> Option<View<'_>> {
        Some(self.nodes[n].engine.as_ref()?.view())
    }

    pub(super) fn found(&mut self) {
        let init = SwarmInit {
            advertise_addr: self.nodes[0].addr().to_string(),
            founding: Founding {
                node: id(0),
                ca_cert_pem: "authority".into(),
                ca_key_pem: "secret".into(),
                ca_digest: "d".repeat(50),
            },
            ..SwarmInit::default()
        };
        let about = About::Node(0, Some(Availability::Active));
        let answer = self.ask(0, Request::SwarmInit(Box::new(init)), about);
        assert!(answer.is_some(), "a cluster begins");
        let view = self.view_of(0).expect("it runs");
        let cluster = view.cluster().expect("it is there").clone();
        self.operators.swarm = Some(Promise::new(cluster.spec));
        let cluster = cluster.id;
        let node = &mut self.nodes[0];
        node.joins += 1;
        // A node discards its attempt history when it leaves, and an older assignment may still be
        // in flight.
        node.executor.begin_anew();
        node.member = Some(Member {
            cluster,
            node: id(0),
            role: NodeRole::Manager,
            addr: node.addr(),
            managers: Vec::new(),
        });
    }

    /// Joins node `n` to the cluster unless it is a member. Returns whether it joined.
    pub(super) fn join(&mut self, n: usize, wants: NodeRole) -> bool {
        let Some(leader) = self.leader() else {
            return false;
        };
        let is_free = |view: View<'_>| view.node_id().is_none();
        if self.nodes[n].member.is_some()
            || !self.is_open(n, leader)
            || !self.view_of(n).is_some_and(is_free)
        {
            return false;
        }
        let Some(cluster) = self.view_of(leader).and_then(|view| view.cluster()) else {
            return false;
        };
        let token = match wants {
            NodeRole::Manager => cluster.manager_token.clone(),
            NodeRole::Worker => cluster.worker_token.clone(),
        };
        let join = NodeJoin {
            token: Some(token),
            node: id(n),
            addr: self.nodes[n].addr(),
            description: describe(n),
            availability: Availability::Active,
            wants,
        };
        // A known node keeps its availability when it rejoins, even if the outcome of the last
        // change to it is unknown.
        let is_known = |of: &Promise<Option<Availability>>| {
            let maybe = of.maybe.iter().map(|(_, maybe)| maybe);
            maybe.chain([&of.kept]).all(Option::is_some)
        };
        let before = self.operators.nodes.get(&n).map(|of| of.kept);
        let about = match self.operators.nodes.get(&n).is_some_and(is_known) {
            true => About::Other,
            false => About::Node(n, Some(Availability::Active)),
        };
        let answer = self.ask(leader, Request::NodeJoin(Box::new(join)), about);
        let Some(Answer::Joined(joined)) = answer else {
            return false;
        };
        if let Some(kept @ Some(_)) = before
            && let Some(promise) = self.operators.nodes.get_mut(&n)
        {
            // The node's removal may never have been applied.
            promise.maybe.push((0, kept));
        }
        if !self.nodes[n].is_on() || !self.view_of(n).is_some_and(is_free) {
            return false;
        }
        let Joined {
            cluster,
            role,
            managers,
            ..
        } = *joined;
        let member = Member {
            cluster,
            node: id(n),
            role,
            addr: self.nodes[n].addr(),
            managers,
        };
        let node = &mut self.nodes[n];
        node.joins += 1;
        node.member = Some(member.clone());
        self.input(n, Input::Joined(Box::new(member)));
        true
    }

    /// Makes node `n` leave with `--force`, whatever its role.
    pub(super) fn leave(&mut self, n: usize) {
        let request = Request::SwarmLeave { force: true };
        if self.ask(n, request, About::Other).is_some() {
            let node = &mut self.nodes[n];
            node.member = None;
            node.trust = Default::default();
            node.card = None;
        }
    }

    /// Requests a new certificate if the node's role has changed. Retries until the node has one.
    pub(super) fn certify(&mut self, n: usize, start: u64) {
        let node = &self.nodes[n];
        let wants = node.trust.role;
        let is_due = node.starts == start && node.is_on();
        if !is_due || node.member_role().is_none_or(|role| role == wants) {
            return;
        }
        self.after(CERTIFY_AGAIN_MS, Event::Certify(n, start));
        let Some(leader) = self.leader().filter(|of| *of == n || self.is_open(*of, n)) else {
            return;
        };
        let join = NodeJoin {
            token: None,
            node: id(n),
            addr: self.nodes[n].addr(),
            description: describe(n),
            availability: Availability::Active,
            wants,
        };
        let ticket = self.operators.ask(leader, About::Certificate(n));
        let input = Input::Request {
            ticket: Ticket(ticket),
            request: Request::NodeJoin(Box::new(join)),
        };
        self.input(leader, input);
    }

    /// Delivers issued certificates to the nodes that requested them.
    pub(super) fn hand_out_certificates(&mut self) {
        for (n, role) in std::mem::take(&mut self.operators.certified) {
            let node = &mut self.nodes[n];
            let is_there = node.is_on() && !node.vault.is_locked();
            if let Some(member) = node.member.as_mut().filter(|_| is_there) {
                member.role = role;
                self.input(n, Input::Certified(role));
            }
        }
    }

    pub(super) fn operators_act(&mut self) {
        let Some(leader) = self.leader() else { return };
        let n = self.chance.below(self.nodes.len() as u64) as usize;
        match self.chance.below(18) {
            16 | 17 => self.update_swarm(leader),
            0 | 1 => self.set_availability(leader, n),
            2 => self.set_role(leader, n),
            3 => self.go_or_come(n),
            4 => self.remove_node(leader, n),
            _ => self.change_a_service(leader),
        }
    }

    fn change_a_service(&mut self, leader: usize) {
        let Some(view) = self.view_of(leader) else {
            return;
        };
        let known: Vec<Service> = view.state().services().cloned().collect();
        if known.len() < SERVICES_MAX && (known.is_empty() || self.chance.percent(40)) {
            return self.create(leader);
        }
        let service = &known[self.chance.below(known.len() as u64) as usize];
        let name = service.spec.name.clone();
        if self.chance.percent(12) {
            let request = Request::ServiceRemove {
                service: name.clone(),
            };
            self.ask(leader, request, About::Service(name, None));
            return;
        }
        let mut spec = service.spec.clone();
        if spec.mode.replicated.is_some() && self.chance.percent(60) {
            spec.mode.replicated = Some(ReplicatedService {
                replicas: Some(self.chance.below(6)),
            });
        } else {
            let image = ["ok", "ok", "flaky", "bad"][self.chance.below(4) as usize];
            spec.task_template.container_spec.image = image.into();
        }
        self.update(leader, service, spec);
    }

    pub(super) fn update(&mut self, leader: usize, service: &Service, spec: ServiceSpec) -> bool {
        let request = Request::ServiceUpdate {
            service: service.id.0.clone(),
            version: service.meta.version.index,
            spec: Box::new(spec.clone()),
            rollback: false,
        };
        let about = About::Service(spec.name.clone(), Some(Box::new(spec)));
        self.ask(leader, request, about).is_some()
    }

    pub(super) fn create(&mut self, leader: usize) {
        let name = format!("s{}", self.operators.tickets);
        let replicas = self.chance.below(6);
        let mut spec = spec(&name, replicas, "ok", &mut self.chance);
        if !self.shape.has_stalls && self.chance.percent(30) {
            let label = (FENCE_LABEL.to_owned(), "true".to_owned());
            spec.labels.extend([label]);
        } else if self.chance.percent(20) {
            spec.mode.replicated = None;
            spec.mode.global = Some(Default::default());
        }
        let request = Request::ServiceCreate(Box::new(spec.clone()));
        let about = About::Service(name, Some(Box::new(spec)));
        self.ask(leader, request, about);
    }

    /// Creates a plain replicated service with a working image.
    pub(super) fn serve(&mut self, leader: usize, name: &str, replicas: u64) {
        let mut spec = spec(name, replicas, "ok", &mut self.chance);
        spec.update_config = None;
        let request = Request::ServiceCreate(Box::new(spec.clone()));
        let about = About::Service(name.into(), Some(Box::new(spec)));
        let answer = self.ask(leader, request, about);
        assert!(answer.is_some(), "{name} is not begun");
    }

    pub(super) fn scale(&mut self, leader: usize, name: &str, replicas: u64) {
        let view = self.view_of(leader).expect("it runs");
        let service = view.state().service_named(name).cloned();
        let service = service.expect("it is there");
        let mut spec = service.spec.clone();
        spec.mode.replicated = Some(ReplicatedService {
            replicas: Some(replicas),
        });
        assert!(self.update(leader, &service, spec), "{name} is not scaled");
    }

    fn update_node(
        &mut self,
        leader: usize,
        n: usize,
        about: impl FnOnce(&NodeSpec) -> About,
        change: impl FnOnce(&mut NodeSpec),
    ) -> bool {
        let view = self.view_of(leader);
        let Some(node) = view.and_then(|view| view.state().node(&id(n)).cloned()) else {
            return false;
        };
        let mut spec = node.spec;
        change(&mut spec);
        let about = about(&spec);
        let request = Request::NodeUpdate {
            node: id(n).0,
            version: node.meta.version.index,
            spec: Box::new(spec),
        };
        self.ask(leader, request, about).is_some()
    }

    fn set_availability(&mut self, leader: usize, n: usize) {
        use Availability::*;
        let wanted = [Active, Active, Pause, Drain][self.chance.below(4) as usize];
        self.make_available(leader, n, wanted);
    }

    pub(super) fn make_available(&mut self, leader: usize, n: usize, wanted: Availability) -> bool {
        let about = |spec: &NodeSpec| About::Node(n, Some(spec.availability));
        self.update_node(leader, n, about, |spec| spec.availability = wanted)
    }

    fn set_role(&mut self, leader: usize, n: usize) {
        let wanted = match self.chance.percent(50) {
            true => NodeRole::Manager,
            false => NodeRole::Worker,
        };
        let about = |spec: &NodeSpec| About::Node(n, Some(spec.availability));
        self.update_node(leader, n, about, |spec| spec.role = wanted);
    }

    /// Joins node `n` if it is not a member, and otherwise makes it leave. A manager leaves only if
    /// the others keep a quorum.
    fn go_or_come(&mut self, n: usize) {
        if self.nodes[n].member.is_none() {
            let role = match self.chance.percent(30) {
                true => NodeRole::Manager,
                false => NodeRole::Worker,
            };
            self.join(n, role);
            return;
        }
        let managers: Vec<usize> = (0..self.nodes.len())
            .filter(|n| self.is_a_manager(*n))
            .collect();
        let is_one = managers.contains(&n) || self.nodes[n].member_role() != Some(NodeRole::Worker);
        let can_go = !is_one || (managers.len() > 2 && self.are_together(&managers));
        if self.nodes[n].is_there() && self.nodes[n].still_until(self.now).is_none() && can_go {
            self.leave(n);
        }
    }

    /// Removes the record of a node that has left.
    fn remove_node(&mut self, leader: usize, n: usize) {
        if self.nodes[n].member.is_some() {
            return;
        }
        let request = Request::NodeRemove {
            node: id(n).0,
            force: self.chance.percent(30),
        };
        self.ask(leader, request, About::Node(n, None));
    }
}

fn short(request: &Request, about: &About) -> String {
    match (request, about) {
        (_, About::Service(name, Some(spec))) => {
            let image = &spec.task_template.container_spec.image;
            format!("{name} is to be {:?} of {image}", spec.mode.replicated)
        }
        (Request::NodeUpdate { spec, .. }, about) => format!("{about:?} as {:?}", spec.role),
        (Request::SwarmLeave { .. }, _) => "leave".into(),
        (_, about) => format!("{about:?}"),
    }
}
