//! A project's container keeps its ID, its name and its files, and the socket shows it as Compose's.

use serde_json::{Value, json};
use skep_tests::{Client, Cluster, CmdOutput, Node, run, until};
use std::fs;

const NAME: &str = "shop-db-1";

/// Runs `skep compose` on a node, in the project `shop` with these services.
fn compose(node: &Node, services: &Value, line: &str) -> CmdOutput {
    let mut services = services.clone();
    for service in services.as_object_mut().unwrap().values_mut() {
        service["image"] = json!("web:1");
        service["stop_signal"] = json!("KILL");
        service["deploy"]["update_config"]["monitor"] = json!("1s");
        if service["deploy"]["restart_policy"].is_null() {
            service["deploy"]["restart_policy"] = json!({"condition": "any", "delay": "100ms"});
        }
    }
    let dir = node.dir().join("shop");
    fs::create_dir_all(&dir).unwrap();
    if !dir.join("token").exists() {
        fs::write(dir.join("token"), "secret").unwrap();
    }
    let file = json!({"services": services, "secrets": {"token": {"file": "./token"}},
        "volumes": {"data": {}}});
    fs::write(dir.join("compose.yaml"), file.to_string()).unwrap();
    let mut command = node.client_command(Client::Skep);
    run(command
        .arg("compose")
        .args(line.split(' '))
        .current_dir(dir))
}

fn docker(node: &Node, line: &str) -> CmdOutput {
    node.docker(&line.split(' ').collect::<Vec<_>>())
}

fn inspect(node: &Node, name: &str, format: &str) -> String {
    node.docker(&["inspect", "-f", format, name])
        .out
        .trim()
        .to_owned()
}

/// Waits until the container runs a process that has started at another time than `earlier`.
fn next_start(node: &Node, earlier: &str) -> String {
    until("the container has started again", || {
        let state = inspect(node, NAME, "{{.State.Status}} {{.State.StartedAt}}");
        let started = state.strip_prefix("running ")?;
        (started != earlier).then(|| started.to_owned())
    })
}

#[test]
fn a_container_lasts_until_its_definition_changes() {
    let mut cluster = Cluster::start(1, 0);
    cluster.load("web1");
    // No task of the slot's history stays for its own sake.
    docker(&cluster[0], "swarm update --task-history-limit 1").ok();
    let services = json!({"db": {"secrets": ["token"],
        "command": ["sh", "-c", "echo started; test -z $$BROKEN && exec sleep 1d"],
        "deploy": {"update_config": {"order": "start-first"}}}});
    compose(&cluster[0], &services, "up -d --wait").ok();
    let id = inspect(&cluster[0], NAME, "{{.Id}}");
    let first_task = inspect(
        &cluster[0],
        NAME,
        r#"{{index .Config.Labels "com.docker.swarm.task.name"}}"#,
    );
    let listed = format!("ps --format {{{{.Names}}}} -f name={first_task}");
    assert_eq!(docker(&cluster[0], &listed).ok(), NAME);
    let write = ["exec", NAME, "sh", "-c", "echo sold >/sales; sync"];
    cluster[0].docker(&write).ok();

    type Event = fn(&mut Node, &Value);
    let events: [(&str, Event); 8] = [
        // It comes first, while the node's log does not name the container yet.
        ("a crash without an agent", |node, _| {
            let pid = node.pid_of(NAME).to_string();
            node.kill_agent();
            node.run(&["kill", "-KILL", &pid]).ok();
            node.start_agent();
        }),
        ("a crash", |node, _| {
            docker(node, "kill shop-db-1").ok();
        }),
        ("docker restart", |node, _| {
            docker(node, "restart shop-db-1").ok();
        }),
        ("compose restart", |node, services| {
            compose(node, services, "restart").ok();
        }),
        (
            "docker stop, a prune and compose start",
            |node, services| {
                docker(node, "stop shop-db-1").ok();
                assert_eq!(
                    docker(node, "service ls --format {{.Replicas}}").ok(),
                    "0/0"
                );
                docker(node, "system prune -f").ok();
                compose(node, services, "start").ok();
            },
        ),
        ("compose stop, a copy and docker start", |node, services| {
            compose(node, services, "stop").ok();
            compose(node, services, "cp token db:/copied").ok();
            docker(node, "start shop-db-1").ok();
            assert_eq!(docker(node, "exec shop-db-1 cat /copied").ok(), "secret");
        }),
        ("a power cut", |node, _| node.reboot()),
        ("a rollback", |node, services| {
            let mut broken = services.clone();
            broken["db"]["environment"] = json!({"BROKEN": "yes"});
            broken["db"]["deploy"]["update_config"]["order"] = json!("stop-first");
            compose(node, &broken, "up -d --wait").fails();
        }),
    ];
    let mut started = next_start(&cluster[0], "");
    for (name, event) in events {
        event(&mut cluster[0], &services);
        let node = &cluster[0];
        started = next_start(node, &started);
        assert_eq!(inspect(node, NAME, "{{.Id}}"), id, "{name}");
        let files = docker(node, "exec shop-db-1 cat /sales /run/secrets/token");
        assert_eq!(files.ok(), "sold\nsecret", "{name}");
    }
    let node = &cluster[0];
    assert_eq!(
        docker(node, "logs shop-db-1").lines().len(),
        1 + events.len()
    );

    docker(node, "rename shop-db-1 old").fails_with("belongs to a project");
    docker(node, "create --name shop-db-1 web:1").fails_with("already in use");
    docker(node, "service update --force shop_db").ok();
    assert_ne!(inspect(node, NAME, "{{.Id}}"), id);
    let names = docker(node, "ps -a --format {{.Names}}");
    assert_eq!(
        names.lines().iter().filter(|name| **name == NAME).count(),
        1
    );
    docker(node, "pause shop-db-1").ok();
    for line in ["up -d", "start"] {
        compose(node, &services, line).fails_with("shop-db-1 is paused");
    }
    docker(node, "unpause shop-db-1").ok();
    docker(node, "rm -f shop-db-1").ok();
    compose(node, &services, "up -d").ok();
    compose(node, &services, "down").ok();
    until("the containers are gone", || {
        docker(node, "ps -aq").ok().is_empty().then_some(())
    });
}

