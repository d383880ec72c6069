//! Tests of service names and VIPs, in real namespaces with hand-built routes.

use super::*;
use crate::kernel::nft::Firewall;
use skep_control::discovery::Endpoint;
use skep_model::NodeId;
use std::io::ErrorKind;
use std::os::fd::FromRawFd;
use std::sync::Arc;
use std::time::Instant;

const VIP: &str = "10.77.0.200";
const VIP_V6: &str = "fd00:77::200";

fn create_front(node: &mut TestNode) -> String {
    node.create_network("front", |spec| {
        let subnet = |subnet: &str| IpamConfig {
            subnet: subnet.into(),
            ..IpamConfig::default()
        };
        spec.enable_ipv6 = Some(true);
        spec.ipam.config = vec![subnet("10.77.0.0/24"), subnet("fd00:77::/64")];
    })
}

fn addresses(live: &LiveContainer) -> Vec<Address> {
    let mut all = Vec::new();
    for endpoint in live.sandbox.endpoints.values() {
        let pairs = [&endpoint.ip_address, &endpoint.global_ipv6_address];
        all.extend(pairs.iter().filter(|ip| !ip.is_empty()).map(|ip| Address {
            network: endpoint.network_id.as_str().into(),
            ip: ip.parse().unwrap(),
            prefix_len: 24,
        }));
    }
    all
}

/// Returns routes for the service `web` with these tasks. `alive` lists the containers that the
/// cluster knows on the network.
fn routes(
    network: &str,
    tasks: &[&LiveContainer],
    alive: &[&LiveContainer],
    is_dnsrr: bool,
) -> Routes {
    let mut backends = Vec::new();
    for (slot, live) in (1..).zip(tasks) {
        backends.push(Backend {
            task: "t".into(),
            name: format!("web.{slot}.t"),
            slot,
            node: "n".into(),
            container: live.attach.container.as_str().into(),
            addresses: addresses(live),
        });
    }
    let virtual_ips = if is_dnsrr {
        Vec::new()
    } else {
        vec![ip(VIP), ip(VIP_V6)]
    };
    let endpoint = |address: Address| Endpoint {
        mac: skep_control::discovery::mac_for_ip(address.ip),
        address,
        node: NodeId::from("n"),
    };
    let service = ServiceRoute {
        service: "s".into(),
        name: "web".into(),
        is_dnsrr,
        ports: vec![PortConfig {
            name: "http".into(),
            target_port: 80,
            publish_mode: "host".into(),
            ..PortConfig::default()
        }],
        names: vec![ServiceNames {
            network: network.into(),
            names: vec!["web".into(), "w".into()],
            virtual_ips,
        }],
        backends,
        prefers_local: false,
    };
    let endpoints = alive.iter().flat_map(|live| addresses(live));
    Routes {
        services: vec![service.into()],
        endpoints: endpoints.map(endpoint).collect(),
        ..Routes::default()
    }
}

/// Starts a UDP server that replies to each datagram with `name`.
fn serve_udp(netns: &Path, name: &'static str, port: u16) {
    let socket = run_in_netns(netns, || Ok(UdpSocket::bind(("0.0.0.0", port))?)).unwrap();
    std::thread::spawn(move || {
        let mut bytes = [0; 64];
        while let Ok((_, from)) = socket.recv_from(&mut bytes) {
            let _ = socket.send_to(name.as_bytes(), from);
        }
    });
}

fn query_udp(socket: &UdpSocket) -> std::io::Result<String> {
    socket.send(b"?")?;
    let mut bytes = [0; 64];
    let length = socket.recv(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes[..length]).into_owned())
}

fn connect_udp(netns: &Path, server: (IpAddr, u16)) -> UdpSocket {
    run_in_netns(netns, || {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.set_read_timeout(Some(IO_TIMEOUT))?;
        socket.connect(server)?;
        Ok(socket)
    })
    .unwrap()
}

/// Sends one ICMP echo request and returns whether it was answered.
fn ping(netns: &Path, to: IpAddr) -> bool {
    let answered = run_in_netns(netns, || {
        crate::kernel::sysctl::set("net/ipv4/ping_group_range", "0 0")?;
        // SAFETY: the descriptor is a new socket, and the `UdpSocket` is its only owner.
        let socket = unsafe {
            let socket = libc::socket(libc::AF_INET, libc::SOCK_DGRAM, libc::IPPROTO_ICMP);
            assert!(socket >= 0, "{}", std::io::Error::last_os_error());
            UdpSocket::from_raw_fd(socket)
        };
        socket.set_read_timeout(Some(Duration::from_secs(1)))?;
        socket.send_to(&[8, 0, 0, 0, 0, 0, 0, 1], (to, 0))?;
        let mut bytes = [0; 64];
        Ok(socket.recv(&mut bytes).is_ok_and(|_| bytes[0] == 0))
    });
    answered.unwrap()
}

