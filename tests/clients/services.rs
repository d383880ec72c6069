//! Tests service specs and the effects of updating them.

use crate::told::Told;
use skep_tests::{Board, Client, Cluster, Ran, until};

/// Runs a scenario with both clients on a single-node swarm that has the busybox image.
pub(super) fn by_both(story: impl Fn(&Told)) {
    let board = Board::start("one");
    board.load("busybox");
    board.docker(&["swarm", "init"]).ok();
    Told::by_both(&board, |told| {
        story(told);
        board.docker(&["service", "rm", "x"]).ok();
        until("its containers are gone", || {
            board.docker(&["ps", "-aq"]).ok().is_empty().then_some(())
        });
    });
}

impl Told<'_> {
    /// Creates the service `x`.
    #[track_caller]
    pub(super) fn creates(&self, flags: &[&str], command: &[&str]) {
        let head = ["service", "create", "-d", "-q", "--name", "x"];
        let id = self.say(&[&head[..], flags, &["busybox"], command].concat());
        assert_eq!(id.ok().len(), 25, "{id}");
    }

    /// Updates the service `x`, waits for its new task and returns the container ID.
    fn updates(&self, flags: &[&str]) -> String {
        let before = self.container();
        let words = [&["service", "update", "-d"], flags, &["x"]].concat();
        assert_eq!(self.say(&words).ok(), "x");
        until(&format!("{flags:?} has made another task"), || {
            let now = self.say(&["ps", "-q", "--no-trunc"]);
            let lines = now.lines();
            (lines.len() == 1 && lines[0] != before).then(|| lines[0].to_owned())
        })
    }

    /// Waits until exactly one container is running and returns its ID.
    pub(super) fn container(&self) -> String {
        until("one container runs", || {
            let ids = self.say(&["ps", "-q", "--no-trunc"]);
            let lines = ids.lines();
            (lines.len() == 1).then(|| lines[0].to_owned())
        })
    }

    pub(super) fn inside(&self, line: &str) -> Ran {
        self.say(&["exec", &self.container(), "sh", "-c", line])
    }

    /// Returns the state and error of each task of `x`, newest first.
    fn tasks(&self) -> Vec<String> {
        let format = "{{.CurrentState}}|{{.Error}}";
        let words = ["service", "ps", "x", "--no-trunc", "--format", format];
        let tasks = self.say(&words);
        tasks.lines().into_iter().map(str::to_owned).collect()
    }

    pub(super) fn task_state(&self, wanted: &str) {
        until(&format!("the tasks are {wanted}"), || {
            let tasks = self.tasks();
            let states = tasks.iter().filter_map(|task| task.split(' ').next());
            (states.collect::<Vec<_>>().join(" ") == wanted).then_some(())
        });
    }
}

#[test]
fn service_update_changes_the_task_configuration() {
    by_both(|told| {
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
        told.creates(&flags, &["sleep", "1d"]);
        let ran = told.inside("grep -v '^#' /etc/resolv.conf; grep 'db$' /etc/hosts");
        let names = ["nameserver 192.0.2.53", "search lan.example"];
        let rest = ["options ndots:3", "10.9.8.7\tdb"];
        assert_eq!(ran.lines(), [names, rest].concat(), "{ran}");
        let ran = told.inside("echo $A $B; hostname; grep -c ' /scratch ' /proc/mounts");
        assert_eq!(ran.lines(), ["1 2", "h", "1"], "{ran}");
        told.updates(&["--env-rm", "A", "--env-add", "B=3", "--env-add", "C=4"]);
        assert_eq!(told.inside("echo $A$B$C").ok(), "34");
        told.updates(&["--args", "sleep 2d"]);
        assert!(
            told.inside("cat /proc/1/cmdline | tr '\\0' ' '")
                .ok()
                .starts_with("sleep 2d")
        );
        told.updates(&[
            "--mount-rm",
            "/scratch",
            "--mount-add",
            "type=volume,source=kept,target=/kept",
        ]);
        let ran = told.inside("grep -c ' /kept ' /proc/mounts; grep -c ' /scratch ' /proc/mounts");
        assert_eq!(ran.lines(), ["1", "0"], "{ran}");
        let id = told.updates(&[
            "--limit-memory",
            "96m",
            "--limit-cpu",
            "0.5",
            "--limit-pids",
            "44",
        ]);
        let limit =
            |controller: &str, v1: &str, v2: &str| told.board.limit(&id, controller, v1, v2);
        assert_eq!(
            limit("memory", "memory.limit_in_bytes", "memory.max"),
            "100663296"
        );
        assert_eq!(limit("pids", "pids.max", "pids.max"), "44");
        let id = told.updates(&[
            "--container-label-add",
            "tier=front",
            "--user",
            "app",
            "--workdir",
            "/tmp",
        ]);
        let label = "{{index .Config.Labels \"tier\"}} {{.Config.User}} {{.Config.WorkingDir}}";
        assert_eq!(
            told.say(&["inspect", "--format", label, &id]).ok(),
            "front app /tmp"
        );
        assert_eq!(told.inside("id -u; pwd").lines(), ["1000", "/tmp"]);
        told.updates(&["--force"]);

        // Changing a service label does not replace tasks.
        let before = told.container();
        told.say(&["service", "update", "-d", "--label-add", "team=web", "x"])
            .ok();
        let label = [
            "service",
            "inspect",
            "--format",
            "{{.Spec.Labels.team}}",
            "x",
        ];
        assert_eq!(told.say(&label).ok(), "web");
        told.say(&["service", "update", "-d", "--replicas", "2", "x"])
            .ok();
        until("two run", || {
            (told.say(&["ps", "-q"]).lines().len() == 2).then_some(())
        });
        let ids = told.say(&["ps", "-q", "--no-trunc"]);
        assert!(
            ids.lines().contains(&before.as_str()),
            "the first one stays: {ids}"
        );
    });
}

