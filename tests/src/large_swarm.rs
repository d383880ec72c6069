//! Takes a swarm of many real agents through its life, for a slow test and for the benchmarks.
//!
//! Each step fails if it starts a task that it had no need of.

use crate::{Cluster, CmdOutput, Node, within};
use rustix::process::{Pid, Signal, kill_process};
use std::time::{Duration, Instant};

const MANAGERS: usize = 3;
/// What a manager logs when it wins an election.
const LEADS: &str = "this node leads the swarm";
/// What a node logs for a new connection. The line of a reconnection contains it too.
const CONNECTED: &str = "connected from ";
/// How often a user who watches a service lists its tasks.
const LIST_INTERVAL: Duration = Duration::from_millis(500);
const PORT: u16 = 8080;
/// The replicas that would move if a node were wrongly declared down, for each ten nodes.
const REPLICAS_PER_TEN: usize = 3;
const STEP_TIMEOUT: Duration = Duration::from_secs(240);
/// In an overload, each agent runs in one of this many slices of time.
const SLICES: usize = 20;
const SLICE: Duration = Duration::from_millis(100);
const OVERLOAD_ROUNDS: usize = 12;

/// Three managers and many workers, with a global service `web` and a replicated one, `work`.
pub struct LargeSwarm {
    pub cluster: Cluster,
    size: usize,
    /// How often each service's tasks have had to start.
    starts: [usize; 2],
}

impl LargeSwarm {
    /// Boots `size` nodes, which are in no swarm yet.
    pub fn boot(size: usize) -> Self {
        Self {
            cluster: Cluster::unjoined(size),
            size,
            starts: [0, 0],
        }
    }

    /// Joins the nodes one after another. `access` is the value of `--worker-access`.
    pub fn form(&mut self, access: &str) {
        self.skep(&format!("swarm init --worker-access {access}"))
            .ok();
        let tokens = ["worker", "manager"].map(|role| self.cluster.token(role));
        for number in 1..self.size {
            let token = &tokens[usize::from(number < MANAGERS)];
            let first = self.cluster.join_address(0);
            self.cluster[number]
                .skep(&["swarm", "join", "--token", token, &first])
                .ok();
        }
        self.wait_until_ready();
    }

    /// Loads the image on the leader alone, and at once creates the services.
    ///
    /// # Panics
    /// If the leader changes, or a node turns to a registry.
    pub fn start_services(&mut self) {
        let terms_before = self.terms_led();
        self.cluster[0].load("web1");
        let tenth = self.size.div_ceil(10);
        let replicas = self.replicas();
        self.skep("network create -d overlay app").ok();
        let flags =
            format!("--mode global --network app -p {PORT}:8000 --update-parallelism {tenth}");
        self.skep(&format!("service create -d --name web {flags} web:1"))
            .ok();
        self.skep(&format!(
            "service create -d --name work --replicas {replicas} web:1"
        ))
        .ok();
        self.wait_for_starts([1, 1]);
        assert_eq!(self.terms_led(), terms_before, "the leader lost its term");
        for number in 0..self.size {
            let log = self.cluster[number].log();
            assert!(!log.contains("asking its registry"), "{log}");
        }
    }

    /// Returns how often a manager has become the leader.
    fn terms_led(&self) -> usize {
        let logs = (0..MANAGERS).map(|number| self.cluster[number].log());
        let count = logs.map(|log| log.matches(LEADS).count()).sum();
        assert!(count > 0, "no manager has logged {LEADS:?}");
        count
    }

    /// Returns how many connections a node has logged, in both directions and over all its boots.
    pub fn connections(&self, number: usize) -> usize {
        self.cluster[number].log().matches(CONNECTED).count()
    }

    /// Updates the global service, a tenth of the nodes at a time.
    pub fn roll_out(&mut self) {
        self.skep("service update -d --force web").ok();
        self.wait_for_starts([1, 0]);
    }

    /// Lets each agent run for only a twentieth of the time, in turns.
    ///
    /// # Panics
    /// If an agent has ended.
    pub fn overload(&mut self) {
        let signal = |slice: usize, signal| {
            for number in (slice % SLICES..self.size).step_by(SLICES) {
                let pid = Pid::from_raw(self.cluster[number].agent_pid().cast_signed());
                kill_process(pid.expect("a pid"), signal).expect("the agent runs");
            }
        };
        for slice in 0..SLICES * OVERLOAD_ROUNDS {
            signal(slice, Signal::CONT);
            std::thread::sleep(SLICE);
            signal(slice, Signal::STOP);
        }
        (0..SLICES).for_each(|slice| signal(slice, Signal::CONT));
        self.wait_for_starts([0, 0]);
    }

    /// Cuts the power of all nodes, and prepares them for [`Self::power_on`].
    pub fn power_off(&mut self) {
        (0..self.size).for_each(|number| self.cluster[number].kill_agent());
        self.cluster.on_all(Node::power_cycle);
    }

    /// # Panics
    /// If the first leader after the blackout does not stay.
    pub fn power_on(&mut self) {
        let terms_before = self.terms_led();
        self.cluster.on_all(Node::boot);
        self.wait_for_starts([1, 1]);
        assert_eq!(
            self.terms_led(),
            terms_before + 1,
            "the leader lost its term"
        );
    }

    fn replicas(&self) -> usize {
        self.size.div_ceil(10) * REPLICAS_PER_TEN
    }

    fn skep(&self, line: &str) -> CmdOutput {
        self.cluster[0].skep(&line.split(' ').collect::<Vec<_>>())
    }

    fn wait_until_ready(&self) {
        within(STEP_TIMEOUT, "every node is ready", || {
            let states = self.skep("node ls --format {{.Status}}").out;
            (states.matches("Ready").count() == self.size).then_some(())
        });
    }

    /// Waits until each task of the two services has started that many more times, and every node
    /// serves the port.
    fn wait_for_starts(&mut self, more: [usize; 2]) {
        self.wait_until_ready();
        for (index, (name, count)) in [("web", self.size), ("work", self.replicas())]
            .into_iter()
            .enumerate()
        {
            self.starts[index] += more[index];
            let needed = count * self.starts[index];
            let mut listed_at = Instant::now();
            let started = within(STEP_TIMEOUT, &format!("{name} runs"), || {
                std::thread::sleep(LIST_INTERVAL.saturating_sub(listed_at.elapsed()));
                listed_at = Instant::now();
                let format = "{{.DesiredState}}/{{.CurrentState}}";
                let tasks = self
                    .skep(&format!("service ps --format {format} {name}"))
                    .out;
                let is_settled =
                    tasks.matches("Running/Running").count() == count && !tasks.contains("Ready/");
                Some(tasks.lines().count()).filter(|all| is_settled && *all >= needed)
            });
            assert_eq!(
                started,
                needed,
                "{}",
                self.skep(&format!("service ps {name}"))
            );
        }
        for number in 0..self.size {
            within(STEP_TIMEOUT, "each node serves the port", || {
                (self.cluster[number].http_get(PORT).code == 0).then_some(())
            });
        }
    }
}

impl Drop for LargeSwarm {
    /// Ends all agents first. Otherwise the others would take over the tasks of each.
    fn drop(&mut self) {
        for number in self.cluster.running().collect::<Vec<_>>() {
            self.cluster[number].kill_agent();
        }
    }
}
