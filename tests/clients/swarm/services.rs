//! Tests service specs and the effects of updating them.

use crate::both_clients::Session;
use skep_tests::{Client, Cluster, CmdOutput, Node, until};

/// Runs a scenario with both clients on a single-node swarm that has the busybox image.
pub(crate) fn with_both_clients(scenario: impl Fn(&Session)) {
    let node = Node::start("one");
    node.load("busybox");
    node.docker(&["swarm", "init"]).ok();
    Session::with_both_clients(&node, |session| {
        scenario(session);
        node.docker(&["service", "rm", "x"]).ok();
        until("its containers are gone", || {
            node.docker(&["ps", "-aq"]).ok().is_empty().then_some(())
        });
    });
}

impl Session<'_> {
    /// Creates the service `x`.
    #[track_caller]
    pub(crate) fn create_service(&self, flags: &[&str], command: &[&str]) {
        let head = ["service", "create", "-d", "-q", "--name", "x"];
        let id = self.run(&[&head[..], flags, &["busybox"], command].concat());
        assert_eq!(id.ok().len(), 25, "{id}");
    }

    /// Updates the service `x`, waits for its new task and returns the container ID.
    fn update_service(&self, flags: &[&str]) -> String {
        let before = self.wait_for_container();
        let args = [&["service", "update", "-d"], flags, &["x"]].concat();
        assert_eq!(self.run(&args).ok(), "x");
        until(&format!("{flags:?} has made another task"), || {
            let now = self.run(&["ps", "-q", "--no-trunc"]);
            let lines = now.lines();
            (lines.len() == 1 && lines[0] != before).then(|| lines[0].to_owned())
        })
    }

    /// Waits until exactly one container is running and returns its ID.
    pub(crate) fn wait_for_container(&self) -> String {
        until("one container runs", || {
            let ids = self.run(&["ps", "-q", "--no-trunc"]);
            let lines = ids.lines();
            (lines.len() == 1).then(|| lines[0].to_owned())
        })
    }

    pub(crate) fn exec_sh(&self, line: &str) -> CmdOutput {
        self.run(&["exec", &self.wait_for_container(), "sh", "-c", line])
    }

    /// Returns the state and error of each task of `x`, newest first.
    fn tasks(&self) -> Vec<String> {
        let format = "{{.CurrentState}}|{{.Error}}";
        let args = ["service", "ps", "x", "--no-trunc", "--format", format];
        let tasks = self.run(&args);
        tasks.lines().into_iter().map(str::to_owned).collect()
    }

    pub(crate) fn wait_for_task_states(&self, expected: &str) {
        until(&format!("the tasks are {expected}"), || {
            let tasks = self.tasks();
            let states = tasks.iter().filter_map(|task| task.split(' ').next());
            (states.collect::<Vec<_>>().join(" ") == expected).then_some(())
        });
    }
}