/// Makes `count` connections to the VIP and counts the responses per backend.
fn count_by_backend(netns: &Path, port: u16, count: usize) -> BTreeMap<String, usize> {
    run_in_netns(netns, || {
        let mut shares = BTreeMap::new();
        for _ in 0..count {
            let response = fetch_local((ip(VIP), port).into())?;
            let name = response.split(' ').next().unwrap_or_default().to_owned();
            *shares.entry(name).or_insert(0) += 1;
        }
        Ok(shares)
    })
    .unwrap()
}

#[test]
#[ignore = "needs root"]
fn vip_balances_evenly_and_works_from_a_backend_to_itself() {
    const CONNECTIONS: usize = 4000;
    with_node(|node| {
        let id = create_front(node);
        let (one, one_ns) = node.attach("one", "front");
        let (two, two_ns) = node.attach("two", "front");
        let (_, client) = node.attach("client", "front");
        serve(&one_ns, "one", 80);
        serve(&two_ns, "two", 80);
        serve_udp(&one_ns, "one", 53);
        serve_udp(&two_ns, "two", 53);
        let both = routes(&id, &[&one, &two], &[&one, &two], false);
        node.controller().set_routes(&both).unwrap();
        let shares = count_by_backend(&client, 80, CONNECTIONS);
        let even = CONNECTIONS / 2;
        assert_eq!(shares.len(), 2);
        assert!(
            shares
                .values()
                .all(|share| share.abs_diff(even) < even / 10),
            "{shares:?}"
        );
        assert!(ping(&client, ip(VIP)), "the VIP answers pings");
        query_udp(&connect_udp(&client, (ip(VIP), 53))).unwrap();
        let listener = run_in_netns(&one_ns, || Ok(TcpListener::bind("[::]:81")?)).unwrap();
        std::thread::spawn(move || {
            while let Ok((mut stream, _)) = listener.accept() {
                let _ = stream.write_all(b"six");
            }
        });
        // A task is balanced to itself, over every protocol.
        let alone = routes(&id, &[&one], &[&one, &two], false);
        node.controller().set_routes(&alone).unwrap();
        let own = format!("one {}", address(&one.sandbox, "front"));
        assert_eq!(fetch(&one_ns, (ip(VIP), 80)), Some(own));
        assert_eq!(
            query_udp(&connect_udp(&one_ns, (ip(VIP), 53))).unwrap(),
            "one"
        );
        assert!(ping(&one_ns, ip(VIP)));
        for from in [&client, &one_ns] {
            let six = fetch(from, (ip(VIP_V6), 81));
            assert_eq!(six.as_deref(), Some("six"));
        }
    });
}

#[test]
#[ignore = "needs root"]
fn vip_without_backends_refuses_connections_immediately() {
    with_node(|node| {
        let id = create_front(node);
        let (_, client) = node.attach("client", "front");
        node.controller()
            .set_routes(&routes(&id, &[], &[], false))
            .unwrap();
        for address in [VIP, VIP_V6] {
            let refused = run_in_netns(&client, || {
                Ok(TcpStream::connect_timeout(
                    &(ip(address), 80).into(),
                    IO_TIMEOUT,
                ))
            });
            let refused = refused.unwrap().unwrap_err().kind();
            assert_eq!(refused, ErrorKind::ConnectionRefused, "{address}");
        }
        let udp = query_udp(&connect_udp(&client, (ip(VIP), 53)))
            .unwrap_err()
            .kind();
        // The packet filter's `EPERM` may arrive before the corresponding ICMP error.
        assert!(
            matches!(
                udp,
                ErrorKind::ConnectionRefused | ErrorKind::PermissionDenied
            ),
            "{udp:?}"
        );
    });
}

