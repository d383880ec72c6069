//! Checks that `events --since` tells what happened, after restarts and without the leader.

use skep_tests::{Client, Cluster, Node, until};
use std::fs;

const PASSWORD: &str = "hunter2-hunter2";

fn skep(node: &Node, line: &str) -> String {
    let output = node.skep(&line.split(' ').collect::<Vec<_>>());
    output.ok().to_owned()
}

/// Counts the lines of `text` that have all the parts of `pattern`, which commas separate.
fn count(text: &str, pattern: &str) -> usize {
    let is_match = |line: &&str| pattern.split(", ").all(|part| line.contains(part));
    text.lines().filter(is_match).count()
}

/// Waits until docker's client shows an event for each pattern, and returns all events.
fn told(node: &Node, patterns: &[&str]) -> String {
    let mut last = None;
    until(&format!("the events have {patterns:?}"), || {
        let text = node
            .docker(&["events", "--since", "1h", "--until", "0s"])
            .out;
        let missing = patterns.iter().find(|it| count(&text, it) == 0);
        if std::mem::replace(&mut last, missing) != missing && missing.is_some() {
            eprintln!("{} lacks {missing:?}", node.hostname());
        }
        missing.is_none().then_some(text)
    })
}

fn assert_told_once(node: &Node, patterns: &[&str]) {
    let text = told(node, patterns);
    for pattern in patterns {
        assert_eq!(count(&text, pattern), 1, "{pattern}: {text}");
    }
}

#[test]
fn every_node_tells_one_history_also_without_the_leader_and_without_quorum() {
    let mut cluster = Cluster::start(3, 1);
    cluster.load("busybox");
    let live = cluster[3].spawn_client(Client::Docker, &["events"]);
    skep(
        &cluster[1],
        "service create -d --name once --restart-condition none --constraint node.role==worker busybox false",
    );
    let order = "service create, name=once, by=root on n1";
    let failure = "task fail, name=once, node=n3, non-zero exit (1)";
    assert_told_once(&cluster[3], &[order, failure]);
    let seen = live.output();
    assert_eq!(count(&seen, "by=") + count(&seen, "task fail"), 0, "{seen}");

    cluster[3].power_off();
    let down = "node update, name=n3, state.new=down";
    told(&cluster[2], &[down, "history incomplete n3, it is down"]);
    cluster[3].power_on();
    let night = [
        order,
        failure,
        down,
        "node update, name=n3, state.old=down",
        "agent boot n3, laststop=unclean",
    ];
    for node in 0..4 {
        assert_told_once(&cluster[node], &night);
    }

    let leader = cluster.leader();
    cluster[leader].power_off();
    let next = cluster.leader_except(&[leader]);
    let gap = format!("history incomplete n{leader}");
    let last = 3 - leader - next;
    let elected = format!("name=n{next}, leader.new=true");
    // The write shows that this manager knows the new leader.
    skep(&cluster[last], "service rm once");
    cluster[next].power_off();
    cluster[last].stop_agent();
    cluster[last].start_agent();
    told(
        &cluster[last],
        &[&elected, &gap, "agent start, laststop=clean"],
    );
    assert_told_once(&cluster[last], &night);
}

#[test]
fn the_history_folds_failures_names_automatic_rollbacks_and_hides_values() {
    let mut cluster = Cluster::start(1, 0);
    cluster.load("busybox");
    let node = &mut cluster[0];
    let file = node.dir().join("shop.yml");
    for program in ["sleep", &format!("'server {PASSWORD}'")] {
        let deploy = "{update_config: {monitor: 1s}, restart_policy: {condition: none}}";
        let web = format!("image: busybox, command: [{program}, 1d], stop_signal: KILL");
        let web = format!("{web}, environment: [A={PASSWORD}], deploy: {deploy}");
        fs::write(&file, format!("services: {{web: {{{web}}}}}")).unwrap();
        let flags = "--detach=true --rollback-on-failure";
        skep(
            node,
            &format!("stack deploy {flags} -c {} shop", file.display()),
        );
        told(node, &["stack deployed shop, revision=1"]);
    }
    skep(
        node,
        "service create -d --name loop --restart-delay 0s --restart-max-attempts 2 busybox false",
    );
    let night = [
        "stack deploy shop, revision=2, by=root on n0",
        "stack failed shop, revision=2, error=, server",
        "stack rollback shop, revision=1, by=automatic rollback",
        "task fail, name=loop, repeats=2",
    ];
    told(node, &night);
    node.stop_agent();
    node.start_agent();
    assert_told_once(node, &night);
    let stored = fs::read_to_string(node.data_dir().join("history")).unwrap();
    assert_eq!(count(&stored, r#""task", "loop""#), 2, "{stored}");
    assert!(!stored.contains(PASSWORD), "{stored}");
}

#[test]
fn a_node_that_cannot_store_its_history_works_and_stores_it_later() {
    let mut cluster = Cluster::start_on_disks(1, 64);
    let node = &mut cluster[0];
    node.stop_agent();
    // An empty file has no block with room left.
    fs::write(node.data_dir().join("history"), "").unwrap();
    node.fill_disk();
    node.start_agent();
    until("the write fails", || {
        node.log().contains("history stays in memory").then_some(())
    });
    assert_told_once(node, &["agent start"]);
    node.free_disk();
    node.stop_agent();
    node.pull_plug();
    node.power_on();
    assert_told_once(node, &["agent start", "agent boot, laststop=clean"]);
}

#[test]
fn a_scheduled_job_keeps_the_logs_of_its_last_runs() {
    let cluster = Cluster::start(1, 0);
    cluster.load("busybox");
    let node = &cluster[0];
    skep(node, "swarm update --task-history-limit 3");
    skep(
        node,
        "service create -d --name job --mode replicated-job -l skep.schedule=@yearly --restart-condition none busybox cat /lost",
    );
    let mut seen = std::collections::BTreeSet::new();
    for run in 1..=4 {
        skep(node, "service update -d --force job");
        until("the run has failed beside the earlier ones", || {
            let tasks = skep(node, "service ps --format {{.ID}},{{.Error}} job");
            seen.extend(
                tasks
                    .lines()
                    .filter(|it| it.contains("exit"))
                    .map(str::to_owned),
            );
            (seen.len() == run && tasks.lines().count() == run.min(3)).then_some(())
        });
    }
    let logs = node.skep(&["service", "logs", "job"]);
    assert_eq!(count(&logs.err, "/lost"), 3, "{logs}");
}
