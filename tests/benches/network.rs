//! Network benchmarks: the overlay against a manual VXLAN tunnel between the same containers,
//! encrypted against plain overlays, VIPs and published ports against direct connections, DNS, and
//! the time to program thousands of endpoints.

use crate::report::{Budget, Report};
use serde_json::Value;
use skep_tests::{Background, Cluster, Task, root, run, run_with_timeout, until};
use std::net::IpAddr;
use std::process::Command;
use std::time::Duration;

/// Number of measurements per path. The paths alternate, so that all see the same machine load.
const ROUNDS: usize = 3;
/// Duration of one measurement, in seconds.
const SECONDS: &str = "2";
/// The container addresses at both ends of the manual tunnel.
const MANUAL_TUNNEL_IPS: [&str; 2] = ["192.168.77.1", "192.168.77.2"];
/// Timeout for compiling and running the agent's tests.
const TEST_TIMEOUT: Duration = Duration::from_secs(1200);

/// A path to measure: where the client runs, and its destination.
struct TrafficPath<'a> {
    client: ClientLocation<'a>,
    address: IpAddr,
    port: u16,
}

#[derive(Clone, Copy)]
enum ClientLocation<'a> {
    Task(&'a Task),
    Lan(&'a Cluster),
}

impl ClientLocation<'_> {
    fn command(self, args: &[&str]) -> Command {
        match self {
            Self::Task(task) => task.command(args),
            Self::Lan(cluster) => {
                let mut command = Command::new("nsenter");
                let lan_netns = cluster[0].lan().netns_path();
                command
                    .arg(format!("--net={}", lan_netns.display()))
                    .args(args);
                command
            }
        }
    }
}

pub(crate) fn measure(report: &mut Report) {
    let cluster = Cluster::start(1, 1);
    cluster.load("busybox");
    let services = [("client", "-p 5202:5201"), ("server", "-p 5201:5201")];
    let plain = create_task_pair(&cluster, &["front"], services);
    let secure = ["--opt", "encrypted", "secret"];
    let secure = create_task_pair(&cluster, &secure, [("whisperer", ""), ("confidant", "")]);
    create_manual_tunnel(&cluster, &plain);
    measure_throughput(report, &cluster, &plain, &secure);
    measure_dns(report, &cluster, &plain[0]);
}

/// Creates an overlay network and two single-task services on it, one per node. `services` gives
/// each one's name and port flag.
fn create_task_pair(cluster: &Cluster, network: &[&str], services: [(&str, &str); 2]) -> [Task; 2] {
    let create = ["network", "create", "-d", "overlay"];
    cluster[0].docker(&[&create, network].concat()).ok();
    let name = network.last().expect("it has a name");
    let mut roles = ["manager", "worker"].into_iter();
    services.map(|(service, port)| {
        let role = roles.next().unwrap_or_default();
        let line = format!(
            "service create -d --name {service} --network {name} --constraint node.role=={role} \
             --stop-signal KILL {port} busybox sleep 1d"
        );
        cluster[0]
            .docker(&line.split_whitespace().collect::<Vec<_>>())
            .ok();
        cluster.wait_for_addresses(service, name, 1).remove(0)
    })
}

/// Connects the two tasks with a tunnel built with `ip`: VXLAN with a bridge at each end, as
/// containers need.
fn create_manual_tunnel(cluster: &Cluster, tasks: &[Task; 2]) {
    for (index, task) in tasks.iter().enumerate() {
        let own = cluster[index].address();
        let other = cluster[1 - index].address();
        let pid = task.pid;
        let inside = MANUAL_TUNNEL_IPS[index];
        let lines = format!(
            "ip link add hand-br type bridge
             ip link add hand-vx type vxlan id 77 dstport 4790 local {own} remote {other}
             ip link add hand-in type veth peer name hand0 netns {pid}
             ip link set hand-br mtu 1450 up
             ip link set hand-vx mtu 1450 master hand-br up
             ip link set hand-in mtu 1450 master hand-br up"
        );
        cluster[index].run(&["sh", "-ec", &lines]).ok();
        let lines = format!("ip addr add {inside}/24 dev hand0; ip link set hand0 mtu 1450 up");
        run(&mut task.command(&["sh", "-ec", &lines])).ok();
    }
}

