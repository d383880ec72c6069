//! Simulates several engines on a network. Messages arrive after 1 ms unless a node is off, and
//! executors complete their steps at once.

use super::*;
use std::net::{IpAddr, SocketAddr};

/// A simulated host. `node` is `None` while it is powered off.
struct Host {
    node: Option<TestNode>,
    member: Option<NodeMembership>,
    raft_log: Vec<u8>,
    node_log: Vec<u8>,
    /// Tasks with a running process. They survive an agent restart.
    running: BTreeSet<TaskId>,
    links: BTreeSet<NodeId>,
    starts: u8,
}

pub(super) struct SimNetwork {
    hosts: BTreeMap<NodeId, Host>,
    now: Millis,
    in_flight: VecDeque<(NodeId, Contact, Packet)>,
    has_gossip: bool,
    /// Nodes that are disconnected from the network.
    isolated: BTreeSet<NodeId>,
    /// Blocked links, as (sender, recipient).
    partitions: BTreeSet<(NodeId, NodeId)>,
}

/// Node `COPY + n` is a clone of node `n`, with the same disk contents and key.
pub(super) const CLONE_OFFSET: usize = 100;

/// Fake keys: the signature is a checksum and the public key is the node ID.
struct TestKeys {
    node: NodeId,
}

impl Keys for TestKeys {
    fn sign(&self, bytes: &[u8]) -> Vec<u8> {
        crc32c::crc32c(bytes).to_le_bytes().to_vec()
    }
    fn public(&self) -> Vec<u8> {
        self.node.as_str().into()
    }
    fn verify(&self, node: &NodeId, public: &[u8], bytes: &[u8], signature: &[u8]) -> bool {
        node.as_str().as_bytes() == public && self.sign(bytes) == signature
    }
}

enum Packet {
    Message(Message),
    Datagram(Vec<u8>),
}

pub(super) fn id(number: usize) -> NodeId {
    NodeId(format!("n{number}"))
}

fn number(host: &NodeId) -> usize {
    host.as_str()[1..].parse().unwrap()
}

/// Returns the node ID that belongs to a host's key. A clone has the original's.
fn node_id_of(host: &NodeId) -> NodeId {
    id(number(host) % CLONE_OFFSET)
}

pub(super) fn addr(host: &NodeId) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, number(host) as u8], 2377))
}

/// Returns the host at an address. Only the last octet matters.
fn host_at(addr: SocketAddr) -> NodeId {
    match addr.ip() {
        IpAddr::V4(ip) => id(ip.octets()[3].into()),
        IpAddr::V6(_) => unreachable!("no test uses IPv6"),
    }
}

impl SimNetwork {
    /// Returns a cluster of the single node `n1`.
    pub(super) fn new() -> Self {
        Self::bootstrap(true)
    }

    fn bootstrap(has_gossip: bool) -> Self {
        let mut net = Self {
            hosts: BTreeMap::new(),
            now: Millis(1000),
            in_flight: VecDeque::new(),
            has_gossip,
            isolated: BTreeSet::new(),
            partitions: BTreeSet::new(),
        };
        net.boot(1, false);
        let init = SwarmInit {
            advertise_addr: addr(&id(1)).to_string(),
            founding: BootstrapCa {
                node: id(1),
                ca_cert_pem: "authority".into(),
                ca_key_pem: "secret".into(),
                ca_digest: "d".repeat(50),
            },
            ..SwarmInit::default()
        };
        net.node(1)
            .request(Request::SwarmInit(Box::new(init)))
            .unwrap();
        let view = net.node(1).engine.view();
        let cluster = view.cluster().unwrap().id.clone();
        net.host(1).member = Some(NodeMembership {
            cluster,
            node: id(1),
            role: NodeRole::Manager,
            addr: addr(&id(1)),
            managers: Vec::new(),
        });
        net.run(100);
        net
    }

    /// Returns a cluster in which the managers are numbered first, then the workers.
    pub(super) fn cluster(managers: usize, workers: usize) -> Self {
        Self::bootstrap(true).join_nodes(managers, workers)
    }

    /// Like `cluster`, with this worker access.
    pub(super) fn with_access(access: WorkerAccess, managers: usize, workers: usize) -> Self {
        let mut net = Self::new();
        net.set_access(access);
        net.join_nodes(managers, workers)
    }

