//! Tests of the routing mesh: published ports on a node without a task, and the tasks' return path.

use super::*;
use crate::kernel::fib_rules::{InstalledRoutes, PolicyRouting, RouteOp};
use crate::kernel::links::Veth;
use crate::store::config::network_config;
use skep_control::discovery::{Endpoint, NodeRoute, mac_for_ip};
use skep_model::{Network as NetworkRecord, NodeId};
use std::os::fd::AsRawFd;

const INGRESS: &str = "ingress0000000000000000000";
/// The client's address, which is outside all of the tasks' networks.
const CLIENT: &str = "198.51.100.7";
const CLIENT6: &str = "2001:db8::7";

fn ingress_network() -> NetworkRecord {
    let mut record = NetworkRecord {
        id: INGRESS.into(),
        ..NetworkRecord::default()
    };
    record.spec.name = "ingress".into();
    record.spec.driver = "overlay".into();
    record.spec.ingress = true;
    record.spec.enable_ipv6 = Some(true);
    let config = |subnet: &str, gateway: &str| IpamConfig {
        subnet: subnet.into(),
        gateway: gateway.into(),
        ..IpamConfig::default()
    };
    record.spec.ipam.config = vec![
        config("10.255.0.0/24", "10.255.0.1"),
        config("fd00:255::/64", "fd00:255::1"),
    ];
    record
}

fn on_ingress(text: &str) -> Address {
    Address {
        network: INGRESS.into(),
        ip: ip(text),
        prefix_len: if ip(text).is_ipv4() { 24 } else { 64 },
    }
}

/// Returns an ingress node with these addresses on the ingress network.
fn ingress_node(node: &str, addresses: &[&str]) -> NodeRoute {
    NodeRoute {
        node: node.into(),
        data_path: ip("192.0.2.1"),
        port: 2377,
        lacks_vxlan: false,
        link_mtu: None,
        addresses: addresses.iter().map(|text| on_ingress(text)).collect(),
    }
}

fn backend(node: &str, address: &str) -> Backend {
    Backend {
        task: address.into(),
        name: "web".into(),
        slot: 1,
        node: NodeId::from(node),
        container: address.into(),
        addresses: vec![on_ingress(address)],
    }
}

/// Returns routes for a service that publishes these ports to port 80 of these backends.
fn published_routes(
    ports: &[(&str, u32)],
    backends: Vec<Backend>,
    nodes: Vec<NodeRoute>,
) -> Routes {
    let ports = ports.iter().map(|(protocol, number)| PortConfig {
        protocol: (*protocol).into(),
        target_port: 80,
        published_port: *number,
        ..PortConfig::default()
    });
    Routes {
        services: vec![
            ServiceRoute {
                service: "s".into(),
                name: "web".into(),
                is_dnsrr: false,
                ports: ports.collect(),
                names: Vec::new(),
                backends,
                prefers_local: false,
            }
            .into(),
        ],
        nodes,
        ..Routes::default()
    }
}

impl TestNode {
    /// Sets this node's ID to `here`.
    fn set_local_id(&mut self) {
        let underlay = crate::Underlay {
            node: "here".into(),
            port: 4789,
        };
        self.controller().set_underlay(underlay).unwrap();
    }

    /// Attaches a namespace to the ingress bridge, to simulate another node's bridge or task.
    fn attach_to_ingress(&mut self, name: &'static str, addresses: &[&str]) -> PathBuf {
        let bridge = network_config(&ingress_network()).bridge;
        let path = NetnsDir::open(&self.dir.join("street")).unwrap();
        let path = path.create(name).unwrap();
        crate::sandbox::setup::prepare(&path).unwrap();
        let veth = Veth {
            name: format!("st-{name}"),
            alias: "test".into(),
            bridge: bridge.clone(),
            peer_name: "eth0".into(),
            mac: mac_for_ip(ip(addresses[0].split('/').next().unwrap())),
            mtu: 0,
            is_isolated: false,
        };
        let namespace = std::fs::File::open(&path).unwrap();
        let mut links = Links::open().unwrap();
        links.add_veth(&veth, namespace.as_raw_fd()).unwrap();
        run_in_netns(&path, || {
            crate::kernel::sysctl::set("net/ipv6/conf/eth0/disable_ipv6", "0")?;
            let mut links = Links::open()?;
            for address in addresses {
                let address = crate::cidr::parse(address).unwrap();
                let name = "eth0".into();
                links.apply(&[LinkOp::AddAddress { name, address }])?;
            }
            let name = "eth0".into();
            links.apply(&[LinkOp::SetUp { name }])
        })
        .unwrap();
        links.await_carrier(&veth.name).unwrap();
        links.await_carrier(&bridge).unwrap();
        path
    }