#[test]
fn task_can_use_the_host_network_and_pid_namespaces() {
    by_both(|told| {
        let flags = ["--network", "host", "--stop-signal", "KILL"];
        let processes = ["--label", "skep.pid=host"];
        told.creates(&[&flags[..], &processes].concat(), &["sleep", "1d"]);
        let namespace = ["readlink", "/proc/self/ns/pid"];
        let own = told.board.run(&namespace);
        assert_eq!(told.inside(&namespace.join(" ")).ok(), own.ok());
        let address = format!("ip addr | grep -cF ' {}/'", told.board.address());
        assert_eq!(told.inside("hostname").ok(), "one");
        assert_eq!(told.inside(&address).ok(), "1");
        told.updates(&["--network-rm", "host"]);
        told.inside(&address).exits(1);
    });
}

#[test]
fn templates_expand_to_service_task_and_node_values() {
    by_both(|told| {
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
        told.creates(&flags, &["sleep", "1d"]);
        let ran = told.inside("hostname; echo $NODE; grep -c ' /x ' /proc/mounts");
        let node = told.say(&["info", "--format", "{{.Name}}"]);
        assert_eq!(ran.lines(), ["x-1", node.ok(), "1"], "{ran}");
        let volumes = told.say(&["volume", "ls", "-q"]);
        assert!(volumes.lines().contains(&"of-1"), "{volumes}");
        let wrong = [
            "service",
            "update",
            "-d",
            "-q",
            "--env-add",
            "A={{.Nobody}}",
            "x",
        ];
        let refused = told.say(&wrong);
        let why = "expanding env failed: no field \".Nobody\"";
        assert!(refused.fails().contains(why), "{refused}");
    });
}

#[test]
fn failed_update_is_rolled_back() {
    by_both(|told| {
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
        told.creates(&flags, &["sleep", "1d"]);
        told.container();
        let waited = told.say(&["service", "update", "--args", "false", "x"]);
        let words = "update rolled back due to failure or early termination of task";
        assert!(waited.out.contains(words), "{waited}");
        until("it is rolled back", || {
            let state = [
                "service",
                "inspect",
                "--format",
                "{{.UpdateStatus.State}}",
                "x",
            ];
            (told.say(&state).ok() == "rollback_completed").then_some(())
        });
        let args = [
            "service",
            "inspect",
            "--format",
            "{{.Spec.TaskTemplate.ContainerSpec.Args}}",
            "x",
        ];
        assert_eq!(told.say(&args).ok(), "[sleep 1d]");
        let listed = told.board.skep(&["service", "ps", "x"]);
        assert!(listed.err.contains("x: rollback completed"), "{listed}");
        told.container();
        told.updates(&["--args", "sleep 2d"]);
        told.say(&["service", "rollback", "-d", "x"]).ok();
        until("the first command is back", || {
            (told.say(&args).ok() == "[sleep 1d]").then_some(())
        });
        let pause = ["--update-failure-action", "pause", "--args", "false", "x"];
        told.say(&[&["service", "update"][..], &pause].concat())
            .refuses("service update paused: update paused due to failure");
    });
}

