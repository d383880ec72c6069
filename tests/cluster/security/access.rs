//! Tests access control: `--worker-access` for workers, IP forwarding for LAN neighbors, and
//! autolock for a manager's disk.

use serde_json::json;
use skep_tests::{Client, Cluster, Lan, Node, run, sample, until};
use std::fs;
use std::sync::Arc;

#[test]
fn after_a_plain_init_a_worker_gets_no_secret_of_another_board() {
    const REMEDY: &str = "--worker-access full";
    let cluster = Cluster::start_with_defaults(1, 1);
    let [manager, worker] = [&cluster[0], &cluster[1]];
    cluster.load("busybox");
    let dir = manager.dir().join("shop");
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("password"), "hunter2").unwrap();
    let db = json!({"image": "busybox", "command": "sleep 1d", "secrets": ["password"],
        "deploy": {"placement": {"constraints": ["node.role==manager"]}}});
    let file = json!({"services": {"db": db}, "secrets": {"password": {"file": "./password"}}});
    fs::write(dir.join("compose.yaml"), file.to_string()).unwrap();
    let skep = |node: &Node, line: &str| {
        let mut command = node.client_command(Client::Skep);
        run(command.args(line.split(' ')).current_dir(&dir))
    };
    skep(manager, "compose up -d --wait").ok();

    let read_secret = "compose -p shop exec -T db cat /run/secrets/password";
    for line in [
        read_secret,
        "service inspect shop_db",
        "compose up -d",
        "compose ps",
        "secret ls",
        "swarm join-token worker",
        "swarm update --worker-access full",
    ] {
        skep(worker, line).fails_with(REMEDY);
    }
    skep(worker, "exec shop-db-1 cat /run/secrets/password").fails();
    let load = format!("load -i {}", sample("web1").display());
    let loaded = skep(worker, &load);
    assert!(loaded.ok().contains(REMEDY), "{loaded}");
    skep(manager, "image prefetch web:1").fails_with(REMEDY);
    let status = skep(manager, "status");
    assert!(!status.out.contains("worker access"), "{status}");

    skep(manager, "swarm update --worker-access full").ok();
    until("the owner's choice applies", || {
        (skep(worker, read_secret).out == "hunter2").then_some(())
    });
}

#[test]
fn worker_access_decides_what_a_workers_socket_may_do() {
    let cluster = Cluster::start(1, 1);
    let manager = &cluster[0];
    let worker = &cluster[1];
    cluster.load("busybox");
    let create = [
        "service",
        "create",
        "-d",
        "--name",
        "db",
        "--env",
        "PASSWORD=hunter2",
    ];
    let rest = [
        "--constraint",
        "node.role==manager",
        "busybox",
        "sleep",
        "1d",
    ];
    worker.skep(&[&create[..], &rest].concat()).ok();
    cluster.wait_for_tasks(0, "db", 1, &[1]);
    assert!(
        manager
            .skep(&["doctor"])
            .out
            .contains("worker access is full")
    );
    let container = manager.skep(&["ps", "-q"]).ok().to_owned();
    let token = cluster.token("worker");

    manager
        .skep(&["swarm", "update", "--worker-access", "read"])
        .ok();
    assert!(
        manager
            .skep(&["doctor"])
            .out
            .contains("worker access is read")
    );
    for path in ["/services", "/services/db", "/tasks", "/nodes", "/swarm"] {
        let reply = worker.api("GET", path, None);
        assert_eq!(reply.status, 200, "{path}: {}", reply.text);
        assert!(
            !reply.text.contains("hunter2") && !reply.text.contains(&token),
            "{path}"
        );
    }
    assert!(
        worker
            .skep(&["service", "ps", "db"])
            .ok()
            .contains("Running")
    );
    for command in [
        &["service", "scale", "-d", "db=2"][..],
        &["service", "rm", "db"],
        &["service", "logs", "db"],
        &["secret", "ls"],
        &["config", "ls"],
        &["swarm", "update", "--worker-access", "full"],
    ] {
        worker.skep(command).fails_with("--worker-access read");
    }
    worker.skep(&["exec", &container, "true"]).fails();
    worker.skep(&["container", "inspect", &container]).fails();

    // Another client's update of the swarm keeps the setting.
    manager
        .skep(&["swarm", "update", "--worker-access", "none"])
        .ok();
    manager
        .docker(&["swarm", "update", "--task-history-limit", "3"])
        .ok();
    worker
        .skep(&["service", "ls"])
        .fails_with("--worker-access none");
    cluster.create_sleepers(0, "web", 2);
    assert!(cluster.wait_for_tasks(0, "web", 2, &[]).contains(&1));
    manager
        .skep(&["swarm", "update", "--worker-access", "all"])
        .fails_with("use full, read or none");
}

