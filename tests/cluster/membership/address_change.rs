//! Checks that a node is identified by its key, so that it survives address changes and
//! certificates that expired while it was offline.

use crate::network::overlay_quic::{create_network, create_web_service};
use skep_tests::{Cluster, NodeRow, until, within};
use std::net::Ipv4Addr;
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Timeout for finding a moved node. A node checks its addresses every 5 s, and searches its
/// network after two failed dials.
const REDISCOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const DAY: u64 = 24 * 3600;

#[test]
fn nodes_keep_their_identity_when_addresses_change() {
    let mut cluster = Cluster::start(3, 1);
    cluster.load("busybox");
    cluster.create_sleepers(0, "s", 4);
    cluster.wait_for_tasks(0, "s", 4, &[]);
    let args = ["service", "create", "-d", "--name", "g", "--mode", "global"];
    let rest = ["busybox", "sleep", "1d"];
    cluster[0].docker(&[&args[..], &rest].concat()).ok();
    cluster.load("web1");
    create_network(&cluster, &["open"]);
    create_web_service(&cluster, "open");
    let ids: Vec<String> = (0..4).map(|number| cluster.id_of(number)).collect();

    // Simulate a new DHCP lease, first for a worker and then for the leader.
    let leader = cluster.leader();
    for number in [3, leader] {
        let task = until("a task is there", || task_on(&cluster, number, "g"));
        let address = Ipv4Addr::new(10, 77, 0, 100 + octet(number));
        cluster[number].set_address(address);
        wait_for_address(&cluster, number);
        let via = (number + 1) % 3;
        // The task must survive however long the node was unreachable on a busy machine.
        within(REDISCOVERY_TIMEOUT, "the same task is reached", || {
            let hostname = cluster[via].docker(&["exec", &task, "hostname"]);
            (hostname.out.trim() == task).then_some(())
        });
    }
    cluster.write_label(3, "s", "lease");

    // Move all nodes to another subnet, so that every known address is stale.
    cluster[0].lan().add_subnet(Ipv4Addr::new(10, 78, 0, 1));
    for number in 0..4 {
        let address = Ipv4Addr::new(10, 78, 0, 2 + octet(number));
        cluster[number].set_address(address);
    }
    for number in 0..4 {
        wait_for_address(&cluster, number);
    }
    for (from, to) in [(0, 1), (1, 2), (2, 3), (3, 0), (0, 2), (1, 3)] {
        within(
            REDISCOVERY_TIMEOUT,
            &format!("n{from}'s task reaches n{to}'s"),
            || request_by_name(&cluster, from, to),
        );
    }
    cluster.write_label(3, "s", "carried");
    for (number, id) in ids.iter().enumerate() {
        assert_eq!(cluster.id_of(number), *id);
        cluster.wait_for_node(3, number, "ready", |node| node.status == "Ready");
    }
    cluster.wait_no_duplicates(3, "s", 4);
}

/// Returns the ID of a container of `service` on node `number`.
fn task_on(cluster: &Cluster, number: usize, service: &str) -> Option<String> {
    let label = format!("label=com.docker.swarm.service.name={service}");
    let tasks = cluster[number].docker(&["ps", "-q", "--filter", &label]);
    tasks.out.lines().next().map(str::to_owned)
}

/// Sends a request from the task on node `from` to the task on node `to`, resolved by name.
fn request_by_name(cluster: &Cluster, from: usize, to: usize) -> Option<()> {
    let [client, server] = [from, to].map(|number| task_on(cluster, number, "web-open"));
    let client = client?;
    let server = server?;
    let address = format!("$(getent hosts {server} | cut -d' ' -f1)");
    let script = format!("printf 'GET / HTTP/1.0\\r\\n\\r\\n' | nc -w 5 {address} 8000");
    let output = cluster[from].docker(&["exec", &client, "sh", "-c", &script]);
    output.out.trim().ends_with("web 1").then_some(())
}

fn octet(number: usize) -> u8 {
    u8::try_from(number).expect("a small number")
}

/// Waits until the swarm reports the node's current address.
pub(crate) fn wait_for_address(cluster: &Cluster, number: usize) {
    let name = cluster[number].hostname();
    let address = cluster[number].address().to_string();
    let format = ["node", "inspect", name, "--format", "{{.Status.Addr}}"];
    let via = (number + 1) % cluster.running().count();
    within(
        REDISCOVERY_TIMEOUT,
        &format!("{name} is found at {address}"),
        || {
            let output = cluster[via].docker(&format);
            (output.code == 0 && output.out.trim() == address).then_some(())
        },
    );
}

