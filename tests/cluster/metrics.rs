//! Tests the Prometheus metrics endpoint.

use skep_tests::{Lan, Node, until};
use std::sync::Arc;

const METRICS_URL: &str = "http://127.0.0.1:9323/metrics";

/// Returns the value of a metric. `metric` includes any labels.
fn metric_value(node: &Node, metric: &str) -> Option<u64> {
    let page = node.run(&["curl", "-sS", "--max-time", "10", METRICS_URL]);
    let line = page.out.lines().find_map(|line| line.strip_prefix(metric));
    line.and_then(|rest| rest.trim().parse().ok())
}

#[test]
fn metrics_report_node_and_swarm_state() {
    let mut node = Node::prepare(&Arc::new(Lan::new()), "one");
    node.set_flags(&["--metrics-addr", "127.0.0.1:9323"]);
    node.start_agent();
    node.load("busybox");
    assert_eq!(metric_value(&node, "swarm_node_manager "), Some(0));
    assert_eq!(metric_value(&node, "swarm_manager_leader "), None);
    let running = "engine_daemon_container_states_containers{state=\"running\"} ";
    assert_eq!(metric_value(&node, running), Some(0));

    node.docker(&["swarm", "init"]).ok();
    let create = ["service", "create", "-d", "--name", "x", "--replicas", "2"];
    let command = ["--stop-signal", "KILL", "busybox:latest", "sleep", "1d"];
    node.docker(&[&create[..], &command[..]].concat()).ok();
    until("both replicas are reported as running", || {
        let replicas = metric_value(&node, "skep_service_replicas_running{service=\"x\"} ");
        (replicas == Some(2)).then_some(())
    });
    for (metric, expected) in [
        ("skep_service_replicas_desired{service=\"x\"} ", 2),
        ("swarm_manager_tasks_total{state=\"running\"} ", 2),
        ("swarm_manager_nodes{state=\"ready\"} ", 1),
        ("swarm_manager_leader ", 1),
        ("swarm_node_manager ", 1),
        (running, 2),
    ] {
        assert_eq!(metric_value(&node, metric), Some(expected), "{metric}");
    }
    // API requests are counted, but requests for the metrics page are not.
    node.api("GET", "/no-such-page", None);
    assert_eq!(
        metric_value(&node, "skep_api_requests_total{code=\"404\"} "),
        Some(1)
    );
    for counter in [
        "skep_engine_step_seconds_count ",
        "skep_log_written_bytes_total{log=\"node\"} ",
        "skep_log_syncs_total ",
    ] {
        assert!(
            metric_value(&node, counter).is_some_and(|n| n > 0),
            "{counter}"
        );
    }
}

#[test]
fn a_metrics_address_that_comes_late_is_logged_and_then_served() {
    let mut node = Node::prepare(&Arc::new(Lan::new()), "one");
    let address = format!("{}:9323", node.address());
    node.set_flags(&["--metrics-addr", &address]);
    node.boot();
    assert!(node.log().contains(&format!("--metrics-addr {address}")));
    until("the metrics are served", || {
        let page = node.lan().get(&format!("http://{address}/metrics"));
        page.out.contains("# EOF").then_some(())
    });
}
