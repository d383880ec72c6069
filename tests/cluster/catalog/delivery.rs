//! Checks how a catalogue config reaches its task: the files, the signal, errors and `restart`.

use skep_tests::{Client, Cluster, Node, until, within};
use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(90);

const BACKENDS: &str = r#"{{range services}}{{range service .Name}}{{.Name}} {{.Address}}:{{.Port}}
{{end}}{{end}}"#;
/// Counts its signals, once the test has created `/dev/shm/go`.
const COUNTER: &str = "until [ -e /dev/shm/go ]; do sleep 0.1; done; \
    trap 'echo >>/dev/shm/signals' HUP; touch /dev/shm/signals; while :; do sleep 0.1; done";

/// Runs the docker client. The words of `rest` are not split.
#[track_caller]
fn docker(node: &Node, args: &str, rest: &[&str]) -> String {
    let args: Vec<&str> = args
        .split_whitespace()
        .chain(rest.iter().copied())
        .collect();
    node.docker(&args).ok().to_owned()
}

#[track_caller]
fn create_config(node: &Node, name: &str, template: &str) {
    let args = [
        "config",
        "create",
        "--template-driver",
        "catalog",
        name,
        "-",
    ];
    node.client_with_input(Client::Docker, &args, template.as_bytes())
        .ok();
}

fn containers(node: &Node, service: &str) -> BTreeSet<String> {
    let args = format!("ps -q --filter label=com.docker.swarm.service.name={service}");
    docker(node, &args, &[])
        .lines()
        .map(str::to_owned)
        .collect()
}

fn container(node: &Node, service: &str) -> String {
    within(TIMEOUT, &format!("{service} runs"), || {
        containers(node, service).pop_first()
    })
}

/// Waits until a shell command in the container prints `expected`.
#[track_caller]
fn wait_for_output(node: &Node, container: &str, command: &str, expected: &str) {
    within(TIMEOUT, &format!("{command} prints {expected:?}"), || {
        let output = node.docker(&["exec", container, "sh", "-c", command]);
        (output.out.trim() == expected).then_some(())
    });
}

#[test]
fn a_file_follows_the_services_on_the_tasks_networks_and_is_always_whole() {
    let cluster = Cluster::start(1, 1);
    let manager = &cluster[0];
    let worker = &cluster[1];
    cluster.load("web1");
    manager
        .skep(&["swarm", "update", "--worker-access", "none"])
        .ok();
    for network in ["front", "back"] {
        docker(manager, "network create -d overlay", &[network]);
    }
    let on_manager = "service create -d --constraint node.role==manager --name";
    docker(
        manager,
        on_manager,
        &["web", "--network=back", "--network=front", "web:1"],
    );
    docker(
        manager,
        on_manager,
        &["hidden", "--network=back", "-p=8001:8000", "web:1"],
    );
    let web = cluster.wait_for_addresses("web", "front", 1)[0].address;
    create_config(manager, "backends", BACKENDS);
    let padding = "x".repeat(200_000);
    let large =
        format!("{padding}\n{{{{range nodes}}}}{{{{index .Meta \"rack\"}}}}{{{{end}}}}end\n");
    create_config(manager, "large", &large);
    let bound = worker.dir().join("bound");
    fs::create_dir(&bound).unwrap();
    fs::write(bound.join("mine"), "the user's").unwrap();
    let args = format!(
        "service create -d --name reader --constraint node.role==worker --network front -p 8002:80 \
         --user app --read-only --mount type=bind,ro,source={},target=/bound \
         --config source=backends,target=/www/index.html,uid=1000,gid=5,mode=0400 \
         --config source=large,target=/bound/mine web:1 sh -c",
        bound.display()
    );
    // The first line proves that the file was there before the process.
    let script = "head -c1 /bound/mine >/dev/shm/first; while :; do \
        case $(tail -n1 /bound/mine) in *end) ;; *) touch /dev/shm/torn;; esac; done";
    docker(manager, &args, &[script]);
    let reader = container(worker, "reader");
    let wait_for =
        |command: &str, expected: &str| wait_for_output(worker, &reader, command, expected);
    let others = "grep -v ^reader /www/index.html";
    wait_for(others, &format!("web {web}:8000"));
    wait_for("stat -Lc %a:%u:%g /www/index.html", "400:1000:5");

    docker(
        manager,
        "service update -d --label-add skep.port=81 web",
        &[],
    );
    wait_for(others, &format!("web {web}:81"));
    for rack in 0..8 {
        docker(
            manager,
            &format!("node update --label-add rack={rack} n0"),
            &[],
        );
        wait_for("tail -n1 /bound/mine", &format!("{rack}end"));
    }
    docker(manager, "service rm web", &[]);
    wait_for("cut -d' ' -f1 /www/index.html", "reader");
    wait_for("cat /dev/shm/first; ls /dev/shm", "xfirst");
    assert_eq!(
        fs::read_to_string(bound.join("mine")).unwrap(),
        "the user's"
    );
    assert_eq!(fs::read_dir(&bound).unwrap().count(), 1);
}

