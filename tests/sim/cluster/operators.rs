//! Simulated operators, which send random requests and track which were acknowledged.
//!
//! An operator waits a few seconds for a response. A request may still take effect if it got no
//! response, if its error does not rule that out, or if it is still in flight when a later request
//! is answered.

use super::node::{id, node_description};
use super::{Cluster, Event};
use crate::single_node::random_spec;
use skep_control::engine::{
    ApiError, BootstrapCa, Input, JoinAccepted, NodeJoin, NodeMembership, Request, SwarmInit,
    Ticket, View,
};
use skep_control::request::{Kind, RequestReply};
use skep_model::*;
use std::collections::BTreeMap;

/// Timeout of an operator's request, in ms.
const REQUEST_TIMEOUT_MS: u64 = 5_000;
/// Retry interval of a certificate request, in ms.
const CERT_RETRY_MS: u64 = 2_000;
/// Maximum number of services at a time.
const SERVICES_MAX: usize = 4;

/// The values that one object may legally have.
#[derive(Clone, Debug)]
pub(crate) struct Expectation<T> {
    /// The last acknowledged value.
    pub(crate) acked: T,
    /// Earlier acknowledged values.
    pub(crate) history: Vec<T>,
    /// Requested values whose outcome is unknown, with their tickets.
    pub(crate) pending: Vec<(u64, T)>,
}

impl<T: PartialEq> Expectation<T> {
    fn new(acked: T) -> Self {
        let history = Vec::new();
        let pending = Vec::new();
        Self {
            acked,
            history,
            pending,
        }
    }
    pub(super) fn allows(&self, actual: &T) -> bool {
        self.acked == *actual || self.pending.iter().any(|(_, pending)| pending == actual)
    }
}

/// The object that a request changes, and the requested value.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Subject {
    /// `None` requests removal of the service.
    Service(String, Option<Box<ServiceSpec>>),
    /// `None` requests removal of the node.
    Node(usize, Option<Availability>),
    Certificate(usize),
    /// A request of a simulated agent, which collects the response from `agent_responses`.
    Agent,
    Swarm(Box<ClusterSpec>),
    Other,
}

pub(super) struct OpenRequest {
    /// The node that received the request.
    n: usize,
    subject: Subject,
}

#[derive(Default)]
pub(crate) struct Operators {
    tickets: u64,
    pub(crate) open: BTreeMap<u64, OpenRequest>,
    /// The latest response and its ticket.
    last_response: Option<(u64, Result<RequestReply, ApiError>)>,
    pub(crate) services: BTreeMap<String, Expectation<Option<ServiceSpec>>>,
    /// Each node's availability. `None` means that the node is not in the cluster state.
    pub(crate) nodes: BTreeMap<usize, Expectation<Option<Availability>>>,
    /// `None` until `swarm init`.
    pub(crate) swarm: Option<Expectation<ClusterSpec>>,
    /// Certificates that were issued but not yet delivered, as node and role.
    issued_certs: Vec<(usize, NodeRole)>,
    /// Responses to `Subject::Agent` requests, by ticket.
    pub(crate) agent_responses: BTreeMap<u64, Result<RequestReply, ApiError>>,
}

impl Operators {
    pub(super) fn register(&mut self, n: usize, subject: Subject) -> u64 {
        self.tickets += 1;
        let ticket = self.tickets;
        match subject.clone() {
            Subject::Service(name, desired) => {
                let expected = self.services.entry(name);
                let expected = expected.or_insert_with(|| Expectation::new(None));
                expected.pending.push((ticket, desired.map(|spec| *spec)));
            }
            Subject::Node(node, desired) => {
                let expected = self.nodes.entry(node);
                let expected = expected.or_insert_with(|| Expectation::new(None));
                expected.pending.push((ticket, desired));
            }
            Subject::Swarm(desired) => {
                let expected = self.swarm.as_mut().expect("the swarm is initialized");
                expected.pending.push((ticket, *desired));
            }
            Subject::Certificate(_) | Subject::Agent | Subject::Other => {}
        }
        self.open.insert(ticket, OpenRequest { n, subject });
        ticket
    }