    pub(super) fn set_access(&mut self, access: WorkerAccess) {
        let leader = self.leader();
        let cluster = self.node(leader).engine.view().cluster().unwrap().clone();
        let label = (WORKER_ACCESS_LABEL.to_owned(), access.as_str().to_owned());
        let update = swarm_update(&cluster, |spec| spec.labels.extend([label]));
        self.request(update).unwrap();
    }

    /// Like `cluster`, but without gossip, so that connections determine liveness.
    pub(super) fn without_gossip(managers: usize, workers: usize) -> Self {
        Self::bootstrap(false).join_nodes(managers, workers)
    }

    fn join_nodes(self, managers: usize, workers: usize) -> Self {
        let mut net = self;
        for number in 2..=managers {
            net.join(number, NodeRole::Manager).unwrap();
        }
        for number in managers + 1..=managers + workers {
            net.join(number, NodeRole::Worker).unwrap();
        }
        net.run(3_000);
        net
    }

    fn boot(&mut self, number: usize, has_old_routes: bool) {
        let host = self.hosts.entry(id(number)).or_insert(Host {
            node: None,
            member: None,
            raft_log: Vec::new(),
            node_log: Vec::new(),
            running: BTreeSet::new(),
            links: BTreeSet::new(),
            starts: 0,
        });
        host.starts += 1;
        let config = Config {
            seed: [(number as u8).wrapping_mul(16) + host.starts; 32],
            listen_addr: addr(&id(number)).to_string(),
            member: host.member.clone(),
            log_keys: Some(LogKey::new([(number % CLONE_OFFSET) as u8; 32]).into()),
        };
        let found = host.running.iter().map(started).collect();
        let recovered = Recovered {
            consensus: host.raft_log.clone(),
            node: host.node_log.clone(),
            found,
            leads_on: has_old_routes,
        };
        let mut node = TestNode::start_with_config(config, recovered, self.now);
        if self.has_gossip {
            let keys = move || {
                Box::new(TestKeys {
                    node: node_id_of(&id(number)),
                }) as Box<dyn Keys>
            };
            node.engine.gossip_with(Box::new(keys));
            node.input(Input::Wake);
        }
        host.node = Some(node);
    }

    /// Joins node `number` through the leader, with the token for `role`.
    pub(super) fn join(&mut self, number: usize, role: NodeRole) -> Result<JoinAccepted, ApiError> {
        let leader = self.leader();
        let cluster = self.node(leader).engine.view().cluster().unwrap().clone();
        let token = match role {
            NodeRole::Worker => cluster.worker_token,
            NodeRole::Manager => cluster.manager_token,
        };
        self.join_with(number, Some(token), role)
    }

    pub(super) fn join_with(
        &mut self,
        number: usize,
        token: Option<String>,
        wants: NodeRole,
    ) -> Result<JoinAccepted, ApiError> {
        let request = Request::NodeJoin(Box::new(NodeJoin {
            token,
            node: id(number),
            addr: addr(&id(number)),
            description: description(),
            availability: Availability::Active,
            wants,
        }));
        let RequestReply::Joined(joined) = self.request(request)? else {
            panic!("no certificate");
        };
        let member = NodeMembership {
            cluster: joined.cluster.clone(),
            node: id(number),
            role: joined.role,
            addr: addr(&id(number)),
            managers: joined.managers.clone(),
        };
        if !self.hosts.contains_key(&id(number)) {
            self.boot(number, false);
        }
        self.host(number).member = Some(member.clone());
        self.node(number).input(Input::Joined(Box::new(member)));
        self.run(200);
        Ok(*joined)
    }

    /// Restores a swarm on the blank node `number`.
    pub(super) fn restore(&mut self, number: usize, restore: crate::request::SwarmRestore) {
        self.boot(number, false);
        self.host(number).member = Some(NodeMembership {
            cluster: restore.cluster().unwrap().id,
            node: id(number),
            role: NodeRole::Manager,
            addr: addr(&id(number)),
            managers: Vec::new(),
        });
        let reply = self.request_at(number, Request::Restore(Box::new(restore)));
        assert_eq!(reply, Ok(RequestReply::Node(id(number))));
    }

    /// Returns the tasks that run on one node.
    pub(super) fn running_on(&mut self, number: usize) -> BTreeSet<TaskId> {
        self.host(number).running.clone()
    }

