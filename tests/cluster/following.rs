//! Checks that event and log streams survive leader changes, and that requests to an unreachable
//! node fail with its ID instead of hanging.

use skep_tests::{Beside, Client, Cluster, until};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Prints numbered lines forever.
const COUNTER: &str = "n=0; while :; do n=$((n+1)); echo tick-$HOSTNAME-$n; sleep 0.2; done";
/// Time limit for reporting an unreachable node. A node is considered unreachable after 8 s, and a
/// log request times out after 5 s.
const NO_HANG: Duration = Duration::from_secs(20);
/// Timeout for detecting a dead connection to a restarted node and reconnecting.
const GOING_ON: Duration = Duration::from_secs(40);

#[test]
fn event_and_log_streams_survive_a_leader_change() {
    let mut cluster = Cluster::of(3, 1);
    cluster.load("busybox");
    let words = ["service", "create", "-d", "--name", "tick", "--mode"];
    let rest = ["global", "--stop-signal", "KILL", "busybox", "sh", "-c"];
    let create = [&words[..], &rest, &[COUNTER]].concat();
    cluster[3].docker(&create).ok();
    cluster.settled(3, "tick", 4, &[]);
    let leader = cluster.leader();
    let other = (leader + 1) % 3;
    let format = "{{.Scope}} {{.Action}} {{.Actor.Attributes.name}}";
    let events = ["events", "--filter", "type=service", "--format", format];
    let logs = ["service", "logs", "-f", "--raw", "tick"];
    let watch = |words: &[&str]| [3, other].map(|on| cluster[on].beside(Client::Docker, words));
    let (events, logs) = (watch(&events), watch(&logs));
    they_listen(&cluster, &events);
    event_comes(&cluster, &events, "before");
    for log in &logs {
        until("every task is heard", || {
            (heard(log).len() == 4).then_some(())
        });
    }

    cluster[leader].kill_agent();
    cluster.leader_but(&[leader]);
    event_comes(&cluster, &events, "between");
    for log in &logs {
        goes_on(log, 3);
    }
    cluster[leader].start_agent();
    for log in &logs {
        goes_on(log, 4);
    }
    event_comes(&cluster, &events, "after");
    drop((events, logs));
    a_node_that_is_down_is_named(&mut cluster);
}

/// Creates services until every watcher has received an event. A watcher never sees events from
/// before it subscribed.
fn they_listen(cluster: &Cluster, events: &[Beside]) {
    let mut probes = 0;
    until("everybody listens", || {
        probes += 1;
        let name = format!("probe-{probes}");
        let words = [
            "service",
            "create",
            "-d",
            "--name",
            &name,
            "--replicas",
            "0",
        ];
        cluster[3].docker(&[&words[..], &["busybox"]].concat()).ok();
        std::thread::sleep(Duration::from_millis(500));
        let is_heard = |watcher: &Beside| watcher.said().contains("swarm create probe");
        events.iter().all(is_heard).then_some(())
    });
}

/// Creates a service and checks that every watcher receives its event exactly once.
fn event_comes(cluster: &Cluster, events: &[Beside], name: &str) {
    let create = |name: &str| {
        let words = ["service", "create", "-d", "--name", name, "--replicas", "0"];
        cluster[3].docker(&[&words[..], &["busybox"]].concat())
    };
    until("it is created", || {
        let ran = create(name);
        let is_there = ran.code == 0 || ran.err.contains("name conflicts");
        is_there.then_some(())
    });
    let line = format!("swarm create {name}");
    for watcher in events {
        until(&format!("the event comes: {line}"), || {
            watcher.said().contains(&line).then_some(())
        });
        assert_eq!(watcher.said().matches(&line).count(), 1, "once");
    }
}

/// Returns the last number that each task logged. Panics on a gap or a duplicate.
fn heard(log: &Beside) -> BTreeMap<String, u64> {
    let said = log.said();
    let mut last = BTreeMap::new();
    // The last line may be incomplete.
    let whole = said.rsplit_once('\n').map_or("", |(whole, _)| whole);
    for line in whole.lines().filter(|line| line.contains("tick-")) {
        let (host, number) = line.rsplit_once('-').expect("a host");
        let number: u64 = number.parse().expect("a number");
        let before = last.insert(host.to_owned(), number);
        assert_eq!(before.unwrap_or(0) + 1, number, "of {host}:\n{said}");
    }
    last
}

/// Waits until `count` tasks have logged new lines.
fn goes_on(log: &Beside, count: usize) {
    let before = heard(log);
    let start = Instant::now();
    loop {
        let now = heard(log);
        let more = |(host, last): &(&String, &u64)| before.get(*host) < Some(last);
        if now.iter().filter(more).count() >= count {
            return;
        }
        assert!(
            start.elapsed() < GOING_ON,
            "not {count} go on: {before:?}, {now:?}"
        );
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Checks that requests for a task on a dead node fail promptly and name that node, regardless of
/// which node receives them.
fn a_node_that_is_down_is_named(cluster: &mut Cluster) {
    let id = cluster.id_of(3);
    let filter = ["service", "ps", "tick", "--filter", "node=n3"];
    let format = ["--format", "{{.Name}}.{{.ID}}", "--no-trunc"];
    let task = cluster[0].docker(&[&filter[..], &format].concat());
    let task = task.ok().to_owned();
    cluster[3].power_off();
    let file = format!("{task}:/etc/hostname");
    let commands: [&[&str]; 5] = [
        &["exec", &task, "true"],
        &["logs", &task],
        &["top", &task],
        &["cp", &file, "-"],
        &["kill", &task],
    ];
    // Once before the failure is detected, and once after.
    for from in [0, 1] {
        let board = &cluster[from];
        std::thread::scope(|scope| {
            for words in commands {
                scope.spawn(|| {
                    let ran = board.docker(words);
                    assert!(ran.took < NO_HANG, "{ran}");
                    ran.refuses(&id);
                });
            }
        });
        let logs = board.docker(&["service", "logs", "--raw", "tick"]);
        assert!(logs.took < NO_HANG, "{logs}");
        let missing = format!("node {id} is not available");
        assert!(logs.err.contains(&missing), "{logs}");
        assert!(logs.out.contains("tick-"), "what there is, is shown");
        cluster.sees(0, 3, "down", |node| node.status == "Down");
    }
}