    pub(super) fn on_response(&mut self, ticket: Ticket, response: Result<RequestReply, ApiError>) {
        let Ticket(ticket) = ticket;
        let request = self.open.remove(&ticket);
        let request = request.unwrap_or_else(|| panic!("{ticket} is answered twice: {response:?}"));
        let is_open = |ticket: u64| self.open.contains_key(&ticket);
        match request.subject {
            Subject::Service(name, _) => {
                let expected = self
                    .services
                    .get_mut(&name)
                    .expect("the request was registered");
                resolve_request(expected, ticket, &response, is_open);
            }
            Subject::Node(node, _) => {
                let expected = self
                    .nodes
                    .get_mut(&node)
                    .expect("the request was registered");
                resolve_request(expected, ticket, &response, is_open);
            }
            Subject::Certificate(node) => {
                if let Ok(RequestReply::Joined(joined)) = &response {
                    self.issued_certs.push((node, joined.role));
                }
            }
            Subject::Agent => {
                self.agent_responses.insert(ticket, response);
                return;
            }
            Subject::Swarm(_) => {
                let expected = self.swarm.as_mut().expect("the request was registered");
                resolve_request(expected, ticket, &response, is_open);
            }
            Subject::Other => {}
        }
        self.last_response = Some((ticket, response));
    }

    /// Drops the open requests to node `n`, which will never be answered.
    pub(crate) fn drop_requests_to(&mut self, n: usize) {
        self.open.retain(|_, request| request.n != n);
    }

    /// Checks that a leader's state contains every acknowledged change.
    pub(crate) fn check_acked(&self, view: &View<'_>) {
        if let Some(expected) = &self.swarm
            && let Some(actual) = view.cluster()
        {
            assert!(
                expected.allows(&actual.spec),
                "the swarm: {expected:?} was promised, and is {:?}",
                actual.spec
            );
            let is_locked = view.state().lock().key.is_some();
            let autolock = actual.spec.encryption_config.auto_lock_managers;
            assert_eq!(is_locked, autolock, "there is a key to autolock");
        }
        for (name, expected) in &self.services {
            let actual = view.state().service_named(name);
            let actual = actual.map(|service| service.spec.clone());
            assert!(
                expected.allows(&actual),
                "{name}: {expected:?} was promised, and is {actual:?}"
            );
        }
        for (n, expected) in &self.nodes {
            let actual = view.state().node(&id(*n));
            let actual = actual.map(|node| node.spec.availability);
            assert!(
                expected.allows(&actual),
                "{n}: {expected:?} was promised, and is {actual:?}"
            );
        }
    }
}

fn resolve_request<T>(
    expected: &mut Expectation<T>,
    ticket: u64,
    response: &Result<RequestReply, ApiError>,
    is_open: impl Fn(u64) -> bool,
) {
    let Some(at) = expected
        .pending
        .iter()
        .position(|(item, _)| *item == ticket)
    else {
        return;
    };
    match response {
        Ok(_) => {
            let acked = expected.pending.swap_remove(at).1;
            let before = std::mem::replace(&mut expected.acked, acked);
            expected.history.push(before);
            // This change supersedes earlier requests that will never be answered.
            expected
                .pending
                .retain(|(item, _)| *item > ticket || is_open(*item));
        }
        // The change may have been applied despite the error.
        Err(error)
            if matches!(
                error.kind,
                Kind::Unavailable | Kind::NoLeader | Kind::Internal
            ) => {}
        Err(_) => {
            expected.pending.swap_remove(at);
        }
    }
}

impl Cluster {
    pub(crate) fn on_response(
        &mut self,
        n: usize,
        ticket: Ticket,
        response: Result<RequestReply, ApiError>,
    ) {
        if let Err(error) = &response {
            self.log(format!("{n} refuses {}: {error}", ticket.0));
        }
        self.operators.on_response(ticket, response);
    }

    /// Sends a request to node `n`. Returns the response if it succeeds in time.
    pub(crate) fn request(
        &mut self,
        n: usize,
        request: Request,
        subject: Subject,
    ) -> Option<RequestReply> {
        self.request_within(n, request, subject, REQUEST_TIMEOUT_MS)?
            .ok()
    }

    pub(crate) fn request_within(
        &mut self,
        n: usize,
        request: Request,
        subject: Subject,
        timeout_ms: u64,
    ) -> Option<Result<RequestReply, ApiError>> {
        let ticket = self.operators.register(n, subject.clone());
        self.log(format!(
            "{n} is asked {ticket}: {}",
            format_request(&request, &subject)
        ));
        self.operators.last_response = None;
        let input = Input::request(Ticket(ticket), request);
        self.input(n, input);
        let end = self.now + timeout_ms;
        while self.now < end && self.operators.open.contains_key(&ticket) {
            self.run(20);
        }
        let response = self.operators.last_response.take();
        let (_, response) = response.filter(|(item, _)| *item == ticket)?;
        Some(response)
    }

