//! Checks that event and log streams survive leader changes, and that requests to an unreachable
//! node fail with its ID instead of hanging.

use skep_tests::{Background, Client, Cluster, until, within};
use std::collections::BTreeMap;
use std::time::Duration;

/// Prints numbered lines forever.
const COUNTER: &str = "n=0; while :; do n=$((n+1)); echo tick-$HOSTNAME-$n; sleep 0.2; done";
/// Timeout for detecting a dead connection to a restarted node and reconnecting.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(40);

#[test]
fn event_and_log_streams_survive_a_leader_change() {
    let mut cluster = Cluster::start(3, 1);
    cluster.load("busybox");
    let args = ["service", "create", "-d", "--name", "tick", "--mode"];
    let rest = ["global", "--stop-signal", "KILL", "busybox", "sh", "-c"];
    let create = [&args[..], &rest, &[COUNTER]].concat();
    cluster[3].docker(&create).ok();
    cluster.wait_for_tasks(3, "tick", 4, &[]);
    let leader = cluster.leader();
    let other = (leader + 1) % 3;
    let format = "{{.Scope}} {{.Action}} {{.Actor.Attributes.name}}";
    let events = ["events", "--filter", "type=service", "--format", format];
    let logs = ["service", "logs", "-f", "--raw", "tick"];
    let watch = |args: &[&str]| [3, other].map(|on| cluster[on].spawn_client(Client::Docker, args));
    let events = watch(&events);
    let logs = watch(&logs);
    wait_for_subscriptions(&cluster, &events);
    assert_event_delivered(&cluster, &events, "before");
    for log in &logs {
        until("every task has logged", || {
            (last_ticks(log).len() == 4).then_some(())
        });
    }

    cluster[leader].kill_agent();
    cluster.leader_except(&[leader]);
    assert_event_delivered(&cluster, &events, "between");
    for log in &logs {
        wait_for_progress(log, 3);
    }
    cluster[leader].start_agent();
    for log in &logs {
        wait_for_progress(log, 4);
    }
    assert_event_delivered(&cluster, &events, "after");
    drop((events, logs));
    errors_name_the_down_node(&mut cluster);
}

/// Creates services until every watcher has received an event. A watcher never sees events from
/// before it subscribed.
fn wait_for_subscriptions(cluster: &Cluster, events: &[Background]) {
    let mut probes = 0;
    until("all watchers are subscribed", || {
        probes += 1;
        let name = format!("probe-{probes}");
        let args = [
            "service",
            "create",
            "-d",
            "--name",
            &name,
            "--replicas",
            "0",
        ];
        cluster[3].docker(&[&args[..], &["busybox"]].concat()).ok();
        std::thread::sleep(Duration::from_millis(500));
        let has_event = |watcher: &Background| watcher.output().contains("swarm create probe");
        events.iter().all(has_event).then_some(())
    });
}

/// Creates a service and checks that every watcher receives its event exactly once.
fn assert_event_delivered(cluster: &Cluster, events: &[Background], name: &str) {
    let create = |name: &str| {
        let args = ["service", "create", "-d", "--name", name, "--replicas", "0"];
        cluster[3].docker(&[&args[..], &["busybox"]].concat())
    };
    until("it is created", || {
        let output = create(name);
        let exists = output.code == 0 || output.err.contains("name conflicts");
        exists.then_some(())
    });
    let line = format!("swarm create {name}");
    for watcher in events {
        until(&format!("the event comes: {line}"), || {
            watcher.output().contains(&line).then_some(())
        });
        assert_eq!(watcher.output().matches(&line).count(), 1, "once");
    }
}

/// Returns the last number that each task logged. Panics on a gap or a duplicate.
fn last_ticks(log: &Background) -> BTreeMap<String, u64> {
    let output = log.output();
    let mut last = BTreeMap::new();
    // The last line may be incomplete.
    let complete = output
        .rsplit_once('\n')
        .map_or("", |(complete, _)| complete);
    for line in complete.lines().filter(|line| line.contains("tick-")) {
        let (host, number) = line.rsplit_once('-').expect("a host");
        let number: u64 = number.parse().expect("a number");
        let before = last.insert(host.to_owned(), number);
        assert_eq!(before.unwrap_or(0) + 1, number, "of {host}:\n{output}");
    }
    last
}

/// Waits until `count` tasks have logged new lines.
fn wait_for_progress(log: &Background, count: usize) {
    let before = last_ticks(log);
    within(
        RECONNECT_TIMEOUT,
        &format!("{count} tasks log more than {before:?}"),
        || {
            let more = |(host, last): &(&String, &u64)| before.get(*host) < Some(last);
            (last_ticks(log).iter().filter(more).count() >= count).then_some(())
        },
    );
}

/// Checks that requests for a task on a dead node fail and name that node, regardless of
/// which node receives them.
fn errors_name_the_down_node(cluster: &mut Cluster) {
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
        let via = &cluster[from];
        std::thread::scope(|scope| {
            for args in commands {
                scope.spawn(|| via.docker(args).fails_with(&id));
            }
        });
        let logs = via.docker(&["service", "logs", "--raw", "tick"]);
        let missing = format!("node {id} is not available");
        assert!(logs.err.contains(&missing), "{logs}");
        assert!(logs.out.contains("tick-"), "the available logs are shown");
        cluster.wait_for_node(0, 3, "down", |node| node.status == "Down");
    }
}