    /// Requests a certificate renewal for a node.
    pub(super) fn renew(&mut self, number: usize) -> Result<RequestReply, ApiError> {
        self.request(Request::NodeJoin(Box::new(NodeJoin {
            token: None,
            node: id(number),
            addr: addr(&id(number)),
            description: description(),
            availability: Availability::Active,
            wants: NodeRole::Worker,
        })))
    }

    /// Cuts a node's power.
    pub(super) fn power_off(&mut self, number: usize) {
        let host = self.host(number);
        if let Some(node) = host.node.take() {
            host.raft_log = node.raft_log;
            host.node_log = node.node_log;
        }
        host.running.clear();
        host.links.clear();
        self.unlink(&id(number));
    }

    /// Restarts a node's agent. Its tasks keep running.
    pub(super) fn restart(&mut self, number: usize) {
        let running = self.host(number).running.clone();
        self.power_off(number);
        self.host(number).running = running;
        self.boot(number, true);
    }

    fn unlink(&mut self, gone: &NodeId) {
        for host in self.hosts.values_mut() {
            if host.links.remove(gone)
                && let Some(node) = &mut host.node
            {
                node.input(Input::Heard(TransportEvent::Disconnected(node_id_of(gone))));
            }
        }
    }

    /// Disconnects a node from the network. Messages in flight are lost.
    pub(super) fn isolate(&mut self, number: usize) {
        self.isolated.insert(id(number));
        self.unlink(&id(number));
        let links = std::mem::take(&mut self.host(number).links);
        for other in links {
            let gone = TransportEvent::Disconnected(node_id_of(&other));
            self.node(number).input(Input::Heard(gone));
        }
    }

    pub(super) fn reconnect(&mut self, number: usize) {
        self.isolated.remove(&id(number));
    }

    /// Blocks traffic between two nodes. All others still reach both.
    pub(super) fn partition(&mut self, one: usize, other: usize) {
        for (from, to) in [(one, other), (other, one)] {
            self.partitions.insert((id(from), id(to)));
            if self.host(from).links.remove(&id(to)) {
                let gone = TransportEvent::Disconnected(id(to));
                self.node(from).input(Input::Heard(gone));
            }
        }
    }
    pub(super) fn heal(&mut self) {
        self.partitions.clear();
    }

    /// Returns a node's disk contents: the Raft log and the node log.
    pub(super) fn disk_image(&mut self, number: usize) -> (Vec<u8>, Vec<u8>) {
        let node = self.node(number);
        (node.raft_log.clone(), node.node_log.clone())
    }

    /// Replaces the disk contents of a powered-off node.
    pub(super) fn restore_disk(&mut self, number: usize, (raft_log, log): (Vec<u8>, Vec<u8>)) {
        let host = self.host(number);
        host.raft_log = raft_log;
        host.node_log = log;
    }

    /// Starts a clone of a node from a copy of its disk.
    pub(super) fn clone_host(&mut self, number: usize) {
        let (raft_log, log) = self.disk_image(number);
        let copy = id(number + CLONE_OFFSET);
        let mut member = self.host(number).member.clone().expect("a member");
        member.addr = addr(&copy);
        let host = Host {
            node: None,
            member: Some(member),
            raft_log,
            node_log: log,
            running: BTreeSet::new(),
            links: BTreeSet::new(),
            starts: 0,
        };
        self.hosts.insert(copy, host);
        self.boot(number + CLONE_OFFSET, false);
    }

    /// Discards all state of a node except its key, as after a leave or a disk replacement.
    pub(super) fn wipe(&mut self, number: usize) {
        self.hosts.remove(&id(number));
    }

    pub(super) fn power_on(&mut self, number: usize) {
        self.boot(number, false);
    }

    pub(super) fn node(&mut self, number: usize) -> &mut TestNode {
        self.host(number)
            .node
            .as_mut()
            .expect("the host is powered on")
    }
    fn host(&mut self, number: usize) -> &mut Host {
        self.hosts.get_mut(&id(number)).expect("the host exists")
    }
    pub(super) fn powered_on(&self) -> Vec<usize> {
        let on = self.hosts.iter().filter(|(_, host)| host.node.is_some());
        on.map(|(id, _)| number(id)).collect()
    }