#[test]
fn unhealthy_task_is_replaced() {
    by_both(|told| {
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
        told.creates(&[&check[..], &flags].concat(), &["sleep", "1d"]);
        let first = told.container();
        let health = ["inspect", "--format", "{{.State.Health.Status}}", &first];
        until("it is healthy", || {
            (told.say(&health).out.trim() == "healthy").then_some(())
        });
        let log = "{{range .State.Health.Log}}{{.ExitCode}} {{.Output}}{{end}}";
        let log = told.say(&["inspect", "--format", log, &first]);
        assert!(log.ok().starts_with("0 looked"), "{log}");
        told.inside("touch /ill").ok();
        until("another one runs", || {
            let tasks = told.tasks();
            let [now, before] = &tasks[..] else {
                return None;
            };
            (now.starts_with("Running") && before.starts_with("Failed")).then_some(())
        });
        assert_ne!(told.container(), first);
        let why = &told.tasks()[1];
        assert!(why.contains("dockerexec: unhealthy container"), "{why}");
    });
}

#[test]
fn client_waits_for_convergence_or_ctrl_c() {
    by_both(|told| {
        let settles = |words: &[&str]| {
            let ran = told.say(&[&["service"], words].concat());
            for line in [
                "overall progress: 0 out of 1 tasks",
                "overall progress: 1 out of 1 tasks",
                "converged",
            ] {
                assert!(ran.ok().contains(line), "{line}: {ran}");
            }
        };
        let flags = "create --detach=false --name x --update-monitor 1s --stop-signal KILL \
                     busybox sleep 1d";
        settles(&flags.split_whitespace().collect::<Vec<_>>());
        // Monitor long enough for the client to poll. Clients print no progress once an update has
        // completed.
        let flags = "update --detach=false --update-monitor 3s --env-add A=1 x";
        settles(&flags.split_whitespace().collect::<Vec<_>>());
        // No polling is needed here, because the client has already waited.
        assert_eq!(told.say(&["ps", "-q"]).lines().len(), 1);
        assert_eq!(told.inside("echo $A").ok(), "1");

        // This update converges only when the test creates `/well`, after the client has been
        // interrupted.
        let before = told.container();
        let flags = "service update --detach=false --update-monitor 1s \
                     --health-interval 100ms --health-start-period 1h \
                     --health-start-interval 100ms";
        let flags = flags.split_whitespace();
        let flags = flags.chain(["--health-cmd", "test -e /well", "x"]);
        let client = told.board.beside(told.client, &flags.collect::<Vec<_>>());
        until("it says how far it is", || {
            let said = client.said();
            said.contains("overall progress: 0 out of 1").then_some(())
        });
        let said = client.interrupt();
        assert!(!said.contains("converged"), "{said}");
        // The docker client prints this too, but not if its request is cancelled first.
        if told.client == Client::Skep {
            assert!(
                said.contains("Operation continuing in background."),
                "{said}"
            );
        }
        until("the next task waits for its health", || {
            (told.container() != before).then_some(())
        });
        told.inside("touch /well").ok();
        let state = "{{.UpdateStatus.State}}";
        let state = ["service", "inspect", "--format", state, "x"];
        until("the update has ended without its client", || {
            (told.say(&state).ok() == "completed").then_some(())
        });
    });
}

/// The task handles its stop signal and keeps running.
#[test]
fn task_is_killed_after_the_stop_grace_period() {
    by_both(|told| {
        let flags = ["--stop-signal", "USR1", "--stop-grace-period", "1s"];
        let line = "trap 'echo told' USR1; echo up; while :; do sleep 0.1; done";
        told.creates(&flags, &["sh", "-c", line]);
        let first = told.container();
        let says = |word: &str| {
            until(&format!("it says {word}"), || {
                let said = told.say(&["logs", &first]);
                said.out.contains(word).then_some(())
            });
        };
        says("up");
        told.say(&["service", "update", "-d", "--force", "x"]).ok();
        says("told");
        let code = ["inspect", "--format", "{{.State.ExitCode}}", &first];
        until("it is killed", || {
            (told.say(&code).ok() == "137").then_some(())
        });
    });
}

#[test]
fn task_history_limit_bounds_old_tasks() {
    by_both(|told| {
        told.say(&["swarm", "update", "--task-history-limit", "2"])
            .ok();
        told.creates(&["--stop-signal", "KILL"], &["sleep", "1d"]);
        for _ in 0..4 {
            told.updates(&["--force"]);
        }
        until("the oldest are forgotten", || {
            (told.tasks().len() == 2).then_some(())
        });
        until("their containers too", || {
            (told.say(&["ps", "-aq"]).lines().len() == 2).then_some(())
        });
    });
}