#[test]
#[ignore = "needs root"]
fn tcp_flows_survive_draining_and_are_reset_when_the_backend_is_gone() {
    with_node(|node| {
        let id = create_front(node);
        let (old, old_ns) = node.attach("old", "front");
        let (new, new_ns) = node.attach("new", "front");
        let (_, client) = node.attach("client", "front");
        serve_udp(&old_ns, "old", 53);
        serve_udp(&new_ns, "new", 53);
        let listener = run_in_netns(&old_ns, || Ok(TcpListener::bind("0.0.0.0:80")?)).unwrap();
        let udp = connect_udp(&client, (ip(VIP), 53));
        let before = routes(&id, &[&old], &[&old, &new], false);
        node.controller().set_routes(&before).unwrap();
        assert_eq!(query_udp(&udp).unwrap(), "old");
        let mut stream = run_in_netns(&client, || Ok(TcpStream::connect((ip(VIP), 80))?)).unwrap();
        stream.set_read_timeout(Some(IO_TIMEOUT)).unwrap();
        let mut served = listener.accept().unwrap().0;
        // Idle connections keep the kernel's default conntrack timeout.
        let idle_timeout = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_established";
        let idle_timeout = run_in_netns(&client, || Ok(std::fs::read_to_string(idle_timeout)?));
        assert_eq!(idle_timeout.unwrap().trim(), "432000", "five days");
        // The backend drains: it gets no new flows, TCP continues, and UDP moves to another.
        let draining = routes(&id, &[&new], &[&old, &new], false);
        node.controller().set_routes(&draining).unwrap();
        node.controller().balancer().wait_for_flush();
        assert_eq!(query_udp(&udp).unwrap(), "new");
        stream.write_all(b"still").unwrap();
        let mut bytes = [0; 5];
        served.read_exact(&mut bytes).unwrap();
        assert_eq!(&bytes, b"still");
        // The backend disappears without closing its connections.
        run_in_netns(&old_ns, || {
            Links::open()?.apply(&[LinkOp::Remove {
                name: "eth0".into(),
            }])
        })
        .unwrap();
        node.controller()
            .set_routes(&routes(&id, &[&new], &[&new], false))
            .unwrap();
        node.controller().balancer().wait_for_flush();
        stream.write_all(b"gone?").unwrap();
        let error = stream.read(&mut bytes).map(|_| ()).unwrap_err().kind();
        assert_eq!(
            error,
            ErrorKind::ConnectionReset,
            "expected a reset, not a timeout"
        );
    });
}

#[test]
#[ignore = "needs root"]
fn a_crowded_node_collects_further_backends_and_removes_backends_at_once() {
    with_node(|node| {
        let id = create_front(node);
        let [a, b, c] = ["a", "b", "c"].map(|name| node.attach(name, "front").0);
        // Returns the number of the VIP's backends.
        let count = |node: &mut TestNode| {
            let backends = node.controller().balancer().vip_backends(&id);
            backends[&ip(VIP)].len()
        };
        let set = |node: &mut TestNode, tasks: &[&LiveContainer]| {
            let routes = routes(&id, tasks, &[&a, &b, &c], false);
            node.controller().set_routes(&routes).unwrap();
            count(node)
        };
        assert_eq!(set(node, &[]), 0);
        assert_eq!(node.controller().start_pause(), None, "few containers");
        for number in 0..29 {
            node.attach(&format!("client{number}"), "front");
        }
        assert!(node.controller().start_pause().is_some());
        assert_eq!(set(node, &[&a]), 1, "the first backend does not wait");
        assert_eq!(node.controller().start_pause(), None, "paused already");
        assert_eq!(set(node, &[&a, &b]), 1);
        assert_eq!(set(node, &[&b, &c]), 2, "a removal does not wait");
        assert_eq!(set(node, &[&a, &b, &c]), 2);
        assert!(node.controller().end_pause().is_some());
        assert_eq!(count(node), 3);
        assert_eq!(node.controller().end_pause(), None, "nothing has changed");
    });
}

#[test]
#[ignore = "needs root"]
fn published_udp_flow_moves_to_another_task_when_its_backend_drains() {
    with_node(|node| {
        let external = node.external_host();
        let id = node.create_network("front", |_| {});
        let (old, old_ns) = node.attach("old", "front");
        let (new, new_ns) = node.attach("new", "front");
        serve_udp(&old_ns, "old", 80);
        serve_udp(&new_ns, "new", 80);
        let client = connect_udp(&external, (ip("192.0.2.1"), 9000));
        for (to, name) in [(&old, "old"), (&new, "new")] {
            let mut routes = service_routes(&id, &[to], 9000);
            let service = std::sync::Arc::make_mut(&mut routes.services[0]);
            service.ports[0].protocol = "udp".into();
            node.controller().set_routes(&routes).unwrap();
            node.controller().balancer().wait_for_flush();
            assert_eq!(query_udp(&client).unwrap(), name);
        }
    });
}