#[test]
#[expect(clippy::too_many_lines, reason = "one scenario")]
fn service_update_changes_the_task_configuration() {
    with_both_clients(|session| {
        let flags = [
            "--env",
            "A=1",
            "--env",
            "B=2",
            "--stop-signal",
            "KILL",
            "--hostname",
            "h",
            "--limit-memory",
            "64m",
            "--mount",
            "type=tmpfs,target=/scratch",
            "--dns",
            "192.0.2.53",
            "--dns-search",
            "lan.example",
            "--dns-option",
            "ndots:3",
            "--host",
            "db:10.9.8.7",
        ];
        session.create_service(&flags, &["sleep", "1d"]);
        let output = session.exec_sh("grep -v '^#' /etc/resolv.conf; grep -w db /etc/hosts");
        let names = ["nameserver 192.0.2.53", "search lan.example"];
        let rest = ["options ndots:3", "10.9.8.7\tdb"];
        assert_eq!(output.lines(), [names, rest].concat(), "{output}");
        let output = session.exec_sh("echo $A $B; hostname; grep -c ' /scratch ' /proc/mounts");
        assert_eq!(output.lines(), ["1 2", "h", "1"], "{output}");
        session.update_service(&["--env-rm", "A", "--env-add", "B=3", "--env-add", "C=4"]);
        assert_eq!(session.exec_sh("echo $A$B$C").ok(), "34");
        session.update_service(&["--args", "sleep 2d"]);
        assert!(
            session
                .exec_sh("cat /proc/1/cmdline | tr '\\0' ' '")
                .ok()
                .starts_with("sleep 2d")
        );
        session.update_service(&[
            "--mount-rm",
            "/scratch",
            "--mount-add",
            "type=volume,source=kept,target=/kept",
        ]);
        let output =
            session.exec_sh("grep -c ' /kept ' /proc/mounts; grep -c ' /scratch ' /proc/mounts");
        assert_eq!(output.lines(), ["1", "0"], "{output}");
        let id = session.update_service(&[
            "--limit-memory",
            "96m",
            "--limit-cpu",
            "0.5",
            "--limit-pids",
            "44",
        ]);
        let limit = |controller: &str, v1: &str, v2: &str| {
            session.node.cgroup_limit(&id, controller, v1, v2)
        };
        assert_eq!(
            limit("memory", "memory.limit_in_bytes", "memory.max"),
            "100663296"
        );
        assert_eq!(limit("pids", "pids.max", "pids.max"), "44");
        let id = session.update_service(&[
            "--container-label-add",
            "tier=front",
            "--user",
            "app",
            "--workdir",
            "/tmp",
        ]);
        let label = "{{index .Config.Labels \"tier\"}} {{.Config.User}} {{.Config.WorkingDir}}";
        assert_eq!(
            session.run(&["inspect", "--format", label, &id]).ok(),
            "front app /tmp"
        );
        assert_eq!(session.exec_sh("id -u; pwd").lines(), ["1000", "/tmp"]);
        session.update_service(&["--force"]);

        // Changing a service label does not replace tasks.
        let before = session.wait_for_container();
        session
            .run(&["service", "update", "-d", "--label-add", "team=web", "x"])
            .ok();
        let label = [
            "service",
            "inspect",
            "--format",
            "{{.Spec.Labels.team}}",
            "x",
        ];
        assert_eq!(session.run(&label).ok(), "web");
        session
            .run(&["service", "update", "-d", "--replicas", "2", "x"])
            .ok();
        until("two run", || {
            (session.run(&["ps", "-q"]).lines().len() == 2).then_some(())
        });
        let ids = session.run(&["ps", "-q", "--no-trunc"]);
        assert!(
            ids.lines().contains(&before.as_str()),
            "the first one stays: {ids}"
        );
    });
}

#[test]
fn task_can_use_the_host_network_and_pid_namespaces() {
    with_both_clients(|session| {
        let flags = ["--network", "host", "--stop-signal", "KILL"];
        let processes = ["--label", "skep.pid=host"];
        session.create_service(&[&flags[..], &processes].concat(), &["sleep", "1d"]);
        let namespace = ["readlink", "/proc/self/ns/pid"];
        let own = session.node.run(&namespace);
        assert_eq!(session.exec_sh(&namespace.join(" ")).ok(), own.ok());
        let address = format!("ip addr | grep -cF ' {}/'", session.node.address());
        assert_eq!(session.exec_sh("hostname").ok(), "one");
        assert_eq!(session.exec_sh(&address).ok(), "1");
        session.update_service(&["--network-rm", "host"]);
        session.exec_sh(&address).exits(1);
    });
}

#[test]
fn templates_expand_to_service_task_and_node_values() {
    with_both_clients(|session| {
        let flags = [
            "--hostname",
            "{{.Service.Name}}-{{.Task.Slot}}",
            "--env",
            "NODE={{.Node.Hostname}}",
            "--mount",
            "type=volume,source=of-{{.Task.Slot}},target=/{{.Service.Name}}",
            "--stop-signal",
            "KILL",
        ];
        session.create_service(&flags, &["sleep", "1d"]);
        let output = session.exec_sh("hostname; echo $NODE; grep -c ' /x ' /proc/mounts");
        let node = session.run(&["info", "--format", "{{.Name}}"]);
        assert_eq!(output.lines(), ["x-1", node.ok(), "1"], "{output}");
        let volumes = session.run(&["volume", "ls", "-q"]);
        assert!(volumes.lines().contains(&"of-1"), "{volumes}");
        let invalid = [
            "service",
            "update",
            "-d",
            "-q",
            "--env-add",
            "A={{.Nobody}}",
            "x",
        ];
        let rejected = session.run(&invalid);
        let reason = "expanding env failed: no field \".Nobody\"";
        assert!(rejected.fails().contains(reason), "{rejected}");
    });
}

