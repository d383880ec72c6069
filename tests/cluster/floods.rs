//! Tests a container that floods the resolver with DNS queries and a service with connections.
//! Other containers must still resolve names and get responses, and the agent's memory must stay
//! bounded.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use skep_tests::{Beside, Cluster, Task, resolve, until};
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
const OPEN: usize = 6_000;
/// Time limit for one DNS lookup and request, on two cores shared with the flood.
const SERVED: Duration = Duration::from_secs(10);
/// Maximum growth of an agent's memory during a flood, in KiB.
const GROWTH_KIB: u64 = 6 * 1024;
const PORT: u16 = 9000;

#[test]
fn flooding_container_does_not_starve_others_or_grow_the_agent() {
    let cluster = Cluster::of(1, 1);
    cluster.load("busybox");
    cluster.load("web1");
    cluster[0]
        .docker(&["network", "create", "-d", "overlay", "front"])
        .ok();
    let on = |service: &str, place: &str, words: &str| {
        let line = format!(
            "service create -d --name {service} --network front --stop-signal KILL \
             --constraint node.role=={place} {words}"
        );
        let words: Vec<&str> = line.split_whitespace().collect();
        cluster[0].docker(&words).ok();
        cluster.tasks_of(service, "front", 1).remove(0)
    };
    on("web", "manager", "web:1");
    let sink = on("sink", "manager", "-p 9000:9000 busybox sleep 1d");
    let [flooder, calm] = ["flooder", "calm"].map(|name| on(name, "worker", "busybox sleep 1d"));
    until("web answers", || calm.inside(asks_web));
    let size = agent_kib(&cluster);
    floods_names(&cluster, &flooder, &calm);
    floods_connections(&cluster, &flooder, &calm, &sink);
    // The flooder's connections disappear all at once, and the agents must still process updates.
    cluster[0].docker(&["service", "rm", "flooder"]).ok();
    cluster[0].docker(&["service", "scale", "-d", "web=2"]).ok();
    cluster.tasks_of("web", "front", 2);
    for (before, now) in size.into_iter().zip(agent_kib(&cluster)) {
        eprintln!("an agent had {before} KiB, and has {now}");
        assert!(
            now < before + GROWTH_KIB,
            "an agent had {before} KiB, and has {now}"
        );
    }
}

fn floods_names(cluster: &Cluster, flooder: &Task, calm: &Task) {
    // Query existing names, a nonexistent task name, and a name that is forwarded upstream.
    let questions = "web A\ntasks.web A\ntasks.nobody A\nexample.org A\nweb AAAA\n";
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
    let mut flood = Beside::start(&mut flooder.flood(cluster, questions, &flags));
    is_served(calm, "names are flooded", || !flood.is_over());
    let told = flood.said();
    let sent = told
        .lines()
        .find_map(|line| line.trim().strip_prefix("Queries sent:"));
    let sent: usize = sent.and_then(|sent| sent.trim().parse().ok()).unwrap_or(0);
    assert!(sent > 1000, "a flood: {told}");
}

fn floods_connections(cluster: &Cluster, flooder: &Task, calm: &Task, sink: &Task) {
    let limit = getrlimit(Resource::Nofile);
    let all = Rlimit {
        current: limit.maximum,
        ..limit
    };
    setrlimit(Resource::Nofile, all).expect("as many files as there may be");
    let service = flooder.resolve("sink").addresses[0];
    let ways = [service.into(), cluster[1].address()];
    let is_over = AtomicBool::new(false);
    let listener = sink.inside(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)));
    let listener = listener.expect("a port can be listened at");
    std::thread::scope(|scope| {
        let accepted = scope.spawn(|| hold(listener.incoming().take(CONNECTIONS)));
        let opened = scope.spawn(|| {
            let start = Instant::now();
            let open = |number| TcpStream::connect((ways[number % 2], PORT));
            let opened = flooder.inside(|| hold((0..CONNECTIONS).map(open)));
            is_over.store(true, Ordering::Relaxed);
            eprintln!("{CONNECTIONS} connections after {:?}", start.elapsed());
            opened
        });
        is_served(calm, "connections are opened", || {
            !is_over.load(Ordering::Relaxed) && !opened.is_finished()
        });
        let _open = opened.join().expect("every one is made");
        let _accepted = accepted.join().expect("every one is accepted");
        let start = Instant::now();
        is_served(calm, "they are open", || {
            start.elapsed() < Duration::from_secs(1)
        });
    });
}

/// Opens all connections and keeps the most recent `OPEN` of them open.
fn hold(streams: impl Iterator<Item = std::io::Result<TcpStream>>) -> VecDeque<TcpStream> {
    let mut open = VecDeque::new();
    for stream in streams {
        open.push_back(stream.expect("a connection"));
        if open.len() > OPEN {
            open.pop_front();
        }
    }
    open
}

/// Checks that another container on the same node is served normally while `goes_on` returns true.
fn is_served(calm: &Task, meanwhile: &str, mut goes_on: impl FnMut() -> bool + Send) {
    let (mut asked, mut worst) = (0, Duration::ZERO);
    calm.inside(|| {
        while goes_on() {
            let start = Instant::now();
            assert!(asks_web().is_some(), "nobody answers while {meanwhile}");
            worst = worst.max(start.elapsed());
            asked += 1;
            std::thread::sleep(Duration::from_millis(10));
        }
    });
    eprintln!("{asked} requests while {meanwhile}, the slowest {worst:?}");
    assert!(
        asked > 0 && worst < SERVED,
        "{asked}, {worst:?} while {meanwhile}"
    );
}

/// Resolves `web` and sends it an HTTP request.
fn asks_web() -> Option<()> {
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
    [0, 1].map(|board| {
        let pid = cluster[board].agent_pid();
        let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the agent runs");
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix("RssAnon:"));
        let kib = line.and_then(|line| line.trim().trim_end_matches(" kB").parse().ok());
        kib.expect("the kernel tells it")
    })
}
