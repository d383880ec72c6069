//! Tests a rolling upgrade, a rolling downgrade and a root CA rotation. Services must keep
//! responding, and every node must accept commands in a mixed-version cluster.
//!
//! The other version is a separate build with the feature `next`. Between such nodes it uses a
//! newer wire version and sends a message that the current version cannot decode. It also gossips a
//! field that the current version does not know.

use skep_tests::{Cluster, NodeRow, assert_available_during, skep, skep_next, until};
use std::path::Path;
use std::time::Duration;

const NODES: usize = 4;
/// Longer than the 8 seconds for which a restarted agent may keep using its predecessor's
/// forwarding rules.
const STALE_RULES_WAIT: Duration = Duration::from_secs(10);
/// Logged by a `next` node when another `next` node sends it the new message.
const NEXT_MESSAGE_LOG: &str = "says: something of the next version";
/// Logged by a node that receives something that it cannot decode.
const DECODE_ERRORS: [&str; 3] = ["cannot be read", "refused a stream", "does not read"];

#[test]
fn services_stay_up_during_upgrade_downgrade_and_root_rotation() {
    let mut cluster = Cluster::start(3, 1);
    cluster.load("web1");
    let args = [
        "service", "create", "-d", "--name", "web", "--mode", "global",
    ];
    let port = ["--publish", "8000:8000", "web:1"];
    cluster[0].docker(&[&args[..], &port].concat()).ok();
    // This service has one task, so most nodes forward its traffic to another node.
    let args = ["service", "create", "-d", "--name", "one"];
    let port = ["--publish", "8001:8000", "web:1"];
    cluster[0].docker(&[&args[..], &port].concat()).ok();
    for number in 0..NODES {
        until("both answer everywhere", || {
            let mut ports = [8000, 8001].into_iter();
            ports
                .all(|port| cluster[number].http_get(port).code == 0)
                .then_some(())
        });
    }
    let before = containers(&cluster);
    let addresses = (0..NODES).map(|number| cluster[number].address());
    let urls: Vec<String> = addresses
        .flat_map(|at| [8000, 8001].map(|port| format!("http://{at}:{port}/")))
        .collect();
    let lan = cluster[0].lan().clone();
    assert_available_during(&lan, &urls, || {
        roll_out(&mut cluster, &skep_next(), "up");
        check_next_messages(&cluster);
        roll_out(&mut cluster, &skep(), "down");
        assert_no_decode_errors(&cluster);
        rotate_root(&cluster);
    });
    assert_eq!(before, containers(&cluster), "every task was waited for");
}

/// The node keeps forwarding to the task, even if its agent is killed before the service is written
/// to its disk.
#[test]
fn node_without_tasks_keeps_forwarding_while_its_agent_restarts() {
    let mut cluster = Cluster::start(3, 1);
    cluster.load("web1");
    let args = ["service", "create", "-d", "--name", "web", "--constraint"];
    let rest = ["node.hostname==n0", "--publish", "8000:8000", "web:1"];
    cluster[0].docker(&[&args[..], &rest].concat()).ok();
    let idle = [1, 3];
    for number in idle {
        until("it answers", || {
            (cluster[number].http_get(8000).code == 0).then_some(())
        });
    }
    let urls = idle.map(|number| format!("http://{}:8000/", cluster[number].address()));
    let lan = cluster[0].lan().clone();
    assert_available_during(&lan, &urls, || {
        for number in idle {
            cluster[number].kill_agent();
            cluster[number].start_agent();
        }
        std::thread::sleep(STALE_RULES_WAIT);
        for number in idle {
            cluster[number].stop_agent();
            cluster[number].start_agent();
        }
        std::thread::sleep(STALE_RULES_WAIT);
    });
}

/// An agent that stops gracefully announces that it will be back soon. A killed agent is marked
/// down at once.
#[test]
fn stopped_agent_keeps_its_tasks_but_a_crashed_one_does_not() {
    let mut cluster = Cluster::start(1, 2);
    cluster.load("busybox");
    cluster.create_sleepers(0, "s", 3);
    assert_eq!(cluster.wait_for_tasks(0, "s", 3, &[]), [0, 1, 2]);
    let container = cluster[1].docker(&["ps", "-q"]).ok().to_owned();
    cluster[1].stop_agent();
    cluster[2].kill_agent();
    cluster.wait_for_node(0, 2, "down", |node| node.status == "Down");
    cluster.wait_for_node(0, 1, "to be back soon", |node| node.status == "Unknown");
    let args = ["node", "inspect", "-f", "{{.Status.Message}}", "n1"];
    let message = cluster[0].docker(&args);
    assert!(message.ok().contains("back soon"), "{message}");
    cluster.wait_for_tasks(0, "s", 3, &[2]);
    assert!(cluster.task_nodes(0, "s").contains(&1), "it stays");
    for number in [1, 2] {
        cluster[number].start_agent();
        cluster.wait_for_node(0, number, "ready", |node| node.status == "Ready");
    }
    cluster.wait_no_duplicates(0, "s", 3);
    let now = cluster[1].docker(&["ps", "-q"]);
    assert!(now.ok().contains(&container), "the same container: {now}");
}

/// Returns the IDs of the running containers on each node.
fn containers(cluster: &Cluster) -> Vec<String> {
    let ps = ["ps", "-q", "--no-trunc"];
    let outputs = (0..NODES).map(|number| cluster[number].docker(&ps));
    outputs.map(|output| output.ok().to_owned()).collect()
}

