//! Several nodes on one LAN, joined into a swarm.
//!
//! Nodes are numbered from 0 and named `n0`, `n1`, and so on. The first ones are the managers.
//!
//! Its workers have full access, so that a test may send any request to any node and load images
//! anywhere. A test of what an owner gets uses `start_with_defaults` or `init_with_defaults`.
//!
//! Invariant: dropping the cluster removes every node, whatever its state.

use crate::admission;
use crate::lan::Lan;
use crate::node::Node;
use crate::program::CmdOutput;
use crate::wait::{back_off, until, within};
use std::net::SocketAddr;
use std::ops::{Index, IndexMut};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The port for traffic between nodes.
const PORT: u16 = 2377;
/// Timeout for forming a cluster, enough for seven nodes on a loaded two-core machine.
const FORMATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for rescheduling a lost node's tasks on a loaded machine.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(30);

/// A set of nodes that form, or will form, one swarm.
pub struct Cluster {
    nodes: Vec<Node>,
}

impl Cluster {
    /// Starts `count` nodes without forming a swarm.
    ///
    /// # Panics
    /// If an agent does not respond.
    pub fn unjoined(count: usize) -> Self {
        Self::unjoined_in(Lan::new(), count)
    }

    /// Like `unjoined`, on an existing LAN.
    ///
    /// # Panics
    /// If an agent does not respond.
    pub fn unjoined_in(lan: Lan, count: usize) -> Self {
        Self::start_agents(lan, &crate::skep(), count)
    }

    fn start_agents(lan: Lan, binary: &Path, count: usize) -> Self {
        admission::wait_for_room(count);
        let lan = Arc::new(lan);
        let nodes = (0..count).map(|number| Node::prepare(&lan, &format!("n{number}")));
        let mut nodes: Vec<Node> = nodes.collect();
        std::thread::scope(|scope| {
            for node in &mut nodes {
                node.use_binary(binary);
                scope.spawn(|| node.boot());
            }
        });
        Self { nodes }
    }

    /// Starts one more node on another LAN, without joining it to the swarm.
    ///
    /// # Panics
    /// If the agent does not respond.
    pub fn add_in(&mut self, lan: Lan) {
        let hostname = format!("n{}", self.nodes.len());
        let node = Node::start_in(&Arc::new(lan), &hostname);
        self.nodes.push(node);
    }

    /// Starts a swarm and waits until all its managers and workers are ready.
    ///
    /// # Panics
    /// If the swarm does not form.
    pub fn start(managers: usize, workers: usize) -> Self {
        Self::start_in(Lan::new(), managers, workers)
    }

    /// Like `start`, on an existing LAN.
    ///
    /// # Panics
    /// If the swarm does not form.
    pub fn start_in(lan: Lan, managers: usize, workers: usize) -> Self {
        let cluster = Self::unjoined_in(lan, managers + workers);
        cluster.init();
        Self::form(cluster, managers, workers)
    }

    /// Like `start`, after a plain `swarm init`, which restricts the workers.
    ///
    /// # Panics
    /// If the swarm does not form.
    pub fn start_with_defaults(managers: usize, workers: usize) -> Self {
        Self::start_with_binary(Lan::new(), &crate::skep(), managers, workers)
    }

    /// Like [`Self::start_with_defaults`], with agents that run `binary`.
    ///
    /// # Panics
    /// When the swarm does not form.
    pub fn start_with_binary(lan: Lan, binary: &Path, managers: usize, workers: usize) -> Self {
        let cluster = Self::start_agents(lan, binary, managers + workers);
        cluster.init_with_defaults();
        Self::form(cluster, managers, workers)
    }