    /// Returns the only leader among the connected nodes.
    pub(super) fn leader(&mut self) -> usize {
        let mut leaders = self.leaders();
        let leader = leaders.pop().expect("a leader");
        assert!(leaders.is_empty(), "one leader");
        leader
    }
    pub(super) fn leaders(&mut self) -> Vec<usize> {
        let mut numbers = self.powered_on();
        let isolated = self.isolated.clone();
        numbers.retain(|number| !isolated.contains(&id(*number)));
        numbers.retain(|number| self.node(*number).engine.view().is_leader());
        numbers
    }

    /// Sends a request to the leader and waits for the response.
    pub(super) fn request(&mut self, request: Request) -> Result<RequestReply, ApiError> {
        let leader = self.leader();
        self.request_at(leader, request)
    }
    pub(super) fn request_at(
        &mut self,
        number: usize,
        request: Request,
    ) -> Result<RequestReply, ApiError> {
        let node = self.node(number);
        node.last_ticket += 1;
        let ticket = Ticket(node.last_ticket);
        node.submit_operation(ticket, request);
        for _ in 0..1000 {
            let node = self.node(number);
            if let Some(at) = node.responses.iter().position(|(it, _)| *it == ticket) {
                return node.responses.remove(at).1;
            }
            self.run(10);
        }
        panic!("no response within ten seconds");
    }

    /// Advances the simulation by `millis`.
    pub(super) fn run(&mut self, millis: u64) {
        let until = self.now.plus(millis);
        while self.now < until {
            self.now = self.now.plus(1);
            for number in self.powered_on() {
                let now = self.now;
                let node = self.node(number);
                node.now = now;
                if node.wake_at.is_some_and(|at| at <= now) {
                    node.input(Input::Wake);
                }
            }
            self.execute();
            self.deliver();
        }
    }

    /// Advances the simulation by `millis`, of which the nodes get the processor for a hundredth.
    pub(super) fn run_overloaded(&mut self, millis: u64) {
        for _ in 0..millis / 1_000 {
            self.now = self.now.plus(990);
            self.run(10);
        }
    }

    fn execute(&mut self) {
        let now = self.now;
        for number in self.powered_on() {
            let steps = std::mem::take(&mut self.node(number).steps);
            for step in steps {
                let host = self.host(number);
                let mut observations = Vec::new();
                match step {
                    Step::Prepare(run) => observations.push(prepared(&run.task)),
                    Step::Start { task, .. } => {
                        observations.push(started(&task));
                        host.running.insert(task);
                    }
                    Step::Stop { task, .. } | Step::Signal { task, .. } => {
                        host.running.remove(&task);
                        observations.push(exited(&task, 0));
                    }
                    Step::Remove { task } => {
                        host.running.remove(&task);
                        observations.push(Observation::Removed { task });
                    }
                    // Every task keeps a core busy.
                    Step::Measure { task } => observations.push(Observation::Used {
                        task,
                        usage: Usage {
                            cpu_nanos: now.0 * 1_000_000,
                            ..Usage::default()
                        },
                    }),
                    Step::RestartLocal { .. } | Step::KeepFiles { .. } => {}
                }
                for observation in observations {
                    self.node(number).observe(observation);
                }
            }
        }
    }

    /// Delivers the messages sent in the last millisecond. Messages sent meanwhile wait for the
    /// next one.
    fn deliver(&mut self) {
        for (from, to, packet) in std::mem::take(&mut self.in_flight) {
            let Some(member) = self.hosts[&from].member.clone() else {
                continue;
            };
            let peer = Peer {
                node: node_id_of(&from),
                role: member.role,
                addr: addr(&from),
            };
            // The sender connects to a node's key, not just to an address.
            let expected_id = to.node;
            let to = host_at(to.addr);
            let is_blocked = self.isolated.contains(&from)
                || self.isolated.contains(&to)
                || self.partitions.contains(&(from.clone(), to.clone()));
            if is_blocked || node_id_of(&to) != expected_id || !self.hosts.contains_key(&to) {
                continue;
            }
            if self.hosts.get(&from).is_none_or(|from| from.node.is_none()) {
                continue;
            }
            let host = self.hosts.get_mut(&to).unwrap();
            let Some(node) = &mut host.node else {
                continue;
            };
            if host.links.insert(from.clone()) {
                node.input(Input::Heard(TransportEvent::Connected(peer.clone())));
                let reverse = Peer {
                    node: expected_id,
                    role: self.hosts[&to].member.as_ref().unwrap().role,
                    addr: addr(&to),
                };
                let other = self.hosts.get_mut(&from).unwrap();
                if other.links.insert(to.clone())
                    && let Some(other) = &mut other.node
                {
                    other.input(Input::Heard(TransportEvent::Connected(reverse)));
                }
            }
            let node = self.hosts.get_mut(&to).unwrap().node.as_mut().unwrap();
            let from = peer;
            match packet {
                Packet::Message(message) => {
                    node.input(Input::Heard(TransportEvent::Received { from, message }))
                }
                Packet::Datagram(bytes) => {
                    node.input(Input::Heard(TransportEvent::Datagram { from, bytes }));
                }
            }
        }
        for number in self.powered_on() {
            let from = id(number);
            let node = self.node(number);
            let sends = std::mem::take(&mut node.sends).into_iter();
            let sends = sends.map(|(to, message)| (to, Packet::Message(message)));
            let datagrams = std::mem::take(&mut node.datagrams).into_iter();
            let datagrams = datagrams.map(|it| (it.to, Packet::Datagram(it.bytes)));
            let all: Vec<_> = sends.chain(datagrams).collect();
            for (to, packet) in all {
                self.in_flight.push_back((from.clone(), to, packet));
            }
            self.renew_certificate(number);
        }
    }