    pub(crate) fn view_of(&self, n: usize) -> Option<View<'_>> {
        Some(self.nodes[n].engine.as_ref()?.view())
    }

    pub(crate) fn init_swarm(&mut self) {
        let init = SwarmInit {
            advertise_addr: self.nodes[0].addr().to_string(),
            founding: BootstrapCa {
                node: id(0),
                ca_cert_pem: "authority".into(),
                ca_key_pem: "secret".into(),
                ca_digest: "d".repeat(50),
            },
            ..SwarmInit::default()
        };
        let subject = Subject::Node(0, Some(Availability::Active));
        let response = self.request(0, Request::SwarmInit(Box::new(init)), subject);
        assert!(response.is_some(), "swarm init succeeds");
        let view = self.view_of(0).expect("it runs");
        let cluster = view.cluster().expect("it is there").clone();
        self.operators.swarm = Some(Expectation::new(cluster.spec));
        let cluster = cluster.id;
        let node = &mut self.nodes[0];
        node.joins += 1;
        node.member = Some(NodeMembership {
            cluster,
            node: id(0),
            role: NodeRole::Manager,
            addr: node.addr(),
            managers: Vec::new(),
        });
    }

    /// Joins node `n` to the cluster unless it is a member. Returns whether it joined.
    pub(crate) fn join(&mut self, n: usize, wanted_role: NodeRole) -> bool {
        let Some(leader) = self.leader() else {
            return false;
        };
        let is_free = |view: View<'_>| view.node_id().is_none();
        if self.nodes[n].member.is_some()
            || !self.can_communicate(n, leader)
            || !self.view_of(n).is_some_and(is_free)
        {
            return false;
        }
        let Some(cluster) = self.view_of(leader).and_then(|view| view.cluster()) else {
            return false;
        };
        let token = match wanted_role {
            NodeRole::Manager => cluster.manager_token.clone(),
            NodeRole::Worker => cluster.worker_token.clone(),
        };
        let join = NodeJoin {
            token: Some(token),
            node: id(n),
            addr: self.nodes[n].addr(),
            description: node_description(n),
            availability: Availability::Active,
            wants: wanted_role,
        };
        // A known node keeps its availability when it rejoins, even if the outcome of the last
        // change to it is unknown.
        let is_known = |item: &Expectation<Option<Availability>>| {
            let pending = item.pending.iter().map(|(_, pending)| pending);
            pending.chain([&item.acked]).all(Option::is_some)
        };
        let before = self.operators.nodes.get(&n).map(|item| item.acked);
        let subject = if self.operators.nodes.get(&n).is_some_and(is_known) {
            Subject::Other
        } else {
            Subject::Node(n, Some(Availability::Active))
        };
        let response = self.request(leader, Request::NodeJoin(Box::new(join)), subject);
        let Some(RequestReply::Joined(joined)) = response else {
            return false;
        };
        if let Some(acked @ Some(_)) = before
            && let Some(expected) = self.operators.nodes.get_mut(&n)
        {
            // The node's removal may never have been applied.
            expected.pending.push((0, acked));
        }
        if !self.nodes[n].is_on() || !self.view_of(n).is_some_and(is_free) {
            return false;
        }
        self.complete_join(n, *joined);
        true
    }

    /// Stores the membership of an admitted node and notifies its engine.
    fn complete_join(&mut self, n: usize, joined: JoinAccepted) {
        let JoinAccepted {
            cluster,
            role,
            managers,
            ..
        } = joined;
        let member = NodeMembership {
            cluster,
            node: id(n),
            role,
            addr: self.nodes[n].addr(),
            managers,
        };
        let node = &mut self.nodes[n];
        node.joins += 1;
        // A node discards its attempt history when it leaves, and an older assignment may still be
        // in flight.
        node.executor.clear_history();
        node.member = Some(member.clone());
        self.input(n, Input::Joined(Box::new(member)));
    }

    /// Makes node `n` leave with `--force`, whatever its role.
    pub(crate) fn leave(&mut self, n: usize) {
        let request = Request::SwarmLeave { force: true };
        if self.request(n, request, Subject::Other).is_some() {
            let node = &mut self.nodes[n];
            node.member = None;
            node.trust = Default::default();
            node.disk_image = None;
        }
    }

    /// Requests a new certificate if the node's role has changed. Retries until the node has one.
    pub(crate) fn renew_certificate(&mut self, n: usize, incarnation: u64) {
        let node = &self.nodes[n];
        let wanted_role = node.trust.role;
        let is_due = node.incarnation == incarnation && node.is_on();
        if !is_due || node.member_role().is_none_or(|role| role == wanted_role) {
            return;
        }
        self.schedule(CERT_RETRY_MS, Event::RenewCertificate(n, incarnation));
        let Some(leader) = self
            .leader()
            .filter(|item| *item == n || self.can_communicate(*item, n))
        else {
            return;
        };
        let join = NodeJoin {
            token: None,
            node: id(n),
            addr: self.nodes[n].addr(),
            description: node_description(n),
            availability: Availability::Active,
            wants: wanted_role,
        };
        let request = Request::NodeJoin(Box::new(join));
        self.submit(leader, request, Subject::Certificate(n));
    }

    /// Sends a request to node `n` without waiting for the response. Returns its ticket.
    pub(crate) fn submit(&mut self, n: usize, request: Request, subject: Subject) -> u64 {
        let ticket = Ticket(self.operators.register(n, subject));
        self.input(n, Input::request(ticket, request));
        ticket.0
    }

    /// Delivers issued certificates to the nodes that requested them.
    pub(crate) fn deliver_certificates(&mut self) {
        for (n, role) in std::mem::take(&mut self.operators.issued_certs) {
            let node = &mut self.nodes[n];
            let is_serving = node.is_on() && !node.vault.is_locked();
            if let Some(member) = node.member.as_mut().filter(|_| is_serving) {
                member.role = role;
                self.input(n, Input::Certified(role));
            }
        }
    }

    pub(crate) fn random_operator_request(&mut self) {
        let Some(leader) = self.leader() else { return };
        let n = self.rng.below(self.nodes.len() as u64) as usize;
        match self.rng.below(18) {
            16 | 17 => self.update_swarm(leader),
            0 | 1 => self.set_random_availability(leader, n),
            2 => self.set_random_role(leader, n),
            3 => self.join_or_leave(n),
            4 => self.remove_node(leader, n),
            _ => self.change_random_service(leader),
        }
    }

    fn change_random_service(&mut self, leader: usize) {
        let Some(view) = self.view_of(leader) else {
            return;
        };
        let services: Vec<Service> = view.state().services().cloned().collect();
        if services.len() < SERVICES_MAX && (services.is_empty() || self.rng.percent(40)) {
            return self.create_random_service(leader);
        }
        let service = &services[self.rng.below(services.len() as u64) as usize];
        let name = service.spec.name.clone();
        if self.rng.percent(12) {
            let request = Request::ServiceRemove {
                service: name.clone(),
            };
            self.request(leader, request, Subject::Service(name, None));
            return;
        }
        let mut spec = service.spec.clone();
        if spec.mode.replicated.is_some() && self.rng.percent(60) {
            spec.mode.replicated = Some(ReplicatedService {
                replicas: Some(self.rng.below(6)),
            });
        } else {
            let image = ["ok", "ok", "flaky", "bad"][self.rng.below(4) as usize];
            spec.task_template.container_spec.image = image.into();
        }
        self.update_service(leader, service, spec);
    }

    pub(crate) fn update_service(
        &mut self,
        leader: usize,
        service: &Service,
        spec: ServiceSpec,
    ) -> bool {
        let request = Request::ServiceUpdate {
            service: service.id.0.clone(),
            version: service.meta.version.index,
            spec: Box::new(spec.clone()),
            rollback: false,
        };
        let subject = Subject::Service(spec.name.clone(), Some(Box::new(spec)));
        self.request(leader, request, subject).is_some()
    }

    pub(super) fn create_random_service(&mut self, leader: usize) {
        let name = format!("s{}", self.operators.tickets);
        let replicas = self.rng.below(6);
        let mut spec = random_spec(&name, replicas, "ok", &mut self.rng);
        if !self.params.has_stalls && self.rng.percent(30) {
            let label = (FENCE_LABEL.to_owned(), "true".to_owned());
            spec.labels.extend([label]);
        } else if self.rng.percent(20) {
            spec.mode.replicated = None;
            spec.mode.global = Some(Default::default());
        }
        let request = Request::ServiceCreate(Box::new(spec.clone()));
        let subject = Subject::Service(name, Some(Box::new(spec)));
        self.request(leader, request, subject);
    }

    /// Creates a plain replicated service with a working image.
    pub(crate) fn create_service(&mut self, leader: usize, name: &str, replicas: u64) {
        let mut spec = random_spec(name, replicas, "ok", &mut self.rng);
        spec.update_config = None;
        let request = Request::ServiceCreate(Box::new(spec.clone()));
        let subject = Subject::Service(name.into(), Some(Box::new(spec)));
        let response = self.request(leader, request, subject);
        assert!(response.is_some(), "{name} was not created");
    }

    pub(crate) fn scale(&mut self, leader: usize, name: &str, replicas: u64) {
        let view = self.view_of(leader).expect("it runs");
        let service = view.state().service_named(name).cloned();
        let service = service.expect("it is there");
        let mut spec = service.spec.clone();
        spec.mode.replicated = Some(ReplicatedService {
            replicas: Some(replicas),
        });
        assert!(
            self.update_service(leader, &service, spec),
            "{name} is not scaled"
        );
    }

    fn update_node(
        &mut self,
        leader: usize,
        n: usize,
        subject: impl FnOnce(&NodeSpec) -> Subject,
        change: impl FnOnce(&mut NodeSpec),
    ) -> bool {
        let view = self.view_of(leader);
        let Some(node) = view.and_then(|view| view.state().node(&id(n)).cloned()) else {
            return false;
        };
        let mut spec = node.spec;
        change(&mut spec);
        let subject = subject(&spec);
        let request = Request::NodeUpdate {
            node: id(n).0,
            version: node.meta.version.index,
            spec: Box::new(spec),
        };
        self.request(leader, request, subject).is_some()
    }

    fn set_random_availability(&mut self, leader: usize, n: usize) {
        use Availability::*;
        let desired = [Active, Active, Pause, Drain][self.rng.below(4) as usize];
        self.set_availability(leader, n, desired);
    }

    pub(crate) fn set_availability(
        &mut self,
        leader: usize,
        n: usize,
        desired: Availability,
    ) -> bool {
        let subject = |spec: &NodeSpec| Subject::Node(n, Some(spec.availability));
        self.update_node(leader, n, subject, |spec| spec.availability = desired)
    }

    fn set_random_role(&mut self, leader: usize, n: usize) {
        let desired = if self.rng.percent(50) {
            NodeRole::Manager
        } else {
            NodeRole::Worker
        };
        let subject = |spec: &NodeSpec| Subject::Node(n, Some(spec.availability));
        self.update_node(leader, n, subject, |spec| spec.role = desired);
    }

    /// Joins node `n` if it is not a member, and otherwise makes it leave. A manager leaves only if
    /// the others keep a quorum.
    fn join_or_leave(&mut self, n: usize) {
        if self.nodes[n].member.is_none() {
            let role = if self.rng.percent(30) {
                NodeRole::Manager
            } else {
                NodeRole::Worker
            };
            self.join(n, role);
            return;
        }
        let managers: Vec<usize> = (0..self.nodes.len())
            .filter(|n| self.is_raft_member(*n))
            .collect();
        let is_manager =
            managers.contains(&n) || self.nodes[n].member_role() != Some(NodeRole::Worker);
        let can_leave = !is_manager || (managers.len() > 2 && self.are_in_sync(&managers));
        if self.nodes[n].is_serving() && self.nodes[n].frozen_until(self.now).is_none() && can_leave
        {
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
            force: self.rng.percent(30),
        };
        self.request(leader, request, Subject::Node(n, None));
    }
}

fn format_request(request: &Request, subject: &Subject) -> String {
    match (request, subject) {
        (_, Subject::Service(name, Some(spec))) => {
            let image = &spec.task_template.container_spec.image;
            format!("{name} is to be {:?} of {image}", spec.mode.replicated)
        }
        (Request::NodeUpdate { spec, .. }, subject) => format!("{subject:?} as {:?}", spec.role),
        (Request::SwarmLeave { .. }, _) => "leave".into(),
        (_, subject) => format!("{subject:?}"),
    }
}