    fn default_route(&self, netns: &Path, gateway: &str) {
        let operation = LinkOp::SetDefaultRoute {
            name: "eth0".into(),
            gateway: ip(gateway),
        };
        run_in_netns(netns, || Links::open()?.apply(&[operation])).unwrap();
    }
}

fn installed_routes(netns: &Path) -> InstalledRoutes {
    run_in_netns(netns, || PolicyRouting::open()?.snapshot()).unwrap()
}

/// Starts a UDP server that replies with the sender's address.
fn serve_udp(netns: &Path, port: u16) {
    let socket = run_in_netns(netns, || Ok(UdpSocket::bind(("::", port))?)).unwrap();
    std::thread::spawn(move || {
        let mut bytes = [0; 64];
        while let Ok((_, from)) = socket.recv_from(&mut bytes) {
            let text = from.ip().to_canonical().to_string();
            let _ = socket.send_to(text.as_bytes(), from);
        }
    });
}

/// Starts a TCP server that keeps connections open and answers each byte with a line containing the
/// client's address.
fn serve_lines(netns: &Path, port: u16) {
    let listener = run_in_netns(netns, || Ok(TcpListener::bind(("::", port))?)).unwrap();
    std::thread::spawn(move || {
        while let Ok((mut stream, from)) = listener.accept() {
            let text = from.ip().to_canonical().to_string() + "\n";
            std::thread::spawn(move || {
                let mut byte = [0];
                while matches!(stream.read(&mut byte), Ok(1)) {
                    let _ = stream.write_all(text.as_bytes());
                }
            });
        }
    });
}

/// Connects from the address `from` in the calling thread's namespace.
fn connect(from: &str, server: SocketAddr) -> std::io::Result<TcpStream> {
    use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
    let family = match server {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    };
    let socket = socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    rustix::net::sockopt::set_socket_timeout(
        &socket,
        rustix::net::sockopt::Timeout::Send,
        Some(IO_TIMEOUT),
    )?;
    rustix::net::bind(&socket, &SocketAddr::new(ip(from), 0))?;
    rustix::net::connect(&socket, &server)?;
    let stream = TcpStream::from(socket);
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    Ok(stream)
}

fn request_line(stream: &mut TcpStream) -> std::io::Result<String> {
    stream.write_all(b"?")?;
    let mut bytes = [0; 64];
    let length = stream.read(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes[..length]).trim().to_owned())
}

fn query_udp(from: &str, server: SocketAddr) -> std::io::Result<String> {
    let socket = UdpSocket::bind((ip(from), 0))?;
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    let mut bytes = [0; 64];
    // Retry, since a datagram may be lost while the neighbour is being resolved.
    for _ in 0..5 {
        socket.send_to(b"?", server)?;
        if let Ok(length) = socket.recv(&mut bytes) {
            return Ok(String::from_utf8_lossy(&bytes[..length]).into_owned());
        }
    }
    Err(std::io::ErrorKind::TimedOut.into())
}

/// Returns the client address that the server sees, over TCP and over UDP.
fn observed_client(
    netns: &Path,
    from: &str,
    server: (IpAddr, u16),
) -> (Option<String>, Option<String>) {
    run_in_netns(netns, || {
        let tcp = connect(from, server.into()).and_then(|mut stream| request_line(&mut stream));
        Ok((tcp.ok(), query_udp(from, server.into()).ok()))
    })
    .unwrap()
}

fn both(text: &str) -> (Option<String>, Option<String>) {
    (Some(text.into()), Some(text.into()))
}

