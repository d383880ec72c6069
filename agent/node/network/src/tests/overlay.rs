//! Tests of overlays between two nodes. Each node is a thread in its own namespace, and a veth pair
//! connects them.

use super::*;
use crate::kernel::fdb::FdbEntry;
use crate::kernel::links::{Link, Veth};
use crate::overlay::Underlay;
use crate::store::config::option::MTU;
use skep_control::discovery::{Endpoint, NodeRoute, mac_for_ip};
use skep_model::{ENCRYPTED_OPTION, Network as NetworkRecord};
use std::collections::BTreeSet;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::Instant;

type Job = Box<dyn FnOnce(&mut TestNode) + Send>;

/// A test node that runs submitted jobs on its own thread.
pub(super) struct NodeThread {
    jobs: Option<Sender<Job>>,
    thread: Option<JoinHandle<()>>,
    namespace: File,
}

impl NodeThread {
    fn new() -> Self {
        let (jobs, todo): (Sender<Job>, Receiver<Job>) = channel();
        let (sender, receiver) = channel();
        let thread = std::thread::spawn(move || {
            let mut test_node = enter_new_node();
            sender
                .send(File::open("/proc/thread-self/ns/net").unwrap())
                .unwrap();
            todo.into_iter().for_each(|job| job(&mut test_node));
        });
        Self {
            namespace: receiver.recv().unwrap(),
            jobs: Some(jobs),
            thread: Some(thread),
        }
    }

    pub(super) fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut TestNode) -> T + Send + 'static,
    ) -> T {
        let (sender, receiver) = channel();
        let job: Job = Box::new(move |test_node| drop(sender.send(job(test_node))));
        self.jobs.as_ref().unwrap().send(job).unwrap();
        receiver
            .recv()
            .expect("the job panicked on its node's thread")
    }
}

impl Drop for NodeThread {
    fn drop(&mut self) {
        drop(self.jobs.take());
        let _ = self.thread.take().unwrap().join();
    }
}

/// Runs a test with two nodes, `one` at 192.0.2.1 and `two` at 192.0.2.2. Both also have IPv6
/// addresses, and their link has the MTU `mtu`.
pub(super) fn two_nodes(mtu: u32, test: impl FnOnce(&NodeThread, &NodeThread)) {
    skep_compat::require_root();
    let one = NodeThread::new();
    let two = NodeThread::new();
    let peer_netns = two.namespace.as_raw_fd();
    one.run(move |_| {
        let mut links = Links::open().unwrap();
        let bridge = LinkOp::AddBridge {
            name: "wire".into(),
            alias: "test".into(),
            mac: [2, 0, 0, 0, 0, 9],
            mtu,
        };
        links.apply(&[bridge]).unwrap();
        links.apply(&address_ops("wire", 1)).unwrap();
        let veth = Veth {
            name: "wire0".into(),
            alias: "test".into(),
            bridge: "wire".into(),
            peer_name: "eth0".into(),
            mac: [2, 0, 0, 0, 0, 8],
            mtu,
            is_isolated: false,
        };
        links.add_veth(&veth, peer_netns).unwrap();
    });
    two.run(|_| {
        Links::open()
            .unwrap()
            .apply(&address_ops("eth0", 2))
            .unwrap()
    });
    one.run(|_| {
        let mut links = Links::open().unwrap();
        links.await_carrier("wire0").unwrap();
        links.await_carrier("wire").unwrap();
    });
    test(&one, &two);
}

fn address_ops(name: &str, number: u8) -> Vec<LinkOp> {
    let add = |address: String| LinkOp::AddAddress {
        name: name.into(),
        address: crate::cidr::parse(&address).unwrap(),
    };
    vec![
        add(format!("192.0.2.{number}/24")),
        add(format!("2001:db8::{number}/64")),
        LinkOp::SetUp { name: name.into() },
    ]
}

/// Returns an overlay network record as the cluster would send it.
fn overlay(id: &str, vni: u32, subnet: &str, gateway: &str) -> NetworkRecord {
    let mut record = NetworkRecord {
        id: format!("{id}0123456789abcdef").as_str().into(),
        vni,
        ..NetworkRecord::default()
    };
    record.spec.name = id.into();
    record.spec.driver = "overlay".into();
    record.spec.scope = "swarm".into();
    record.spec.enable_ipv6 = Some(subnet.contains(':'));
    record.spec.ipam.config = vec![IpamConfig {
        subnet: subnet.into(),
        gateway: gateway.into(),
        ..IpamConfig::default()
    }];
    record
}