    /// Simulates the agent fetching a certificate for the node's new role.
    fn renew_certificate(&mut self, number: usize) {
        let Some(trust) = &self.node(number).trust else {
            return;
        };
        let role = trust.role;
        let member = self.host(number).member.as_mut().unwrap();
        if member.role != role {
            member.role = role;
            self.node(number).input(Input::Certified(role));
        }
    }

    /// Creates a replicated service.
    pub(super) fn create(&mut self, name: &str, replicas: u64) {
        self.create_with(name, replicas, |_| {});
    }

    pub(super) fn create_with(
        &mut self,
        name: &str,
        replicas: u64,
        change: impl FnOnce(&mut ServiceSpec),
    ) {
        let leader = self.leader();
        let mut spec = ServiceSpec {
            name: name.into(),
            ..ServiceSpec::default()
        };
        spec.task_template.container_spec.image = "web:1".into();
        spec.mode.replicated = Some(ReplicatedService {
            replicas: Some(replicas),
        });
        change(&mut spec);
        self.request_at(leader, Request::ServiceCreate(Box::new(spec)))
            .unwrap();
    }

    /// Returns the number of running tasks of a service, as known to the leader.
    pub(super) fn running_count(&mut self, name: &str) -> u64 {
        let leader = self.leader();
        let view = self.node(leader).engine.view();
        view.counts(view.state().find_service(name).unwrap())
            .running
    }

    /// Returns the number of running tasks on one node.
    pub(super) fn tasks_on(&mut self, number: usize) -> usize {
        self.host(number).running.len()
    }

    /// Returns the number of running tasks on each node.
    pub(super) fn tasks_per_node(&self) -> Vec<usize> {
        self.hosts.values().map(|host| host.running.len()).collect()
    }
}

impl SimNetwork {
    /// Returns a node's entry in the leader's cluster state.
    pub(super) fn stored_node(&mut self, number: usize) -> skep_model::Node {
        let leader = self.leader();
        let view = self.node(leader).engine.view();
        view.state().node(&id(number)).unwrap().clone()
    }

    /// Promotes or demotes a node.
    pub(super) fn change_role(
        &mut self,
        number: usize,
        role: NodeRole,
    ) -> Result<RequestReply, ApiError> {
        let node = self.stored_node(number);
        let mut spec = node.spec.clone();
        spec.role = role;
        self.request(Request::NodeUpdate {
            node: id(number).to_string(),
            version: node.meta.version.index,
            spec: Box::new(spec),
        })
    }

    /// Returns the running nodes that consider themselves managers.
    pub(super) fn managers(&mut self) -> Vec<usize> {
        let mut numbers = self.powered_on();
        numbers.retain(|number| self.node(*number).engine.view().is_manager());
        numbers
    }
}

impl SimNetwork {
    /// Exits the only task on a node with `code`. Returns true if another one runs there 300 ms
    /// later.
    pub(super) fn exit_only_task(&mut self, number: usize, code: i64) -> bool {
        let host = self.host(number);
        let task = host.running.pop_first().expect("a task");
        self.node(number).observe(exited(&task, code));
        self.run(300);
        !self.host(number).running.is_empty()
    }
}