#[test]
#[ignore = "needs root"]
fn task_replies_through_the_ingress_node() {
    with_node(|test_node| {
        test_node.set_local_id();
        test_node
            .controller()
            .set_cluster_networks(vec![ingress_network()])
            .unwrap();
        let (web, web_ns) = test_node.attach("web", "ingress");
        // Add default routes, which the ingress network does not provide.
        for gateway in ["10.255.0.1", "fd00:255::1"] {
            test_node.default_route(&web_ns, gateway);
        }
        serve_lines(&web_ns, 80);
        serve_udp(&web_ns, 80);
        let task = web.sandbox.endpoints["ingress"].clone();
        let v4 = ip(&task.ip_address);
        let v6 = ip(&task.global_ipv6_address);
        let far = test_node.attach_to_ingress(
            "far",
            &[
                "10.255.0.9/24",
                "fd00:255::9/64",
                "198.51.100.7/32",
                "2001:db8::7/128",
            ],
        );
        assert_eq!(
            observed_client(&far, CLIENT, (v4, 80)),
            (None, None),
            "there is no return route yet"
        );
        let nodes = || {
            let here = ingress_node("here", &["10.255.0.1", "fd00:255::1"]);
            vec![here, ingress_node("far", &["10.255.0.9", "fd00:255::9"])]
        };
        let backends = || vec![backend("here", &task.ip_address)];
        let routes = published_routes(&[("tcp", 9000), ("udp", 9000)], backends(), nodes());
        test_node.controller().set_routes(&routes).unwrap();
        assert_eq!(observed_client(&far, CLIENT, (v4, 80)), both(CLIENT));
        assert_eq!(observed_client(&far, CLIENT6, (v6, 80)), both(CLIENT6));
        let expected = installed_routes(&web_ns);
        assert_eq!((expected.rules.len(), expected.routes.len()), (4, 4));
        serve_lines(&web_ns, 81);
        serve_udp(&web_ns, 81);
        let closed = observed_client(&far, CLIENT, (v4, 81));
        assert_eq!(closed, (None, None), "only what is published");

        // A flow survives node changes, port changes and agent restarts.
        let long_lived = run_in_netns(&far, || Ok(connect(CLIENT, (v4, 80).into())?));
        let mut long_lived = long_lived.unwrap();
        assert_eq!(request_line(&mut long_lived).unwrap(), CLIENT);
        let mut more = nodes();
        more.push(ingress_node("third", &["10.255.0.10"]));
        let routes = published_routes(&[("tcp", 9000), ("udp", 9001)], backends(), more);
        test_node.controller().set_routes(&routes).unwrap();
        assert_eq!(installed_routes(&web_ns).rules.len(), 5);
        assert_eq!(request_line(&mut long_lived).unwrap(), CLIENT);
        test_node
            .controller()
            .set_routes(&published_routes(&[("udp", 9001)], backends(), nodes()))
            .unwrap();
        assert_eq!(installed_routes(&web_ns), expected);
        test_node.restart(std::slice::from_ref(&web));
        assert_eq!(installed_routes(&web_ns), expected, "adopted as it was");
        assert_eq!(request_line(&mut long_lived).unwrap(), CLIENT);

        // Deleted policy rules are restored.
        run_in_netns(&web_ns, || {
            let mut policy = PolicyRouting::open()?;
            let rules = expected.rules.iter().map(|key| RouteOp::RemoveRule(*key));
            policy.apply(&rules.collect::<Vec<_>>(), 0)
        })
        .unwrap();
        test_node.controller().reconcile_return_routes(true);
        assert_eq!(installed_routes(&web_ns), expected);
        assert_eq!(request_line(&mut long_lived).unwrap(), CLIENT);
        test_node
            .controller()
            .set_routes(&Routes::default())
            .unwrap();
        assert_eq!(installed_routes(&web_ns), InstalledRoutes::default());
    });
}

#[test]
#[ignore = "needs root"]
fn port_binds_only_its_host_ip_and_flows_to_gone_tasks_are_reset() {
    with_node(|test_node| {
        test_node.set_local_id();
        let external = test_node.external_host();
        test_node
            .controller()
            .set_cluster_networks(vec![ingress_network()])
            .unwrap();
        let nodes = || vec![ingress_node("here", &["10.255.0.1"])];
        let at = |host: &str, backends: &[&str], running: &[&str]| {
            let backends = backends.iter().map(|ip| backend("far", ip));
            let ports = [("tcp", 9000), ("udp", 9000)];
            let mut routes = published_routes(&ports, backends.collect(), nodes());
            let service = std::sync::Arc::make_mut(&mut routes.services[0]);
            service
                .ports
                .iter_mut()
                .for_each(|port| port.host_ip = host.into());
            let running = running.iter().map(|ip| Endpoint {
                address: on_ingress(ip),
                node: "far".into(),
                mac: skep_control::discovery::mac_for_ip(on_ingress(ip).ip),
            });
            routes.endpoints = running.collect();
            routes
        };
        let set = |test_node: &mut TestNode, routes: &Routes| {
            test_node.controller().set_routes(routes).unwrap();
            test_node.controller().balancer().wait_for_flush();
        };
        set(
            test_node,
            &at("127.0.0.1", &["10.255.0.50"], &["10.255.0.50"]),
        );
        for (name, address) in [("one", "10.255.0.50/24"), ("two", "10.255.0.51/24")] {
            let task = test_node.attach_to_ingress(name, &[address]);
            test_node.default_route(&task, "10.255.0.1");
            serve_lines(&task, 80);
        }
        let node = (ip("192.0.2.1"), 9000);
        assert_eq!(fetch(&external, node), None, "not published there");
        let local = connect("127.0.0.1", "127.0.0.1:9000".parse().unwrap());
        assert_eq!(request_line(&mut local.unwrap()).unwrap(), "10.255.0.1");
        set(
            test_node,
            &at("203.0.113.9", &["10.255.0.50"], &["10.255.0.50"]),
        );
        assert!(
            test_node.controller().problems().is_empty(),
            "the port is bound although the address is not local"
        );

        let both = ["10.255.0.50", "10.255.0.51"];
        set(test_node, &at("192.0.2.1", &["10.255.0.50"], &both));
        let open = || run_in_netns(&external, || Ok(connect("192.0.2.2", node.into())?)).unwrap();
        let mut long_lived = open();
        assert_eq!(request_line(&mut long_lived).unwrap(), "192.0.2.2");
        set(test_node, &at("192.0.2.1", &["10.255.0.51"], &both));
        assert_eq!(
            request_line(&mut long_lived).unwrap(),
            "192.0.2.2",
            "it drains"
        );
        set(
            test_node,
            &at("192.0.2.1", &["10.255.0.51"], &["10.255.0.51"]),
        );
        let gone = request_line(&mut long_lived);
        let is_reset = gone.is_err() || gone.as_deref().is_ok_and(str::is_empty);
        assert!(
            is_reset,
            "the next backend resets the flow immediately: {gone:?}"
        );
        assert_eq!(request_line(&mut open()).unwrap(), "192.0.2.2");
    });
}