    /// Starts a swarm of managers, each on a disk of `megabytes` MiB.
    ///
    /// # Panics
    /// If the swarm does not form.
    pub fn start_on_disks(managers: usize, megabytes: u64) -> Self {
        admission::wait_for_room(managers);
        let lan = Arc::new(Lan::new());
        let nodes = (0..managers).map(|number| {
            let mut node = Node::prepare(&lan, &format!("n{number}"));
            node.use_disk(megabytes);
            node.boot();
            node
        });
        let nodes = nodes.collect();
        let cluster = Self { nodes };
        cluster.init();
        Self::form(cluster, managers, 0)
    }

    /// Returns how many elections the running nodes have won.
    pub fn elections(&self) -> usize {
        let wins = |number: usize| {
            self[number]
                .log()
                .matches("leads the swarm, in term")
                .count()
        };
        self.running().map(wins).sum()
    }

    /// Joins the other nodes to the swarm of the first.
    fn form(cluster: Self, managers: usize, workers: usize) -> Self {
        for number in 1..managers + workers {
            let role = if number < managers {
                "manager"
            } else {
                "worker"
            };
            cluster.join(number, role).ok();
        }
        within(FORMATION_TIMEOUT, "every node is ready", || {
            let nodes = cluster.node_ls()?;
            let ready = nodes.iter().filter(|node| node.status == "Ready").count();
            let reachable = nodes.iter().filter(|node| node.is_reachable()).count();
            (ready == managers + workers && reachable == managers).then_some(())
        });
        cluster
    }

    /// Founds a swarm on the first node, in which workers have full access.
    ///
    /// # Panics
    /// If the command fails.
    pub fn init(&self) {
        self[0]
            .skep(&["swarm", "init", "--worker-access", "full"])
            .ok();
    }

    /// Runs a plain `swarm init` on the first node.
    ///
    /// # Panics
    /// If the command fails.
    pub fn init_with_defaults(&self) {
        self[0].docker(&["swarm", "init"]).ok();
    }

    /// Joins node `number` as `manager` or `worker`, through the first other running node.
    pub fn join(&self, number: usize, role: &str) -> CmdOutput {
        let token = self.token(role);
        self.join_with(number, &token)
    }

    /// Like `join`, with the given token.
    pub fn join_with(&self, number: usize, token: &str) -> CmdOutput {
        let remotes = self.running().filter(|other| *other != number);
        let first = remotes.min().expect("another node runs");
        let remote = self.join_address(first);
        self[number].docker(&["swarm", "join", "--token", token, &remote])
    }

    /// Returns a node's address and port for `swarm join`.
    pub fn join_address(&self, number: usize) -> String {
        SocketAddr::new(self[number].address(), PORT).to_string()
    }

    /// Returns the join token for `manager` or `worker`.
    ///
    /// # Panics
    /// If no node returns it in time.
    pub fn token(&self, role: &str) -> String {
        until("a node returns the join token", || {
            self.running().find_map(|number| {
                let output = self[number].docker(&["swarm", "join-token", "-q", role]);
                (output.code == 0).then(|| output.out.trim().to_owned())
            })
        })
    }

    /// Loads a sample image on every running node.
    ///
    /// # Panics
    /// If a load fails.
    pub fn load(&self, image: &str) {
        std::thread::scope(|scope| {
            for number in self.running() {
                let node = &self[number];
                scope.spawn(|| node.load(image));
            }
        });
    }

    /// Returns `node ls` from the first node on which it succeeds.
    pub fn node_ls(&self) -> Option<Vec<NodeRow>> {
        self.running().find_map(|number| self.node_ls_from(number))
    }

    /// Returns `node ls` from node `number`.
    pub fn node_ls_from(&self, number: usize) -> Option<Vec<NodeRow>> {
        let format = "{{.ID}}|{{.Hostname}}|{{.Status}}|{{.Availability}}|{{.ManagerStatus}}";
        let output = self[number].docker(&["node", "ls", "--format", format]);
        let nodes = output
            .lines()
            .into_iter()
            .filter_map(NodeRow::parse)
            .collect();
        (output.code == 0).then_some(nodes)
    }

