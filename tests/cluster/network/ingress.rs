//! Tests published ports: every node accepts connections, and the container sees the client's
//! address.

use skep_tests::{Cluster, CmdOutput, run_with_timeout, until, within};
use std::path::PathBuf;
use std::process::Command;
use std::thread::JoinHandle;
use std::time::Duration;

/// Source address of clients outside the swarm.
const CLIENT_ADDRESS: &str = "10.77.0.1";
/// Timeout for detecting a lost node, rescheduling its task and updating all nodes, on a machine
/// shared by many tests.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum lifetime of a long-lived connection.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(180);

/// Returns a bash command that sends one line and reads the reply. The 2-second timeout covers a
/// lost datagram.
fn probe_command(protocol: &str, host: &str, port: u16) -> String {
    // The shell's `read` would consume a datagram's first byte and discard the rest.
    let lines = "echo ask >&3; timeout 2 dd bs=512 count=1 <&3 2>/dev/null";
    format!("exec 3<>/dev/{protocol}/{host}/{port} && {lines}")
}

pub(super) fn probe(
    protocol: &str,
    host: &str,
    port: u16,
    from: impl Fn(&[&str]) -> CmdOutput,
) -> Option<String> {
    let script = probe_command(protocol, host, port);
    let output = from(&["timeout", "4", "bash", "-c", &script]);
    let reply = output.out.trim();
    (output.code == 0 && !reply.is_empty()).then(|| reply.to_owned())
}

/// Connects from outside through one node and returns the client address that the task saw.
pub(crate) fn observed_client(
    cluster: &Cluster,
    via: usize,
    protocol: &str,
    port: u16,
) -> Option<String> {
    let host = cluster[via].address().to_string();
    let reply = probe(protocol, &host, port, |args| cluster[via].lan().run(args))?;
    reply.split(' ').next().map(str::to_owned)
}

/// Checks that the task sees the real client address over TCP and UDP through each of `nodes`.
pub(crate) fn assert_client_ip_preserved(cluster: &Cluster, nodes: &[usize], port: u16) {
    for node in nodes {
        for protocol in ["tcp", "udp"] {
            let what = format!("n{node} forwards {protocol} to a task");
            let from = within(RECOVERY_TIMEOUT, &what, || {
                observed_client(cluster, *node, protocol, port)
            });
            assert_eq!(from, CLIENT_ADDRESS, "{protocol} through n{node}");
        }
    }
}

/// A connection that keeps sending requests until a stop file appears.
struct LongConnection {
    stop: PathBuf,
    thread: JoinHandle<CmdOutput>,
}

impl LongConnection {
    fn open(cluster: &Cluster, node: usize, port: u16) -> Self {
        let name = format!("skep-long-{}-{node}", std::process::id());
        let stop = std::env::temp_dir().join(name);
        drop(std::fs::remove_file(&stop));
        let host = cluster[node].address();
        let until = stop.display();
        let script = format!(
            "exec 3<>/dev/tcp/{host}/{port} || exit 7; while [ ! -e {until} ]; do \
             echo ask >&3; read -r -t 20 told <&3 || exit 8; echo \"$told\"; sleep 0.1; done"
        );
        let outside = cluster[node].lan().netns_path();
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", outside.display()));
        command.args(["bash", "-c", &script]);
        let thread =
            std::thread::spawn(move || run_with_timeout(CONNECTION_LIFETIME, &mut command));
        Self { stop, thread }
    }

    /// Closes the connection and checks that the backend and the client address never changed.
    fn close_and_check(self) {
        std::fs::write(&self.stop, "").expect("a file can be made");
        let output = self.thread.join().expect("the client runs");
        drop(std::fs::remove_file(&self.stop));
        let reply = output.ok();
        let lines: std::collections::BTreeSet<&str> = reply.lines().collect();
        assert_eq!(lines.len(), 1, "one flow, one answer: {reply}");
        assert!(reply.starts_with(CLIENT_ADDRESS), "{reply}");
    }
}

fn update(cluster: &Cluster, args: &[&str]) {
    let all = [&["service", "update", "-d"], args, &["web"]].concat();
    cluster[0].docker(&all).ok();
}