fn networks() -> Vec<NetworkRecord> {
    let mut inner = overlay("inner", 4099, "10.0.3.0/24", "10.0.3.1");
    inner.spec.internal = true;
    inner.spec.ipam.config.push(IpamConfig {
        subnet: "10.0.5.0/24".into(),
        gateway: "10.0.5.1".into(),
        ..IpamConfig::default()
    });
    let mut ingress = overlay("ingress", 4096, "10.0.0.0/24", "10.0.0.1");
    ingress.spec.ingress = true;
    let mut secret = overlay("secret", 4101, "10.0.4.0/24", "10.0.4.1");
    let encrypted = (ENCRYPTED_OPTION.to_owned(), String::new());
    secret.spec.options.extend([encrypted]);
    let mut back = overlay("back", 4098, "10.0.2.0/24", "10.0.2.1");
    back.spec.options.insert(MTU.into(), "1300".into());
    vec![
        secret,
        overlay("front", 4097, "10.0.1.0/24", "10.0.1.1"),
        back,
        inner,
        ingress,
        overlay("six", 4100, "fd00:6::/64", "fd00:6::1"),
    ]
}

pub(super) fn address_on(network: &str, ip: &str) -> Address {
    Address {
        network: format!("{network}0123456789abcdef").as_str().into(),
        ip: ip.parse().unwrap(),
        prefix_len: if ip.contains(':') { 64 } else { 24 },
    }
}

/// Returns routes with the tunnel endpoints `vteps` and the given container addresses on each node.
pub(super) fn routes(vteps: [&str; 2], on_one: &[Address], on_two: &[Address]) -> Routes {
    let peer = |node: &str, vtep: &str, own: &str| NodeRoute {
        node: node.into(),
        data_path: vtep.parse().unwrap(),
        port: 2377,
        lacks_vxlan: false,
        link_mtu: None,
        addresses: vec![address_on("ingress", own)],
    };
    let on_node = |node: &'static str| {
        move |address: &Address| Endpoint {
            address: address.clone(),
            node: node.into(),
            mac: mac_for_ip(address.ip),
        }
    };
    let one = on_one.iter().map(on_node("one"));
    let two = on_two.iter().map(on_node("two"));
    Routes {
        endpoints: one.chain(two).collect(),
        nodes: vec![
            peer("one", vteps[0], "10.0.0.11"),
            peer("two", vteps[1], "10.0.0.12"),
        ],
        ..Routes::default()
    }
}

pub(super) const V4: [&str; 2] = ["192.0.2.1", "192.0.2.2"];
const V6: [&str; 2] = ["2001:db8::1", "2001:db8::2"];

impl TestNode {
    /// Passes the underlay, networks and routes to the controller.
    fn apply_cluster_state(&mut self, node: &str, routes: &Routes) {
        let underlay = Underlay {
            node: node.into(),
            port: 4789,
        };
        self.controller().set_underlay(underlay).unwrap();
        self.controller().set_cluster_networks(networks()).unwrap();
        self.controller().set_routes(routes).unwrap();
    }

    /// Attaches a container with addresses that the cluster assigned.
    fn attach_at(&mut self, name: &str, addresses: &[(&str, &str)]) -> (LiveContainer, PathBuf) {
        let first = addresses[0].0;
        self.attach_with(name, first, |attach| {
            for (network, ip) in addresses {
                let mut ipam = EndpointIpamConfig::default();
                if ip.contains(':') {
                    ipam.ipv6_address = (*ip).into();
                } else {
                    ipam.ipv4_address = (*ip).into();
                }
                let endpoint = EndpointSettings {
                    ipam_config: Some(ipam),
                    ..EndpointSettings::default()
                };
                attach.endpoints.insert((*network).into(), endpoint);
            }
        })
    }
}

pub(super) fn configure_node(node: &NodeThread, name: &'static str, routes: Routes) {
    node.run(move |test_node| test_node.apply_cluster_state(name, &routes));
}