    /// Waits for a leader that is not in `except` and returns its number.
    ///
    /// # Panics
    /// On timeout.
    pub fn leader_except(&self, except: &[usize]) -> usize {
        until("there is a leader", || {
            let nodes = self.node_ls()?;
            let leader = nodes.iter().find(|node| node.manager == "Leader")?;
            let number = self.number_of(&leader.hostname)?;
            (!except.contains(&number)).then_some(number)
        })
    }

    /// Waits for a leader and returns its number.
    ///
    /// # Panics
    /// On timeout.
    pub fn leader(&self) -> usize {
        self.leader_except(&[])
    }

    /// Returns the number of the node with that hostname.
    pub fn number_of(&self, hostname: &str) -> Option<usize> {
        let named = |node: &Node| node.hostname() == hostname;
        self.nodes.iter().position(named)
    }

    /// Returns a node's swarm ID.
    ///
    /// # Panics
    /// If `docker info` fails.
    pub fn id_of(&self, number: usize) -> String {
        let info = self[number].docker(&["info", "--format", "{{.Swarm.NodeID}}"]);
        info.ok().to_owned()
    }

    /// Returns the sorted node numbers of a service's running tasks, one per task, as reported by
    /// node `from`.
    pub fn task_nodes(&self, from: usize, service: &str) -> Vec<usize> {
        let args = [
            "service",
            "ps",
            service,
            "--filter",
            "desired-state=running",
        ];
        let format = ["--format", "{{.Node}}|{{.CurrentState}}"];
        let output = self[from].docker(&[&args[..], &format].concat());
        let running = output.lines().into_iter().filter_map(|line| {
            let (node, state) = line.split_once('|')?;
            let is_running = state.starts_with("Running");
            is_running.then(|| self.number_of(node)).flatten()
        });
        let mut placement: Vec<usize> = running.collect();
        placement.sort_unstable();
        placement
    }

    /// Creates a service whose tasks sleep and can be stopped instantly.
    ///
    /// # Panics
    /// If the command fails.
    pub fn create_sleepers(&self, from: usize, service: &str, replicas: usize) {
        let replicas = replicas.to_string();
        let args = [
            "service",
            "create",
            "-d",
            "--name",
            service,
            "--replicas",
            &replicas,
        ];
        let rest = [
            "--stop-signal",
            "KILL",
            "--restart-delay",
            "0s",
            "busybox",
            "sleep",
            "1d",
        ];
        self[from].docker(&[&args[..], &rest].concat()).ok();
    }

    /// Waits until node `from` reports `count` running tasks of a service, none of them on a node
    /// in `except`. Returns their node numbers.
    ///
    /// # Panics
    /// On timeout.
    pub fn wait_for_tasks(
        &self,
        from: usize,
        service: &str,
        count: usize,
        except: &[usize],
    ) -> Vec<usize> {
        let start = Instant::now();
        loop {
            let placement = self.task_nodes(from, service);
            let is_elsewhere = placement.iter().all(|number| !except.contains(number));
            if placement.len() == count && is_elsewhere {
                return placement;
            }
            if start.elapsed() > CONVERGE_TIMEOUT {
                let tasks = self[from].docker(&["service", "ps", "--no-trunc", service]);
                let nodes = self[from].docker(&["node", "ls"]);
                panic!(
                    "timed out waiting for {count} tasks of {service}, none on {except:?}: {tasks}\n{nodes}"
                );
            }
            back_off(start);
        }
    }

    /// Waits until the `node ls` row of node `number`, as reported by node `from`, satisfies
    /// `predicate`.
    ///
    /// # Panics
    /// On timeout.
    pub fn wait_for_node(
        &self,
        from: usize,
        number: usize,
        what: &str,
        predicate: impl Fn(&NodeRow) -> bool,
    ) {
        let hostname = self[number].hostname().to_owned();
        until(&format!("n{from} sees {hostname} {what}"), || {
            let nodes = self.node_ls_from(from)?;
            let mut rows = nodes.iter().filter(|node| node.hostname == hostname);
            rows.any(&predicate).then_some(())
        });
    }