#[test]
fn every_node_serves_the_port_and_preserves_the_client_address() {
    let mut cluster = Cluster::start(1, 2);
    cluster.load("peer");
    cluster.load("busybox");
    let service = "service create -d --name web -p 8000:8000 -p 8000:8000/udp \
                   --constraint node.role==worker --restart-delay 0s peer:1";
    let args: Vec<&str> = service.split_whitespace().collect();
    cluster[0].docker(&args).ok();
    let task_node = cluster.wait_for_tasks(0, "web", 1, &[])[0];
    assert_client_ip_preserved(&cluster, &[0, 1, 2], 8000);
    check_host_mode_port(&cluster);
    check_local_access(&cluster);
    check_port_changes(&cluster, task_node);
    check_node_loss(&mut cluster, task_node);
}

/// Checks that a host-mode port works on the task's node and also preserves the client address.
fn check_host_mode_port(cluster: &Cluster) {
    let create = "service create -d --name own --publish mode=host,published=8002,target=8000 \
                  --publish mode=host,published=8002,target=8000,protocol=udp peer:1";
    let args: Vec<&str> = create.split_whitespace().collect();
    cluster[0].docker(&args).ok();
    let task_node = cluster.wait_for_tasks(0, "own", 1, &[]);
    assert_client_ip_preserved(cluster, &task_node, 8002);
    cluster[0].docker(&["service", "rm", "own"]).ok();
}

/// The task has no network with external access, but its port is still published.
#[test]
fn a_service_on_internal_networks_alone_is_published() {
    let cluster = Cluster::start(1, 1);
    cluster.load("peer");
    for line in [
        "network create -d overlay --internal inner",
        "service create -d --name web --network inner -p 8000:8000 -p 8000:8000/udp \
         --constraint node.role==worker peer:1",
    ] {
        let args: Vec<&str> = line.split_whitespace().collect();
        cluster[0].docker(&args).ok();
    }
    cluster.wait_for_tasks(0, "web", 1, &[]);
    assert_client_ip_preserved(&cluster, &[0, 1], 8000);
}

/// Checks access from each node itself, by its address and by 127.0.0.1, and from a container on
/// it.
fn check_local_access(cluster: &Cluster) {
    for number in 0..3 {
        let node = &cluster[number];
        let own = node.address().to_string();
        for host in ["127.0.0.1", &own] {
            for protocol in ["tcp", "udp"] {
                let what = format!("n{number} reaches itself by {protocol} at {host}");
                until(&what, || probe(protocol, host, 8000, |args| node.run(args)));
            }
        }
        let script = format!("echo ask | nc -w 3 {own} 8000");
        let run = ["run", "--rm", "busybox", "sh", "-c", &script];
        until(&format!("a container of n{number} reaches it"), || {
            let output = node.docker(&run);
            (output.code == 0 && !output.out.trim().is_empty()).then_some(())
        });
    }
}

/// Checks that connections survive while other ports are added and removed, through nodes with and
/// without the task.
fn check_port_changes(cluster: &Cluster, task_node: usize) {
    let connections = [0, task_node].map(|node| LongConnection::open(cluster, node, 8000));
    update(
        cluster,
        &[
            "--publish-add",
            "8001:8001",
            "--publish-add",
            "8001:8001/udp",
        ],
    );
    assert_client_ip_preserved(cluster, &[0, 1, 2], 8001);
    update(
        cluster,
        &["--publish-rm", "8001", "--publish-rm", "8001/udp"],
    );
    until("the port is closed again", || {
        let open = (0..3).any(|node| observed_client(cluster, node, "tcp", 8001).is_some());
        (!open).then_some(())
    });
    assert_eq!(cluster.task_nodes(0, "web"), [task_node]);
    connections
        .into_iter()
        .for_each(LongConnection::close_and_check);
}

/// Powers off the task's node. The rescheduled task must be reachable through the remaining nodes,
/// and through that node once it returns.
fn check_node_loss(cluster: &mut Cluster, task_node: usize) {
    cluster[task_node].power_off();
    let other = 3 - task_node;
    assert_eq!(cluster.wait_for_tasks(0, "web", 1, &[task_node]), [other]);
    assert_client_ip_preserved(cluster, &[0, other], 8000);
    cluster[task_node].power_on();
    cluster.wait_for_node(0, task_node, "ready", |node| node.status == "Ready");
    assert_client_ip_preserved(cluster, &[0, 1, 2], 8000);
}