/// Attaches a container on a node and starts a server on port 80 that replies with its name.
pub(super) fn start_server(
    node: &NodeThread,
    name: &'static str,
    addresses: &'static [(&str, &str)],
) -> (LiveContainer, PathBuf) {
    node.run(move |test_node| {
        let (live, netns) = test_node.attach_at(name, addresses);
        let any = if addresses[0].1.contains(':') {
            "[::]:80"
        } else {
            "0.0.0.0:80"
        };
        let listener = run_in_netns(&netns, || Ok(TcpListener::bind(any)?)).unwrap();
        std::thread::spawn(move || {
            while let Ok((mut stream, from)) = listener.accept() {
                let _ = write!(stream, "{name} {}", from.ip());
            }
        });
        (live, netns)
    })
}

pub(super) fn links(test_node: &TestNode) -> Vec<Link> {
    let _ = test_node;
    Links::open().unwrap().snapshot().unwrap().links
}

pub(super) fn fdb_entries(name: &str) -> BTreeSet<FdbEntry> {
    let mut links = Links::open().unwrap();
    let index = links.index(name).unwrap();
    links.fdb_entries(index).unwrap()
}

pub(super) fn front_and_back(vteps: [&str; 2]) -> Routes {
    routes(
        vteps,
        &[
            address_on("front", "10.0.1.5"),
            address_on("back", "10.0.2.5"),
        ],
        &[
            address_on("front", "10.0.1.6"),
            address_on("back", "10.0.2.6"),
            address_on("inner", "10.0.3.6"),
        ],
    )
}

#[test]
#[ignore = "needs root"]
fn containers_reach_each_other_across_nodes_and_no_other_network() {
    two_nodes(1500, |one, two| {
        let topology = front_and_back(V4);
        configure_node(one, "one", topology.clone());
        configure_node(two, "two", topology);
        let (a, a_ns) = start_server(one, "a", &[("front", "10.0.1.5")]);
        let (_, b_ns) = start_server(two, "b", &[("front", "10.0.1.6")]);
        let (_, c_ns) = start_server(one, "c", &[("back", "10.0.2.5")]);
        let (_, d_ns) = start_server(two, "d", &[("back", "10.0.2.6"), ("inner", "10.0.3.6")]);
        let endpoint = &a.sandbox.endpoints["front"];
        assert_eq!(endpoint.mac_address, "02:42:0a:00:01:05");
        assert_eq!(endpoint.gateway, "10.0.1.1");
        let request = |netns: &Path, server: &str| fetch(netns, (ip(server), 80));
        assert_eq!(request(&a_ns, "10.0.1.6").as_deref(), Some("b 10.0.1.5"));
        assert_eq!(request(&b_ns, "10.0.1.5").as_deref(), Some("a 10.0.1.6"));
        assert_eq!(request(&c_ns, "10.0.2.6").as_deref(), Some("d 10.0.2.5"));
        assert_eq!(request(&d_ns, "10.0.2.5").as_deref(), Some("c 10.0.2.6"));
        for (netns, other) in [(&a_ns, "10.0.2.5"), (&a_ns, "10.0.2.6")] {
            assert_eq!(request(netns, other), None, "another network, {other}");
        }
        assert_eq!(request(&b_ns, "10.0.3.6"), None, "an internal one");
        assert_eq!(request(&c_ns, "10.0.1.6"), None);
        // External traffic leaves through the container's own node.
        let listener = one.run(|_| TcpListener::bind("192.0.2.1:81").unwrap());
        std::thread::spawn(move || {
            while let Ok((mut stream, from)) = listener.accept() {
                let _ = write!(stream, "out {}", from.ip());
            }
        });
        let out = fetch(&b_ns, (ip("192.0.2.1"), 81));
        assert_eq!(out.as_deref(), Some("out 192.0.2.2"), "masqueraded");
        assert_broadcast_stays_local(&a_ns, &b_ns);
        // The MTU is derived from the path, so that large packets fit.
        let mtu = |netns: &Path| {
            let found = run_in_netns(netns, || Links::open()?.snapshot()).unwrap();
            found.link("eth0").unwrap().mtu
        };
        assert_eq!(
            (mtu(&a_ns), mtu(&c_ns)),
            (1450, 1300),
            "or what was asked for"
        );
        one.run(move |test_node| {
            let of = |name: &str| {
                links(test_node)
                    .into_iter()
                    .find(|l| l.name == name)
                    .unwrap()
            };
            assert_eq!(of("vx-front0123456").mtu, 1450);
            assert_eq!(of("br-front0123456").mtu, 1450);
            // A network's links are removed with its last container.
            test_node.controller().detach(&a.attach.container);
            test_node.controller().repair().unwrap();
            let names: Vec<String> = links(test_node).into_iter().map(|l| l.name).collect();
            assert!(!names.contains(&"vx-front0123456".to_owned()), "{names:?}");
            assert!(!names.contains(&"br-front0123456".to_owned()), "{names:?}");
            assert!(names.contains(&"vx-back01234567".to_owned()), "{names:?}");
        });
    });
}

