//! Tests a container that floods the resolver with DNS queries and a service with connections.
//! Other containers must still resolve names and get responses, and the agent's memory must stay
//! bounded.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use skep_tests::{Background, Cluster, Task, resolve, until};
use std::collections::VecDeque;
use std::fs;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Duration of the DNS flood, in seconds.
const FLOOD_SECONDS: &str = "5";
/// Number of DNS queries in flight at a time.
const OUTSTANDING: &str = "2000";
/// Half go to the service's VIP and half to its published port, because a container has only 28,000
/// source ports per destination.
const CONNECTIONS: usize = 50_000;
/// Number of connections open at a time, with both ends in the test process. The kernel tracks
/// closed connections for two minutes.
const OPEN_CONNECTIONS: usize = 6_000;
/// Maximum growth of an agent's memory during a flood, in KiB.
const GROWTH_KIB: u64 = 6 * 1024;
const PORT: u16 = 9000;

#[test]
fn flooding_container_does_not_starve_others_or_grow_the_agent() {
    let cluster = Cluster::start(1, 1);
    cluster.load("busybox");
    cluster.load("web1");
    cluster[0]
        .docker(&["network", "create", "-d", "overlay", "front"])
        .ok();
    let start_task = |service: &str, role: &str, args: &str| {
        let line = format!(
            "service create -d --name {service} --network front --stop-signal KILL \
             --constraint node.role=={role} {args}"
        );
        let args: Vec<&str> = line.split_whitespace().collect();
        cluster[0].docker(&args).ok();
        cluster.wait_for_addresses(service, "front", 1).remove(0)
    };
    start_task("web", "manager", "web:1");
    let sink = start_task("sink", "manager", "-p 9000:9000 busybox sleep 1d");
    let [flooder, bystander] =
        ["flooder", "calm"].map(|name| start_task(name, "worker", "busybox sleep 1d"));
    until("web answers", || bystander.in_netns(request_web));
    let size = agent_kib(&cluster);
    flood_dns(&cluster, &flooder, &bystander);
    flood_connections(&cluster, &flooder, &bystander, &sink);
    // The flooder's connections disappear all at once, and the agents must still process updates.
    cluster[0].docker(&["service", "rm", "flooder"]).ok();
    cluster[0].docker(&["service", "scale", "-d", "web=2"]).ok();
    cluster.wait_for_addresses("web", "front", 2);
    for (before, now) in size.into_iter().zip(agent_kib(&cluster)) {
        eprintln!("an agent had {before} KiB, and has {now}");
        assert!(
            now < before + GROWTH_KIB,
            "an agent had {before} KiB, and has {now}"
        );
    }
}

fn flood_dns(cluster: &Cluster, flooder: &Task, bystander: &Task) {
    // Query existing names, a nonexistent task name, and a name that is forwarded upstream.
    let queries = "web A\ntasks.web A\ntasks.nobody A\nexample.org A\nweb AAAA\n";
    let flags = [
        "-l",
        FLOOD_SECONDS,
        "-q",
        OUTSTANDING,
        "-c",
        "20",
        "-t",
        "1",
    ];
    let mut flood = Background::start(&mut flooder.dnsperf(cluster, queries, &flags));
    assert_served(bystander, "names are flooded", || !flood.has_exited());
    let output = flood.output();
    let sent = output
        .lines()
        .find_map(|line| line.trim().strip_prefix("Queries sent:"));
    let sent: usize = sent.and_then(|sent| sent.trim().parse().ok()).unwrap_or(0);
    assert!(sent > 1000, "a flood: {output}");
}

fn flood_connections(cluster: &Cluster, flooder: &Task, bystander: &Task, sink: &Task) {
    let limit = getrlimit(Resource::Nofile);
    let all = Rlimit {
        current: limit.maximum,
        ..limit
    };
    setrlimit(Resource::Nofile, all).expect("raise the open file limit");
    let service = flooder.resolve("sink").addresses[0];
    let targets = [service.into(), cluster[1].address()];
    let is_over = AtomicBool::new(false);
    let listener = sink.in_netns(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)));
    let listener = listener.expect("a port can be listened at");
    std::thread::scope(|scope| {
        let accepted = scope.spawn(|| hold_open(listener.incoming().take(CONNECTIONS)));
        let opened = scope.spawn(|| {
            let start = Instant::now();
            let open = |number| TcpStream::connect((targets[number % 2], PORT));
            let opened = flooder.in_netns(|| hold_open((0..CONNECTIONS).map(open)));
            is_over.store(true, Ordering::Relaxed);
            eprintln!("{CONNECTIONS} connections after {:?}", start.elapsed());
            opened
        });
        assert_served(bystander, "connections are opened", || {
            !is_over.load(Ordering::Relaxed) && !opened.is_finished()
        });
        let _open = opened.join().expect("every one is made");
        let _accepted = accepted.join().expect("every one is accepted");
        let start = Instant::now();
        assert_served(bystander, "they are open", || {
            start.elapsed() < Duration::from_secs(1)
        });
    });
}

/// Opens all connections and keeps the most recent `OPEN_CONNECTIONS` of them open.
fn hold_open(streams: impl Iterator<Item = std::io::Result<TcpStream>>) -> VecDeque<TcpStream> {
    let mut open = VecDeque::new();
    for stream in streams {
        open.push_back(stream.expect("a connection"));
        if open.len() > OPEN_CONNECTIONS {
            open.pop_front();
        }
    }
    open
}

/// Checks that another container on the same node is served normally while `keep_going` returns
/// true.
fn assert_served(bystander: &Task, phase: &str, mut keep_going: impl FnMut() -> bool + Send) {
    let mut requests = 0;
    let mut worst = Duration::ZERO;
    bystander.in_netns(|| {
        while keep_going() {
            let start = Instant::now();
            assert!(request_web().is_some(), "no response while {phase}");
            worst = worst.max(start.elapsed());
            requests += 1;
            std::thread::sleep(Duration::from_millis(10));
        }
    });
    eprintln!("{requests} requests while {phase}, the slowest {worst:?}");
    assert!(requests > 0, "no request while {phase}");
}

/// Resolves `web` and sends it an HTTP request.
fn request_web() -> Option<()> {
    use std::io::{Read, Write};
    let address = *resolve("web").addresses.first()?;
    let mut stream = TcpStream::connect((address, 8000)).ok()?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").ok()?;
    let mut page = String::new();
    stream.read_to_string(&mut page).ok()?;
    page.contains("web 1").then_some(())
}

/// Returns each agent's anonymous resident memory, in KiB.
fn agent_kib(cluster: &Cluster) -> [u64; 2] {
    [0, 1].map(|number| {
        let pid = cluster[number].agent_pid();
        let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the agent runs");
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix("RssAnon:"));
        let kib = line.and_then(|line| line.trim().trim_end_matches(" kB").parse().ok());
        kib.expect("status has RssAnon")
    })
}
