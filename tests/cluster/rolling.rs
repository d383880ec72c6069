//! Tests a rolling upgrade, a rolling downgrade and a root CA rotation. Services must keep
//! responding, and every node must accept commands in a mixed-version cluster.
//!
//! The other version is a separate build with the feature `next`. Between such nodes it uses a
//! newer wire version and sends a message that the current version cannot decode. It also gossips a
//! field that the current version does not know.

use skep_tests::{Cluster, Lan, Node, skep, skep_next, until};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

const NODES: usize = 4;
/// Longer than the 8 seconds for which a restarted agent may keep using its predecessor's
/// forwarding rules.
const SETTLED: Duration = Duration::from_secs(10);
/// Logged by a `next` node when another `next` node sends it the new message.
const NEXT_SAID: &str = "says: something of the next version";
/// Logged by a node that receives something that it cannot decode.
const NOT_UNDERSTOOD: [&str; 3] = ["cannot be read", "refused a stream", "does not read"];

#[test]
fn services_stay_up_during_upgrade_downgrade_and_root_rotation() {
    let mut cluster = Cluster::of(3, 1);
    cluster.load("web1");
    let words = [
        "service", "create", "-d", "--name", "web", "--mode", "global",
    ];
    let port = ["--publish", "8000:8000", "web:1"];
    cluster[0].docker(&[&words[..], &port].concat()).ok();
    // This service has one task, so most nodes forward its traffic to another node.
    let words = ["service", "create", "-d", "--name", "one"];
    let port = ["--publish", "8001:8000", "web:1"];
    cluster[0].docker(&[&words[..], &port].concat()).ok();
    for number in 0..NODES {
        until("both answer everywhere", || {
            let mut ports = [8000, 8001].into_iter();
            ports
                .all(|port| cluster[number].visit(port).code == 0)
                .then_some(())
        });
    }
    let before = containers(&cluster);
    let addresses = (0..NODES).map(|number| cluster[number].address());
    let urls: Vec<String> = addresses
        .flat_map(|at| [8000, 8001].map(|port| format!("http://{at}:{port}/")))
        .collect();
    let lan = cluster[0].lan().clone();
    all_answer(&lan, &urls, || {
        roll(&mut cluster, &skep_next(), "up");
        next_versions_speak_as_such(&cluster);
        roll(&mut cluster, &skep(), "down");
        nobody_was_confused(&cluster);
        rotate_root(&cluster);
    });
    assert_eq!(before, containers(&cluster), "every task was waited for");
}

/// The node keeps forwarding to the task, even if its agent is killed before the service is written
/// to its disk.
#[test]
fn node_without_tasks_keeps_forwarding_while_its_agent_restarts() {
    let mut cluster = Cluster::of(3, 1);
    cluster.load("web1");
    let words = ["service", "create", "-d", "--name", "web", "--constraint"];
    let there = ["node.hostname==n0", "--publish", "8000:8000", "web:1"];
    cluster[0].docker(&[&words[..], &there].concat()).ok();
    let idle = [1, 3];
    for number in idle {
        until("it answers", || {
            (cluster[number].visit(8000).code == 0).then_some(())
        });
    }
    let urls = idle.map(|number| format!("http://{}:8000/", cluster[number].address()));
    let lan = cluster[0].lan().clone();
    all_answer(&lan, &urls, || {
        for number in idle {
            cluster[number].kill_agent();
            cluster[number].start_agent();
        }
        std::thread::sleep(SETTLED);
        for number in idle {
            cluster[number].stop_agent();
            cluster[number].start_agent();
        }
        std::thread::sleep(SETTLED);
    });
}

/// Requests all `urls` in a loop while `act` runs, and asserts that no request fails.
pub(crate) fn all_answer(lan: &Lan, urls: &[String], act: impl FnOnce()) {
    let (is_over, asked, failed) = (
        AtomicBool::new(false),
        AtomicUsize::new(0),
        AtomicUsize::new(0),
    );
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                for url in urls {
                    asked.fetch_add(1, Ordering::Relaxed);
                    let ran = lan.get(url);
                    if ran.code != 0 {
                        eprintln!("{ran}");
                        failed.fetch_add(1, Ordering::Relaxed);
                    }
                }
            }
        });
        // Stop the request thread even if `act` panics.
        let _over = Over(&is_over);
        act();
    });
    let (asked, failed) = (asked.into_inner(), failed.into_inner());
    eprintln!("{asked} requests, {failed} of them failed");
    assert!(
        asked > 20 && failed == 0,
        "{failed} of {asked} requests failed"
    );
}

/// An agent that stops gracefully announces that it will be back soon. A killed agent is marked
/// down at once.
#[test]
fn stopped_agent_keeps_its_tasks_but_a_crashed_one_does_not() {
    let mut cluster = Cluster::of(1, 2);
    cluster.load("busybox");
    cluster.sleepers(0, "s", 3);
    assert_eq!(cluster.settled(0, "s", 3, &[]), [0, 1, 2]);
    let container = cluster[1].docker(&["ps", "-q"]).ok().to_owned();
    cluster[1].stop_agent();
    cluster[2].kill_agent();
    cluster.sees(0, 2, "down", |node| node.status == "Down");
    cluster.sees(0, 1, "to be back soon", |node| node.status == "Unknown");
    let words = ["node", "inspect", "-f", "{{.Status.Message}}", "n1"];
    let message = cluster[0].docker(&words);
    assert!(message.ok().contains("back soon"), "{message}");
    cluster.settled(0, "s", 3, &[2]);
    assert!(cluster.homes_from(0, "s").contains(&1), "it stays");
    for number in [1, 2] {
        cluster[number].start_agent();
        cluster.sees(0, number, "ready", |node| node.status == "Ready");
    }
    cluster.no_doubles(0, "s", 3);
    let now = cluster[1].docker(&["ps", "-q"]);
    assert!(now.ok().contains(&container), "the same container: {now}");
}

