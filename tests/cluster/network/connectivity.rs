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
const DEFAULT_SCALE: (usize, usize) = (2, 6);
/// Maximum TTL of a DNS response.
const TTL: Duration = Duration::from_secs(2);
/// Timeout for DNS to reflect a change on a busy machine. This normally takes under a second.
const DNS_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for a UDP reply on a shared machine.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait before concluding that no reply will arrive.
const NO_REPLY_WAIT: Duration = Duration::from_millis(300);
/// Number of randomly balanced flows. They miss one of six backends once in 10^11 runs.
const FLOWS: usize = 150;

fn test_scale() -> (usize, usize) {
    let Ok(value) = std::env::var("SKEP_CROWD") else {
        return DEFAULT_SCALE;
    };
    let pair = value.split_once('x');
    let pair = pair.and_then(|(one, other)| Some((one.parse().ok()?, other.parse().ok()?)));
    pair.expect("SKEP_CROWD is SERVICESxREPLICAS")
}

#[test]
fn networks_are_isolated_and_dns_tracks_tasks() {
    let (services, replicas) = test_scale();
    let mut cluster = Cluster::start(1, 2);
    cluster.load("peer");
    let networks = NETWORKS.map(|network| {
        let args = ["network", "create", "-d", "overlay", network];
        cluster[0].docker(&args).ok();
        for number in 0..services {
            create_service(&cluster, &format!("{network}{number}"), network, replicas);
        }
        network
    });
    let [front, back] = networks.map(|network| {
        let tasks_of =
            |number| cluster.wait_for_addresses(&format!("{network}{number}"), network, replicas);
        (0..services).flat_map(tasks_of).collect::<Vec<Task>>()
    });
    for (same, others, elsewhere) in [(&front, &back, "back0"), (&back, &front, "front0")] {
        for from in same {
            from.in_netns(|| assert_reaches_all(from, same));
            from.in_netns(|| assert_reaches_none(others, elsewhere));
        }
    }
    check_scaling(&cluster, replicas);
    check_node_loss(&mut cluster, replicas);
}

/// Creates a service. It publishes a port so that all tasks also share the ingress network, where
/// only that port may be reachable.
fn create_service(cluster: &Cluster, name: &str, network: &str, replicas: usize) {
    let replicas = replicas.to_string();
    let args = ["service", "create", "-d", "--name", name, "-p", "9/udp"];
    let rest = ["--network", network, "--replicas", &replicas, "peer:1"];
    cluster[0].docker(&[&args[..], &rest].concat()).ok();
}

/// Checks that `from` resolves and reaches every task, and that each sees its real source address.
/// Must be called in the network namespace of `from`.
fn assert_reaches_all(from: &Task, all: &[Task]) {
    for to in all {
        let response = until(&format!("{} knows {}", from.name, to.name), || {
            Some(resolve(&to.name)).filter(|response| response.addresses == [to.address])
        });
        assert!(response.ttl <= TTL, "{response:?}");
        let reply = until(&format!("{} reaches {}", from.name, to.name), || {
            probe(to.address)
        });
        assert_eq!(reply, format!("{} {}", from.address, to.hostname));
    }
}

/// Checks that tasks on another network are unreachable by overlay address, by node-local address
/// and by name.
fn assert_reaches_none(others: &[Task], service: &str) {
    let socket = udp_socket(NO_REPLY_WAIT);
    let addresses: BTreeSet<Ipv4Addr> = others.iter().flat_map(addresses).collect();
    for address in addresses {
        // An immediate send error also counts as unreachable.
        drop(socket.send_to(b"ask", (address, 8000)));
    }
    let received = socket.recv_from(&mut [0; 512]);
    assert!(
        received.is_err(),
        "a task on another network replied: {received:?}"
    );
    let response = resolve(&format!("tasks.{service}"));
    assert!(!response.exists, "{service}: {response:?}");
}

/// Returns a task's IPv4 addresses, excluding loopback.
fn addresses(task: &Task) -> Vec<Ipv4Addr> {
    let response = skep_tests::run(&mut task.command(&["hostname", "-I"]));
    let fields = response.ok().split(' ');
    fields.filter_map(|word| word.parse().ok()).collect()
}

fn udp_socket(timeout: Duration) -> UdpSocket {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).expect("a socket");
    let timeout = Some(timeout);
    socket.set_read_timeout(timeout).expect("a time limit");
    socket
}

/// Sends a datagram to a task or VIP. The reply holds the client's address and the task's hostname.
fn probe(address: Ipv4Addr) -> Option<String> {
    let socket = udp_socket(REPLY_TIMEOUT);
    let mut bytes = [0; 512];
    socket.connect((address, 8000)).ok()?;
    socket.send(b"ask").ok()?;
    let length = socket.recv(&mut bytes).ok()?;
    let response = String::from_utf8_lossy(&bytes[..length]);
    Some(response.trim().to_owned())
}

