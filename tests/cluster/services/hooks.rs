//! A node runs a project's `post_start` and `pre_stop`, and Compose's verbs report their failures.

use serde_json::{Value, json};
use skep_tests::{Client, Cluster, CmdOutput, Node, run, until};
use std::fs;

const NAME: &str = "shop-db-1";

/// Runs `skep compose` in the project `shop`, whose only service `db` has these keys.
fn compose(node: &Node, keys: &Value, line: &str) -> CmdOutput {
    let mut service = keys.clone();
    service["image"] = json!("web:1");
    service["command"] = json!("sleep 1d");
    service["stop_signal"] = json!("KILL");
    service["deploy"] = json!({"update_config": {"monitor": "1s"},
        "restart_policy": {"condition": "any", "delay": "100ms"}});
    let dir = node.dir().join("shop");
    fs::create_dir_all(&dir).unwrap();
    let file = json!({"services": {"db": service}});
    fs::write(dir.join("compose.yaml"), file.to_string()).unwrap();
    let mut command = node.client_command(Client::Skep);
    run(command
        .arg("compose")
        .args(line.split(' '))
        .current_dir(dir))
}

/// Returns the words of the container's log. Only the hooks write any.
fn log(node: &Node) -> String {
    node.docker(&["logs", NAME]).lines().join(" ")
}

fn wait_until_running(node: &Node, earlier_pid: &str) {
    until("the task runs", || {
        let pid = node.docker(&["inspect", "-f", "{{.State.Pid}}", NAME]).out;
        let listed = node.docker(&["service", "ls", "--format", "{{.Replicas}}"]);
        (!["0", earlier_pid].contains(&pid.trim()) && listed.out.trim() == "1/1").then_some(())
    });
}

#[test]
fn hooks_run_once_for_each_start_and_stop_that_is_ordered() {
    let mut cluster = Cluster::start(1, 0);
    cluster.load("web1");
    let node = &mut cluster[0];
    compose(node, &json!({}), "up -d").ok();
    let pid = node.pid_of(NAME);
    let keys = json!({
        "post_start": [
            {"command": "sh -c 'echo $$WORD-$$(id -u)-$$PWD'", "user": "7", "working_dir": "/tmp",
                "environment": {"WORD": "up"}},
            {"command": "sh -c 'echo held; while test -e /hold; do sleep 0.1; done; echo free'"}],
        "pre_stop": [{"command": ["echo", "down"]}]});
    let added = compose(node, &keys, "up -d --wait");
    assert!(added.err.contains("skep compose restart"), "{added}");
    assert_eq!(node.pid_of(NAME), pid, "{added}");

    const START: &str = "up-7-/tmp held free";
    compose(node, &keys, "restart").ok();
    assert_eq!(log(node), START);

    let pid = node.pid_of(NAME).to_string();
    node.docker(&["kill", NAME]).ok();
    wait_until_running(node, &pid);
    node.kill_agent();
    node.start_agent();
    wait_until_running(node, "");
    assert_eq!(log(node), START, "after a crash, and a new agent");

    node.docker(&["exec", NAME, "touch", "/hold"]).ok();
    compose(node, &keys, "stop").ok();
    assert_eq!(log(node), format!("{START} down"));
    compose(node, &keys, "start --wait --wait-timeout 1").fails();
    until("the hook runs", || {
        log(node).ends_with("held").then_some(())
    });
    node.kill_agent();
    node.start_agent();
    node.docker(&["exec", NAME, "rm", "/hold"]).ok();
    wait_until_running(node, "");
    assert_eq!(log(node), format!("{START} down {START}"));

    compose(node, &keys, "kill").ok();
    assert_eq!(log(node), format!("{START} down {START}"));
}

#[test]
fn a_failed_hook_fails_its_command() {
    let cluster = Cluster::start(1, 0);
    cluster.load("web1");
    let node = &cluster[0];
    let keys = json!({
        "post_start": [{"command": "sh -c 'exit 3'"}, {"command": "echo unreached"}],
        "pre_stop": [{"command": "no-such-program"}]});
    compose(node, &keys, "up -d").fails_with("post_start[0]: db hook exited with status 3");
    node.docker(&["exec", NAME, "true"]).ok();
    compose(node, &keys, "restart").fails_with("post_start[0]: db hook exited with status 3");
    compose(node, &keys, "down -t 0").fails_with("pre_stop[0]: db hook exited with status 127");
    let logs = compose(node, &keys, "logs");
    let text = format!("{}{}", logs.out, logs.err);
    assert!(
        text.contains("no-such-program") && !text.contains("unreached"),
        "{logs}"
    );
    compose(node, &keys, "down").ok();

    let works = json!({"post_start": [{"command": "true"}], "pre_stop": [{"command": "false"}]});
    compose(node, &works, "up -d --wait").ok();
    compose(node, &works, "restart").fails_with("pre_stop[0]: db hook exited with status 1");
    let update = compose(node, &keys, "up -d");
    update.fails_with("post_start[0]: db hook exited with status 3");
    update.fails_with("pre_stop[0]: db hook exited with status 1");
    let label = node.docker(&["service", "inspect", "-f", "{{.Spec.Labels}}", "shop_db"]);
    assert!(
        !label.ok().contains("unreached"),
        "not rolled back: {update}"
    );
}
