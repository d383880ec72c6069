//! `alert ls`, `doctor` and `/metrics` show the same conditions on every manager.

use super::*;
use skep_tests::{Cluster, Lan, run, run_with_input, until};
use std::fs;
use std::process::Command;
use std::sync::Arc;

const METRICS: [&str; 2] = ["--metrics-addr", "127.0.0.1:9323"];

/// Returns the node's metrics, which `promtool` must accept.
fn metrics(node: &Node) -> String {
    let page = node
        .run(&["curl", "-fsS", "http://127.0.0.1:9323/metrics"])
        .ok()
        .to_owned()
        + "\n";
    run_with_input(
        Command::new("promtool").args(["check", "metrics"]),
        page.as_bytes(),
    )
    .ok();
    page
}

/// Each service's name, the rest of its command line, and its condition.
const SERVICES: [(&str, &str, &str); 12] = [
    ("fine", "--replicas 3 busybox sleep 1d", ""),
    ("none", "--replicas 0 busybox false", ""),
    ("once", "--restart-condition none busybox true", ""),
    ("polls", "--restart-delay 10s busybox true", ""),
    ("done", "--mode replicated-job busybox true", ""),
    ("loop", "--restart-delay 0s busybox false", "CrashLoop"),
    ("exits", "--restart-delay 0s busybox true", "CrashLoop"),
    (
        "spent",
        "--restart-delay 0s --restart-max-attempts 1 busybox false",
        "ReplicasMissing",
    ),
    (
        "global",
        "--mode global --restart-condition none busybox false",
        "ReplicasMissing",
    ),
    (
        "nowhere",
        "--constraint node.hostname==x busybox true",
        "ReplicasMissing",
    ),
    (
        "unknown",
        "--restart-condition none -e A=hunter2 busybox /nosuch hunter2",
        "ReplicasMissing",
    ),
    (
        "job",
        "--mode replicated-job --restart-condition none busybox false",
        "JobFailed",
    ),
];

#[test]
fn every_manager_names_each_broken_service_and_no_other() {
    let mut cluster = Cluster::unjoined(3);
    cluster.on_all(|node| {
        node.stop_agent();
        node.set_flags(&METRICS);
        node.start_agent();
    });
    cluster.init();
    cluster.join(1, "manager").ok();
    cluster.join(2, "worker").ok();
    cluster.load("busybox");
    let mut expected = Vec::new();
    for (name, line, kind) in SERVICES {
        skep(
            &cluster[0],
            &format!("service create -d --stop-signal KILL --name {name} {line}"),
        )
        .ok();
        expected.extend((!kind.is_empty()).then(|| format!("{kind} {name}")));
    }
    cluster.wait_for_tasks(0, "fine", 3, &[]);
    for node in [&cluster[0], &cluster[1]] {
        wait_for_list(
            node,
            &expected.iter().map(String::as_str).collect::<Vec<_>>(),
        );
        until("doctor and the metrics have the same list", || {
            let doctor = skep(node, "doctor");
            let page = metrics(node);
            assert!(!doctor.exits(1).out.contains("hunter2"), "{doctor}");
            let agrees = SERVICES.iter().all(|(name, _, kind)| {
                let in_page = page.contains(&format!("type=\"service\",object=\"{name}\""));
                [in_page, doctor.out.contains(&format!("service ps {name}`"))]
                    == [!kind.is_empty(); 2]
            });
            let counts = [
                "replicas_running{service=\"fine\"} 3",
                "task_failures_total{service=\"spent\"} 2",
            ];
            (agrees && counts.iter().all(|it| page.contains(it))).then_some(())
        });
    }
    skep(&cluster[0], "swarm update --worker-access none").ok();
    until(
        "a restricted worker is fine, and names the managers",
        || {
            let doctor = skep(&cluster[2], "doctor");
            (doctor.code == 0
                && doctor
                    .out
                    .contains(&format!("{} at", cluster[1].hostname())))
            .then_some(())
        },
    );
    cluster[0].power_off();
    wait_for_list(&cluster[1], &["NoQuorum swarm"]);
    until("it names the board that is down", || {
        let effect = format!("It affects node {}", cluster[0].hostname());
        skep(&cluster[1], "status")
            .out
            .contains(&effect)
            .then_some(())
    });
    assert!(skep(&cluster[1], "alert ls").err.contains("not judged"));
    assert!(!metrics(&cluster[1]).contains("replicas_running"));
    until("the history has the outage", || {
        let events = skep(&cluster[1], "events --since 1h --until 0s");
        events.out.contains("condition=NodeDown").then_some(())
    });
}

