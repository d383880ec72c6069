//! Runs many services on two networks. Tasks on the same network must reach each other by name and
//! address, and tasks on different networks must not. DNS and load balancing must track tasks as
//! they start and stop.

use skep_tests::{Cluster, Task, resolve, until, within};
use std::collections::BTreeSet;
use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

const NETWORKS: [&str; 2] = ["front", "back"];
/// Services per network and replicas per service, enough to put every service on every node.
/// `SKEP_CROWD=5x10` runs ten services of ten replicas, which takes two minutes.
const CROWD: (usize, usize) = (2, 6);
/// Maximum TTL of a DNS response.
const TTL: Duration = Duration::from_secs(2);
/// Timeout for DNS to reflect a change on a busy machine. This normally takes under a second.
const FOLLOWING: Duration = Duration::from_secs(15);
/// Timeout for a UDP reply on a shared machine.
const ANSWERING: Duration = Duration::from_secs(2);
/// How long to wait before concluding that no reply will arrive.
const SILENCE: Duration = Duration::from_millis(300);
/// Number of randomly balanced flows. They miss one of six backends once in 10^11 runs.
const FLOWS: usize = 150;

fn crowd() -> (usize, usize) {
    let Ok(asked) = std::env::var("SKEP_CROWD") else {
        return CROWD;
    };
    let pair = asked.split_once('x');
    let pair = pair.and_then(|(one, other)| Some((one.parse().ok()?, other.parse().ok()?)));
    pair.expect("SKEP_CROWD is SERVICESxREPLICAS")
}

#[test]
fn networks_are_isolated_and_dns_tracks_tasks() {
    let (services, replicas) = crowd();
    let mut cluster = Cluster::of(1, 2);
    cluster.load("peer");
    let networks = NETWORKS.map(|network| {
        let words = ["network", "create", "-d", "overlay", network];
        cluster[0].docker(&words).ok();
        for number in 0..services {
            serve(&cluster, &format!("{network}{number}"), network, replicas);
        }
        network
    });
    let [front, back] = networks.map(|network| {
        let of = |number| cluster.tasks_of(&format!("{network}{number}"), network, replicas);
        (0..services).flat_map(of).collect::<Vec<Task>>()
    });
    for (here, there, elsewhere) in [(&front, &back, "back0"), (&back, &front, "front0")] {
        for from in here {
            from.inside(|| meets_all(from, here));
            from.inside(|| meets_none(there, elsewhere));
        }
    }
    leaves_in_order(&cluster, replicas);
    dies_and_comes_back(&mut cluster, replicas);
}

/// Creates a service. It publishes a port so that all tasks also share the ingress network, where
/// only that port may be reachable.
fn serve(cluster: &Cluster, name: &str, network: &str, replicas: usize) {
    let replicas = replicas.to_string();
    let words = ["service", "create", "-d", "--name", name, "-p", "9/udp"];
    let rest = ["--network", network, "--replicas", &replicas, "peer:1"];
    cluster[0].docker(&[&words[..], &rest].concat()).ok();
}

/// Checks that `from` resolves and reaches every task, and that each sees its real source address.
/// Must be called in the network namespace of `from`.
fn meets_all(from: &Task, all: &[Task]) {
    for to in all {
        let told = until(&format!("{} knows {}", from.name, to.name), || {
            Some(resolve(&to.name)).filter(|told| told.addresses == [to.address])
        });
        assert!(told.ttl <= TTL, "{told:?}");
        let answer = until(&format!("{} reaches {}", from.name, to.name), || {
            ask(to.address)
        });
        assert_eq!(answer, format!("{} {}", from.address, to.hostname));
    }
}

/// Checks that tasks on another network are unreachable by overlay address, by node-local address
/// and by name.
fn meets_none(strangers: &[Task], service: &str) {
    let socket = socket(SILENCE);
    let addresses: BTreeSet<Ipv4Addr> = strangers.iter().flat_map(addresses).collect();
    for address in addresses {
        // An immediate send error also counts as unreachable.
        drop(socket.send_to(b"ask", (address, 8000)));
    }
    let heard = socket.recv_from(&mut [0; 512]);
    assert!(heard.is_err(), "a stranger answers: {heard:?}");
    let told = resolve(&format!("tasks.{service}"));
    assert!(!told.is_known, "{service}: {told:?}");
}

/// Returns a task's IPv4 addresses, excluding loopback.
fn addresses(of: &Task) -> Vec<Ipv4Addr> {
    let told = skep_tests::run(&mut of.command(&["hostname", "-I"]));
    let words = told.ok().split(' ');
    words.filter_map(|word| word.parse().ok()).collect()
}

fn socket(patience: Duration) -> UdpSocket {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).expect("a socket");
    let patience = Some(patience);
    socket.set_read_timeout(patience).expect("a time limit");
    socket
}