#[test]
fn a_proxy_and_a_script_reach_the_containers_of_another_board() {
    let cluster = Cluster::start(1, 1);
    cluster.load("web1");
    cluster.wait_for_node(0, 1, "ready", |node| node.status == "Ready");
    let reader = |node: &Node| {
        json!({"command": "sleep 1d",
            "volumes": [format!("{}:/docker.sock", node.socket().display()), format!("{}:/skep:ro", node.binary().display())],
            "deploy": {"placement": {"constraints": [format!("node.hostname=={}", node.hostname())]}}})
    };
    let services = json!({"proxy": reader(&cluster[1]),
        "db": {"scale": 2, "volumes": ["data:/data"], "expose": ["3000"], "ports": ["2222:22"],
            "deploy": {"placement": {"constraints": ["node.hostname==n0"]}}}});
    compose(&cluster[0], &services, "up -d --wait").ok();
    let in_proxy = ["exec", "shop-proxy-1", "/skep", "-H", "unix:///docker.sock"];
    let ask = |line: &str| {
        let words: Vec<&str> = in_proxy.into_iter().chain(line.split(' ')).collect();
        cluster[1].skep(&words)
    };
    let mut names = ask("ps --format {{.Names}}")
        .ok()
        .lines()
        .map(str::to_owned)
        .collect::<Vec<_>>();
    names.sort();
    assert_eq!(names, [NAME, "shop-db-2", "shop-proxy-1"]);
    assert_eq!(
        docker(&cluster[1], "ps --format {{.Names}}").ok(),
        "shop-proxy-1"
    );
    let shown: Value = ask("inspect shop-db-1").ok().parse().unwrap();
    let networks = shown[0]["NetworkSettings"]["Networks"].as_object().unwrap();
    assert_eq!(networks.keys().collect::<Vec<_>>(), ["shop_default"]);
    assert_eq!(shown[0]["HostConfig"]["NetworkMode"], "shop_default");
    assert_eq!(shown[0]["Config"]["ExposedPorts"]["3000/tcp"], json!({}));
    assert_eq!(
        shown[0]["NetworkSettings"]["Ports"]["22/tcp"][0]["HostPort"],
        "2222"
    );

    let format = "{{.Action}}:{{.Actor.Attributes.name}}";
    let watch = [&in_proxy[..], &["events", "--format", format]].concat();
    let events = cluster[1].spawn_client(Client::Skep, &watch);
    until("the proxy hears of the other board", || {
        docker(&cluster[0], "exec shop-db-2 true").ok();
        events.output().contains("exec_die:shop-db-2").then_some(())
    });
    // One of several replicas stops alone, and its node keeps it stopped.
    docker(&cluster[1], "stop shop-db-1").ok();
    docker(&cluster[1], "run --rm -v shop_data:/data web:1 true").fails_with("is on node n0");
    docker(&cluster[0], "run --rm -v shop_data:/data web:1 true").ok();
    let states = compose(&cluster[0], &services, "ps -a --format {{.State}} db");
    assert_eq!(states.lines(), ["exited", "running"]);
    docker(&cluster[1], "start shop-db-1").ok();
    let id = shown[0]["Id"].as_str().unwrap();
    for name in [NAME, &id[..12]] {
        assert_eq!(inspect(&cluster[1], name, "{{.Id}}"), id, "{name}");
    }
    until("the proxy hears of both", || {
        let heard = events.output();
        (heard.contains("die:shop-db-1") && heard.contains("start:shop-db-1")).then_some(())
    });
}