/// This must also work without a gateway between the subnets, as on an internal network.
#[test]
#[ignore = "needs root"]
fn all_subnets_of_a_network_reach_each_other() {
    two_nodes(1500, |one, two| {
        let on_one = [
            address_on("inner", "10.0.3.5"),
            address_on("inner", "10.0.5.5"),
        ];
        let topology = routes(V4, &on_one, &[address_on("inner", "10.0.5.6")]);
        configure_node(one, "one", topology.clone());
        configure_node(two, "two", topology);
        let (_, a_ns) = start_server(one, "a", &[("inner", "10.0.3.5")]);
        let (_, b_ns) = start_server(one, "b", &[("inner", "10.0.5.5")]);
        let (_, c_ns) = start_server(two, "c", &[("inner", "10.0.5.6")]);
        for (netns, server, expected) in [
            (&a_ns, "10.0.5.5", "b 10.0.3.5"),
            (&a_ns, "10.0.5.6", "c 10.0.3.5"),
            (&b_ns, "10.0.3.5", "a 10.0.5.5"),
            (&c_ns, "10.0.3.5", "a 10.0.5.6"),
        ] {
            let response = fetch(netns, (ip(server), 80));
            assert_eq!(response.as_deref(), Some(expected));
        }
    });
}

/// Asserts that a broadcast on 10.0.1.0/24 does not reach other nodes: a unicast datagram sent
/// after it arrives first.
fn assert_broadcast_stays_local(from: &Path, to: &Path) {
    let receiver = run_in_netns(to, || Ok(UdpSocket::bind("0.0.0.0:7")?)).unwrap();
    receiver.set_read_timeout(Some(IO_TIMEOUT)).unwrap();
    run_in_netns(from, || {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.set_broadcast(true)?;
        for (payload, to) in [("all", "10.0.1.255:7"), ("one", "10.0.1.6:7")] {
            socket.send_to(payload.as_bytes(), to)?;
        }
        Ok(())
    })
    .unwrap();
    let mut payload = [0; 3];
    receiver.recv(&mut payload).unwrap();
    assert_eq!(&payload, b"one");
}

#[test]
#[ignore = "needs root"]
fn warns_if_an_overlay_overlaps_another_node() {
    with_node(|test_node| {
        for (vteps, expected) in [(V4, 0), (["10.0.1.77", "10.0.1.78"], 1)] {
            test_node.apply_cluster_state("one", &front_and_back(vteps));
            let warnings = test_node.controller().warnings();
            let about = warnings
                .iter()
                .filter(|of| of.contains("the node at 10.0.1.78"));
            assert_eq!(about.count(), expected, "{warnings:?}");
        }
    });
}

#[test]
#[ignore = "needs root"]
fn warns_while_the_vxlan_port_is_in_use() {
    with_node(|test_node| {
        let taken = UdpSocket::bind("0.0.0.0:4789").unwrap();
        test_node.apply_cluster_state("one", &front_and_back(V4));
        test_node.attach_at("a", &[("front", "10.0.1.5")]);
        let has_warning = |test_node: &mut TestNode| {
            let warnings = test_node.controller().warnings();
            let mut warnings = warnings.iter();
            warnings.any(|of| of.contains("UDP port 4789 is taken"))
        };
        assert!(has_warning(test_node));
        drop(taken);
        test_node.controller().repair().unwrap();
        assert!(!has_warning(test_node));
    });
}

#[test]
#[ignore = "needs root"]
fn joining_signals_the_link_mtu_once() {
    two_nodes(1400, |one, _| {
        let changes = one.run(|test_node| test_node.controller().overlay().link_changes());
        assert!(changes.is_empty());
        configure_node(one, "one", front_and_back(V4));
        assert_eq!(changes.try_recv(), Ok(()));
        let mtu = one.run(|test_node| {
            test_node.controller().repair().unwrap();
            test_node.controller().overlay().link_mtu()
        });
        assert_eq!((mtu, changes.is_empty()), (Some(1400), true));
    });
}