#[test]
#[ignore = "needs root"]
fn local_tasks_are_preferred_if_configured() {
    with_node(|node| {
        let id = create_front(node);
        let (near, near_ns) = node.attach("near", "front");
        let (far, _) = node.attach("far", "front");
        let (_, client) = node.attach("client", "front");
        serve(&near_ns, "near", 80);
        let mut local = routes(&id, &[&near, &far], &[], false);
        let service = std::sync::Arc::make_mut(&mut local.services[0]);
        service.prefers_local = true;
        // Simulate a task on another node: no local container has this address.
        service.backends[1].addresses[0].ip = ip("10.77.0.99");
        node.controller().set_routes(&local).unwrap();
        let shares = count_by_backend(&client, 80, 50);
        assert_eq!(shares, BTreeMap::from([("near".to_owned(), 50)]));
        // Without a local task, remote ones are used.
        node.controller().detach(&near.attach.container);
        let vip_routes = node.controller().balancer().vip_backends(&id);
        assert_eq!(vip_routes[&ip(VIP)], [ip("10.77.0.99")]);
    });
}

#[test]
#[ignore = "needs root"]
fn vip_tables_survive_a_restart_and_are_repaired() {
    with_node(|node| {
        let id = create_front(node);
        let (web, web_ns) = node.attach("web", "front");
        let (client, client_ns) = node.attach("client", "front");
        serve(&web_ns, "web", 80);
        let mut vip_routes = routes(&id, &[&web], &[&web], false);
        let service = std::sync::Arc::make_mut(&mut vip_routes.services[0]);
        let mut elsewhere = service.backends[0].clone();
        elsewhere.addresses[0].ip = ip("10.77.0.99");
        service.backends.push(elsewhere);
        node.controller().set_routes(&vip_routes).unwrap();
        let mut inside = run_in_netns(&client_ns, Firewall::open).unwrap();
        let prefix = crate::service::vip::table_name("").into_bytes();
        let mut vip_chains = || {
            let mut chains = inside.dump_chains().unwrap();
            chains.retain(|chain| chain.windows(prefix.len()).any(|part| part == prefix));
            // Skip the header, which holds the namespace's ruleset generation counter.
            chains
                .into_iter()
                .map(|chain| chain[4..].to_vec())
                .collect::<Vec<_>>()
        };
        let before = vip_chains();
        assert_eq!(before.len(), 2);
        node.restart(&[web.clone(), client.clone()]);
        assert_eq!(vip_chains(), before, "nothing was touched");
        node.controller().set_routes(&vip_routes).unwrap();
        assert_eq!(vip_chains(), before, "nor by identical routes");
        let expected = inside.installed().unwrap();
        for table in expected.tables() {
            inside.remove(table).unwrap();
        }
        assert!(inside.installed().unwrap().tables().next().is_none());
        node.controller().balancer().repair_tables();
        assert_eq!(inside.installed().unwrap(), expected);
        assert_eq!(resolve(&client_ns, "web").1, [ip(VIP)]);
        let alone = routes(&id, &[&web], &[&web], false);
        node.controller().set_routes(&alone).unwrap();
        assert!(fetch(&client_ns, (ip(VIP), 80)).is_some());
        // Removing the service removes its table.
        node.controller().set_routes(&Routes::default()).unwrap();
        assert_eq!(inside.installed().unwrap().tables().count(), 1);
    });
}

#[test]
#[ignore = "needs root"]
fn dns_queries_are_queued_while_the_agent_is_down() {
    with_node(|node| {
        create_front(node);
        let (web, _) = node.attach("web", "front");
        let (client, client_ns) = node.attach("client", "front");
        let container = client.attach.container.clone();
        // Keep the sockets open, as the container's shim does.
        let sockets = node.controller().resolver_sockets(&container);
        assert_eq!(sockets.len(), 2);
        drop(node.controller.take());
        let lookup = std::thread::spawn(move || resolve(&client_ns, "web"));
        std::thread::sleep(Duration::from_millis(500));
        assert!(!lookup.is_finished(), "it waits");
        let mut controller = TestNode::open_controller(&node.dir);
        let inherited = BTreeMap::from([(container, sockets)]);
        controller.adopt(&[web.clone(), client], inherited).unwrap();
        node.controller = Some(controller);
        let response = lookup.join().unwrap();
        assert_eq!(response, (0, vec![address(&web.sandbox, "front")]));
    });
}