#[test]
fn open_requests_end_when_their_node_loses_access() {
    const TICK: &str = "while :; do echo tick; sleep 0.2; done";
    let cluster = Cluster::start(2, 1);
    let leader = &cluster[0];
    let demoted = &cluster[1];
    let worker = &cluster[2];
    leader.load("busybox");
    let create = "service create -d --name db --constraint node.hostname==n0 busybox sh -c";
    let mut create: Vec<_> = create.split(' ').collect();
    create.push(TICK);
    leader.skep(&create).ok();
    cluster.wait_for_tasks(0, "db", 1, &[1, 2]);
    let container = leader.skep(&["ps", "-q"]).ok().to_owned();
    let commands = [
        &["service", "logs", "-f", "db"][..],
        &["logs", "-f", &container],
        &["attach", "--no-stdin", &container],
        &["exec", &container, "sh", "-c", TICK],
        &["exec", &container, "sh", "-c", "echo tick; sleep 1d"],
        &["exec", "-t", &container, "sh", "-c", "echo tick; sleep 1d"],
        &[
            "stats",
            "--format",
            "{{if ne .ID \"--\"}}tick{{end}}",
            &container,
        ],
    ];
    let open_all = |node: &Node| {
        commands.map(|command| {
            let client = node.spawn_client(Client::Skep, command);
            until(&format!("{command:?} prints"), || {
                client.output().contains("tick").then_some(())
            });
            client
        })
    };
    let at_worker = open_all(worker);
    let at_demoted = open_all(demoted);

    // Each node restricts itself, and still gets the response.
    for (node, restriction, mut clients) in [
        (worker, "swarm update --worker-access read", at_worker),
        (demoted, "node demote n1", at_demoted),
    ] {
        for client in &mut clients {
            assert!(!client.has_exited(), "{restriction}: {}", client.output());
        }
        node.skep(&restriction.split(' ').collect::<Vec<_>>()).ok();
        for (command, client) in commands.iter().zip(&mut clients) {
            until(&format!("{command:?} ends after {restriction}"), || {
                client.has_exited().then_some(())
            });
        }
    }
}

#[test]
fn node_routes_between_its_links_only_with_ip_forward_no_drop() {
    for (flags, routes) in [(&[][..], false), (&["--ip-forward-no-drop"], true)] {
        let lan = Arc::new(Lan::new());
        let mut node = Node::prepare(&lan, "pi");
        let private_lan = Lan::new();
        let link_setup = format!(
            "echo 0 > /proc/sys/net/ipv4/ip_forward; \
             ip link add eth1 type veth peer name uplink netns {}; \
             ip addr add 10.99.0.1/24 dev eth1; ip link set eth1 up",
            private_lan.netns_path().display()
        );
        node.run(&["sh", "-ec", &link_setup]).ok();
        let remote_setup = "ip link del br0; ip addr add 10.99.0.2/24 dev uplink; ip link set uplink up; ip route add default via 10.99.0.1";
        private_lan.run(&["sh", "-ec", remote_setup]).ok();
        lan.run(&[
            "ip",
            "route",
            "add",
            "10.99.0.0/24",
            "via",
            &node.address().to_string(),
        ])
        .ok();
        node.set_flags(flags);
        node.start_agent();
        node.load("busybox");
        let ping = ["busybox", "ping", "-c", "1", "-W", "2", "10.99.0.2"];
        node.skep(&[&["run", "--rm"], &ping[..]].concat()).ok();
        lan.run(&["bash", "-c", "echo lease >/dev/udp/10.99.0.2/68"])
            .ok();
        let doctor = node.skep(&["doctor"]);
        assert!(!doctor.out.contains("--ip-forward-no-drop"), "{doctor}");
        assert_eq!(lan.run(&ping).code == 0, routes);
        let doctor = node.skep(&["doctor"]);
        let names_flag = doctor.out.contains("--ip-forward-no-drop");
        assert_eq!(names_flag, !routes, "{doctor}");
        // The restarted agent finds forwarding enabled and must remember that skep enabled it.
        node.kill_agent();
        node.start_agent();
        node.skep(&[&["run", "--rm"], &ping[..]].concat()).ok();
        assert_eq!(lan.run(&ping).code == 0, routes);
    }
}

#[test]
fn force_new_cluster_honors_autolock() {
    let mut node = Node::start("one");
    node.skep(&["swarm", "init"]).ok();
    node.docker(&["swarm", "init", "--force-new-cluster", "--autolock"])
        .ok();
    let key = node.docker(&["swarm", "unlock-key", "-q"]).ok().to_owned();
    assert!(key.starts_with("SWMKEY-1-"), "{key}");
    node.stop_agent();
    node.start_agent();
    until("it is locked", || {
        (node.info("{{.Swarm.LocalNodeState}}") == "locked").then_some(())
    });
}
