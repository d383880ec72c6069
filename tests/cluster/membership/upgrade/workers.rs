//! The upgrade restricts the workers of a fleet that 0.5.0 left open, and takes nothing down.

use serde_json::json;
use skep_tests::{Client, Cluster, CmdOutput, Node, run, skep, skep_released, until};
use std::fs;

/// Sends `GET` for the path in its argument to the mounted socket, and prints the response.
const GET: &str = r#"
    socket(S, 1, 1, 0) && connect(S, pack("S a*", 1, "/var/run/docker.sock\0")) or die "$!";
    syswrite(S, "GET $ARGV[0] HTTP/1.0\r\nHost: x\r\n\r\n");
    print <S>;
"#;

fn run_line(node: &Node, line: &str) -> CmdOutput {
    node.skep(&line.split_whitespace().collect::<Vec<_>>())
}

/// Deploys a proxy with these constraints, and on `n2` a database with a replicated volume.
fn deploy(manager: &Node, proxy_constraints: &[&str], level: &str) {
    let service = |constraints: &[&str]| {
        json!({"image": "peer:1", "entrypoint": "/usr/bin/perl -e sleep", "stop_signal": "KILL", "restart": "always",
            "deploy": {"placement": {"constraints": constraints}, "update_config": {"monitor": "1s"}}})
    };
    let mut proxy = service(proxy_constraints);
    proxy["volumes"] = json!(["/var/run/docker.sock:/var/run/docker.sock"]);
    proxy["environment"] = json!({"LEVEL": level});
    let mut db = service(&["node.hostname==n2"]);
    db["volumes"] = json!(["data:/data"]);
    db["environment"] = json!({"PASSWORD": "hunter2"});
    db["labels"] = json!({"route": "db.example"});
    let file = json!({"services": {"proxy": proxy, "db": db}, "volumes": {"data": {}},
        "x-skep-replicate": {"copies": 3}});
    let dir = manager.dir().join("shop");
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join("compose.yaml"), file.to_string()).unwrap();
    let mut command = manager.client_command(Client::Skep);
    let up = ["compose", "up", "-d", "--wait"];
    run(command.args(up).current_dir(dir)).ok();
}

/// Returns what the proxy's socket answers.
fn proxy_gets(node: &Node, path: &str) -> String {
    let get = ["exec", "shop-proxy-1", "/usr/bin/perl", "-e", GET, path];
    node.skep(&get).out
}

fn sees_database(node: &Node) -> bool {
    ["/containers/json", "/containers/shop-db-1/json"]
        .iter()
        .all(|path| proxy_gets(node, path).contains("db.example"))
}

fn wait_for_copies(manager: &Node) {
    until("each board has the volume", || {
        let copies = run_line(manager, "volume ps shop_data --format {{.State}}");
        (copies.lines() == ["Ready"; 3]).then_some(())
    });
}

#[test]
#[ignore = "needs the binary of 0.5.0 in SKEP_RELEASED_BIN"]
fn an_open_fleet_is_closed_and_loses_nothing() {
    let mut cluster = Cluster::unjoined(3);
    for number in 0..3 {
        cluster[number].upgrade(&skep_released());
    }
    // The fleet has no record of a load from before the board has joined.
    cluster[1].load("web1");
    cluster.init_with_defaults();
    for number in [1, 2] {
        cluster.join(number, "worker").ok();
        cluster.wait_for_node(0, number, "ready", |node| node.status == "Ready");
    }
    cluster[2].load("busybox");
    cluster[0].load("peer");
    deploy(&cluster[0], &["node.hostname==n1"], "info");
    wait_for_copies(&cluster[0]);
    assert!(sees_database(&cluster[1]));
    let pid = cluster[1].pid_of("shop-proxy-1");

    // The proxy's own board stays at 0.5.0.
    for number in [0, 2] {
        cluster[number].upgrade(&skep());
    }
    until("the worker is refused", || {
        let listed = run_line(&cluster[2], "service ls");
        listed.err.contains("--worker-access full").then_some(())
    });
    let [manager, with_proxy] = [&cluster[0], &cluster[1]];
    assert!(sees_database(with_proxy));
    assert_eq!(with_proxy.pid_of("shop-proxy-1"), pid);
    for path in ["/containers/shop-db-1/json", "/services/shop_db"] {
        let shown = proxy_gets(with_proxy, path);
        assert!(
            shown.contains("shop_db") && !shown.contains("hunter2"),
            "{shown}"
        );
    }
    run_line(with_proxy, "exec shop-db-1 env").fails_with("--worker-access full");

    let on_manager = "service create -q --constraint node.role==manager --name";
    run_line(manager, &format!("{on_manager} unrecorded web:1")).ok();
    run_line(manager, &format!("{on_manager} recorded busybox sleep 1d")).ok();
    cluster[2].load("web2");
    run_line(manager, "image prefetch web:2").fails_with("--worker-access full");

    run_line(manager, "compose -p shop restart proxy").ok();
    cluster[1].upgrade(&skep());
    until("the proxy sees the database after both restarts", || {
        sees_database(&cluster[1]).then_some(())
    });
    assert_ne!(cluster[1].pid_of("shop-proxy-1"), pid);
    wait_for_copies(&cluster[0]);

    deploy(&cluster[0], &[], "debug");
    let here = run_line(&cluster[0], "ps --format {{.Names}}");
    assert!(here.lines().contains(&"shop-proxy-1"), "{here}");
    assert!(sees_database(&cluster[0]));
    until("the worker has lost the view", || {
        let listed = run_line(&cluster[1], "service ls");
        listed.err.contains("--worker-access full").then_some(())
    });
}