#[test]
fn failed_update_is_rolled_back() {
    with_both_clients(|session| {
        let flags = [
            "--stop-signal",
            "KILL",
            "--update-failure-action",
            "rollback",
            "--update-monitor",
            "2s",
            "--restart-delay",
            "100ms",
        ];
        session.create_service(&flags, &["sleep", "1d"]);
        session.wait_for_container();
        let waited = session.run(&["service", "update", "--args", "false", "x"]);
        let message = "update rolled back due to failure or early termination of task";
        assert!(waited.out.contains(message), "{waited}");
        until("it is rolled back", || {
            let state = [
                "service",
                "inspect",
                "--format",
                "{{.UpdateStatus.State}}",
                "x",
            ];
            (session.run(&state).ok() == "rollback_completed").then_some(())
        });
        let args = [
            "service",
            "inspect",
            "--format",
            "{{.Spec.TaskTemplate.ContainerSpec.Args}}",
            "x",
        ];
        assert_eq!(session.run(&args).ok(), "[sleep 1d]");
        let listed = session.node.skep(&["service", "ps", "x"]);
        assert!(listed.err.contains("x: rollback completed"), "{listed}");
        session.wait_for_container();
        session.update_service(&["--args", "sleep 2d"]);
        session.run(&["service", "rollback", "-d", "x"]).ok();
        until("the first command is back", || {
            (session.run(&args).ok() == "[sleep 1d]").then_some(())
        });
        let pause = ["--update-failure-action", "pause", "--args", "false", "x"];
        session
            .run(&[&["service", "update"][..], &pause].concat())
            .fails_with("service update paused: update paused due to failure");
    });
}

#[test]
fn unhealthy_task_is_replaced() {
    with_both_clients(|session| {
        let check = [
            "--health-cmd",
            "echo looked; test ! -e /ill",
            "--health-interval",
            "300ms",
        ];
        let flags = [
            "--health-retries",
            "2",
            "--restart-delay",
            "100ms",
            "--stop-signal",
            "KILL",
        ];
        session.create_service(&[&check[..], &flags].concat(), &["sleep", "1d"]);
        let first = session.wait_for_container();
        let health = ["inspect", "--format", "{{.State.Health.Status}}", &first];
        until("it is healthy", || {
            (session.run(&health).out.trim() == "healthy").then_some(())
        });
        let log = "{{range .State.Health.Log}}{{.ExitCode}} {{.Output}}{{end}}";
        let log = session.run(&["inspect", "--format", log, &first]);
        assert!(log.ok().starts_with("0 looked"), "{log}");
        session.exec_sh("touch /ill").ok();
        until("another one runs", || {
            let tasks = session.tasks();
            let [now, before] = &tasks[..] else {
                return None;
            };
            (now.starts_with("Running") && before.starts_with("Failed")).then_some(())
        });
        assert_ne!(session.wait_for_container(), first);
        let reason = &session.tasks()[1];
        assert!(
            reason.contains("dockerexec: unhealthy container"),
            "{reason}"
        );
    });
}

#[test]
fn client_waits_for_convergence_or_ctrl_c() {
    with_both_clients(|session| {
        let assert_converges = |args: &[&str]| {
            let result = session.run(&[&["service"], args].concat());
            for line in [
                "overall progress: 0 out of 1 tasks",
                "overall progress: 1 out of 1 tasks",
                "converged",
            ] {
                assert!(result.ok().contains(line), "{line}: {result}");
            }
        };
        let flags = "create --detach=false --name x --update-monitor 1s --stop-signal KILL \
                     busybox sleep 1d";
        assert_converges(&flags.split_whitespace().collect::<Vec<_>>());
        // Monitor long enough for the client to poll. Clients print no progress once an update has
        // completed.
        let flags = "update --detach=false --update-monitor 3s --env-add A=1 x";
        assert_converges(&flags.split_whitespace().collect::<Vec<_>>());
        // No polling is needed here, because the client has already waited.
        assert_eq!(session.run(&["ps", "-q"]).lines().len(), 1);
        assert_eq!(session.exec_sh("echo $A").ok(), "1");

        // This update converges only when the test creates `/well`, after the client has been
        // interrupted.
        let before = session.wait_for_container();
        let flags = "service update --detach=false --update-monitor 1s \
                     --health-interval 100ms --health-start-period 1h \
                     --health-start-interval 100ms";
        let flags = flags.split_whitespace();
        let flags = flags.chain(["--health-cmd", "test -e /well", "x"]);
        let client = session
            .node
            .spawn_client(session.client, &flags.collect::<Vec<_>>());
        until("the client prints progress", || {
            let output = client.output();
            output
                .contains("overall progress: 0 out of 1")
                .then_some(())
        });
        let output = client.interrupt();
        assert!(!output.contains("converged"), "{output}");
        // The docker client prints this too, but not if its request is cancelled first.
        if session.client == Client::Skep {
            assert!(
                output.contains("Operation continuing in background."),
                "{output}"
            );
        }
        until("the next task waits for its health", || {
            (session.wait_for_container() != before).then_some(())
        });
        session.exec_sh("touch /well").ok();
        let state = "{{.UpdateStatus.State}}";
        let state = ["service", "inspect", "--format", state, "x"];
        until("the update has ended without its client", || {
            (session.run(&state).ok() == "completed").then_some(())
        });
    });
}

