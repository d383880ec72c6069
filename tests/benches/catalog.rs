//! Measures the time from a request to a manager until a catalogue config on a worker shows it.

use crate::api::ApiClient;
use crate::report::{Budget, Report, median};
use skep_tests::{Client, Cluster};
use std::time::{Duration, Instant};

const ROUNDS: usize = 7;
const TEMPLATE: &str = r#"{{range service "web"}}{{.Port}};{{end}}"#;
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn measure(report: &mut Report) {
    let cluster = Cluster::start(1, 2);
    cluster.load("web1");
    let run = |args: &str| {
        cluster[0].skep(&args.split(' ').collect::<Vec<_>>()).ok();
    };
    run("network create -d overlay front");
    let args = [
        "config",
        "create",
        "--template-driver",
        "catalog",
        "ports",
        "-",
    ];
    cluster[0]
        .client_with_input(Client::Skep, &args, TEMPLATE.as_bytes())
        .ok();
    for (name, node, flag) in [
        ("web", "n2", "--replicas=1"),
        ("reader", "n1", "--config=ports"),
    ] {
        run(&format!(
            "service create -d --name {name} --network front --constraint node.hostname=={node} {flag} web:1"
        ));
    }
    let pid = cluster.wait_for_addresses("reader", "front", 1)[0].pid;
    let time = |change: &dyn Fn(), expected: &str| {
        let start = Instant::now();
        change();
        let path = format!("/proc/{pid}/root/.skep-configs/0");
        while std::fs::read_to_string(&path).expect("the file exists") != expected {
            assert!(start.elapsed() < TIMEOUT, "the file is not {expected}");
            std::thread::sleep(POLL_INTERVAL);
        }
        start.elapsed()
    };
    let api = ApiClient::new(cluster[0].socket());
    let mut relabelled = vec![];
    let mut added = vec![];
    let mut removed = vec![];
    for port in 1..=ROUNDS {
        cluster.wait_for_addresses("web", "front", 1);
        let one = format!("{port};");
        let label = format!("--label-add=skep.port={port}");
        relabelled.push(time(
            &|| run(&format!("service update -d {label} web")),
            &one,
        ));
        added.push(time(&|| api.scale("web", 2), &one.repeat(2)));
        removed.push(time(&|| api.scale("web", 1), &one));
    }
    for (label, times) in [
        ("label changed -> rendered file", relabelled),
        ("scaled up -> rendered file", added),
        ("scaled down -> rendered file", removed),
    ] {
        report.add_time(label, median(times), None, Budget::AtMost(1000.0));
    }
}