/// Switches the nodes to `binary` one at a time, and checks each mixed-version state.
fn roll_out(cluster: &mut Cluster, binary: &Path, label: &str) {
    for number in 0..NODES {
        cluster[number].upgrade(binary);
        cluster.leader();
        let via = (number + 1) % NODES;
        cluster.wait_for_node(via, number, "back", |node| node.status == "Ready");
        cluster.write_label(via, "web", &format!("{label}-{via}"));
        cluster.write_label(number, "web", &format!("{label}-{number}"));
        let versions = ["node", "ls", "--format", "{{.EngineVersion}}"];
        until("they are seen to differ", || {
            let output = cluster[via].docker(&versions);
            let is_next = |line: &&str| line.ends_with("-next");
            let next = output.lines().into_iter().filter(is_next).count();
            let expected = match label {
                "up" => number + 1,
                _ => NODES - number - 1,
            };
            (next == expected).then_some(())
        });
    }
}

/// Checks that `next` nodes send each other the message that only they understand.
fn check_next_messages(cluster: &Cluster) {
    let version = cluster[3].docker(&["version", "--format", "{{.Server.Version}}"]);
    assert!(version.ok().ends_with("-next"), "{version}");
    for number in 0..NODES {
        until("it receives the message of the next version", || {
            cluster[number]
                .log()
                .contains(NEXT_MESSAGE_LOG)
                .then_some(())
        });
    }
}

/// A change that only a newer version can decode is rejected until all managers support it. A
/// manager that is downgraded afterwards must not diverge from the others. It stops participating
/// in Raft, reports why, and recovers when it is upgraded.
#[test]
fn manager_that_cannot_read_the_log_reports_it_and_waits_for_an_upgrade() {
    let mut cluster = Cluster::start(3, 0);
    cluster.load("busybox");
    cluster.create_sleepers(0, "s", 3);
    assert_eq!(cluster.wait_for_tasks(0, "s", 3, &[]), [0, 1, 2]);
    let old = (cluster.leader() + 1) % 3;
    for number in (0..3).filter(|number| *number != old) {
        cluster[number].upgrade(&skep_next());
        cluster.wait_for_node(old, number, "back", NodeRow::is_reachable);
    }
    if cluster.leader() == old {
        cluster[old].upgrade(&skep());
    }
    let leader = cluster.leader_except(&[old]);
    cluster.wait_for_node(leader, old, "back", NodeRow::is_reachable);
    // In a `next` build, this label produces a change that the current version cannot decode.
    let name = cluster[old].hostname().to_owned();
    let change = ["node", "update", "--label-add", "skep.next=3", &name];
    let first = format!("which some do not read: upgrade {name} first");
    cluster[leader].docker(&change).fails_with(&first);
    cluster[old].upgrade(&skep_next());
    until("the change is committed", || {
        (cluster[old].docker(&change).code == 0).then_some(())
    });

    if cluster.leader() == old {
        cluster[old].upgrade(&skep_next());
    }
    let leader = cluster.leader_except(&[old]);
    let container = cluster[old].docker(&["ps", "-q"]).ok().to_owned();
    cluster[old].upgrade(&skep());
    until("it says what to do", || {
        let error = cluster[old].info("{{.Swarm.Error}}");
        let is_reported = error.contains("upgrade this node");
        (is_reported && cluster[old].log().contains("upgrade this node")).then_some(())
    });
    cluster.wait_for_node(leader, old, "out of Raft", |node| {
        node.status == "Ready" && node.manager == "Unreachable"
    });
    let inspect = ["node", "inspect", "-f", "{{.Status.Message}}", &name];
    let message = cluster[leader].docker(&inspect);
    assert!(message.ok().contains("upgrade this node"), "{message}");
    // The other managers continue. The downgraded one keeps its tasks and forwards requests.
    cluster.write_label(leader, "s", "without");
    cluster.write_label(old, "s", "passed-on");
    assert_eq!(cluster[old].docker(&["ps", "-q"]).ok(), container);

    cluster[old].upgrade(&skep_next());
    cluster.wait_for_node(leader, old, "a Raft member", NodeRow::is_reachable);
    assert_eq!(cluster[old].info("{{.Swarm.Error}}"), "");
    cluster.write_label(old, "s", "again");
    assert_eq!(cluster[old].docker(&["ps", "-q"]).ok(), container);
}

fn assert_no_decode_errors(cluster: &Cluster) {
    for number in 0..NODES {
        let log = cluster[number].log();
        for error in DECODE_ERRORS {
            assert!(!log.contains(error), "n{number}: {error}\n{log}");
        }
    }
}

fn rotate_root(cluster: &Cluster) {
    let root = |number: usize| cluster[number].docker(&["swarm", "ca"]).ok().to_owned();
    let before = root(0);
    cluster[1]
        .docker(&["swarm", "ca", "--rotate", "--quiet"])
        .ok();
    let after = root(2);
    assert_ne!(before, after);
    assert_eq!(after.matches("BEGIN CERTIFICATE").count(), 1, "{after}");
    let format = ["node", "ls", "--format", "{{.TLSStatus}}"];
    until("every node has a certificate of it", || {
        let output = cluster[0].docker(&format);
        let lines = output.lines();
        (lines.len() == NODES && lines.iter().all(|line| *line == "Ready")).then_some(())
    });
}
