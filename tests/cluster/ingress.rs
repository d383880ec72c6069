//! Tests published ports: every node accepts connections, and the container sees the client's
//! address.

use skep_tests::{Cluster, Ran, run_for, until, within};
use std::path::PathBuf;
use std::process::Command;
use std::thread::JoinHandle;
use std::time::Duration;

/// Source address of clients outside the swarm.
const OUTSIDE: &str = "10.77.0.1";
/// Timeout for detecting a lost node, rescheduling its task and updating all nodes, on a machine
/// shared by many tests.
const HEALING: Duration = Duration::from_secs(60);

/// Maximum lifetime of a long-lived connection.
const LONG: Duration = Duration::from_secs(180);

/// Returns a bash command that sends one line and reads the reply. The 2-second timeout covers a
/// lost datagram.
fn question(protocol: &str, host: &str, port: u16) -> String {
    // The shell's `read` would consume a datagram's first byte and discard the rest.
    let lines = "echo ask >&3; timeout 2 dd bs=512 count=1 <&3 2>/dev/null";
    format!("exec 3<>/dev/{protocol}/{host}/{port} && {lines}")
}

fn ask(protocol: &str, host: &str, port: u16, from: impl Fn(&[&str]) -> Ran) -> Option<String> {
    let asked = question(protocol, host, port);
    let ran = from(&["timeout", "4", "bash", "-c", &asked]);
    let told = ran.out.trim();
    (ran.code == 0 && !told.is_empty()).then(|| told.to_owned())
}

/// Connects from outside through one node and returns the client address that the task saw.
pub(crate) fn seen(cluster: &Cluster, through: usize, protocol: &str, port: u16) -> Option<String> {
    let host = cluster[through].address().to_string();
    let told = ask(protocol, &host, port, |words| {
        cluster[through].lan().run(words)
    })?;
    told.split(' ').next().map(str::to_owned)
}

/// Checks that the task sees the real client address over TCP and UDP through each of `nodes`.
pub(crate) fn is_seen_through(cluster: &Cluster, nodes: &[usize], port: u16) {
    for node in nodes {
        for protocol in ["tcp", "udp"] {
            let what = format!("n{node} leads {protocol} to a task");
            let from = within(HEALING, &what, || seen(cluster, *node, protocol, port));
            assert_eq!(from, OUTSIDE, "{protocol} through n{node}");
        }
    }
}

/// A connection that keeps sending requests until a stop file appears.
struct Long {
    stop: PathBuf,
    thread: JoinHandle<Ran>,
}

impl Long {
    fn through(cluster: &Cluster, node: usize, port: u16) -> Self {
        let name = format!("skep-long-{}-{node}", std::process::id());
        let stop = std::env::temp_dir().join(name);
        drop(std::fs::remove_file(&stop));
        let (host, until) = (cluster[node].address(), stop.display());
        let asked = format!(
            "exec 3<>/dev/tcp/{host}/{port} || exit 7; while [ ! -e {until} ]; do \
             echo ask >&3; read -r -t 20 told <&3 || exit 8; echo \"$told\"; sleep 0.1; done"
        );
        let outside = cluster[node].lan().netns_path();
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", outside.display()));
        command.args(["bash", "-c", &asked]);
        let thread = std::thread::spawn(move || run_for(LONG, &mut command));
        Self { stop, thread }
    }

    /// Closes the connection and checks that the backend and the client address never changed.
    fn ends_well(self) {
        std::fs::write(&self.stop, "").expect("a file can be made");
        let ran = self.thread.join().expect("the client runs");
        drop(std::fs::remove_file(&self.stop));
        let told = ran.ok();
        let lines: std::collections::BTreeSet<&str> = told.lines().collect();
        assert_eq!(lines.len(), 1, "one flow, one answer: {told}");
        assert!(told.starts_with(OUTSIDE), "{told}");
    }
}

fn update(cluster: &Cluster, words: &[&str]) {
    let all = [&["service", "update", "-d"], words, &["web"]].concat();
    cluster[0].docker(&all).ok();
}