#[test]
#[ignore = "needs root"]
fn node_without_a_task_forwards_to_a_remote_one() {
    with_node(|test_node| {
        test_node.set_local_id();
        let external = test_node.external_host();
        test_node
            .controller()
            .set_cluster_networks(vec![ingress_network()])
            .unwrap();
        let bridge = network_config(&ingress_network()).bridge;
        let has_bridge = || {
            let found = Links::open().unwrap().snapshot().unwrap();
            found.link(&bridge).is_some()
        };
        assert!(!has_bridge(), "nothing is published yet");
        let nodes = || vec![ingress_node("here", &["10.255.0.1"])];
        let ports = [("tcp", 9000), ("udp", 9000)];
        let routes = published_routes(&ports, vec![backend("far", "10.255.0.50")], nodes());
        test_node.controller().set_routes(&routes).unwrap();
        assert!(has_bridge());
        let task = test_node.attach_to_ingress("task", &["10.255.0.50/24"]);
        test_node.default_route(&task, "10.255.0.1");
        serve_lines(&task, 80);
        serve_udp(&task, 80);
        let node = (ip("192.0.2.1"), 9000);
        assert_eq!(
            observed_client(&external, "192.0.2.2", node),
            both("192.0.2.2")
        );
        test_node.restart(&[]);
        assert!(
            test_node
                .controller()
                .overlay()
                .data_path_address()
                .is_some(),
            "though nothing runs here"
        );
        assert_eq!(
            observed_client(&external, "192.0.2.2", node),
            both("192.0.2.2")
        );
        let here = |from: &str, to: &str| {
            let server = SocketAddr::new(ip(to), 9000);
            let tcp = connect(from, server).and_then(|mut stream| request_line(&mut stream));
            (tcp.ok(), query_udp(from, server).ok())
        };
        assert_eq!(here("127.0.0.1", "127.0.0.1"), both("10.255.0.1"));
        assert_eq!(here("192.0.2.1", "192.0.2.1"), both("192.0.2.1"));
        let (_, inside) = test_node.attach("inside", "bridge");
        assert_eq!(
            observed_client(&inside, "0.0.0.0", node),
            both("10.255.0.1")
        );

        // While a local task exists, it is the only backend used.
        let (web, web_ns) = test_node.attach("web", "ingress");
        serve_lines(&web_ns, 80);
        let own = web.sandbox.endpoints["ingress"].ip_address.clone();
        let mut long_lived =
            run_in_netns(&external, || Ok(connect("192.0.2.2", node.into())?)).unwrap();
        let both_nodes = vec![backend("far", "10.255.0.50"), backend("here", &own)];
        test_node
            .controller()
            .set_routes(&published_routes(&ports, both_nodes, nodes()))
            .unwrap();
        let forwarded = test_node.controller().service_ports();
        assert!(
            forwarded
                .iter()
                .all(|port| port.targets == [(ip(&own), 80)])
        );
        assert_eq!(
            request_line(&mut long_lived).unwrap(),
            "192.0.2.2",
            "flows stay"
        );
        test_node.controller().detach(&web.attach.container);
        let forwarded = test_node.controller().service_ports();
        let far = ip("10.255.0.50");
        assert!(forwarded.iter().all(|port| port.targets == [(far, 80)]));
        assert_eq!(
            observed_client(&external, "192.0.2.2", node),
            both("192.0.2.2")
        );
        test_node
            .controller()
            .set_routes(&Routes::default())
            .unwrap();
        assert!(!has_bridge(), "the bridge is removed with the last port");
    });
}
