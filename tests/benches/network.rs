//! Network benchmarks: the overlay against a manual VXLAN tunnel between the same containers,
//! encrypted against plain overlays, VIPs and published ports against direct connections, DNS, and
//! the time to program thousands of endpoints.

use crate::report::{Budget, Report};
use serde_json::Value;
use skep_tests::{Beside, Cluster, Task, root, run, run_for, until};
use std::net::IpAddr;
use std::process::Command;
use std::time::Duration;

/// Number of measurements per path. The paths alternate, so that all see the same machine load.
const ROUNDS: usize = 5;
/// Duration of one measurement, in seconds.
const SECONDS: &str = "2";
/// The container addresses at both ends of the manual tunnel.
const BY_HAND: [&str; 2] = ["192.168.77.1", "192.168.77.2"];
/// Timeout for compiling and running the agent's tests.
const COMPILING: Duration = Duration::from_secs(1200);

/// A path to measure: where the client runs, and its destination.
struct Way<'a> {
    client: Place<'a>,
    to: IpAddr,
    port: u16,
}

#[derive(Clone, Copy)]
enum Place<'a> {
    In(&'a Task),
    Outside(&'a Cluster),
}

impl Place<'_> {
    fn command(self, words: &[&str]) -> Command {
        match self {
            Self::In(task) => task.command(words),
            Self::Outside(cluster) => {
                let mut command = Command::new("nsenter");
                let street = cluster[0].lan().netns_path();
                command
                    .arg(format!("--net={}", street.display()))
                    .args(words);
                command
            }
        }
    }
}

pub(crate) fn measure(report: &mut Report) {
    let cluster = Cluster::of(1, 1);
    cluster.load("busybox");
    let services = [("client", "-p 5202:5201"), ("server", "-p 5201:5201")];
    let open = pair(&cluster, &["front"], services);
    let secret = ["--opt", "encrypted", "secret"];
    let secret = pair(&cluster, &secret, [("whisperer", ""), ("confidant", "")]);
    by_hand(&cluster, &open);
    throughput(report, &cluster, &open, &secret);
    names(report, &cluster, &open[0]);
    endpoints(report);
}

/// Creates an overlay network and two single-task services on it, one per node. `services` gives
/// each one's name and port flag.
fn pair(cluster: &Cluster, network: &[&str], services: [(&str, &str); 2]) -> [Task; 2] {
    let create = ["network", "create", "-d", "overlay"];
    cluster[0].docker(&[&create, network].concat()).ok();
    let name = network.last().expect("it has a name");
    let mut places = ["manager", "worker"].into_iter();
    services.map(|(service, port)| {
        let place = places.next().unwrap_or_default();
        let line = format!(
            "service create -d --name {service} --network {name} --constraint node.role=={place} \
             --stop-signal KILL {port} busybox sleep 1d"
        );
        cluster[0]
            .docker(&line.split_whitespace().collect::<Vec<_>>())
            .ok();
        cluster.tasks_of(service, name, 1).remove(0)
    })
}

/// Connects the two tasks with a tunnel built with `ip`: VXLAN with a bridge at each end, as
/// containers need.
fn by_hand(cluster: &Cluster, tasks: &[Task; 2]) {
    for (at, task) in tasks.iter().enumerate() {
        let (own, other) = (cluster[at].address(), cluster[1 - at].address());
        let (pid, inside) = (task.pid, BY_HAND[at]);
        let lines = format!(
            "ip link add hand-br type bridge
             ip link add hand-vx type vxlan id 77 dstport 4790 local {own} remote {other}
             ip link add hand-in type veth peer name hand0 netns {pid}
             ip link set hand-br mtu 1450 up
             ip link set hand-vx mtu 1450 master hand-br up
             ip link set hand-in mtu 1450 master hand-br up"
        );
        cluster[at].run(&["sh", "-ec", &lines]).ok();
        let lines = format!("ip addr add {inside}/24 dev hand0; ip link set hand0 mtu 1450 up");
        run(&mut task.command(&["sh", "-ec", &lines])).ok();
    }
}