#[test]
fn every_node_serves_the_port_and_preserves_the_client_address() {
    let mut cluster = Cluster::of(1, 2);
    cluster.load("peer");
    cluster.load("busybox");
    let service = "service create -d --name web -p 8000:8000 -p 8000:8000/udp \
                   --constraint node.role==worker --restart-delay 0s peer:1";
    let words: Vec<&str> = service.split_whitespace().collect();
    cluster[0].docker(&words).ok();
    let home = cluster.settled(0, "web", 1, &[])[0];
    is_seen_through(&cluster, &[0, 1, 2], 8000);
    published_where_it_runs(&cluster);
    asked_on_every_node(&cluster);
    published_elsewhere(&cluster, home);
    its_node_is_lost(&mut cluster, home);
}

/// Checks that a host-mode port works on the task's node and also preserves the client address.
fn published_where_it_runs(cluster: &Cluster) {
    let create = "service create -d --name own --publish mode=host,published=8002,target=8000 \
                  --publish mode=host,published=8002,target=8000,protocol=udp peer:1";
    let words: Vec<&str> = create.split_whitespace().collect();
    cluster[0].docker(&words).ok();
    let home = cluster.settled(0, "own", 1, &[]);
    is_seen_through(cluster, &home, 8002);
    cluster[0].docker(&["service", "rm", "own"]).ok();
}

/// The task has no network with external access, but its port is still published.
#[test]
fn a_service_on_internal_networks_alone_is_published() {
    let cluster = Cluster::of(1, 1);
    cluster.load("peer");
    for line in [
        "network create -d overlay --internal inner",
        "service create -d --name web --network inner -p 8000:8000 -p 8000:8000/udp \
         --constraint node.role==worker peer:1",
    ] {
        let words: Vec<&str> = line.split_whitespace().collect();
        cluster[0].docker(&words).ok();
    }
    cluster.settled(0, "web", 1, &[]);
    is_seen_through(&cluster, &[0, 1], 8000);
}

/// Checks access from each node itself, by its address and by 127.0.0.1, and from a container on
/// it.
fn asked_on_every_node(cluster: &Cluster) {
    for number in 0..3 {
        let board = &cluster[number];
        let own = board.address().to_string();
        for host in ["127.0.0.1", &own] {
            for protocol in ["tcp", "udp"] {
                let what = format!("n{number} reaches itself by {protocol} at {host}");
                until(&what, || {
                    ask(protocol, host, 8000, |words| board.run(words))
                });
            }
        }
        let asked = format!("echo ask | nc -w 3 {own} 8000");
        let run = ["run", "--rm", "busybox", "sh", "-c", &asked];
        until(&format!("a container of n{number} reaches it"), || {
            let ran = board.docker(&run);
            (ran.code == 0 && !ran.out.trim().is_empty()).then_some(())
        });
    }
}

/// Checks that connections survive while other ports are added and removed, through nodes with and
/// without the task.
fn published_elsewhere(cluster: &Cluster, home: usize) {
    let long = [0, home].map(|node| Long::through(cluster, node, 8000));
    update(
        cluster,
        &[
            "--publish-add",
            "8001:8001",
            "--publish-add",
            "8001:8001/udp",
        ],
    );
    is_seen_through(cluster, &[0, 1, 2], 8001);
    update(
        cluster,
        &["--publish-rm", "8001", "--publish-rm", "8001/udp"],
    );
    until("the port is closed again", || {
        let open = (0..3).any(|node| seen(cluster, node, "tcp", 8001).is_some());
        (!open).then_some(())
    });
    assert_eq!(cluster.homes_from(0, "web"), [home]);
    long.into_iter().for_each(Long::ends_well);
}

/// Powers off the task's node. The rescheduled task must be reachable through the remaining nodes,
/// and through that node once it returns.
fn its_node_is_lost(cluster: &mut Cluster, home: usize) {
    cluster[home].power_off();
    let other = 3 - home;
    assert_eq!(cluster.settled(0, "web", 1, &[home]), [other]);
    is_seen_through(cluster, &[0, other], 8000);
    cluster[home].power_on();
    cluster.sees(0, home, "ready", |node| node.status == "Ready");
    is_seen_through(cluster, &[0, 1, 2], 8000);
}
