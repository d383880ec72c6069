//! Keeps a service under load during manual scaling, autoscaling and a rolling update. No request
//! may fail, and each task must get an even share.

use skep_tests::{Background, Client, Cluster, Task, until, within};
use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::process::Command;
use std::time::Duration;

/// Number of connections used to measure the distribution. With four tasks, a share is off by 10%
/// by chance once in 100 million runs. `SKEP_CONNECTIONS=100000` uses more, which takes two minutes
/// on a shared machine.
const CONNECTIONS: usize = 10_000;
const BACKENDS: usize = 4;
/// Number of concurrent requests from each load generator.
const CONCURRENCY: &str = "8";

/// A server that finishes in-flight requests when it stops. Its health check keeps traffic away
/// until it is ready.
const SERVICE: &str = "service create -d --name web --network front -p 8080:80 --replicas 3 \
                       --update-order start-first --update-parallelism 1 --update-monitor 500ms \
                       --health-interval 2s --health-start-period 20s --health-start-interval 200ms";
const HEALTH: &str = "wget -q -O /dev/null http://127.0.0.1/";
/// Lua script that makes wrk print the number of responses per task once it has received the
/// requested total.
const COUNTER_SCRIPT: &str = r#"
shares, left = {}, 0
function init(words) left = tonumber(words[1]) end
function response(status, headers, body)
  shares[body] = (shares[body] or 0) + 1
  left = left - 1
  if left == 0 then
    for body, share in pairs(shares) do
      print("share " .. share .. " " .. body:gsub("%s", ""))
    end
    print("all are counted")
    io.flush()
    wrk.thread:stop()
  end
end
"#;
/// Timeout that is long enough for any practical `SKEP_CONNECTIONS`.
const COUNT_TIMEOUT: Duration = Duration::from_secs(600);
const CLIENT: &str = "service create -d --name client --network front --stop-signal KILL";

#[test]
fn no_request_fails_during_scaling_and_rolling_updates() {
    let cluster = Cluster::start(1, 1);
    cluster.load("nginx");
    cluster.load("busybox");
    cluster[0]
        .docker(&["network", "create", "-d", "overlay", "front"])
        .ok();
    let health = ["--health-cmd", HEALTH, "nginx:sample"];
    for (args, rest) in [
        (SERVICE, &health[..]),
        (CLIENT, &["busybox", "sleep", "1d"]),
    ] {
        let args = args.split_whitespace().chain(rest.iter().copied());
        cluster[0].docker(&args.collect::<Vec<_>>()).ok();
    }
    cluster.wait_for_addresses("web", "front", 3);
    let client = cluster.wait_for_addresses("client", "front", 1).remove(0);
    let address = until("the service has its address", || {
        let output = client.resolve("web").addresses;
        output.first().copied()
    });
    until("it answers", || {
        client.in_netns(|| backend_hostname(address))
    });
    until("the other node answers, too", || {
        let page = format!("http://{}:8080/host", cluster[1].address());
        (cluster[0].lan().get(&page).code == 0).then_some(())
    });
    let inside = start_wrk(client.command(&[]), &[&format!("http://{address}/host")]);
    // The node with fewer tasks forwards most of this traffic to the other.
    let outside = start_external_load(&cluster, 1);
    scale(&cluster, 6);
    scale(&cluster, 2);
    replace_tasks(&cluster, 2);
    scale(&cluster, BACKENDS);
    for (from, wrk) in [("inside", inside), ("outside", outside)] {
        let output = wrk.interrupt();
        eprintln!("{from}: {output}");
        let requests = output.lines().find(|line| line.contains(" requests in "));
        let requests = requests.and_then(|line| line.trim().split(' ').next()?.parse().ok());
        assert!(requests.unwrap_or(0) > 100, "{from}: {output}");
        // wrk prints these lines only if there were errors.
        for marker in ["Socket errors", "Non-2xx"] {
            assert!(!output.contains(marker), "{from}: {output}");
        }
    }
    assert_even_shares(&cluster, &client, address);
}

/// An autoscaled service. wrk easily exceeds its target of 20 connections per second.
const AUTOSCALED_SERVICE: &str = "service create -d --name web -p 8080:80 --label skep.autoscale.max=3 \
                     --label skep.autoscale.rps=20 nginx:sample";
/// Timeout for scaling up on a shared machine. Each step takes two measurements and a cooldown.
const SCALE_UP_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for scaling down. Fewer tasks must suffice for one minute, and a scale-up caused by the
/// last seconds of load can add another.
const SCALE_DOWN_TIMEOUT: Duration = Duration::from_secs(240);