fn throughput(report: &mut Report, cluster: &Cluster, open: &[Task; 2], secret: &[Task; 2]) {
    let ([client, server], [whisperer, confidant]) = (open, secret);
    let listen = ["iperf3", "-s"];
    let servers = [server.command(&listen), confidant.command(&listen), {
        // Listen on the node itself, on a port that does not conflict with the published one.
        let mut command = Command::new("nsenter");
        command.args(["-n", "-t", &cluster[1].agent_pid().to_string()]);
        command.args(["iperf3", "-s", "-p", "5301"]);
        command
    }];
    let _servers = servers.map(|mut command| Beside::start(&mut command));
    let virtual_ip = client.resolve("server").addresses[0];
    let by_hand = BY_HAND[1].parse().expect("an address");
    let (inside, outside) = (Place::In(client), Place::Outside(cluster));
    let (there, elsewhere) = (cluster[1].address(), cluster[0].address());
    let way = |client, to, port| Way { client, to, port };
    let ways = [
        way(inside, by_hand, 5201),
        way(inside, server.address.into(), 5201),
        way(inside, virtual_ip.into(), 5201),
        way(Place::In(whisperer), confidant.address.into(), 5201),
        way(outside, there, 5301),
        way(outside, there, 5201),
        way(outside, elsewhere, 5201),
    ];
    let mut figures = [const { Vec::new() }; 7];
    for _ in 0..ROUNDS {
        for (way, figures) in ways.iter().zip(&mut figures) {
            figures.push(gigabits(way));
        }
    }
    let [by_hand, direct, balanced, encrypted, board, published, led] = figures.map(middle);
    let mut row = |what: &str, ours, peer, least: Option<f64>| {
        let budget = least.map_or(Budget::None, Budget::AtLeastTimesPeer);
        report.row(what, "Gbit/s", ours, Some(peer), budget);
    };
    row("overlay, to a vxlan by hand", direct, by_hand, Some(0.9));
    row("virtual address, to direct", balanced, direct, Some(0.95));
    row("encrypted overlay, to a plain one", encrypted, direct, None);
    row("published port, to the board's own", published, board, None);
    row(
        "published port of another node, to the same",
        led,
        board,
        None,
    );
}

fn gigabits(way: &Way<'_>) -> f64 {
    let (to, port) = (way.to.to_string(), way.port.to_string());
    let words = ["iperf3", "-J", "-c", &to, "-p", &port, "-t", SECONDS];
    let told = until("a measurement is made", || {
        // Retry, because the server accepts one client at a time.
        let ran = run(&mut way.client.command(&words));
        (ran.code == 0).then_some(ran.out)
    });
    let told: Value = serde_json::from_str(&told).expect("iperf3 tells in JSON");
    let bits = told["end"]["sum_received"]["bits_per_second"].as_f64();
    bits.expect("iperf3 counts") / 1e9
}

fn names(report: &mut Report, cluster: &Cluster, client: &Task) {
    let ask = |outstanding: &str| {
        let questions = "server A\ntasks.server A\n";
        let flags = ["-l", SECONDS, "-q", outstanding];
        let mut flood = client.flood(cluster, questions, &flags);
        run(&mut flood).ok().to_owned()
    };
    let figure = |told: &str, name: &str| {
        let line = told.lines().find_map(|line| line.trim().strip_prefix(name));
        let figure = line.and_then(|line| line.split_whitespace().next()?.parse::<f64>().ok());
        figure.unwrap_or_else(|| panic!("dnsperf tells no '{name}': {told}"))
    };
    let (one, many) = (ask("1"), ask("100"));
    let latency = figure(&one, "Average Latency (s):") * 1e3;
    report.row(
        "a name's answer, one at a time",
        "ms",
        latency,
        None,
        Budget::None,
    );
    // This is one container's share of the single core that serves all containers.
    let rate = figure(&many, "Queries per second:");
    report.row(
        "names answered to one container",
        "a second",
        rate,
        None,
        Budget::None,
    );
}

/// Takes the timings from the agent's own tests, because this machine cannot run a thousand
/// containers.
fn endpoints(report: &mut Report) {
    let mut command = Command::new("cargo");
    let words = ["test", "--locked", "-p", "skep", "--", "--nocapture"];
    command
        .current_dir(root())
        .args(words)
        .arg("endpoints_are_programmed");
    let told = run_for(COMPILING, &mut command);
    for (what, sign) in [
        (
            "3,000 endpoints on an overlay, unoptimised",
            "3000 endpoints: ",
        ),
        (
            "1,000 behind virtual addresses, for 10 containers, unoptimised",
            "first: 1,000 endpoints in 10 containers after ",
        ),
    ] {
        let all = format!("{}\n{}", told.out, told.err);
        let figure = all.split_once(sign).and_then(|(_, rest)| duration(rest));
        let figure = figure.unwrap_or_else(|| panic!("no '{sign}': {told}"));
        report.time(what, figure, None, Budget::AtMost(1000.0));
    }
}

/// Parses a duration in Rust's debug format, such as `12.5ms`.
fn duration(text: &str) -> Option<Duration> {
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.')?;
    let (number, unit) = text.split_at(end);
    let seconds = match unit {
        unit if unit.starts_with("ms") => 1e-3,
        unit if unit.starts_with("µs") => 1e-6,
        unit if unit.starts_with("ns") => 1e-9,
        _ => 1.0,
    };
    Some(Duration::from_secs_f64(
        number.parse::<f64>().ok()? * seconds,
    ))
}

fn middle(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    figures.get(figures.len() / 2).copied().unwrap_or_default()
}
