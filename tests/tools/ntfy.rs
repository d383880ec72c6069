//! A real ntfy server shows skep's alerts as text, with and without a template in the URL.

use super::tool_path;
use serde_json::Value;
use skep_tests::{Cluster, until, within};
use std::time::Duration;

const SERVER: &str = "127.0.0.1:8090";

#[test]
fn ntfy_shows_a_dead_board_with_twelve_services_as_one_message() {
    let mut cluster = Cluster::start(1, 1);
    cluster.load("busybox");
    // The test's own polling would use up the requests that ntfy allows one address.
    let limit = "--visitor-request-limit-exempt-hosts=127.0.0.1";
    let _ntfy = cluster[0].spawn(&[&tool_path("ntfy"), "serve", "--listen-http", SERVER, limit]);
    let skep =
        |cluster: &Cluster, line: &str| cluster[0].skep(&line.split(' ').collect::<Vec<_>>());
    let messages = |cluster: &Cluster, topic: &str| {
        let url = format!("http://{SERVER}/{topic}/json?poll=1");
        let lines = cluster[0]
            .run(&["curl", "-fsS", "--noproxy", "*", &url])
            .out;
        let parsed = lines
            .lines()
            .map(|line| serde_json::from_str::<Value>(line).unwrap());
        parsed
            .map(|json| json["message"].as_str().unwrap().to_owned())
            .collect::<Vec<_>>()
    };
    for (topic, query, start) in [
        ("templated", "?template=alertmanager", "Status: Firing"),
        ("plain", "", "shop: this is a test"),
    ] {
        let url = format!("http://{SERVER}/{topic}{query}");
        skep(
            &cluster,
            &format!("swarm update --alert-name shop --alert-webhook {url}"),
        )
        .ok();
        until("ntfy takes the test", || {
            (skep(&cluster, "alert test").code == 0).then_some(())
        });
        let shown = messages(&cluster, topic);
        assert!(shown[0].trim_start().starts_with(start), "{shown:?}");
    }
    for number in 0..12 {
        let service = format!("--name s{number} --constraint node.hostname==n1 busybox sleep 1d");
        skep(&cluster, &format!("service create -q {service}")).ok();
    }
    cluster[1].power_off();
    let shown = within(Duration::from_secs(120), "the alert arrives", || {
        Some(messages(&cluster, "plain")).filter(|shown| shown.len() > 2)
    });
    assert_eq!(shown.len(), 3, "{shown:?}");
    assert!(shown[2].starts_with("shop: n1 at "), "{shown:?}");
    assert!(shown[2].contains("Affected: service s0, "), "{shown:?}");
}