#[test]
#[ignore = "needs root"]
fn service_names_resolve_to_vips_or_tasks() {
    with_node(|node| {
        let id = create_front(node);
        let (one, _) = node.attach("one", "front");
        let (two, _) = node.attach("two", "front");
        let (_, client) = node.attach("client", "front");
        let tasks = [
            address(&one.sandbox, "front"),
            address(&two.sandbox, "front"),
        ];
        let vip_routes = routes(&id, &[&one, &two], &[&one, &two], false);
        node.controller().set_routes(&vip_routes).unwrap();
        for name in ["web", "W", "web.front"] {
            assert_eq!(resolve(&client, name), (0, vec![ip(VIP)]), "{name}");
        }
        let sorted = |mut response: Vec<IpAddr>| {
            response.sort();
            response
        };
        assert_eq!(sorted(resolve(&client, "tasks.web").1), tasks);
        assert_eq!(resolve(&client, "web.2.t").1, [tasks[1]]);
        assert_eq!(resolve(&client, &two.attach.container[..12]).1, [tasks[1]]);
        assert_eq!(resolve(&client, "tasks.nobody").0, 3);
        assert_eq!(resolve(&client, "_http._tcp.web"), (0, Vec::new()));
        let dnsrr = routes(&id, &[&one, &two], &[&one, &two], true);
        node.controller().set_routes(&dnsrr).unwrap();
        let first = || resolve(&client, "web").1[0];
        // Check every other lookup, as for a client that also queries AAAA records.
        let firsts = (0..64).map(|_| first()).collect::<Vec<_>>();
        let mut firsts = firsts.iter().step_by(2);
        let begin = firsts.next().unwrap();
        assert!(firsts.any(|other| other != begin), "the order changes");
        assert_eq!(sorted(resolve(&client, "web").1), tasks);
        // An exited task leaves DNS before the cluster state is updated.
        node.controller().detach(&two.attach.container);
        assert_eq!(resolve(&client, "tasks.web").1, [tasks[0]]);
        // A redeployed stack reuses the addresses of the previous one, whose tasks may still be
        // stopping.
        let mut redeployed = routes(&id, &[&one, &two], &[], false);
        for backend in &mut Arc::make_mut(&mut redeployed.services[0]).backends {
            backend.container = "anew".into();
        }
        node.controller().set_routes(&redeployed).unwrap();
        node.controller().detach(&one.attach.container);
        assert_eq!(sorted(resolve(&client, "tasks.web").1), tasks);
    });
}

#[test]
#[ignore = "needs root"]
fn a_thousand_endpoints_are_programmed() {
    const SERVICES: u8 = 100;
    const TASKS: u8 = 10;
    const CONTAINERS: usize = 10;
    with_node(|node| {
        let id = create_front(node);
        let (one, client) = node.attach("one", "front");
        for number in 0..CONTAINERS {
            node.attach(&format!("client{number}"), "front");
        }
        let template = routes(&id, &[&one], &[], false);
        let all = |shift: u8| {
            let service = |number: u8| {
                let mut service = (*template.services[0]).clone();
                service.name = format!("web{number}");
                service.names[0].names = vec![service.name.clone()];
                service.names[0].virtual_ips = vec![IpAddr::from([10, 77, 1, number])];
                let mut backend = service.backends.remove(0);
                backend.addresses.truncate(1);
                for task in 0..TASKS {
                    let mut backend = backend.clone();
                    backend.addresses[0].ip = IpAddr::from([10, 77, 2 + task + shift, number]);
                    service.backends.push(backend);
                }
                service.into()
            };
            Routes {
                services: (0..SERVICES).map(service).collect(),
                ..Routes::default()
            }
        };
        for (what, shift) in [("first", 0), ("changed", 1)] {
            let start = Instant::now();
            node.controller().set_routes(&all(shift)).unwrap();
            let elapsed = start.elapsed();
            eprintln!("{what}: 1,000 endpoints in {CONTAINERS} containers after {elapsed:?}");
            let (_, tasks) = resolve(&client, &format!("tasks.web{}", SERVICES - 1));
            assert_eq!(tasks.len(), usize::from(TASKS));
        }
    });
}