/// The containers' MTU follows changes of the link and path MTU.
#[test]
#[ignore = "needs root"]
fn smaller_path_mtu_is_applied_inside_the_container() {
    two_nodes(1500, |one, _| {
        configure_node(one, "one", front_and_back(V4));
        let (live, netns) = start_server(one, "a", &[("front", "10.0.1.5")]);
        let mtu = move || {
            let found = run_in_netns(&netns, || Links::open()?.snapshot()).unwrap();
            found.link("eth0").unwrap().mtu
        };
        assert_eq!(mtu(), 1450);
        one.run(|test_node| {
            let set = LinkOp::SetMtu {
                name: "wire".into(),
                mtu: 1400,
            };
            Links::open().unwrap().apply(&[set]).unwrap();
            test_node.controller().repair().unwrap();
        });
        assert_eq!(mtu(), 1350);
        let mut topology = front_and_back(V4);
        topology.nodes[1].link_mtu = Some(1300);
        configure_node(one, "one", topology);
        assert_eq!(mtu(), 1250, "the other node's link is smaller still");
        one.run(|test_node| {
            test_node
                .controller()
                .set_path_mtus(&[(ip(V4[1]), 1290)].into())
        });
        assert_eq!(mtu(), 1240, "and the path to it is narrower than both");
        one.run(move |test_node| test_node.restart(&[live]));
        configure_node(one, "one", front_and_back(V4));
        assert_eq!(mtu(), 1240, "the saved path MTU applies after a restart");
        one.run(|test_node| test_node.restart(&[]));
        configure_node(one, "one", Routes::default());
        configure_node(one, "one", front_and_back(V4));
        one.run(|test_node| {
            test_node.restart(&[]);
            assert_eq!(
                test_node.controller().overlay().path_mtu(),
                None,
                "it was another cluster's"
            );
        });
    });
}

#[test]
#[ignore = "needs root"]
fn ipv6_works_as_underlay_and_as_overlay() {
    two_nodes(1600, |one, two| {
        let topology = routes(
            V6,
            &[
                address_on("six", "fd00:6::5"),
                address_on("front", "10.0.1.5"),
            ],
            &[
                address_on("six", "fd00:6::6"),
                address_on("front", "10.0.1.6"),
            ],
        );
        configure_node(one, "one", topology.clone());
        configure_node(two, "two", topology);
        let (live, a_ns) = start_server(one, "a", &[("six", "fd00:6::5")]);
        let (_, b_ns) = start_server(two, "b", &[("six", "fd00:6::6")]);
        let (_, c_ns) = start_server(one, "c", &[("front", "10.0.1.5")]);
        let (_, _) = start_server(two, "d", &[("front", "10.0.1.6")]);
        let mac = crate::store::config::format_mac(mac_for_ip(ip("fd00:6::5")));
        assert_eq!(live.sandbox.endpoints["six"].mac_address, mac);
        let response = fetch(&b_ns, (ip("fd00:6::5"), 80));
        assert_eq!(response.as_deref(), Some("a fd00:6::6"));
        let response = fetch(&a_ns, (ip("fd00:6::6"), 80));
        assert_eq!(response.as_deref(), Some("b fd00:6::5"));
        let response = fetch(&c_ns, (ip("10.0.1.6"), 80));
        assert_eq!(response.as_deref(), Some("d 10.0.1.5"), "IPv4 within IPv6");
        let found = run_in_netns(&a_ns, || Links::open()?.snapshot()).unwrap();
        assert_eq!(found.link("eth0").unwrap().mtu, 1530);
    });
}

#[test]
#[ignore = "needs root"]
fn address_that_moves_between_nodes_stays_reachable() {
    two_nodes(1500, |one, two| {
        let here = [address_on("front", "10.0.1.5")];
        let moving = [address_on("front", "10.0.1.6")];
        let both = [
            address_on("front", "10.0.1.5"),
            address_on("front", "10.0.1.6"),
        ];
        let topology = routes(V4, &here, &moving);
        configure_node(one, "one", topology.clone());
        configure_node(two, "two", topology);
        let (_, a_ns) = start_server(one, "a", &[("front", "10.0.1.5")]);
        let (b, _) = start_server(two, "b", &[("front", "10.0.1.6")]);
        let request = || fetch(&a_ns, (ip("10.0.1.6"), 80));
        assert_eq!(request().as_deref(), Some("b 10.0.1.5"));
        two.run(move |test_node| test_node.controller().detach(&b.attach.container));
        let topology = routes(V4, &both, &[]);
        configure_node(one, "one", topology.clone());
        configure_node(two, "two", topology);
        let (b, _) = start_server(one, "here", &[("front", "10.0.1.6")]);
        assert_eq!(request().as_deref(), Some("here 10.0.1.5"));
        // The replacement gets the same address while the previous container is being torn down.
        let container = b.attach.container.clone();
        one.run(move |test_node| test_node.controller().detach(&container));
        let _ = start_server(one, "again", &[("front", "10.0.1.6")]);
        assert_eq!(request().as_deref(), Some("again 10.0.1.5"));
        one.run(|test_node| test_node.controller().repair().unwrap());
        assert_eq!(request().as_deref(), Some("again 10.0.1.5"));
    });
}