#[test]
fn expired_certificates_are_renewed() {
    let mut cluster = Cluster::start(2, 1);
    cluster.load("busybox");
    cluster.create_sleepers(0, "s", 3);
    cluster.wait_for_tasks(0, "s", 3, &[]);
    let now = unix_now();

    // The worker stays offline while the managers renew their certificates in time.
    for number in 0..3 {
        cluster[number].stop_agent();
    }
    for number in [0, 1] {
        cluster[number].set_certificate_time(now + 70 * DAY);
        cluster[number].start_agent();
    }
    for number in [0, 1] {
        wait_for_renewals(&cluster, number, 1);
    }
    cluster[2].set_certificate_time(now + 100 * DAY);
    cluster[2].start_agent();
    wait_for_renewals(&cluster, 2, 1);
    cluster.wait_for_node(0, 2, "ready", |node| node.status == "Ready");
    cluster.write_label(2, "s", "drawer");

    // All nodes stay offline until every certificate has expired.
    for number in 0..3 {
        cluster[number].stop_agent();
        cluster[number].set_certificate_time(now + 400 * DAY);
    }
    for number in 0..3 {
        cluster[number].start_agent();
    }
    for number in 0..3 {
        wait_for_renewals(&cluster, number, 2);
    }
    cluster.wait_for_node(2, 0, "a Raft member", NodeRow::is_reachable);
    cluster.wait_for_node(2, 1, "a Raft member", NodeRow::is_reachable);
    cluster.write_label(2, "s", "all");
    cluster.wait_for_tasks(2, "s", 3, &[]);
    cluster.wait_no_duplicates(2, "s", 3);
}

/// The node has the wrong time, an expired certificate and a stale manager address.
#[test]
fn node_without_a_clock_rejoins_on_a_new_subnet_after_its_certificate_expired() {
    let mut cluster = Cluster::start(1, 2);
    let now = unix_now();
    (0..3).for_each(|number| cluster[number].power_off());
    cluster[0].lan().add_subnet(Ipv4Addr::new(10, 78, 0, 1));
    for number in 0..3 {
        cluster[number].set_address(Ipv4Addr::new(10, 78, 0, 2 + octet(number)));
    }
    // Only the first worker has a clock by which its certificate is still valid.
    for number in [0, 2] {
        cluster[number].set_certificate_time(now + 100 * DAY);
    }
    (0..3).for_each(|number| cluster[number].power_on());
    for number in [1, 2] {
        within(REDISCOVERY_TIMEOUT, "the worker is back", || {
            let log = cluster[number].log();
            log.contains("has another certificate").then_some(())
        });
        wait_for_address(&cluster, number);
        cluster.wait_for_node(0, number, "ready", |node| node.status == "Ready");
    }
}

/// Returns the current Unix time in seconds.
fn unix_now() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.expect("a clock that was set").as_secs()
}

/// Waits until the agent has logged at least `times` certificate renewals.
fn wait_for_renewals(cluster: &Cluster, number: usize, times: usize) {
    let name = cluster[number].hostname();
    until(&format!("{name} has another certificate"), || {
        let log = cluster[number].log();
        (log.matches("this node has another certificate").count() >= times).then_some(())
    });
}

/// Longer than the window in which two connections count as simultaneous.
const CONNECT_GAP: Duration = Duration::from_secs(5);

/// Two nodes have the same key. The first keeps working and the second is rejected. Both the swarm
/// and the second node report the reason.
#[test]
fn node_with_a_cloned_key_is_reported_and_rejected() {
    let mut cluster = Cluster::unjoined(3);
    cluster.init();
    cluster.join(1, "worker").ok();
    cluster.wait_for_node(0, 1, "ready", |node| node.status == "Ready");
    cluster.load("busybox");
    cluster.create_sleepers(0, "s", 2);
    assert_eq!(cluster.wait_for_tasks(0, "s", 2, &[]), [0, 1]);
    let id = cluster.id_of(1);
    cluster[2].stop_agent();
    let dirs = [cluster[1].data_dir(), cluster[2].data_dir()];
    let [from, to] = dirs.map(|dir| dir.join("node"));
    let mut copy = Command::new("cp");
    let copied = copy.arg("-aT").args([from, to]).status();
    assert!(copied.expect("cp runs").success());
    // The swarm cannot tell which node was first if both connect at the same time.
    std::thread::sleep(CONNECT_GAP);
    cluster[2].start_agent();
    let inspect = ["node", "inspect", &id, "--format", "{{.Status.Message}}"];
    within(REDISCOVERY_TIMEOUT, "the swarm names it", || {
        let output = cluster[0].docker(&inspect);
        let is_named = output.out.starts_with("two hosts have its key, at ");
        let address = cluster[2].address().to_string();
        (is_named && output.out.contains(&address)).then_some(())
    });
    // Docker's columns have no field for this, so skep's client prints a warning.
    until("`node ls` prints a warning", || {
        let listed = cluster[0].skep(&["node", "ls"]);
        let warning = "WARNING: node n1: two hosts have its key, at ";
        listed.err.contains(warning).then_some(())
    });
    until("the manager's log names it", || {
        let log = cluster[0].log();
        log.contains("with the same key, as from a cloned disk")
            .then_some(())
    });
    let refused = "already, with the same key";
    until("the clone logs the reason", || {
        cluster[2].log().contains(refused).then_some(())
    });
    assert_eq!(cluster.id_of(1), id);
    // The clone started the tasks recorded on its disk. It must stop them, because the original
    // node runs them.
    let message = "possibly from a cloned disk, and stops its tasks";
    within(REDISCOVERY_TIMEOUT, "the clone stops its tasks", || {
        cluster[2].log().contains(message).then_some(())
    });
    within(REDISCOVERY_TIMEOUT, "the clone runs nothing", || {
        cluster[2]
            .docker(&["ps", "-q"])
            .out
            .trim()
            .is_empty()
            .then_some(())
    });
    cluster.wait_no_duplicates(0, "s", 2);
}