#[test]
fn tasks_follow_their_restart_policy() {
    by_both(|told| {
        let of = |flags: &[&str], line: &str, wanted: &str| {
            told.creates(
                &[&["--restart-delay", "100ms"], flags].concat(),
                &["sh", "-c", line],
            );
            told.task_state(wanted);
            told.say(&["service", "rm", "x"]).ok();
        };
        of(&["--restart-condition", "none"], "exit 1", "Failed");
        of(&["--restart-condition", "none"], "exit 0", "Complete");
        of(&["--restart-condition", "on-failure"], "exit 0", "Complete");
        // Three restarts in addition to the first attempt.
        let flags = [
            "--restart-condition",
            "on-failure",
            "--restart-max-attempts",
            "3",
        ];
        of(&flags, "exit 1", "Failed Failed Failed Failed");
        let flags = ["--restart-condition", "any", "--restart-max-attempts", "1"];
        of(&flags, "exit 0", "Complete Complete");

        // Failures outside the window do not count, so restarts continue forever.
        let flags = ["--restart-max-attempts", "1", "--restart-window", "100ms"];
        let delay = ["--restart-delay", "300ms"];
        told.creates(&[&flags[..], &delay].concat(), &["sh", "-c", "exit 7"]);
        until("a third task was needed", || {
            (told.tasks().len() >= 4).then_some(())
        });
        assert!(
            told.tasks()
                .iter()
                .any(|task| task.contains("task: non-zero exit (7)"))
        );
        told.say(&["service", "rm", "x"]).ok();

        // During the restart delay, the next task waits in the Ready state.
        told.creates(&["--restart-delay", "1h"], &["sh", "-c", "exit 7"]);
        told.task_state("Ready Failed");
    });
}

#[test]
fn host_mode_port_is_published_only_on_the_node_of_its_task() {
    let cluster = Cluster::of(1, 1);
    cluster.load("web1");
    for client in Client::BOTH {
        let say = |words: &[&str]| cluster[0].client(client, words);
        say(&[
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
            let page = cluster[1].visit(8000);
            (page.code == 0 && page.out.contains("web 1")).then_some(())
        });
        assert!(
            cluster[0].visit(8000).code != 0,
            "the other node knows nothing of it"
        );
        let ports = cluster[1].client(client, &["ps", "--format", "{{.Ports}}"]);
        assert!(ports.ok().contains("0.0.0.0:8000->8000/tcp"), "{ports}");
        let ps = ["service", "ps", "x", "--format", "{{.Node}} {{.Ports}}"];
        assert_eq!(say(&ps).ok(), "n1 *:8000->8000/tcp");

        // A second task stays pending and reports the reason until a node is available.
        say(&["service", "scale", "-d", "x=2"]).ok();
        pending(
            &say,
            "no suitable node (scheduling constraints not satisfied on 1 node; \
                       host-mode port already in use on 1 node)",
        );
        say(&[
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
        pending(
            &say,
            "no suitable node (host-mode port already in use on 2 nodes)",
        );
        until("both nodes answer", || {
            let answers = |number: usize| cluster[number].visit(8000).code == 0;
            (answers(0) && answers(1)).then_some(())
        });
        say(&["service", "rm", "x"]).ok();
        until("the port is free on both", || {
            let is_free = |number: usize| cluster[number].visit(8000).code != 0;
            (is_free(0) && is_free(1)).then_some(())
        });
        until("nothing is left", || {
            let left = |number: usize| cluster[number].docker(&["ps", "-aq"]).lines().len();
            (left(0) + left(1) == 0).then_some(())
        });
    }
}

/// Waits until a task of `x` is pending with the error `why`.
fn pending(say: &impl Fn(&[&str]) -> Ran, why: &str) {
    until(&format!("a task waits: {why}"), || {
        let format = "{{.CurrentState}}|{{.Error}}";
        let tasks = say(&["service", "ps", "x", "--no-trunc", "--format", format]);
        let waits = |line: &&str| line.starts_with("Pending") && line.contains(why);
        tasks.lines().iter().any(waits).then_some(())
    });
}

#[test]
fn tasks_with_a_local_image_do_not_contact_a_registry() {
    let board = Board::start("one");
    board.load("web1");
    // Drop all outgoing traffic silently.
    let street = board.lan();
    for words in [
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
        street.run(words).ok();
    }
    board.docker(&["swarm", "init"]).ok();
    // Count DNS, HTTP and HTTPS packets. Any attempt to contact a registry sends one.
    let count = "nft add table inet out && nft add counter inet out asked \
        && nft add chain inet out own '{ type filter hook output priority 0; }' \
        && nft add rule inet out own meta l4proto '{ tcp, udp }' th dport '{ 53, 80, 443 }' \
        counter name asked";
    board.run(&["sh", "-c", count]).ok();
    board
        .docker(&[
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
        let list = board.docker(&["service", "ls", "--format", "{{.Replicas}}"]);
        (list.ok() == "3/3").then_some(())
    });
    // Swarm waits 20 seconds for a registry, for each task.
    let asked = board.run(&["nft", "list", "counter", "inet", "out", "asked"]);
    assert!(asked.ok().contains("packets 0 "), "{asked}");
}