/// Sends a datagram to a task or VIP. The reply holds the client's address and the task's hostname.
fn ask(address: Ipv4Addr) -> Option<String> {
    let (socket, mut bytes) = (socket(ANSWERING), [0; 512]);
    socket.connect((address, 8000)).ok()?;
    socket.send(b"ask").ok()?;
    let length = socket.recv(&mut bytes).ok()?;
    let told = String::from_utf8_lossy(&bytes[..length]);
    Some(told.trim().to_owned())
}

/// Returns the hostnames of the tasks that the service's VIP forwards to.
fn answerers(from: &Task, service: &str) -> BTreeSet<String> {
    from.inside(|| {
        let told = resolve(service);
        let [address] = told.addresses[..] else {
            panic!("{service} has one address: {told:?}");
        };
        let answers = (0..FLOWS).map(|_| ask(address).expect("a task that lives is asked"));
        let host = |answer: String| answer.split(' ').nth(1).unwrap_or_default().to_owned();
        answers.map(host).collect()
    })
}

/// Waits until DNS and the load balancer on every running node use exactly `tasks`.
fn are_known(cluster: &Cluster, service: &str, tasks: &[Task]) {
    let addresses: BTreeSet<Ipv4Addr> = tasks.iter().map(|task| task.address).collect();
    let hosts: BTreeSet<String> = tasks.iter().map(|task| task.hostname.clone()).collect();
    let askers = cluster.tasks("front1", "front");
    for board in cluster.running() {
        let Some(from) = askers.iter().find(|task| task.board == board) else {
            continue;
        };
        within(FOLLOWING, &format!("n{board} knows {service}"), || {
            let told = from.resolve(&format!("tasks.{service}")).addresses;
            (BTreeSet::from_iter(told) == addresses).then_some(())
        });
        within(FOLLOWING, &format!("n{board} leads to {service}"), || {
            (answerers(from, service) == hosts).then_some(())
        });
    }
}

/// Checks that DNS on each node matches that node's own view, which must become `tasks`. A removed
/// task must not resolve once the node knows of the removal. A node updates DNS before it starts a
/// container, so a new container's first lookup must be correct however busy the machine is.
fn names_follow(cluster: &Cluster, service: &str, tasks: &[Task]) {
    let addresses: BTreeSet<Ipv4Addr> = tasks.iter().map(|task| task.address).collect();
    let each = "{{.EndpointIP}} {{end}}";
    let format = format!("{{{{range (index .Services \"{service}\").Tasks}}}}{each}");
    let words = ["network", "inspect", "--verbose", "--format", &format];
    for board in cluster.running() {
        until(&format!("n{board} has heard of {service}"), || {
            let told = cluster[board].docker(&[&words[..], &["front"]].concat());
            let words = told.out.split_whitespace();
            let heard: BTreeSet<Ipv4Addr> = words.filter_map(|ip| ip.parse().ok()).collect();
            (heard == addresses).then_some(())
        });
    }
    let words = "service create -d --name new --mode global --stop-signal KILL \
                 --network front peer:1";
    let words: Vec<&str> = words.split(' ').collect();
    cluster[0].docker(&words).ok();
    for from in cluster.tasks_of("new", "front", cluster.running().count()) {
        let told = from.resolve(&format!("tasks.{service}")).addresses;
        assert_eq!(BTreeSet::from_iter(told), addresses, "on n{}", from.board);
    }
    cluster[0].docker(&["service", "rm", "new"]).ok();
}

/// Scales a service down and up, and checks that DNS and load balancing follow.
fn leaves_in_order(cluster: &Cluster, replicas: usize) {
    are_known(cluster, "front0", &cluster.tasks("front0", "front"));
    for count in [1, replicas] {
        let scale = format!("front0={count}");
        cluster[0].docker(&["service", "scale", "-d", &scale]).ok();
        let tasks = cluster.tasks_of("front0", "front", count);
        names_follow(cluster, "front0", &tasks);
        are_known(cluster, "front0", &tasks);
    }
}

/// Powers off a node and checks that its tasks stop resolving once the failure is detected. After
/// it returns, its new tasks must resolve.
fn dies_and_comes_back(cluster: &mut Cluster, replicas: usize) {
    let tasks = cluster.tasks("front0", "front");
    let is_there = of_board(&tasks, 2).next().is_some();
    assert!(is_there, "one runs on every board: {tasks:?}");
    cluster[2].power_off();
    let tasks = cluster.tasks_of("front0", "front", replicas);
    names_follow(cluster, "front0", &tasks);
    are_known(cluster, "front0", &tasks);
    cluster[2].power_on();
    cluster.sees(0, 2, "ready", |node| node.status == "Ready");
    let more = format!("front0={}", replicas + 2);
    cluster[0].docker(&["service", "scale", "-d", &more]).ok();
    let tasks = cluster.tasks_of("front0", "front", replicas + 2);
    assert!(of_board(&tasks, 2).next().is_some(), "{tasks:?}");
    are_known(cluster, "front0", &tasks);
}

fn of_board(tasks: &[Task], board: usize) -> impl Iterator<Item = &Task> {
    tasks.iter().filter(move |task| task.board == board)
}