/// Returns the IDs of the running containers on each node.
fn containers(cluster: &Cluster) -> Vec<String> {
    let ps = ["ps", "-q", "--no-trunc"];
    let boards = (0..NODES).map(|number| cluster[number].docker(&ps));
    boards.map(|ran| ran.ok().to_owned()).collect()
}

struct Over<'a>(&'a AtomicBool);

impl Drop for Over<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Switches the nodes to `binary` one at a time, and checks each mixed-version state.
fn roll(cluster: &mut Cluster, binary: &Path, label: &str) {
    for number in 0..NODES {
        cluster[number].upgrade(binary);
        cluster.leader();
        let ask = (number + 1) % NODES;
        cluster.sees(ask, number, "back", |node| node.status == "Ready");
        cluster.writes(ask, "web", &format!("{label}-{ask}"));
        cluster.writes(number, "web", &format!("{label}-{number}"));
        let versions = ["node", "ls", "--format", "{{.EngineVersion}}"];
        until("they are seen to differ", || {
            let told = cluster[ask].docker(&versions);
            let is_next = |line: &&str| line.ends_with("-next");
            let next = told.lines().into_iter().filter(is_next).count();
            let wanted = match label {
                "up" => number + 1,
                _ => NODES - number - 1,
            };
            (next == wanted).then_some(())
        });
    }
}

/// Checks that `next` nodes send each other the message that only they understand.
fn next_versions_speak_as_such(cluster: &Cluster) {
    let version = cluster[3].docker(&["version", "--format", "{{.Server.Version}}"]);
    assert!(version.ok().ends_with("-next"), "{version}");
    for number in 0..NODES {
        until("it hears what only its like says", || {
            cluster[number].log().contains(NEXT_SAID).then_some(())
        });
    }
}

/// A change that only a newer version can decode is rejected until all managers support it. A
/// manager that is downgraded afterwards must not diverge from the others. It stops participating
/// in Raft, reports why, and recovers when it is upgraded.
#[test]
fn manager_that_cannot_read_the_log_reports_it_and_waits_for_an_upgrade() {
    let mut cluster = Cluster::of(3, 0);
    cluster.load("busybox");
    cluster.sleepers(0, "s", 3);
    assert_eq!(cluster.settled(0, "s", 3, &[]), [0, 1, 2]);
    let old = (cluster.leader() + 1) % 3;
    for number in (0..3).filter(|number| *number != old) {
        cluster[number].upgrade(&skep_next());
        cluster.sees(old, number, "back", Node::is_reachable);
    }
    if cluster.leader() == old {
        cluster[old].upgrade(&skep());
    }
    let leader = cluster.leader_but(&[old]);
    cluster.sees(leader, old, "back", Node::is_reachable);
    // In a `next` build, this label produces a change that the current version cannot decode.
    let name = cluster[old].hostname().to_owned();
    let change = ["node", "update", "--label-add", "skep.next=3", &name];
    let first = format!("which some do not read: upgrade {name} first");
    cluster[leader].docker(&change).refuses(&first);
    cluster[old].upgrade(&skep_next());
    until("it is agreed upon", || {
        (cluster[old].docker(&change).code == 0).then_some(())
    });

    if cluster.leader() == old {
        cluster[old].upgrade(&skep_next());
    }
    let leader = cluster.leader_but(&[old]);
    let container = cluster[old].docker(&["ps", "-q"]).ok().to_owned();
    cluster[old].upgrade(&skep());
    until("it says what to do", || {
        let error = cluster[old].info("{{.Swarm.Error}}");
        let says_so = error.contains("upgrade this node");
        (says_so && cluster[old].log().contains("upgrade this node")).then_some(())
    });
    cluster.sees(leader, old, "not take part", |node| {
        node.status == "Ready" && node.manager == "Unreachable"
    });
    let inspect = ["node", "inspect", "-f", "{{.Status.Message}}", &name];
    let message = cluster[leader].docker(&inspect);
    assert!(message.ok().contains("upgrade this node"), "{message}");
    // The other managers continue. The downgraded one keeps its tasks and forwards requests.
    cluster.writes(leader, "s", "without");
    cluster.writes(old, "s", "passed-on");
    assert_eq!(cluster[old].docker(&["ps", "-q"]).ok(), container);

    cluster[old].upgrade(&skep_next());
    cluster.sees(leader, old, "take part", Node::is_reachable);
    assert_eq!(cluster[old].info("{{.Swarm.Error}}"), "");
    cluster.writes(old, "s", "again");
    assert_eq!(cluster[old].docker(&["ps", "-q"]).ok(), container);
}

fn nobody_was_confused(cluster: &Cluster) {
    for number in 0..NODES {
        let log = cluster[number].log();
        for words in NOT_UNDERSTOOD {
            assert!(!log.contains(words), "n{number}: {words}\n{log}");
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
        let told = cluster[0].docker(&format);
        let lines = told.lines();
        (lines.len() == NODES && lines.iter().all(|line| *line == "Ready")).then_some(())
    });
}