/// The task handles its stop signal and keeps running.
#[test]
fn task_is_killed_after_the_stop_grace_period() {
    with_both_clients(|session| {
        let flags = ["--stop-signal", "USR1", "--stop-grace-period", "1s"];
        let line = "trap 'echo told' USR1; echo up; while :; do sleep 0.1; done";
        session.create_service(&flags, &["sh", "-c", line]);
        let first = session.wait_for_container();
        let wait_for_log = |word: &str| {
            until(&format!("it says {word}"), || {
                let output = session.run(&["logs", &first]);
                output.out.contains(word).then_some(())
            });
        };
        wait_for_log("up");
        session
            .run(&["service", "update", "-d", "--force", "x"])
            .ok();
        wait_for_log("told");
        let code = ["inspect", "--format", "{{.State.ExitCode}}", &first];
        until("it is killed", || {
            (session.run(&code).ok() == "137").then_some(())
        });
    });
}

#[test]
fn task_history_limit_bounds_old_tasks() {
    with_both_clients(|session| {
        session
            .run(&["swarm", "update", "--task-history-limit", "2"])
            .ok();
        session.create_service(&["--stop-signal", "KILL"], &["sleep", "1d"]);
        for _ in 0..4 {
            session.update_service(&["--force"]);
        }
        until("the oldest tasks are deleted", || {
            (session.tasks().len() == 2).then_some(())
        });
        until("their containers too", || {
            (session.run(&["ps", "-aq"]).lines().len() == 2).then_some(())
        });
    });
}

#[test]
fn tasks_follow_their_restart_policy() {
    with_both_clients(|session| {
        let check = |flags: &[&str], line: &str, expected: &str| {
            session.create_service(
                &[&["--restart-delay", "100ms"], flags].concat(),
                &["sh", "-c", line],
            );
            session.wait_for_task_states(expected);
            session.run(&["service", "rm", "x"]).ok();
        };
        check(&["--restart-condition", "none"], "exit 1", "Failed");
        check(&["--restart-condition", "none"], "exit 0", "Complete");
        check(&["--restart-condition", "on-failure"], "exit 0", "Complete");
        // Three restarts in addition to the first attempt.
        let flags = [
            "--restart-condition",
            "on-failure",
            "--restart-max-attempts",
            "3",
        ];
        check(&flags, "exit 1", "Failed Failed Failed Failed");
        let flags = ["--restart-condition", "any", "--restart-max-attempts", "1"];
        check(&flags, "exit 0", "Complete Complete");

        // Failures outside the window do not count, so restarts continue forever.
        let flags = ["--restart-max-attempts", "1", "--restart-window", "100ms"];
        let delay = ["--restart-delay", "300ms"];
        session.create_service(&[&flags[..], &delay].concat(), &["sh", "-c", "exit 7"]);
        until("a third task was needed", || {
            (session.tasks().len() >= 4).then_some(())
        });
        assert!(
            session
                .tasks()
                .iter()
                .any(|task| task.contains("task: non-zero exit (7)"))
        );
        session.run(&["service", "rm", "x"]).ok();

        // During the restart delay, the next task waits in the Ready state.
        session.create_service(&["--restart-delay", "1h"], &["sh", "-c", "exit 7"]);
        session.wait_for_task_states("Ready Failed");
    });
}