fn measure_throughput(
    report: &mut Report,
    cluster: &Cluster,
    plain: &[Task; 2],
    secure: &[Task; 2],
) {
    let [client, server] = plain;
    let [secure_client, secure_server] = secure;
    let listen = ["iperf3", "-s"];
    let servers = [server.command(&listen), secure_server.command(&listen), {
        // Listen on the node itself, on a port that does not conflict with the published one.
        let mut command = Command::new("nsenter");
        command.args(["-n", "-t", &cluster[1].agent_pid().to_string()]);
        command.args(["iperf3", "-s", "-p", "5301"]);
        command
    }];
    let _servers = servers.map(|mut command| Background::start(&mut command));
    let virtual_ip = client.resolve("server").addresses[0];
    let manual = MANUAL_TUNNEL_IPS[1].parse().expect("an address");
    let inside = ClientLocation::Task(client);
    let outside = ClientLocation::Lan(cluster);
    let server_node = cluster[1].address();
    let other_node = cluster[0].address();
    let path = |client, address, port| TrafficPath {
        client,
        address,
        port,
    };
    let paths = [
        path(inside, manual, 5201),
        path(inside, server.address.into(), 5201),
        path(inside, virtual_ip.into(), 5201),
        path(
            ClientLocation::Task(secure_client),
            secure_server.address.into(),
            5201,
        ),
        path(outside, server_node, 5301),
        path(outside, server_node, 5201),
        path(outside, other_node, 5201),
    ];
    let mut samples = [const { Vec::new() }; 7];
    for _ in 0..ROUNDS {
        for (path, samples) in paths.iter().zip(&mut samples) {
            samples.push(measure_gbps(path));
        }
    }
    let [
        manual,
        direct,
        balanced,
        encrypted,
        host,
        published,
        forwarded,
    ] = samples.map(median);
    let mut row = |what: &str, ours, peer, min_ratio: Option<f64>| {
        let budget = min_ratio.map_or(Budget::None, Budget::AtLeastTimesPeer);
        report.add_row(what, "Gbit/s", ours, Some(peer), budget);
    };
    row("overlay, to a vxlan by hand", direct, manual, Some(0.9));
    row("virtual address, to direct", balanced, direct, Some(0.95));
    row("encrypted overlay, to VXLAN", encrypted, direct, None);
    row("published port, to the board's own", published, host, None);
    row(
        "published port of another node, to the same",
        forwarded,
        host,
        None,
    );
}

fn measure_gbps(path: &TrafficPath<'_>) -> f64 {
    let address = path.address.to_string();
    let port = path.port.to_string();
    let args = ["iperf3", "-J", "-c", &address, "-p", &port, "-t", SECONDS];
    let output = until("a measurement is made", || {
        // Retry, because the server accepts one client at a time.
        let result = run(&mut path.client.command(&args));
        (result.code == 0).then_some(result.out)
    });
    let output: Value = serde_json::from_str(&output).expect("iperf3 prints JSON");
    let bits = output["end"]["sum_received"]["bits_per_second"].as_f64();
    bits.expect("iperf3 reports bits_per_second") / 1e9
}

fn measure_dns(report: &mut Report, cluster: &Cluster, client: &Task) {
    let run_dnsperf = |outstanding: &str| {
        let queries = "server A\ntasks.server A\n";
        let flags = ["-l", SECONDS, "-q", outstanding];
        let mut flood = client.dnsperf(cluster, queries, &flags);
        run(&mut flood).ok().to_owned()
    };
    let value = |output: &str, name: &str| {
        let line = output
            .lines()
            .find_map(|line| line.trim().strip_prefix(name));
        let value = line.and_then(|line| line.split_whitespace().next()?.parse::<f64>().ok());
        value.unwrap_or_else(|| panic!("dnsperf output has no '{name}': {output}"))
    };
    let one = run_dnsperf("1");
    let many = run_dnsperf("100");
    let latency = value(&one, "Average Latency (s):") * 1e3;
    report.add_row(
        "a name's answer, one at a time",
        "ms",
        latency,
        None,
        Budget::None,
    );
    // This is one container's share of the single core that serves all containers.
    let rate = value(&many, "Queries per second:");
    report.add_row(
        "names answered to one container",
        "a second",
        rate,
        None,
        Budget::None,
    );
}

/// Takes the timings from the agent's own tests, because this machine cannot run a thousand
/// containers.
pub(crate) fn measure_endpoints(report: &mut Report) {
    let mut command = Command::new("cargo");
    let args = [
        "test",
        "--locked",
        "--workspace",
        "--lib",
        "--",
        "--nocapture",
        "--include-ignored",
    ];
    command
        .current_dir(root())
        .args(args)
        .arg("endpoints_are_programmed");
    let output = run_with_timeout(TEST_TIMEOUT, &mut command);
    for (what, marker) in [
        (
            "3,000 endpoints on an overlay, unoptimised",
            "3000 endpoints: ",
        ),
        (
            "1,000 behind virtual addresses, for 10 containers, unoptimised",
            "first: 1,000 endpoints in 10 containers after ",
        ),
    ] {
        let all = format!("{}\n{}", output.out, output.err);
        let value = all
            .split_once(marker)
            .and_then(|(_, rest)| parse_duration(rest));
        let value = value.unwrap_or_else(|| panic!("no '{marker}': {output}"));
        report.add_time(what, value, None, Budget::AtMost(1000.0));
    }
}

/// Parses a duration in Rust's debug format, such as `12.5ms`.
fn parse_duration(text: &str) -> Option<Duration> {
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

fn median(mut samples: Vec<f64>) -> f64 {
    samples.sort_by(f64::total_cmp);
    samples.get(samples.len() / 2).copied().unwrap_or_default()
}