#[test]
fn a_socket_on_a_fourth_restricted_board_gains_no_power_and_the_deploy_says_so() {
    let cluster = Cluster::start(3, 1);
    cluster.load("web1");
    cluster.wait_for_node(0, 3, "ready", |node| node.status == "Ready");
    cluster[0]
        .skep(&["swarm", "update", "--worker-access", "read"])
        .ok();
    let services = |board: usize, constraint: &str| {
        json!({"proxy": {"command": "sleep 1d",
            "volumes": [
                "/var/run/docker.sock:/docker.sock",
                format!("{}:/skep:ro", cluster[board].binary().display())],
            "deploy": {"placement": {"constraints": [constraint]}}},
        "db": {"deploy": {"placement": {"constraints": ["node.hostname==n1"]}}}})
    };
    let ask = |line: &str| {
        let proxy = "exec shop-proxy-1 /skep -H unix:///docker.sock";
        docker(&cluster[0], &format!("{proxy} {line}"))
    };
    let restricted = compose(
        &cluster[0],
        &services(3, "node.hostname!=n1"),
        "up -d --dry-run",
    );
    assert!(
        restricted.err.contains("node.role==manager"),
        "{restricted}"
    );
    compose(&cluster[0], &services(3, "node.role==worker"), "up -d").ok();
    let names = "ps --format {{.Names}}";
    assert_eq!(docker(&cluster[3], names).ok(), "shop-proxy-1");
    assert_eq!(ask(names).ok(), "shop-proxy-1");
    ask("stop shop-db-1").fails();
    assert_eq!(inspect(&cluster[1], NAME, "{{.State.Status}}"), "running");

    let advised = compose(&cluster[0], &services(0, "node.role==manager"), "up -d");
    assert!(!advised.err.contains("restricted"), "{advised}");
    until("the proxy sees the other boards", || {
        ask(names).lines().contains(&NAME).then_some(())
    });
}

#[test]
fn a_replaced_container_outlasts_a_prune_and_a_move_names_its_files() {
    let cluster = Cluster::start(1, 1);
    cluster.load("web1");
    cluster.wait_for_node(0, 1, "ready", |node| node.status == "Ready");
    let services = |board: &str, health: &str| {
        json!({"db": {"command": "sleep 1d", "healthcheck": {"test": health, "interval": "100ms", "start_period": "1h", "start_interval": "100ms"},
            "deploy": {"placement": {"constraints": [format!("node.hostname=={board}")]}}}})
    };
    compose(&cluster[0], &services("n1", "true"), "up -d --wait").ok();
    let id = inspect(&cluster[1], NAME, "{{.Id}}");

    // This release has no verdict until the test makes its container healthy.
    let slow = services("n1", "test -e /ready");
    compose(&cluster[0], &slow, "up -d").ok();
    docker(&cluster[1], "container prune -f").ok();
    assert_eq!(inspect(&cluster[1], &id, "{{.State.Status}}"), "exited");
    docker(&cluster[1], "exec shop-db-1 touch /ready").ok();
    compose(&cluster[0], &slow, "up -d --wait").ok();
    assert!(docker(&cluster[1], "container prune -f").ok().contains(&id));

    let id = inspect(&cluster[1], NAME, "{{.Id}}");
    let moved = services("n0", "test -e /ready");
    let fetch = format!("have stayed on n1: \"skep cp {}:PATH .\"", &id[..12]);
    for line in ["up -d", "ps"] {
        let output = compose(&cluster[0], &moved, line);
        assert!(output.err.contains(&fetch), "{output}");
    }
    let fetched = cluster[0].dir().join("ready");
    let source = format!("{}:/ready", &id[..12]);
    cluster[0]
        .skep(&["cp", &source, &fetched.to_string_lossy()])
        .ok();
    assert!(fetched.exists());
}

