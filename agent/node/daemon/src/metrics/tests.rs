//! Tests the page, and writes its reference.

use super::*;
use serde_json::json;
use skep_model::NodeState;

/// Renders every metric of a worker, or of a manager.
fn page(is_manager: bool) -> String {
    let metrics = Metrics::default();
    [200, 200, 503]
        .into_iter()
        .for_each(|code| metrics.record_response(code));
    metrics.record_step(Duration::from_micros(20));
    metrics.record_write("node", 4096);
    metrics.record_sync();
    let health = json!({
        "Conditions": [{"Kind": "NodeDown", "ObjectName": "a\"b\nc"}],
        "Kinds": skep_model::health::Kind::ALL.to_vec(),
        "Counts": {
            "Tasks": {"running": 3},
            "Services": {"web": {"Desired": 5, "Running": 3, "LastSuccess": "1970-01-01T00:01:00Z"}},
        },
    });
    let manager = ManagerMetrics {
        is_leader: true,
        nodes: vec![("n1".into(), "one".into(), NodeState::Ready)],
        health: serde_json::from_value(health).unwrap(),
        ..ManagerMetrics::default()
    };
    let snapshot = Snapshot {
        cpus: 2,
        vitals: serde_json::from_value(
            json!({"Disk": {}, "Temperature": 48.5, "Undervoltage": false}),
        )
        .unwrap(),
        containers: [("running", 3)].into(),
        swarm: Some(SwarmMetrics {
            node_id: "n1".into(),
            manager: is_manager.then_some(manager),
            ..SwarmMetrics::default()
        }),
        ..Snapshot::default()
    };
    metrics.render(&snapshot).expect("is text")
}

#[test]
fn both_formats_have_dockers_and_skeps_metric_names() {
    for page in [page(true), page::to_classic(&page(true))] {
        for line in [
            "engine_daemon_engine_cpus_cpus 2",
            "engine_daemon_container_states_containers{state=\"running\"} 3",
            "swarm_node_manager 1",
            "swarm_node_info{swarm_id=\"\",node_id=\"n1\"} 1",
            "swarm_manager_leader 1",
            "swarm_manager_nodes{state=\"ready\"} 1",
            "swarm_manager_nodes{state=\"down\"} 0",
            "swarm_manager_tasks_total{state=\"running\"} 3",
            "skep_service_replicas_desired{service=\"web\"} 5",
            "skep_service_replicas_running{service=\"web\"} 3",
            "skep_job_last_success_timestamp_seconds{service=\"web\"} 60",
            "skep_conditions{kind=\"NodeDown\"} 1",
            "skep_api_requests_total{code=\"200\"} 2",
            "skep_engine_step_seconds_count 1",
            "skep_log_written_bytes_total{log=\"node\"} 4096",
            "skep_log_syncs_total 1",
            "# EOF",
        ] {
            assert!(page.lines().any(|one| one == line), "{line} in\n{page}");
        }
        assert!(page.contains("engine_daemon_engine_info{version="));
        assert!(page.contains("object=\"a\\\"b\\nc\""), "{page}");
    }
    assert!(!page(false).contains("swarm_manager"));
}

#[test]
fn the_manual_has_the_reference() {
    let rows = |is_manager| {
        let page = page::to_classic(&page(is_manager));
        let families = page.split("# HELP ").skip(1).map(|family| {
            let lines: Vec<_> = family.lines().collect();
            let (name, help) = lines[0].split_once(' ').unwrap();
            let (_, kind) = lines[1].rsplit_once(' ').unwrap();
            let labels = lines[2]
                .split(['{', ','])
                .filter_map(|it| Some(it.split_once('=')?.0));
            format!(
                "| `{name}` | {} | {} | {} |\n",
                kind.replace("untyped", "gauge"),
                labels.collect::<Vec<_>>().join(", "),
                help.trim_end_matches('.')
            )
        });
        families
            .filter(|row| !row.contains("skep_heap_bytes"))
            .collect::<std::collections::BTreeSet<_>>()
    };
    let head = "| name | type | labels | meaning |\n|---|---|---|---|\n";
    let text = format!(
        "# Metrics\n\n[Monitoring](monitoring.md#prometheus) says how to serve and scrape them. The Prometheus text format calls a gauge `untyped` if its name ends in `_total`.\n\n## On every node\n\n{head}{}\nThe static binary also has `skep_heap_bytes`, the bytes that the agent has allocated.\n\n## On managers\n\n{head}{}",
        String::from_iter(rows(false)),
        String::from_iter(&rows(true) - &rows(false)),
    );
    skep_compat::check_reference("metrics.md", &text);
}

/// `metrics.txt` has only what a healthy node in a test shows: no sensor and no condition.
#[test]
fn released_metric_families_remain() {
    let mut names = Vec::new();
    let page = page::to_classic(&page(true));
    for sample in page.lines().filter(|line| !line.starts_with('#')) {
        let (name, rest) = sample.split_once(['{', ' ']).unwrap();
        let labels = rest.split("\",").filter_map(|pair| pair.split_once("=\""));
        names.extend(labels.map(|(label, _)| format!("{name} {label}")));
        names.push(name.to_owned());
    }
    skep_compat::names("metric-families", names);
}