#[test]
fn host_mode_port_is_published_only_on_the_node_of_its_task() {
    let cluster = Cluster::start(1, 1);
    cluster.load("web1");
    for client in Client::BOTH {
        let cli = |args: &[&str]| cluster[0].client(client, args);
        cli(&[
            "service",
            "create",
            "-d",
            "-q",
            "--name",
            "x",
            "--constraint",
            "node.hostname==n1",
            "--publish",
            "mode=host,published=8000,target=8000",
            "--stop-signal",
            "KILL",
            "web:1",
        ])
        .ok();
        until("the page answers on its node", || {
            let page = cluster[1].http_get(8000);
            (page.code == 0 && page.out.contains("web 1")).then_some(())
        });
        assert!(
            cluster[0].http_get(8000).code != 0,
            "the other node does not publish the port"
        );
        let ports = cluster[1].client(client, &["ps", "--format", "{{.Ports}}"]);
        assert!(ports.ok().contains("0.0.0.0:8000->8000/tcp"), "{ports}");
        let ps = ["service", "ps", "x", "--format", "{{.Node}} {{.Ports}}"];
        assert_eq!(cli(&ps).ok(), "n1 *:8000->8000/tcp");

        // A second task stays pending and reports the reason until a node is available.
        cli(&["service", "scale", "-d", "x=2"]).ok();
        wait_for_pending_task(
            &cli,
            "no suitable node (scheduling constraints not satisfied on 1 node; \
                       host-mode port already in use on 1 node)",
        );
        cli(&[
            "service",
            "update",
            "-d",
            "--constraint-rm",
            "node.hostname==n1",
            "--replicas",
            "3",
            "x",
        ])
        .ok();
        wait_for_pending_task(
            &cli,
            "no suitable node (host-mode port already in use on 2 nodes)",
        );
        until("both nodes answer", || {
            let responds = |number: usize| cluster[number].http_get(8000).code == 0;
            (responds(0) && responds(1)).then_some(())
        });
        cli(&["service", "rm", "x"]).ok();
        until("the port is free on both", || {
            let is_free = |number: usize| cluster[number].http_get(8000).code != 0;
            (is_free(0) && is_free(1)).then_some(())
        });
        until("nothing is left", || {
            let left = |number: usize| cluster[number].docker(&["ps", "-aq"]).lines().len();
            (left(0) + left(1) == 0).then_some(())
        });
    }
}

/// Waits until a task of `x` is pending with the error `reason`.
fn wait_for_pending_task(cli: &impl Fn(&[&str]) -> CmdOutput, reason: &str) {
    until(&format!("a task waits: {reason}"), || {
        let format = "{{.CurrentState}}|{{.Error}}";
        let tasks = cli(&["service", "ps", "x", "--no-trunc", "--format", format]);
        let is_pending = |line: &&str| line.starts_with("Pending") && line.contains(reason);
        tasks.lines().iter().any(is_pending).then_some(())
    });
}

#[test]
fn tasks_with_a_local_image_do_not_contact_a_registry() {
    let node = Node::start("one");
    node.load("web1");
    // Drop all outgoing traffic silently.
    let lan = node.lan();
    for args in [
        &["nft", "add", "table", "ip", "hole"][..],
        &[
            "nft",
            "add",
            "chain",
            "ip",
            "hole",
            "away",
            "{ type filter hook forward priority 0; policy drop; }",
        ],
    ] {
        lan.run(args).ok();
    }
    node.docker(&["swarm", "init"]).ok();
    // Count DNS, HTTP and HTTPS packets. Any attempt to contact a registry sends one.
    let count = "nft add table inet out && nft add counter inet out asked \
        && nft add chain inet out own '{ type filter hook output priority 0; }' \
        && nft add rule inet out own meta l4proto '{ tcp, udp }' th dport '{ 53, 80, 443 }' \
        counter name asked";
    node.run(&["sh", "-c", count]).ok();
    node.docker(&[
        "service",
        "create",
        "-d",
        "-q",
        "--name",
        "x",
        "--replicas",
        "3",
        "web:1",
    ])
    .ok();
    until("all three run", || {
        let list = node.docker(&["service", "ls", "--format", "{{.Replicas}}"]);
        (list.ok() == "3/3").then_some(())
    });
    // Swarm waits 20 seconds for a registry, for each task.
    let counter = node.run(&["nft", "list", "counter", "inet", "out", "asked"]);
    assert!(counter.ok().contains("packets 0 "), "{counter}");
}