#[test]
fn a_failed_update_is_a_condition_until_the_user_has_acted() {
    let cluster = Cluster::start(1, 0);
    cluster.load("busybox");
    let node = &cluster[0];
    for action in ["pause", "rollback"] {
        cluster.create_sleepers(0, action, 1);
        cluster.wait_for_tasks(0, action, 1, &[]);
        skep(
            node,
            &format!(
                "service update -d --update-order start-first --update-failure-action {action} \
                 --user nobody-has-it {action}"
            ),
        )
        .ok();
    }
    let file = node.dir().join("stack.yml");
    for user in ["root", "nobody-has-it"] {
        fs::write(
            &file,
            format!("services: {{web: {{image: busybox, command: sleep 1d, user: {user}}}}}"),
        )
        .unwrap();
        skep(
            node,
            &format!(
                "stack deploy --detach=false --rollback-on-failure -c {} shop",
                file.display()
            ),
        );
    }
    wait_for_list(
        node,
        &[
            "UpdateFailed pause",
            "UpdateFailed rollback",
            "UpdateFailed shop",
        ],
    );
    for remedy in [
        "service rollback -d pause",
        "service update -d --force rollback",
        "stack rollback shop 1",
    ] {
        skep(node, remedy).ok();
    }
    wait_for_list(node, &[]);
}

#[test]
fn a_boards_disk_heat_and_past_undervoltage_are_conditions() {
    let mut node = Node::prepare(&Arc::new(Lan::new()), "pi");
    let class = node.dir().join("class");
    let write = |file: &str, text: &str| {
        fs::create_dir_all(class.join(file).parent().unwrap()).unwrap();
        fs::write(class.join(file), text).unwrap();
    };
    write("hwmon/hwmon1/name", "rpi_volt\n");
    write("hwmon/hwmon1/in0_lcrit_alarm", "1\n");
    write("thermal/thermal_zone0/temp", "83000\n");
    fs::create_dir(class.join("net")).unwrap();
    node.set_private_mounts(&format!(
        "mount --bind /sys/class/net {0}/net && mount --rbind {0} /sys/class",
        class.display()
    ));
    node.set_flags(&METRICS);
    node.use_disk(64);
    node.boot();
    until("the dip is counted", || {
        metrics(&node)
            .contains("undervoltage_episodes_total 1")
            .then_some(())
    });
    write("hwmon/hwmon1/in0_lcrit_alarm", "0\n");
    skep(&node, "swarm init").ok();
    node.fill_disk();
    wait_for_list(&node, &["DiskFull pi", "Overheating pi", "Undervoltage pi"]);
    assert!(metrics(&node).contains("skep_node_temperature_celsius 83"));
    write("thermal/thermal_zone0/temp", "50000\n");
    node.free_disk();
    wait_for_list(&node, &["Undervoltage pi"]);
}

#[test]
fn a_workers_own_warning_is_a_condition_of_the_swarm() {
    let cluster = Cluster::start(1, 1);
    let worker = &cluster[1];
    let wall = "add table inet wall; \
                add chain inet wall out { type filter hook forward priority 0; policy drop; }";
    worker.run(&["nft", wall]).ok();
    // This spares the minute until the agent looks by itself.
    assert!(worker.info("{{.Warnings}}").contains("WARNING: the policy"));
    wait_for_list(&cluster[0], &["NetworkFault n1"]);
    assert!(skep(&cluster[0], "status").ok().contains("n1 has a fault"));
    worker.run(&["nft", "delete table inet wall"]).ok();
    wait_for_list(&cluster[0], &[]);
}

#[test]
fn promtool_accepts_the_examples_and_their_rules_fire() {
    let promtool = |args: [&str; 3]| {
        run(Command::new("promtool")
            .current_dir(env!("CARGO_MANIFEST_DIR"))
            .args(args))
    };
    promtool([
        "check",
        "config",
        "../docs/examples/prometheus/prometheus.yml",
    ])
    .ok();
    promtool(["test", "rules", "cluster/health/rules-test.yml"]).ok();
}

#[test]
fn a_scheduled_job_that_is_changed_stays_failed_until_a_run_succeeds() {
    let cluster = Cluster::unjoined(1);
    cluster.init();
    cluster.load("busybox");
    let node = &cluster[0];
    let job = "--mode replicated-job -l skep.schedule=@yearly --restart-condition none";
    skep(
        node,
        &format!("service create -d --name job {job} busybox grep -q FIXED /proc/self/environ"),
    )
    .ok();
    skep(node, "service update -d --force job").ok();
    wait_for_list(node, &["JobFailed job"]);

    skep(node, "service update -d --env-add FIXED=1 job").ok();
    // A condition outlasts its cause by half a minute.
    std::thread::sleep(Duration::from_secs(40));
    assert!(listed(node).contains("JobFailed job"));
    skep(node, "service scale job=0").ok();
    skep(node, "service update --force job").fails_with("does not run");
    skep(node, "service scale job=1").ok();
    skep(node, "service update --force job").ok();
    wait_for_list(node, &[]);

    skep(
        node,
        &format!("service create -d --name slow {job} --stop-signal KILL busybox sleep 1d"),
    )
    .ok();
    std::thread::scope(|scope| {
        let run = scope.spawn(|| skep(node, "service update --force slow"));
        until("the job runs", || {
            skep(node, "service ps --format {{.CurrentState}} slow")
                .out
                .contains("Running")
                .then_some(())
        });
        skep(node, "service update -d --env-add OTHER=1 slow").ok();
        run.join()
            .unwrap()
            .fails_with("was changed before this run had finished");
    });
}