/// Simulates a node that is removed, stops its containers and joins again.
#[test]
#[ignore = "needs root"]
fn re_added_network_can_assign_addresses_again() {
    two_nodes(1500, |one, _two| {
        one.run(|test_node| {
            test_node
                .apply_cluster_state("one", &routes(V4, &[address_on("front", "10.0.1.5")], &[]));
            let (gone, _) = test_node.attach_at("gone", &[("front", "10.0.1.5")]);
            test_node.controller().detach(&gone.attach.container);
            test_node
                .controller()
                .set_cluster_networks(Vec::new())
                .unwrap();
            let endpoints: Vec<_> = gone.sandbox.endpoints.into_values().collect();
            test_node.controller().pools().release(&endpoints);
            test_node
                .apply_cluster_state("one", &routes(V4, &[address_on("front", "10.0.1.6")], &[]));
            test_node.attach_at("next", &[("front", "10.0.1.6")]);
        });
    });
}

#[test]
#[ignore = "needs root"]
fn ingress_bridge_has_the_node_address_and_tasks_get_no_gateway() {
    two_nodes(1500, |one, two| {
        let mut topology = routes(V4, &[], &[address_on("ingress", "10.0.0.20")]);
        let published = service_routes("ingress", &[], 8080);
        topology.services = published.services;
        configure_node(one, "one", topology.clone());
        configure_node(two, "two", topology);
        let (task, _) = start_server(two, "task", &[("ingress", "10.0.0.20")]);
        assert!(task.sandbox.endpoints["ingress"].gateway.is_empty());
        // This node forwards to the task although it has no container on that network.
        let response = one.run(|_| fetch_local("10.0.0.20:80".parse().unwrap()).unwrap());
        assert_eq!(response, "task 10.0.0.11");
        one.run(|test_node| {
            let found = links(test_node);
            let bridge = found.iter().find(|l| l.name == "br-ingress01234").unwrap();
            assert_eq!(bridge.mac, mac_for_ip(ip("10.0.0.11")));
            let (_, addresses) = test_node.kernel_state();
            assert!(addresses.contains(&"10.0.0.11/24".to_owned()));
            assert!(!addresses.contains(&"10.0.0.1/24".to_owned()));
        });
    });
}

#[test]
#[ignore = "needs root"]
fn thousands_of_endpoints_are_programmed_quickly() {
    two_nodes(1500, |one, _two| {
        one.run(|test_node| {
            let far = |from: u16| {
                let all = (0..3000).map(|number| {
                    let [high, low] = (from + number).to_be_bytes();
                    address_on("wide", &format!("10.8.{high}.{low}"))
                });
                routes(V4, &[], &all.collect::<Vec<_>>())
            };
            test_node.apply_cluster_state("one", &far(10));
            let mut all = networks();
            all.push(overlay("wide", 5000, "10.8.0.0/16", "10.8.0.1"));
            test_node.controller().set_cluster_networks(all).unwrap();
            let start = Instant::now();
            test_node.attach_at("a", &[("wide", "10.8.99.99")]);
            let created = start.elapsed();
            assert_eq!(fdb_entries("vx-wide01234567").len(), 9000);
            let start = Instant::now();
            test_node.controller().set_routes(&far(1010)).unwrap();
            let moved = start.elapsed();
            let start = Instant::now();
            test_node.controller().repair().unwrap();
            eprintln!(
                "3000 endpoints: {created:?}; 1000 others: {moved:?}; none: {:?}",
                start.elapsed()
            );
            assert_eq!(fdb_entries("vx-wide01234567").len(), 9000);
        });
    });
}
