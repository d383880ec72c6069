//! Checks that a waiting task or client says why, and stops waiting when nothing more can happen.

use skep_tests::{Client, Cluster, CmdOutput, Node, until};

/// Runs skep's client with the words of `line`.
#[track_caller]
pub(crate) fn skep(node: &Node, line: &str) -> CmdOutput {
    node.skep(&line.split_whitespace().collect::<Vec<_>>())
}

/// Runs `secret create` or `config create` with this content.
#[track_caller]
pub(crate) fn create_file(node: &Node, line: &str, content: &str) {
    let args: Vec<&str> = line.split_whitespace().chain(["-"]).collect();
    node.client_with_input(Client::Skep, &args, content.as_bytes())
        .ok();
}

fn wait_for_reason(node: &Node, service: &str, reason: &str) {
    until(&format!("{service} {reason}"), || {
        let tasks = node.skep(&["service", "ps", "--no-trunc", service]);
        tasks.out.contains(reason).then_some(())
    });
}

#[test]
fn the_client_returns_when_nothing_more_can_happen() {
    let cluster = Cluster::start(1, 0);
    cluster.load("busybox");
    let never = "--restart-condition none";
    let exit = "task: non-zero exit (1)";
    let twice = "--restart-max-attempts 1 --restart-delay 100ms";
    let good = "-d --stop-signal KILL --restart-delay 100ms";
    for (command, error) in [
        (
            format!("create --name job --mode replicated-job --replicas 2 {never} busybox false"),
            exit,
        ),
        (
            format!("create --mode global-job {twice} busybox false"),
            exit,
        ),
        (
            format!("create --mode global {never} busybox /none"),
            "/none",
        ),
        (format!("create --name tired {twice} busybox false"), exit),
        ("scale tired=2".into(), exit),
        ("update --env-add A=1 tired".into(), exit),
        ("rollback tired".into(), exit),
        (
            "create --name next -l skep.depends-on=job:completed busybox true".into(),
            exit,
        ),
        (
            "create -l skep.depends-on=next busybox true".into(),
            "of service job failed",
        ),
        (
            format!("create {never} --update-monitor 1s busybox true"),
            "",
        ),
        (
            format!(
                "create {good} --name back --update-failure-action rollback --update-monitor 2s --rollback-monitor 1s busybox sleep 1d"
            ),
            "",
        ),
        ("update --args false back".into(), "rolled back"),
        ("update back".into(), ""),
    ] {
        let output = skep(&cluster[0], &format!("service {command}"));
        output.exits(i32::from(!error.is_empty()));
        assert!(output.err.contains(error), "{output}");
    }
}

#[test]
fn a_wait_shows_its_reason() {
    let cluster = Cluster::start(1, 0);
    cluster.load("busybox");
    let node = &cluster[0];
    let unhealthy = "waits for its health check, which exits with 1";
    let cases = [
        (
            "--name sick --health-cmd false --health-interval 1h --health-retries 1 busybox sleep 1d",
            unhealthy,
        ),
        (
            "--replicas 21 --constraint node.role==worker busybox true",
            "no suitable node",
        ),
        (
            "--mode global --constraint node.role==worker busybox true",
            "no node",
        ),
        ("--restart-delay 1h busybox false", "non-zero exit (1)"),
    ];
    let clients = cases.map(|(flags, reason)| {
        let args = ["service", "create"].into_iter().chain(flags.split(' '));
        (
            node.spawn_client(Client::Skep, &args.collect::<Vec<_>>()),
            reason,
        )
    });
    for (mut client, reason) in clients {
        until(reason, || client.output().contains(reason).then_some(()));
        assert!(!client.has_exited(), "{}", client.output());
    }
    wait_for_reason(node, "sick", unhealthy);
    let tasks = skep(node, "service ps -q sick");
    assert_eq!(tasks.lines().len(), 1, "early probes do not count");

    // A registry that accepts the connection and never answers.
    let task = skep(
        node,
        "run -d --network host busybox nc -ll -p 5000 -e sleep 1d",
    );
    until("the registry listens", || {
        let ports = node.skep(&["exec", task.ok(), "netstat", "-ltn"]);
        ports.out.contains(":5000").then_some(())
    });
    skep(
        node,
        "service create -d --name slow --no-resolve-image 127.0.0.1:5000/app",
    )
    .ok();
    wait_for_reason(node, "slow", "waits for image 127.0.0.1:5000/app");
}

#[test]
fn a_task_whose_secret_no_longer_exists_is_rejected() {
    let mut cluster = Cluster::start(1, 1);
    cluster.load("busybox");
    create_file(&cluster[0], "secret create pass", "opensesame");
    let create = "service create -d --name app --mode global --secret pass busybox sleep 1d";
    skep(&cluster[0], create).ok();
    cluster.wait_for_tasks(0, "app", 2, &[]);
    // A paused node keeps its task through the update.
    let pause = format!("node update --availability pause {}", cluster.id_of(1));
    for command in [
        &pause,
        "service update -d --secret-rm pass app",
        "secret rm pass",
    ] {
        skep(&cluster[0], command).ok();
    }
    // Without a leader, the task is not replaced while its node boots.
    cluster[0].kill_agent();
    cluster[1].reboot();
    cluster[0].start_agent();
    wait_for_reason(&cluster[0], "app", "secret pass: it no longer exists");
}

#[test]
fn starting_tasks_reach_themselves_and_each_other() {
    let cluster = Cluster::start(1, 1);
    cluster.load("busybox");
    skep(&cluster[0], "network create -d overlay net").ok();
    let pair = "--replicas 2 --replicas-max-per-node 1 --hostname db{{.Task.Slot}}";
    let cases = [
        ("vip", "", "vip", 1),
        ("rr", "--endpoint-mode dnsrr", "rr rr-alias", 1),
        ("pair", pair, "db1 db2", 2),
    ];
    for (name, flags, hosts, _) in cases {
        let check = format!("for it in {hosts}; do wget -qO- http://$it/hostname || exit 1; done");
        let line = format!(
            "-d --name {name} --network name=net,alias={name}-alias --health-interval 1h \
             --health-timeout 2s {flags} busybox httpd -f -h /etc"
        );
        let args = ["service", "create", "--health-cmd", &check].into_iter();
        let args: Vec<&str> = args.chain(line.split_whitespace()).collect();
        cluster[0].skep(&args).ok();
    }
    for (name, _, _, count) in cases {
        cluster.wait_for_tasks(0, name, count, &[]);
        let errors = cluster[0].skep(&["service", "ps", "--format", "{{.Error}}", name]);
        assert_eq!(errors.ok().trim(), "", "the reason ends with the wait");
    }
}