#[test]
fn a_failed_step_fails_the_deploy_and_keeps_no_script_from_restarting_a_container() {
    let node = Node::start("n0");
    node.load("web1");
    let script = node.dir().join("migration");
    let services = |release: &str| {
        json!({"migrate": {"command": "sh /migration", "volumes": [format!("{}:/migration:ro", script.display())],
                "environment": {"RELEASE": release}},
            "db": {"command": "sleep 1d", "environment": {"RELEASE": release},
                "depends_on": {"migrate": {"condition": "service_completed_successfully"}}}})
    };
    let compose = |release: &str, line: &str| {
        let mut services = services(release);
        services["migrate"]["deploy"]["restart_policy"] = json!({"condition": "none"});
        compose(&node, &services, line)
    };
    fs::write(&script, "exit 0").unwrap();
    compose("1", "up -d --wait").ok();
    let id = inspect(&node, NAME, "{{.Id}}");
    fs::write(&script, "sleep 1; exit 3").unwrap();
    // Only the script has changed, so the container runs on.
    compose("1", "up -d").fails_with("non-zero exit (3)");
    compose("1", "restart db").ok();
    docker(&node, "stop shop-db-1").ok();
    docker(&node, "start shop-db-1").ok();
    let state = || inspect(&node, NAME, "{{.State.Status}} {{.Id}}");
    assert_eq!(state(), format!("running {id}"));
    // Both definitions have changed, so the old container must not meet the data any more.
    compose("2", "up -d").fails_with("non-zero exit (3)");
    docker(&node, "start shop-db-1").fails();
    assert_eq!(state(), format!("exited {id}"));
    compose("2", "stop db").ok();
    compose("2", "start db").fails();
    assert_eq!(inspect(&node, NAME, "{{.State.Status}}"), "exited");
}

#[test]
fn the_exit_of_an_earlier_release_is_no_success() {
    let node = Node::start("n0");
    node.load("web1");
    let services = |code: u8| {
        json!({"tests": {"command": ["sh", "-c", format!("sleep 0.5; exit {code}")],
            "deploy": {"restart_policy": {"condition": "on-failure", "delay": "100ms"}}}})
    };
    compose(&node, &services(0), "up").ok();
    compose(&node, &services(0), "wait tests").ok();
    until("the first release is deployed", || {
        let history = node.skep(&["stack", "history", "shop"]);
        history.out.contains("deployed").then_some(())
    });
    compose(&node, &services(1), "up").fails();
    until("the earlier release has run again", || {
        let waited = compose(&node, &services(1), "wait tests");
        assert_ne!(waited.code, 0, "{waited}");
        waited
            .err
            .contains("has run an earlier release")
            .then_some(())
    });
    compose(&node, &services(0), "up").ok();
}

#[test]
fn a_board_without_a_leader_still_serves_its_own_containers() {
    let mut cluster = Cluster::start(2, 0);
    cluster.load("web1");
    let services = json!({"db": {"command": ["sh", "-c", "echo started; exec sleep 1d"],
        "deploy": {"placement": {"constraints": ["node.hostname==n0"]}}}});
    compose(&cluster[0], &services, "up -d --wait").ok();
    let id = inspect(&cluster[0], NAME, "{{.Id}}");
    cluster[1].power_off();
    let compose = |line: &str| compose(&cluster[0], &services, line);
    let listed = until("the leader has stepped down", || {
        let listed = compose("ps --format {{.Name}}:{{.State}}");
        listed.err.contains("has no leader").then_some(listed)
    });
    assert_eq!(listed.ok(), "shop-db-1:running");
    compose("restart").ok();
    assert_eq!(inspect(&cluster[0], NAME, "{{.Id}}"), id);
    assert_eq!(compose("exec -T db echo inside").ok(), "inside");
    assert_eq!(compose("logs").lines(), ["db-1  | started"; 2]);
}

#[test]
fn two_projects_share_a_network_and_take_turns_at_a_port() {
    let node = Node::start("n0");
    node.load("web1");
    let dir = node.dir().join("projects");
    fs::create_dir(&dir).unwrap();
    let file = json!({"networks": {"edge": {"name": "edge"}}, "services": {"web": {
        "image": "web:1", "stop_signal": "KILL", "networks": ["edge"], "ports": ["8080:8000"]}}});
    fs::write(dir.join("compose.yaml"), file.to_string()).unwrap();
    let compose = |line: &str| {
        let mut command = node.client_command(Client::Skep);
        run(command
            .arg("compose")
            .args(line.split(' '))
            .current_dir(&dir))
    };
    compose("-p blog up -d").ok();
    compose("-p shop up -d").fails_with("already in use by service 'blog_web'");
    compose("-p blog stop").ok();
    compose("-p shop up -d").ok();
    until("the second project answers", || {
        (node.http_get(8080).code == 0).then_some(())
    });
    compose("-p blog start").fails_with("already in use by service 'shop_web'");
    docker(&node, "start blog-web-1").fails_with("already in use by service 'shop_web'");
    compose("-p shop down").ok();
    docker(&node, "start blog-web-1").ok();
    until("the first project answers again", || {
        (node.http_get(8080).code == 0).then_some(())
    });
}
