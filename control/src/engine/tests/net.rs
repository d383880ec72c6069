//! Simulates several engines on a network. Messages arrive after 1 ms unless a node is off, and
//! executors complete their steps at once.

use super::*;
use std::net::{IpAddr, SocketAddr};

/// A simulated host. `node` is `None` while it is powered off.
struct Board {
    node: Option<Node>,
    member: Option<Member>,
    consensus: Vec<u8>,
    log: Vec<u8>,
    /// Tasks with a running process. They survive an agent restart.
    running: BTreeSet<TaskId>,
    links: BTreeSet<NodeId>,
    starts: u8,
}

pub(super) struct Net {
    boards: BTreeMap<NodeId, Board>,
    now: Millis,
    flying: VecDeque<(NodeId, Contact, Packet)>,
    gossips: bool,
    /// Nodes that are disconnected from the network.
    isolated: BTreeSet<NodeId>,
    /// Blocked links, as (sender, recipient).
    parted: BTreeSet<(NodeId, NodeId)>,
}

/// Node `COPY + n` is a clone of node `n`, with the same disk contents and key.
pub(super) const COPY: usize = 100;

/// Fake keys: the signature is a checksum and the public key is the node ID.
struct TestKeys(NodeId);

impl Keys for TestKeys {
    fn sign(&self, bytes: &[u8]) -> Vec<u8> {
        crc32c::crc32c(bytes).to_le_bytes().to_vec()
    }
    fn public(&self) -> Vec<u8> {
        self.0.as_str().into()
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

fn number(board: &NodeId) -> usize {
    board.as_str()[1..].parse().unwrap()
}

/// Returns the node ID that belongs to a host's key. A clone has the original's.
fn key_of(board: &NodeId) -> NodeId {
    id(number(board) % COPY)
}

pub(super) fn addr(board: &NodeId) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, number(board) as u8], 2377))
}

/// Returns the host at an address. Only the last octet matters.
fn at(addr: SocketAddr) -> NodeId {
    match addr.ip() {
        IpAddr::V4(ip) => id(ip.octets()[3].into()),
        IpAddr::V6(_) => unreachable!("no story has one"),
    }
}

impl Net {
    /// Returns a cluster of the single node `n1`.
    pub(super) fn new() -> Self {
        Self::begin(true)
    }