#[test]
fn autoscaling_follows_connections_and_events_give_the_reason() {
    let cluster = Cluster::start(1, 1);
    cluster.load("nginx");
    let format = "{{.Actor.Attributes.reason}}";
    let args = ["events", "--filter", "type=service", "--format", format];
    let events = cluster[0].spawn_client(Client::Docker, &args);
    let args: Vec<&str> = AUTOSCALED_SERVICE.split_whitespace().collect();
    cluster[0].docker(&args).ok();
    until("it answers", || {
        (cluster[1].http_get(8080).code == 0).then_some(())
    });
    let load = start_external_load(&cluster, 1);
    within(SCALE_UP_TIMEOUT, "three tasks run", || {
        let list = ["service", "ls", "--format", "{{.Replicas}}"];
        (cluster[0].docker(&list).out.trim() == "3/3").then_some(())
    });
    let output = until("events say why", || {
        let output = events.output();
        output.contains("scaled from 1 to 3").then_some(output)
    });
    let reason = "connections a second, and 20 are wanted";
    assert!(output.contains(reason), "{output}");
    drop(load);
    within(SCALE_DOWN_TIMEOUT, "one task is left", || {
        let list = ["service", "ls", "--format", "{{.Replicas}}"];
        (cluster[0].docker(&list).out.trim() == "1/1").then_some(())
    });
    until("events say why", || {
        events.output().contains(" to 1: ").then_some(())
    });
}

/// Starts load from outside the swarm against the published port of `node`.
fn start_external_load(cluster: &Cluster, node: usize) -> Background {
    let mut outside = Command::new("nsenter");
    outside.arg(format!("--net={}", cluster[0].lan().netns_path().display()));
    let url = format!("http://{}:8080/host", cluster[node].address());
    start_wrk(outside, &[&url])
}

/// Starts wrk with one connection per request, so that each request is load-balanced separately.
fn start_wrk(mut command: Command, extra: &[&str]) -> Background {
    let args = [
        "wrk",
        "-t",
        "1",
        "-c",
        CONCURRENCY,
        "-d",
        "900",
        "--timeout",
        "30",
        "-H",
        "Connection: close",
    ];
    Background::start(command.args(args).args(extra))
}

fn scale(cluster: &Cluster, replicas: usize) {
    let scale = format!("web={replicas}");
    cluster[0].docker(&["service", "scale", "-d", &scale]).ok();
    cluster.wait_for_addresses("web", "front", replicas);
}

/// Forces an update and waits until every task has been replaced.
fn replace_tasks(cluster: &Cluster, count: usize) {
    let before = cluster.tasks("web", "front");
    cluster[0]
        .docker(&["service", "update", "-d", "--force", "web"])
        .ok();
    until("every task is replaced", || {
        let now = cluster.tasks("web", "front");
        let is_new = now.iter().all(|task| !before.contains(task));
        (is_new && now.len() == count).then_some(())
    });
}

/// Returns the hostname of the task that serves a new connection.
fn backend_hostname(address: Ipv4Addr) -> Option<String> {
    let mut stream = TcpStream::connect((address, 80)).ok()?;
    stream.write_all(b"GET /host HTTP/1.0\r\n\r\n").ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    response.lines().last().map(str::to_owned)
}

fn assert_even_shares(cluster: &Cluster, client: &Task, address: Ipv4Addr) {
    let script = cluster[0].dir().join("shares.lua");
    fs::write(&script, COUNTER_SCRIPT).expect("a file can be written");
    let requested = std::env::var("SKEP_CONNECTIONS").ok();
    let requested = requested.map(|count| count.parse().expect("SKEP_CONNECTIONS is a number"));
    let connections: usize = requested.unwrap_or(CONNECTIONS);
    let script = script.to_string_lossy();
    let count = connections.to_string();
    let url = format!("http://{address}/host");
    let counting = start_wrk(client.command(&[]), &["-s", &script, &url, "--", &count]);
    let output = within(COUNT_TIMEOUT, "all connections are counted", || {
        let output = counting.output();
        output.contains("all are counted").then_some(output)
    });
    eprintln!("{output}");
    let shares = output.lines().filter_map(|line| {
        let (share, task) = line.strip_prefix("share ")?.split_once(' ')?;
        Some((task, share.parse().ok()?))
    });
    let shares: BTreeMap<&str, usize> = shares.collect();
    let even = connections / BACKENDS;
    let is_even = |share: &usize| share.abs_diff(even) * 10 <= even;
    assert!(
        shares.len() == BACKENDS && shares.values().all(is_even),
        "{shares:?}: {output}"
    );
}
