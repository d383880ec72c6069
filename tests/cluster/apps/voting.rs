//! Tests the isolation of the voting app's two networks, with Redis as both the queue and the
//! database.

use skep_tests::{Cluster, Task, try_resolve, until};
use std::net::TcpStream;
use std::time::Duration;

/// The Redis port.
const PORT: u16 = 6379;
/// Timeout for connecting to a reachable task.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Script that moves votes from the queue to the database, forever.
const WORKER: &str = "while :; do vote=$(redis-cli -h redis --raw BLPOP votes 1 | tail -n 1); \
                      [ -z \"$vote\" ] || redis-cli -h db INCR \"$vote\"; done";

/// The app's services: name, networks, command.
const SERVICES: [(&str, &[&str], &[&str]); 5] = [
    (
        "redis",
        &["front"],
        &["redis-server", "--protected-mode", "no"],
    ),
    ("db", &["back"], &["redis-server", "--protected-mode", "no"]),
    ("vote", &["front"], &["sleep", "1d"]),
    ("worker", &["front", "back"], &["sh", "-c", WORKER]),
    ("result", &["back"], &["sleep", "1d"]),
];

/// Runs the scenario and removes its services. The nodes must have the `redis` image.
pub(crate) fn run_scenario(cluster: &Cluster) {
    for network in ["front", "back"] {
        let args = ["network", "create", "-d", "overlay", network];
        cluster[0].docker(&args).ok();
    }
    for (name, networks, command) in SERVICES {
        let networks = networks.iter().flat_map(|network| ["--network", network]);
        let args = [
            "service",
            "create",
            "-d",
            "--stop-signal",
            "KILL",
            "--name",
            name,
        ];
        let args = args.into_iter().chain(networks).chain(["redis:sample"]);
        let args: Vec<&str> = args.chain(command.iter().copied()).collect();
        cluster[0].docker(&args).ok();
    }
    let on = |service: &str, network| cluster.wait_for_addresses(service, network, 1).remove(0);
    let vote = on("vote", "front");
    let worker = on("worker", "front");
    let redis = on("redis", "front");
    let db = on("db", "back");
    let result = on("result", "back");
    until("a vote is taken", || {
        redis_cli(
            cluster,
            &vote,
            "redis",
            &["RPUSH", "votes", "cats", "dogs", "cats"],
        )
    });
    until("the votes are counted", || {
        let count = redis_cli(cluster, &result, "db", &["MGET", "cats", "dogs"])?;
        (count.split_whitespace().collect::<Vec<_>>() == ["2", "1"]).then_some(())
    });
    for (from, to, is_reached) in [
        (&vote, &redis, true),
        (&vote, &db, false),
        (&worker, &redis, true),
        (&worker, &db, true),
        (&result, &redis, false),
    ] {
        assert_reachability(from, to, PORT, is_reached);
    }
    // The query is forwarded to the node's upstream resolvers, which may not respond here.
    let response = vote.in_netns(|| try_resolve("db"));
    assert!(
        response.is_ok_and(|response| response.addresses.is_empty()),
        "vote knows db"
    );
    for (name, ..) in SERVICES {
        cluster[0].docker(&["service", "rm", name]).ok();
    }
}

/// Asserts that `from` can or cannot connect to the address of `to`. An expected connection is
/// retried, because one lost packet uses up the whole timeout.
pub(crate) fn assert_reachability(from: &Task, to: &Task, port: u16, is_reached: bool) {
    let connect = || TcpStream::connect_timeout(&(to.address, port).into(), CONNECT_TIMEOUT);
    if is_reached {
        let what = format!("{from:?} reaches {to:?}");
        until(&what, || from.in_netns(connect).ok());
    } else {
        let connected = from.in_netns(connect);
        assert!(connected.is_err(), "{from:?} reaches {to:?}");
    }
}

/// Runs `redis-cli` in a task. Returns `None` if the connection or the command fails.
pub(crate) fn redis_cli(
    cluster: &Cluster,
    from: &Task,
    host: &str,
    args: &[&str],
) -> Option<String> {
    let exec = ["exec", &from.name, "timeout", "5", "redis-cli", "-h", host];
    let output = cluster[from.node].docker(&[&exec[..], args].concat());
    // `redis-cli` exits with 0 even if the server returns an error.
    let is_error = output.out.contains("ERR") || output.out.contains("MOVED");
    (output.code == 0 && !is_error).then_some(output.out)
}