    fn begin(gossips: bool) -> Self {
        let mut net = Self {
            boards: BTreeMap::new(),
            now: Millis(1000),
            flying: VecDeque::new(),
            gossips,
            isolated: BTreeSet::new(),
            parted: BTreeSet::new(),
        };
        net.plug(1, false);
        let init = SwarmInit {
            advertise_addr: addr(&id(1)).to_string(),
            founding: Founding {
                node: id(1),
                ca_cert_pem: "authority".into(),
                ca_key_pem: "secret".into(),
                ca_digest: "d".repeat(50),
            },
            ..SwarmInit::default()
        };
        net.node(1).ask(Request::SwarmInit(Box::new(init))).unwrap();
        let view = net.node(1).engine.view();
        let cluster = view.cluster().unwrap().id.clone();
        net.board(1).member = Some(Member {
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
    pub(super) fn of(managers: usize, workers: usize) -> Self {
        Self::begin(true).with(managers, workers)
    }

    /// Like `of`, but without gossip, so that connections determine liveness.
    pub(super) fn silent(managers: usize, workers: usize) -> Self {
        Self::begin(false).with(managers, workers)
    }

    fn with(self, managers: usize, workers: usize) -> Self {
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

    fn plug(&mut self, number: usize, leads_on: bool) {
        let board = self.boards.entry(id(number)).or_insert(Board {
            node: None,
            member: None,
            consensus: Vec::new(),
            log: Vec::new(),
            running: BTreeSet::new(),
            links: BTreeSet::new(),
            starts: 0,
        });
        board.starts += 1;
        let config = Config {
            seed: [(number as u8).wrapping_mul(16) + board.starts; 32],
            listen_addr: addr(&id(number)).to_string(),
            member: board.member.clone(),
            log_keys: Some(LogKey::new([(number % COPY) as u8; 32]).into()),
        };
        let found = board.running.iter().map(started).collect();
        let recovered = Recovered {
            consensus: board.consensus.clone(),
            node: board.log.clone(),
            found,
            leads_on,
        };
        let mut node = Node::start_as(config, recovered, self.now);
        if self.gossips {
            let keys = move || Box::new(TestKeys(key_of(&id(number)))) as Box<dyn Keys>;
            node.engine.gossip_with(Box::new(keys));
            node.input(Input::Wake);
        }
        board.node = Some(node);
    }

    /// Joins node `number` through the leader, with the token for `role`.
    pub(super) fn join(&mut self, number: usize, role: NodeRole) -> Result<Joined, Refusal> {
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
    ) -> Result<Joined, Refusal> {
        let request = Request::NodeJoin(Box::new(NodeJoin {
            token,
            node: id(number),
            addr: addr(&id(number)),
            description: about(),
            availability: Availability::Active,
            wants,
        }));
        let Answer::Joined(joined) = self.ask(request)? else {
            panic!("no certificate");
        };
        let member = Member {
            cluster: joined.cluster.clone(),
            node: id(number),
            role: joined.role,
            addr: addr(&id(number)),
            managers: joined.managers.clone(),
        };
        if !self.boards.contains_key(&id(number)) {
            self.plug(number, false);
        }
        self.board(number).member = Some(member.clone());
        self.node(number).input(Input::Joined(Box::new(member)));
        self.run(200);
        Ok(*joined)
    }

    /// Requests a certificate renewal for a node.
    pub(super) fn renew(&mut self, number: usize) -> Result<Answer, Refusal> {
        self.ask(Request::NodeJoin(Box::new(NodeJoin {
            token: None,
            node: id(number),
            addr: addr(&id(number)),
            description: about(),
            availability: Availability::Active,
            wants: NodeRole::Worker,
        })))
    }

    /// Cuts a node's power.
    pub(super) fn cut(&mut self, number: usize) {
        let board = self.board(number);
        if let Some(node) = board.node.take() {
            board.consensus = node.consensus;
            board.log = node.log;
        }
        board.running.clear();
        board.links.clear();
        self.unlink(&id(number));
    }

    /// Restarts a node's agent. Its tasks keep running.
    pub(super) fn restart(&mut self, number: usize) {
        let running = self.board(number).running.clone();
        self.cut(number);
        self.board(number).running = running;
        self.plug(number, true);
    }

    fn unlink(&mut self, gone: &NodeId) {
        for board in self.boards.values_mut() {
            if board.links.remove(gone)
                && let Some(node) = &mut board.node
            {
                node.input(Input::Heard(Heard::Disconnected(key_of(gone))));
            }
        }
    }

    /// Disconnects a node from the network. Messages in flight are lost.
    pub(super) fn isolate(&mut self, number: usize) {
        self.isolated.insert(id(number));
        self.unlink(&id(number));
        let links = std::mem::take(&mut self.board(number).links);
        for other in links {
            let gone = Heard::Disconnected(key_of(&other));
            self.node(number).input(Input::Heard(gone));
        }
    }

    pub(super) fn connect(&mut self, number: usize) {
        self.isolated.remove(&id(number));
    }

    /// Blocks traffic between two nodes. All others still reach both.
    pub(super) fn part(&mut self, one: usize, other: usize) {
        for (from, to) in [(one, other), (other, one)] {
            self.parted.insert((id(from), id(to)));
            if self.board(from).links.remove(&id(to)) {
                let gone = Heard::Disconnected(id(to));
                self.node(from).input(Input::Heard(gone));
            }
        }
    }
    pub(super) fn heal(&mut self) {
        self.parted.clear();
    }

    /// Returns a node's disk contents: the Raft log and the node log.
    pub(super) fn card(&mut self, number: usize) -> (Vec<u8>, Vec<u8>) {
        let node = self.node(number);
        (node.consensus.clone(), node.log.clone())
    }

    /// Replaces the disk contents of a powered-off node.
    pub(super) fn insert(&mut self, number: usize, (consensus, log): (Vec<u8>, Vec<u8>)) {
        let board = self.board(number);
        (board.consensus, board.log) = (consensus, log);
    }

    /// Starts a clone of a node from a copy of its disk.
    pub(super) fn copy(&mut self, number: usize) {
        let (consensus, log) = self.card(number);
        let copy = id(number + COPY);
        let mut member = self.board(number).member.clone().expect("a member");
        member.addr = addr(&copy);
        let board = Board {
            node: None,
            member: Some(member),
            consensus,
            log,
            running: BTreeSet::new(),
            links: BTreeSet::new(),
            starts: 0,
        };
        self.boards.insert(copy, board);
        self.plug(number + COPY, false);
    }

    /// Discards all state of a node except its key, as after a leave or a disk replacement.
    pub(super) fn wipe(&mut self, number: usize) {
        self.boards.remove(&id(number));
    }

    pub(super) fn power(&mut self, number: usize) {
        self.plug(number, false);
    }

    pub(super) fn node(&mut self, number: usize) -> &mut Node {
        self.board(number).node.as_mut().expect("its power is on")
    }
    fn board(&mut self, number: usize) -> &mut Board {
        self.boards.get_mut(&id(number)).expect("a board")
    }
    fn numbers(&self) -> Vec<usize> {
        let on = self.boards.iter().filter(|(_, board)| board.node.is_some());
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
        let mut numbers = self.numbers();
        let isolated = self.isolated.clone();
        numbers.retain(|number| !isolated.contains(&id(*number)));
        numbers.retain(|number| self.node(*number).engine.view().is_leader());
        numbers
    }

    /// Sends a request to the leader and waits for the response.
    pub(super) fn ask(&mut self, request: Request) -> Result<Answer, Refusal> {
        let leader = self.leader();
        self.ask_at(leader, request)
    }
    pub(super) fn ask_at(&mut self, number: usize, request: Request) -> Result<Answer, Refusal> {
        let node = self.node(number);
        node.tickets += 1;
        let ticket = Ticket(node.tickets);
        node.input(Input::Request { ticket, request });
        for _ in 0..1000 {
            let node = self.node(number);
            if let Some(at) = node.answers.iter().position(|(of, _)| *of == ticket) {
                return node.answers.remove(at).1;
            }
            self.run(10);
        }
        panic!("no answer within ten seconds");
    }

    /// Advances the simulation by `millis`.
    pub(super) fn run(&mut self, millis: u64) {
        let until = self.now.plus(millis);
        while self.now < until {
            self.now = self.now.plus(1);
            for number in self.numbers() {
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

    fn execute(&mut self) {
        let now = self.now;
        for number in self.numbers() {
            let steps = std::mem::take(&mut self.node(number).steps);
            for step in steps {
                let board = self.board(number);
                let mut seen = Vec::new();
                match step {
                    Step::Prepare(run) => seen.push(prepared(&run.task)),
                    Step::Start { task } => {
                        seen.push(started(&task));
                        board.running.insert(task);
                    }
                    Step::Stop { task, .. } => {
                        board.running.remove(&task);
                        seen.push(exited(&task, 0));
                    }
                    Step::Remove { task } => {
                        board.running.remove(&task);
                        seen.push(Observation::Removed { task });
                    }
                    // Every task keeps a core busy.
                    Step::Measure { task } => seen.push(Observation::Used {
                        task,
                        usage: Usage {
                            cpu_nanos: now.0 * 1_000_000,
                            ..Usage::default()
                        },
                    }),
                    Step::RestartLocal { .. } | Step::KeepFiles { .. } => {}
                }
                for observation in seen {
                    self.node(number).see(observation);
                }
            }
        }
    }

    /// Delivers the messages sent in the last millisecond. Messages sent meanwhile wait for the
    /// next one.
    fn deliver(&mut self) {
        for (from, to, packet) in std::mem::take(&mut self.flying) {
            let Some(member) = self.boards[&from].member.clone() else {
                continue;
            };
            let peer = Peer {
                node: key_of(&from),
                role: member.role,
                addr: addr(&from),
            };
            // The sender connects to a node's key, not just to an address.
            let wanted = to.node;
            let to = at(to.addr);
            let is_cut = self.isolated.contains(&from)
                || self.isolated.contains(&to)
                || self.parted.contains(&(from.clone(), to.clone()));
            if is_cut || key_of(&to) != wanted || !self.boards.contains_key(&to) {
                continue;
            }
            if self
                .boards
                .get(&from)
                .is_none_or(|from| from.node.is_none())
            {
                continue;
            }
            let board = self.boards.get_mut(&to).unwrap();
            let Some(node) = &mut board.node else {
                continue;
            };
            if board.links.insert(from.clone()) {
                node.input(Input::Heard(Heard::Connected(peer.clone())));
                let back = Peer {
                    node: wanted,
                    role: self.boards[&to].member.as_ref().unwrap().role,
                    addr: addr(&to),
                };
                let other = self.boards.get_mut(&from).unwrap();
                if other.links.insert(to.clone())
                    && let Some(other) = &mut other.node
                {
                    other.input(Input::Heard(Heard::Connected(back)));
                }
            }
            let node = self.boards.get_mut(&to).unwrap().node.as_mut().unwrap();
            let from = peer;
            node.input(Input::Heard(match packet {
                Packet::Message(message) => Heard::Received { from, message },
                Packet::Datagram(bytes) => Heard::Datagram { from, bytes },
            }));
        }
        for number in self.numbers() {
            let from = id(number);
            let node = self.node(number);
            let sends = std::mem::take(&mut node.sends).into_iter();
            let sends = sends.map(|send| (send.to, Packet::Message(send.message)));
            let datagrams = std::mem::take(&mut node.datagrams).into_iter();
            let datagrams = datagrams.map(|of| (of.to, Packet::Datagram(of.bytes)));
            let all: Vec<_> = sends.chain(datagrams).collect();
            for (to, packet) in all {
                self.flying.push_back((from.clone(), to, packet));
            }
            self.certify(number);
        }
    }

    /// Simulates the agent fetching a certificate for the node's new role.
    fn certify(&mut self, number: usize) {
        let Some(trust) = &self.node(number).trust else {
            return;
        };
        let role = trust.role;
        let member = self.board(number).member.as_mut().unwrap();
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
        self.ask_at(leader, Request::ServiceCreate(Box::new(spec)))
            .unwrap();
    }

    /// Returns the number of running tasks of a service, as known to the leader.
    pub(super) fn running(&mut self, name: &str) -> u64 {
        let leader = self.leader();
        let view = self.node(leader).engine.view();
        view.counts(view.state().find_service(name).unwrap())
            .running
    }

    /// Returns the number of running tasks on one node.
    pub(super) fn on(&mut self, number: usize) -> usize {
        self.board(number).running.len()
    }

    /// Returns the number of running tasks on each node.
    pub(super) fn spread(&self) -> Vec<usize> {
        self.boards
            .values()
            .map(|board| board.running.len())
            .collect()
    }
}

impl Net {
    /// Returns a node's entry in the leader's cluster state.
    pub(super) fn row(&mut self, number: usize) -> crate::model::Node {
        let leader = self.leader();
        let view = self.node(leader).engine.view();
        view.state().node(&id(number)).unwrap().clone()
    }

    /// Promotes or demotes a node.
    pub(super) fn change_role(&mut self, number: usize, role: NodeRole) -> Result<Answer, Refusal> {
        let row = self.row(number);
        let mut spec = row.spec.clone();
        spec.role = role;
        self.ask(Request::NodeUpdate {
            node: id(number).to_string(),
            version: row.meta.version.index,
            spec: Box::new(spec),
        })
    }

    /// Returns the running nodes that consider themselves managers.
    pub(super) fn managers(&mut self) -> Vec<usize> {
        let mut numbers = self.numbers();
        numbers.retain(|number| self.node(*number).engine.view().is_manager());
        numbers
    }
}

impl Net {
    /// Exits the only task on a node with `code`. Returns true if another one runs there 300 ms
    /// later.
    pub(super) fn end_one(&mut self, number: usize, code: i64) -> bool {
        let board = self.board(number);
        let task = board.running.pop_first().expect("a task");
        self.node(number).see(exited(&task, code));
        self.run(300);
        !self.board(number).running.is_empty()
    }
}
