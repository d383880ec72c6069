//! The kinds of work that an agent repeats for years, for a slow test and for the benchmarks.
//!
//! Invariant: a round leaves no service, container or node behind.

use crate::{Client, Cluster, CmdOutput, Node, run, until};
use std::fs;
use std::process::Command;

const METRICS: &str = "127.0.0.1:9323";
const ON_WORKER: &str = "--constraint node.hostname==n1";
/// How often a round repeats work that takes only milliseconds.
const REPEATS: usize = 5;
/// The images take turns at this many tags. A swarm remembers 512, which is more than the rounds.
const TAGS: usize = 20;
const STACK: &str = "
services:
  web:
    image: IMAGE
    command: sh -c 'echo started; exec sleep 1d'
    stop_signal: KILL
    ports: ['8080:80']
    configs: [page]
    volumes: [/scratch]
    healthcheck: {test: [CMD, 'true'], interval: 100ms}
    deploy: {replicas: 3}
  job:
    image: IMAGE
    command: 'true'
    deploy: {mode: replicated-job}
configs:
  page: {file: version}
";

/// A manager, a worker that is measured with it, and a worker that comes and goes.
pub struct Soak {
    pub cluster: Cluster,
    rounds: usize,
}

/// One round of a kind of work.
pub type Round = fn(&mut Soak);

#[track_caller]
fn skep(node: &Node, line: &str) -> CmdOutput {
    node.skep(&line.split_whitespace().collect::<Vec<_>>())
}

impl Soak {
    /// Starts the swarm, with an idle service `pet` and a scheduled job on the measured worker.
    pub fn start() -> Self {
        let mut cluster = Cluster::start(1, 2);
        cluster.on_all(|node| {
            node.stop_agent();
            node.set_flags(&["--metrics-addr", METRICS]);
            node.start_agent();
        });
        cluster.load("busybox");
        let manager = &cluster[0];
        let dir = cluster[0].dir();
        for line in [
            "create --name base busybox true".to_owned(),
            format!("export -o {}/base.tar base", dir.display()),
            format!("service create --name pet {ON_WORKER} --stop-signal KILL busybox sleep 1d"),
            format!(
                "service create -d --name cron {ON_WORKER} --mode replicated-job -l skep.schedule=@yearly busybox true"
            ),
        ] {
            skep(manager, &line).ok();
        }
        let soak = Self { cluster, rounds: 0 };
        let log = ["exec", &soak.pet(), "sh", "-c", "date > /proc/1/fd/1"];
        soak.cluster[1].skep(&log).ok();
        soak
    }

    /// Runs more rounds, and then prunes their images.
    pub fn repeat(&mut self, round: Round, count: usize) {
        for _ in 0..count {
            self.rounds += 1;
            round(self);
        }
        for number in 0..3 {
            skep(&self.cluster[number], "image prune -af").ok();
        }
    }

    /// Returns the bytes that a node's agent has allocated.
    ///
    /// # Panics
    /// If the binary is not the static one, which alone counts them.
    pub fn heap_bytes(&self, number: usize) -> usize {
        let page = self.cluster[number].run(&["curl", "-sS", &format!("http://{METRICS}/metrics")]);
        let value = page
            .ok()
            .lines()
            .find_map(|it| it.strip_prefix("skep_heap_bytes "));
        value
            .and_then(|it| it.parse().ok())
            .expect("the static binary counts its heap")
    }

    /// Deploys and removes a stack with a new name and a new image, while clients drop streams.
    ///
    /// # Panics
    /// If the stack's files cannot be written.
    pub fn deploy(&mut self) {
        let manager = &self.cluster[0];
        let name = format!("app{}", self.rounds);
        let dir = manager.dir();
        let tag = format!("app:{}", self.rounds % TAGS);
        fs::write(dir.join("version"), &name).expect("write the version");
        fs::write(dir.join("stack.yml"), STACK.replace("IMAGE", &tag)).expect("write the stack");
        let pack = "cp base.tar image.tar; tar -rf image.tar version";
        run(Command::new("sh").args(["-ec", pack]).current_dir(&dir)).ok();
        let dir = dir.display();
        skep(manager, &format!("import {dir}/image.tar {tag}")).ok();
        skep(manager, &format!("stack deploy -c {dir}/stack.yml {name}")).ok();
        until("the stack runs", || {
            let services = skep(manager, &format!("stack services {name}")).out;
            (services.contains("3/3") && services.contains("1/1 completed")).then_some(())
        });
        self.drop_streams_of(&format!("{name}_web"));
        skep(manager, &format!("stack rm --detach=false {name}")).ok();
    }

    pub fn scheduled_job(&mut self) {
        let newest = || skep(&self.cluster[1], "ps -lq --filter status=exited").out;
        let before = newest();
        skep(&self.cluster[0], "service update -d --force cron").ok();
        until("the job has run", || (newest() != before).then_some(()));
    }

    pub fn health_checks(&mut self) {
        let check = "--health-cmd date --health-interval 5ms";
        skep(
            &self.cluster[1],
            &format!("run --rm {check} busybox sleep 0.3"),
        )
        .ok();
    }

    /// Runs commands in the worker's task, through the manager.
    pub fn execs(&mut self) {
        let pet = self.pet();
        for _ in 0..REPEATS {
            skep(&self.cluster[0], &format!("exec {pet} date")).ok();
        }
    }

    /// Has Raft work without a write, as each heartbeat does.
    pub fn reads(&mut self) {
        for _ in 0..REPEATS {
            skep(&self.cluster[1], "service ls").ok();
        }
    }

    pub fn dropped_streams(&mut self) {
        self.drop_streams_of("pet");
    }

    pub fn reconnection(&mut self) {
        self.cluster[2].kill_agent();
        self.cluster[2].start_agent();
        let line = format!("logs {}", self.pet());
        until("it reaches both nodes", || {
            (skep(&self.cluster[2], &line).code == 0).then_some(())
        });
    }

    pub fn leave_and_join(&mut self) {
        skep(&self.cluster[2], "swarm leave").ok();
        skep(&self.cluster[0], "node rm --force n2").ok();
        self.cluster.join(2, "worker").ok();
        self.cluster
            .wait_for_node(0, 2, "ready", |node| node.status == "Ready");
    }

    fn pet(&self) -> String {
        skep(&self.cluster[1], "ps --format {{.Names}} --filter name=pet")
            .ok()
            .to_owned()
    }

    fn drop_streams_of(&self, service: &str) {
        let lines: [&[&str]; 3] = [&["stats"], &["events"], &["service", "logs", "-f", service]];
        let [_stats, _events, logs] =
            lines.map(|args| self.cluster[1].spawn_client(Client::Skep, args));
        until("the log arrives", || {
            logs.output().contains('|').then_some(())
        });
    }
}
