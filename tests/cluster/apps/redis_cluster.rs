//! Tests a Redis Cluster stack. A job discovers six servers through `tasks.redis` and joins them.
//! Each server must reach every other at that server's own address.

use super::tutorials::{deploy, get_page};
use super::voting::{self, redis_cli};
use skep_tests::{Client, Cluster, until};

/// Three primaries, each with one replica.
const SERVERS: usize = 6;
/// Number of keys to set, enough for each of the three shards to hold some.
const KEYS: usize = 40;

#[test]
fn redis_voting_app_and_cluster_work() {
    let cluster = Cluster::start(1, 2);
    cluster.load("redis");
    voting::run_scenario(&cluster);
    run_scenario(&cluster);
}

fn run_scenario(cluster: &Cluster) {
    deploy(cluster, Client::Docker, "redis", &[]).ok();
    let tasks = cluster.wait_for_addresses("redis_redis", "redis_shards", SERVERS);
    let first = &tasks[0];
    for task in &tasks {
        until("every server reports a healthy cluster", || {
            let info = redis_cli(cluster, task, "localhost", &["CLUSTER", "INFO"])?;
            info.contains("cluster_state:ok").then_some(())
        });
    }
    // Requests to the VIP reach any server, which redirects to the key's owner.
    let sets = (0..KEYS).map(|key| format!("redis-cli -c -h redis SET key{key} {key};"));
    let gets = (0..KEYS).map(|key| format!("redis-cli -c -h redis GET key{key};"));
    let redirected = format!(
        "for i in $(seq 0 {}); do redis-cli -h redis GET key$i; done",
        KEYS - 1
    );
    for (from, line, expected) in [
        (first, sets.collect::<String>(), "OK"),
        (&tasks[SERVERS - 1], gets.collect(), "0"),
        (&tasks[SERVERS - 1], redirected, "MOVED"),
    ] {
        let output = cluster[from.node].docker(&["exec", &from.name, "sh", "-c", &line]);
        assert_eq!(output.lines().len(), KEYS, "{output}");
        match expected {
            "OK" => assert!(
                output.lines().iter().all(|line| *line == expected),
                "{output}"
            ),
            "0" => assert!(
                output
                    .lines()
                    .into_iter()
                    .eq((0..KEYS).map(|k| k.to_string())),
                "{output}"
            ),
            _ => assert!(output.ok().contains(expected), "{output}"),
        }
    }
    let key = get_page(cluster, 2, 6380, "GET+key7");
    assert_eq!(key.trim(), "7", "it is published on every node");
    cluster[0].docker(&["stack", "rm", "redis"]).ok();
}