    /// Adds `label` to a service through node `via`, retrying until the write is acknowledged.
    ///
    /// # Panics
    /// On timeout.
    pub fn write_label(&self, via: usize, service: &str, label: &str) {
        let label = format!("{label}=1");
        let args = ["service", "update", "-d", "--label-add", &label, service];
        until(&format!("n{via} accepts a write"), || {
            (self[via].docker(&args).code == 0).then_some(())
        });
    }

    /// Waits until a service has exactly `count` running tasks, and `count` running containers
    /// across all nodes.
    ///
    /// # Panics
    /// On timeout.
    pub fn wait_no_duplicates(&self, via: usize, service: &str, count: usize) {
        until("each task has exactly one container", || {
            let nodes = self.running();
            let live: usize = nodes.map(|node| self.container_count(node, service)).sum();
            let tasks = self.task_nodes(via, service).len();
            (live == count && tasks == count).then_some(())
        });
    }

    /// Returns the number of containers of a service that actually run on a node.
    pub fn container_count(&self, number: usize, service: &str) -> usize {
        let label = format!("label=com.docker.swarm.service.name={service}");
        let output = self[number].docker(&["ps", "-q", "--filter", &label]);
        output.lines().len()
    }

    /// Cuts power to all nodes at once and boots them again.
    ///
    /// # Panics
    /// If an agent does not respond afterwards.
    pub fn power_cut(&mut self) {
        // Do it in parallel, or the remaining nodes would elect a new leader.
        self.on_all(Node::power_off);
        self.on_all(Node::power_on);
    }

    /// Returns several nodes, to act on them at the same time.
    ///
    /// # Panics
    /// If a number is repeated or unknown.
    pub fn nodes_mut<const N: usize>(&mut self, numbers: [usize; N]) -> [&mut Node; N] {
        self.nodes
            .get_disjoint_mut(numbers)
            .expect("distinct nodes")
    }

    /// Acts on all nodes at the same time.
    pub fn on_all(&mut self, act: fn(&mut Node)) {
        std::thread::scope(|scope| {
            for node in &mut self.nodes {
                scope.spawn(move || act(node));
            }
        });
    }

    /// Returns the numbers of the nodes whose agents are running.
    pub fn running(&self) -> impl Iterator<Item = usize> {
        let nodes = self.nodes.iter().enumerate();
        nodes.filter_map(|(number, node)| node.has_agent().then_some(number))
    }
}

impl Index<usize> for Cluster {
    type Output = Node;
    fn index(&self, number: usize) -> &Node {
        &self.nodes[number]
    }
}

impl IndexMut<usize> for Cluster {
    fn index_mut(&mut self, number: usize) -> &mut Node {
        &mut self.nodes[number]
    }
}

/// A row of `node ls`.
#[derive(Clone, Debug)]
pub struct NodeRow {
    /// The node's swarm ID.
    pub id: String,
    /// The node's hostname.
    pub hostname: String,
    /// `Ready`, `Down`, `Unknown`.
    pub status: String,
    /// `Active`, `Pause`, `Drain`.
    pub availability: String,
    /// `Leader`, `Reachable`, `Unreachable`, or empty for a worker.
    pub manager: String,
}

impl NodeRow {
    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.split('|').map(str::to_owned);
        Some(Self {
            id: fields.next()?,
            hostname: fields.next()?,
            status: fields.next()?,
            availability: fields.next()?,
            manager: fields.next()?,
        })
    }

    /// Returns whether the node is the leader or a reachable manager.
    pub fn is_reachable(&self) -> bool {
        self.manager == "Leader" || self.manager == "Reachable"
    }
}