#[test]
fn a_change_sends_one_signal_and_an_error_keeps_the_file() {
    let mut cluster = Cluster::start(1, 1);
    cluster.load("web1");
    let manager = &cluster[0];
    docker(manager, "network create -d overlay front", &[]);
    let args = "service create -d --name web --network front --constraint node.role==manager";
    docker(manager, args, &["-l=skep.meta.n=1", "web:1"]);
    cluster.wait_for_addresses("web", "front", 1);
    let template = r#"{{range service "web"}}{{parseInt .ServiceMeta.n}}{{end}}"#;
    for name in ["one", "two"] {
        create_config(manager, name, template);
    }
    let args = "service create -d --name reader --network front --constraint node.role==worker \
        --config one --config two -l skep.reload=HUP web:1 sh -c";
    docker(manager, args, &[COUNTER]);
    cluster.wait_for_tasks(0, "reader", 1, &[]);
    let reader = container(&cluster[1], "reader");
    let set = |cluster: &Cluster, label: &str| {
        docker(&cluster[0], "service update -d web --label-add", &[label]);
    };
    let wait_for = |cluster: &Cluster, expected: &str| {
        let state = "cat /one /two; echo -n ' '; wc -l </dev/shm/signals";
        wait_for_output(&cluster[1], &reader, state, expected);
    };

    // Without a handler the signal would be lost, so it waits, even for the next agent.
    set(&cluster, "skep.meta.n=2");
    wait_for(&cluster, "22");
    cluster[1].kill_agent();
    cluster[1].start_agent();
    docker(&cluster[1], "exec", &[&reader, "touch", "/dev/shm/go"]);
    wait_for(&cluster, "22 1");

    let error = |cluster: &Cluster| {
        docker(
            &cluster[0],
            "service ps reader --no-trunc --format {{.Error}}",
            &[],
        )
    };
    set(&cluster, "skep.meta.n=many");
    until("service ps shows the error", || {
        // The first config is named, and Docker's client sends them in any order.
        let error = error(&cluster);
        let names = |name: &str| error.contains(&format!("expanding config {name} failed"));
        (names("one") || names("two")).then_some(())
    });
    wait_for(&cluster, "22 1");
    set(&cluster, "skep.meta.n=02");
    until("the error is gone", || {
        error(&cluster).is_empty().then_some(())
    });
    // That result was the same, so the next signal is the second.
    set(&cluster, "skep.meta.n=3");
    wait_for(&cluster, "33 2");
}

#[test]
fn restart_replaces_the_tasks_once_although_they_list_each_other() {
    let cluster = Cluster::start(1, 0);
    let node = &cluster[0];
    node.load("web1");
    docker(node, "network create -d overlay front", &[]);
    create_config(node, "backends", BACKENDS);
    let args = "service create -d --name peers --network front --replicas 2 --config backends \
        --update-monitor 1s web:1";
    docker(node, args, &[]);
    cluster.wait_for_addresses("peers", "front", 2);
    let first = containers(node, "peers");
    docker(
        node,
        "service update -d --label-add skep.reload=restart peers",
        &[],
    );
    let version = || docker(node, "service inspect -f {{.Version.Index}} peers", &[]);
    let before = version();
    docker(
        node,
        "service create -d --name web --network front web:1",
        &[],
    );
    let second = within(TIMEOUT, "both tasks are replaced", || {
        let now = containers(node, "peers");
        assert!(!now.is_empty(), "one task at a time");
        (now.len() == 2 && now.is_disjoint(&first)).then_some(now)
    });
    for task in &second {
        wait_for_output(
            node,
            task,
            "cut -d' ' -f1 /backends | xargs",
            "peers peers web",
        );
    }
    let messages = || {
        let tasks = node.api("GET", "/tasks", None).json;
        let running = tasks
            .as_array()
            .unwrap()
            .iter()
            .filter(|it| it["DesiredState"] == "running");
        running
            .map(|it| it["Status"]["Message"].to_string())
            .collect::<Vec<_>>()
    };
    until("no task waits to be replaced", || {
        (messages() == ["\"started\""; 3]).then_some(())
    });
    assert_eq!(containers(node, "peers"), second);
    assert_eq!(version(), before, "the spec and its rollback are untouched");
}

#[test]
fn bad_templates_and_labels_are_refused() {
    let cluster = Cluster::start(1, 0);
    let node = &cluster[0];
    node.load("web1");
    for (kind, template, error) in [
        ("secret", "text", "catalog is for configs"),
        (
            "config",
            "{{range services}}",
            "config bad is not a valid template",
        ),
    ] {
        let args = [kind, "create", "--template-driver", "catalog", "bad", "-"];
        node.client_with_input(Client::Skep, &args, template.as_bytes())
            .fails_with(error);
    }
    node.docker(&["service", "create", "-d", "-l", "skep.reload=NOPE", "web:1"])
        .fails_with("use one such as HUP");
    create_config(node, "early", r#"{{index (service "web") 0}}"#);
    let driver = "config inspect -f {{.Spec.Templating.Name}} early";
    assert_eq!(docker(node, driver, &[]), "catalog");
    docker(
        node,
        "service create -d --name early --config early web:1",
        &[],
    );
    until("a task without a first rendering is rejected", || {
        let format = "{{.CurrentState}} {{.Error}}";
        let tasks = docker(node, "service ps early --no-trunc --format", &[format]);
        let is_rejected =
            |line: &str| line.starts_with("Rejected") && line.contains("config early");
        tasks.lines().any(is_rejected).then_some(())
    });
}