/// Returns the hostnames of the tasks that the service's VIP forwards to.
fn vip_backends(from: &Task, service: &str) -> BTreeSet<String> {
    from.in_netns(|| {
        let response = resolve(service);
        let [address] = response.addresses[..] else {
            panic!("{service} has one address: {response:?}");
        };
        let replies = (0..FLOWS).map(|_| probe(address).expect("the VIP forwards to a live task"));
        let host = |reply: String| reply.split(' ').nth(1).unwrap_or_default().to_owned();
        replies.map(host).collect()
    })
}

/// Waits until DNS and the load balancer on every running node use exactly `tasks`.
fn wait_for_backends(cluster: &Cluster, service: &str, tasks: &[Task]) {
    let addresses: BTreeSet<Ipv4Addr> = tasks.iter().map(|task| task.address).collect();
    let hosts: BTreeSet<String> = tasks.iter().map(|task| task.hostname.clone()).collect();
    let clients = cluster.tasks("front1", "front");
    for number in cluster.running() {
        let Some(from) = clients.iter().find(|task| task.node == number) else {
            continue;
        };
        within(DNS_TIMEOUT, &format!("n{number} knows {service}"), || {
            let response = from.resolve(&format!("tasks.{service}")).addresses;
            (BTreeSet::from_iter(response) == addresses).then_some(())
        });
        within(
            DNS_TIMEOUT,
            &format!("n{number} forwards to {service}"),
            || (vip_backends(from, service) == hosts).then_some(()),
        );
    }
}

/// Checks that DNS on each node matches that node's own view, which must become `tasks`. A removed
/// task must not resolve once the node knows of the removal. A node updates DNS before it starts a
/// container, so a new container's first lookup must be correct however busy the machine is.
fn assert_dns_matches(cluster: &Cluster, service: &str, tasks: &[Task]) {
    let addresses: BTreeSet<Ipv4Addr> = tasks.iter().map(|task| task.address).collect();
    let each = "{{.EndpointIP}} {{end}}";
    let format = format!("{{{{range (index .Services \"{service}\").Tasks}}}}{each}");
    let args = ["network", "inspect", "--verbose", "--format", &format];
    for number in cluster.running() {
        until(&format!("n{number} has the tasks of {service}"), || {
            let response = cluster[number].docker(&[&args[..], &["front"]].concat());
            let args = response.out.split_whitespace();
            let received: BTreeSet<Ipv4Addr> = args.filter_map(|ip| ip.parse().ok()).collect();
            (received == addresses).then_some(())
        });
    }
    let args = "service create -d --name new --mode global --stop-signal KILL \
                 --network front peer:1";
    let args: Vec<&str> = args.split(' ').collect();
    cluster[0].docker(&args).ok();
    for from in cluster.wait_for_addresses("new", "front", cluster.running().count()) {
        let response = from.resolve(&format!("tasks.{service}")).addresses;
        assert_eq!(
            BTreeSet::from_iter(response),
            addresses,
            "on n{}",
            from.node
        );
    }
    cluster[0].docker(&["service", "rm", "new"]).ok();
}

/// Scales a service down and up, and checks that DNS and load balancing follow.
fn check_scaling(cluster: &Cluster, replicas: usize) {
    wait_for_backends(cluster, "front0", &cluster.tasks("front0", "front"));
    for count in [1, replicas] {
        let scale = format!("front0={count}");
        cluster[0].docker(&["service", "scale", "-d", &scale]).ok();
        let tasks = cluster.wait_for_addresses("front0", "front", count);
        assert_dns_matches(cluster, "front0", &tasks);
        wait_for_backends(cluster, "front0", &tasks);
    }
}

/// Powers off a node and checks that its tasks stop resolving once the failure is detected. After
/// it returns, its new tasks must resolve.
fn check_node_loss(cluster: &mut Cluster, replicas: usize) {
    let tasks = cluster.tasks("front0", "front");
    let has_task = tasks_on(&tasks, 2).next().is_some();
    assert!(has_task, "one runs on every node: {tasks:?}");
    cluster[2].power_off();
    let tasks = cluster.wait_for_addresses("front0", "front", replicas);
    assert_dns_matches(cluster, "front0", &tasks);
    wait_for_backends(cluster, "front0", &tasks);
    cluster[2].power_on();
    cluster.wait_for_node(0, 2, "ready", |node| node.status == "Ready");
    let more = format!("front0={}", replicas + 2);
    cluster[0].docker(&["service", "scale", "-d", &more]).ok();
    let tasks = cluster.wait_for_addresses("front0", "front", replicas + 2);
    assert!(tasks_on(&tasks, 2).next().is_some(), "{tasks:?}");
    wait_for_backends(cluster, "front0", &tasks);
}

fn tasks_on(tasks: &[Task], number: usize) -> impl Iterator<Item = &Task> {
    tasks.iter().filter(move |task| task.node == number)
}
