//! Tests of overlays between two nodes. Each node is a thread in its own namespace, and a veth pair
//! connects them.

use super::super::fdb::Entry;
use super::super::links::{Link, Veth};
use super::super::overlay::Underlay;
use super::super::shape::option::MTU;
use super::*;
use skep_control::model::{ENCRYPTED_OPTION, Network as NetworkRecord};
use skep_control::routes::{Endpoint, NodePlace, mac_of};
use std::collections::BTreeSet;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::Instant;

type Job = Box<dyn FnOnce(&mut Lab) + Send>;

/// A test node that runs submitted jobs on its own thread.
pub(super) struct Node {
    jobs: Option<Sender<Job>>,
    thread: Option<JoinHandle<()>>,
    namespace: File,
}

impl Node {
    fn new() -> Self {
        let (jobs, todo): (Sender<Job>, Receiver<Job>) = channel();
        let (tell, told) = channel();
        let thread = std::thread::spawn(move || {
            let mut lab = enter();
            tell.send(File::open("/proc/thread-self/ns/net").unwrap())
                .unwrap();
            todo.into_iter().for_each(|job| job(&mut lab));
        });
        Self {
            namespace: told.recv().unwrap(),
            jobs: Some(jobs),
            thread: Some(thread),
        }
    }

    pub(super) fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut Lab) -> T + Send + 'static,
    ) -> T {
        let (tell, told) = channel();
        let job: Job = Box::new(move |lab| drop(tell.send(job(lab))));
        self.jobs.as_ref().unwrap().send(job).unwrap();
        told.recv().expect("the job panicked on its node's thread")
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        drop(self.jobs.take());
        let _ = self.thread.take().unwrap().join();
    }
}

/// Runs a test with two nodes, `one` at 192.0.2.1 and `two` at 192.0.2.2. Both also have IPv6
/// addresses, and their link has the MTU `mtu`.
pub(super) fn two_nodes(mtu: u32, test: impl FnOnce(&Node, &Node)) {
    crate::require_root();
    let (one, two) = (Node::new(), Node::new());
    let there = two.namespace.as_raw_fd();
    one.run(move |_| {
        let mut links = Links::open().unwrap();
        let bridge = Operation::AddBridge {
            name: "wire".into(),
            alias: "test".into(),
            mac: [2, 0, 0, 0, 0, 9],
            mtu,
        };
        links.apply(&[bridge]).unwrap();
        links.apply(&addressed("wire", 1)).unwrap();
        let veth = Veth {
            name: "wire0".into(),
            alias: "test".into(),
            bridge: "wire".into(),
            inside: "eth0".into(),
            mac: [2, 0, 0, 0, 0, 8],
            mtu,
            is_isolated: false,
        };
        links.add_veth(&veth, there).unwrap();
    });
    two.run(|_| Links::open().unwrap().apply(&addressed("eth0", 2)).unwrap());
    one.run(|_| {
        let mut links = Links::open().unwrap();
        links.await_carrier("wire0").unwrap();
        links.await_carrier("wire").unwrap();
    });
    test(&one, &two);
}

fn addressed(name: &str, number: u8) -> Vec<Operation> {
    let add = |address: String| Operation::AddAddress {
        name: name.into(),
        address: Prefix::parse(&address).unwrap(),
    };
    vec![
        add(format!("192.0.2.{number}/24")),
        add(format!("2001:db8::{number}/64")),
        Operation::Up { name: name.into() },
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

pub(super) fn at(network: &str, ip: &str) -> Address {
    Address {
        network: format!("{network}0123456789abcdef").as_str().into(),
        ip: ip.parse().unwrap(),
        prefix_len: if ip.contains(':') { 64 } else { 24 },
    }
}

/// Returns routes with the tunnel endpoints `ends` and the given container addresses on each node.
pub(super) fn routes(ends: [&str; 2], on_one: &[Address], on_two: &[Address]) -> Routes {
    let place = |node: &str, end: &str, own: &str| NodePlace {
        node: node.into(),
        data_path: end.parse().unwrap(),
        port: 2377,
        lacks_vxlan: false,
        link_mtu: None,
        addresses: vec![at("ingress", own)],
    };
    let there = |node: &'static str| {
        move |address: &Address| Endpoint {
            address: address.clone(),
            node: node.into(),
            mac: mac_of(address.ip),
        }
    };
    let (one, two) = (
        on_one.iter().map(there("one")),
        on_two.iter().map(there("two")),
    );
    Routes {
        endpoints: one.chain(two).collect(),
        nodes: vec![
            place("one", ends[0], "10.0.0.11"),
            place("two", ends[1], "10.0.0.12"),
        ],
        ..Routes::default()
    }
}

pub(super) const V4: [&str; 2] = ["192.0.2.1", "192.0.2.2"];
const V6: [&str; 2] = ["2001:db8::1", "2001:db8::2"];

impl Lab {
    /// Passes the underlay, networks and routes to the core.
    fn told(&mut self, node: &str, routes: &Routes) {
        let underlay = Underlay {
            node: node.into(),
            port: 4789,
        };
        self.core().set_underlay(underlay).unwrap();
        self.core().set_cluster_networks(networks()).unwrap();
        self.core().set_routes(routes).unwrap();
    }

    /// Attaches a container with addresses that the cluster assigned.
    fn place(&mut self, name: &str, given: &[(&str, &str)]) -> (Live, PathBuf) {
        let first = given[0].0;
        self.attach_with(name, first, |attach| {
            for (network, ip) in given {
                let mut ipam = EndpointIpamConfig::default();
                match ip.contains(':') {
                    true => ipam.ipv6_address = (*ip).into(),
                    false => ipam.ipv4_address = (*ip).into(),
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

pub(super) fn tells(node: &Node, name: &'static str, routes: Routes) {
    node.run(move |lab| lab.told(name, &routes));
}

/// Attaches a container on a node and starts a server on port 80 that replies with its name.
pub(super) fn serves(
    node: &Node,
    name: &'static str,
    given: &'static [(&str, &str)],
) -> (Live, PathBuf) {
    node.run(move |lab| {
        let (live, netns) = lab.place(name, given);
        let any = if given[0].1.contains(':') {
            "[::]:80"
        } else {
            "0.0.0.0:80"
        };
        let listener = within(&netns, || Ok(TcpListener::bind(any)?)).unwrap();
        std::thread::spawn(move || {
            while let Ok((mut stream, from)) = listener.accept() {
                let _ = write!(stream, "{name} {}", from.ip());
            }
        });
        (live, netns)
    })
}

pub(super) fn links(lab: &Lab) -> Vec<Link> {
    let _ = lab;
    Links::open().unwrap().found().unwrap().links
}

pub(super) fn entries(name: &str) -> BTreeSet<Entry> {
    let mut links = Links::open().unwrap();
    let index = links.index(name).unwrap();
    links.entries(index).unwrap()
}

pub(super) fn front_and_back(ends: [&str; 2]) -> Routes {
    routes(
        ends,
        &[at("front", "10.0.1.5"), at("back", "10.0.2.5")],
        &[
            at("front", "10.0.1.6"),
            at("back", "10.0.2.6"),
            at("inner", "10.0.3.6"),
        ],
    )
}

#[test]
fn containers_reach_each_other_across_nodes_and_no_other_network() {
    two_nodes(1500, |one, two| {
        let told = front_and_back(V4);
        tells(one, "one", told.clone());
        tells(two, "two", told);
        let (a, a_ns) = serves(one, "a", &[("front", "10.0.1.5")]);
        let (_, b_ns) = serves(two, "b", &[("front", "10.0.1.6")]);
        let (_, c_ns) = serves(one, "c", &[("back", "10.0.2.5")]);
        let (_, d_ns) = serves(two, "d", &[("back", "10.0.2.6"), ("inner", "10.0.3.6")]);
        let endpoint = &a.sandbox.endpoints["front"];
        assert_eq!(endpoint.mac_address, "02:42:0a:00:01:05");
        assert_eq!(endpoint.gateway, "10.0.1.1");
        let asks = |netns: &Path, server: &str| ask(netns, (ip(server), 80));
        assert_eq!(asks(&a_ns, "10.0.1.6").as_deref(), Some("b 10.0.1.5"));
        assert_eq!(asks(&b_ns, "10.0.1.5").as_deref(), Some("a 10.0.1.6"));
        assert_eq!(asks(&c_ns, "10.0.2.6").as_deref(), Some("d 10.0.2.5"));
        assert_eq!(asks(&d_ns, "10.0.2.5").as_deref(), Some("c 10.0.2.6"));
        for (netns, other) in [(&a_ns, "10.0.2.5"), (&a_ns, "10.0.2.6")] {
            assert_eq!(asks(netns, other), None, "another network, {other}");
        }
        assert_eq!(asks(&b_ns, "10.0.3.6"), None, "an internal one");
        assert_eq!(asks(&c_ns, "10.0.1.6"), None);
        // External traffic leaves through the container's own node.
        let listener = one.run(|_| TcpListener::bind("192.0.2.1:81").unwrap());
        std::thread::spawn(move || {
            while let Ok((mut stream, from)) = listener.accept() {
                let _ = write!(stream, "out {}", from.ip());
            }
        });
        let out = ask(&b_ns, (ip("192.0.2.1"), 81));
        assert_eq!(out.as_deref(), Some("out 192.0.2.2"), "masqueraded");
        stays_here(&a_ns, &b_ns);
        // The MTU is derived from the path, so that large packets fit.
        let mtu = |netns: &Path| {
            let found = within(netns, || Links::open()?.found()).unwrap();
            found.link("eth0").unwrap().mtu
        };
        assert_eq!(
            (mtu(&a_ns), mtu(&c_ns)),
            (1450, 1300),
            "or what was asked for"
        );
        one.run(move |lab| {
            let of = |name: &str| links(lab).into_iter().find(|l| l.name == name).unwrap();
            assert_eq!(of("vx-front0123456").mtu, 1450);
            assert_eq!(of("br-front0123456").mtu, 1450);
            // A network's links are removed with its last container.
            lab.core().detach(&a.attach.container);
            lab.core().repair().unwrap();
            let names: Vec<String> = links(lab).into_iter().map(|l| l.name).collect();
            assert!(!names.contains(&"vx-front0123456".to_owned()), "{names:?}");
            assert!(!names.contains(&"br-front0123456".to_owned()), "{names:?}");
            assert!(names.contains(&"vx-back01234567".to_owned()), "{names:?}");
        });
    });
}

/// This must also work without a gateway between the subnets, as on an internal network.
#[test]
fn all_subnets_of_a_network_reach_each_other() {
    two_nodes(1500, |one, two| {
        let on_one = [at("inner", "10.0.3.5"), at("inner", "10.0.5.5")];
        let told = routes(V4, &on_one, &[at("inner", "10.0.5.6")]);
        tells(one, "one", told.clone());
        tells(two, "two", told);
        let (_, a_ns) = serves(one, "a", &[("inner", "10.0.3.5")]);
        let (_, b_ns) = serves(one, "b", &[("inner", "10.0.5.5")]);
        let (_, c_ns) = serves(two, "c", &[("inner", "10.0.5.6")]);
        for (netns, server, wanted) in [
            (&a_ns, "10.0.5.5", "b 10.0.3.5"),
            (&a_ns, "10.0.5.6", "c 10.0.3.5"),
            (&b_ns, "10.0.3.5", "a 10.0.5.5"),
            (&c_ns, "10.0.3.5", "a 10.0.5.6"),
        ] {
            let answer = ask(netns, (ip(server), 80));
            assert_eq!(answer.as_deref(), Some(wanted));
        }
    });
}

/// Asserts that a broadcast on 10.0.1.0/24 does not reach other nodes: a unicast datagram sent
/// after it arrives first.
fn stays_here(from: &Path, to: &Path) {
    let heard = within(to, || Ok(UdpSocket::bind("0.0.0.0:7")?)).unwrap();
    heard.set_read_timeout(Some(PATIENCE)).unwrap();
    within(from, || {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.set_broadcast(true)?;
        for (word, to) in [("all", "10.0.1.255:7"), ("one", "10.0.1.6:7")] {
            socket.send_to(word.as_bytes(), to)?;
        }
        Ok(())
    })
    .unwrap();
    let mut word = [0; 3];
    heard.recv(&mut word).unwrap();
    assert_eq!(&word, b"one");
}

#[test]
fn warns_if_an_overlay_overlaps_the_node_lan() {
    lab(|lab| {
        for (ends, told) in [(V4, 0), (["10.0.1.77", "10.0.1.78"], 1)] {
            lab.told("one", &front_and_back(ends));
            let warnings = lab.core().warnings();
            let about = warnings.iter().filter(|of| of.contains("own LAN"));
            assert_eq!(about.count(), told, "{warnings:?}");
        }
    });
}

#[test]
fn warns_while_the_vxlan_port_is_in_use() {
    lab(|lab| {
        let taken = UdpSocket::bind("0.0.0.0:4789").unwrap();
        lab.told("one", &front_and_back(V4));
        lab.place("a", &[("front", "10.0.1.5")]);
        let is_told = |lab: &mut Lab| {
            let warnings = lab.core().warnings();
            let mut warnings = warnings.iter();
            warnings.any(|of| of.contains("UDP port 4789 is taken"))
        };
        assert!(is_told(lab));
        drop(taken);
        lab.core().repair().unwrap();
        assert!(!is_told(lab));
    });
}

/// The containers' MTU follows changes of the link and path MTU.
#[test]
fn smaller_path_mtu_is_applied_inside_the_container() {
    two_nodes(1500, |one, _| {
        tells(one, "one", front_and_back(V4));
        let (live, netns) = serves(one, "a", &[("front", "10.0.1.5")]);
        let mtu = move || {
            let found = within(&netns, || Links::open()?.found()).unwrap();
            found.link("eth0").unwrap().mtu
        };
        assert_eq!(mtu(), 1450);
        one.run(|lab| {
            let set = Operation::SetMtu {
                name: "wire".into(),
                mtu: 1400,
            };
            Links::open().unwrap().apply(&[set]).unwrap();
            lab.core().repair().unwrap();
        });
        assert_eq!(mtu(), 1350);
        let mut told = front_and_back(V4);
        told.nodes[1].link_mtu = Some(1300);
        tells(one, "one", told);
        assert_eq!(mtu(), 1250, "the other node's link is smaller still");
        one.run(|lab| lab.core().set_paths(&[(ip(V4[1]), 1290)].into()));
        assert_eq!(mtu(), 1240, "and the path to it is narrower than both");
        one.run(move |lab| lab.restart(&[live]));
        tells(one, "one", front_and_back(V4));
        assert_eq!(mtu(), 1240, "nobody knows it yet after a restart");
        one.run(|lab| lab.restart(&[]));
        tells(one, "one", Routes::default());
        tells(one, "one", front_and_back(V4));
        one.run(|lab| {
            lab.restart(&[]);
            assert_eq!(lab.core().beyond.path, None, "it was another cluster's");
        });
    });
}

#[test]
fn ipv6_works_as_underlay_and_as_overlay() {
    two_nodes(1600, |one, two| {
        let told = routes(
            V6,
            &[at("six", "fd00:6::5"), at("front", "10.0.1.5")],
            &[at("six", "fd00:6::6"), at("front", "10.0.1.6")],
        );
        tells(one, "one", told.clone());
        tells(two, "two", told);
        let (live, a_ns) = serves(one, "a", &[("six", "fd00:6::5")]);
        let (_, b_ns) = serves(two, "b", &[("six", "fd00:6::6")]);
        let (_, c_ns) = serves(one, "c", &[("front", "10.0.1.5")]);
        let (_, _) = serves(two, "d", &[("front", "10.0.1.6")]);
        let mac = super::super::shape::mac_text(mac_of(ip("fd00:6::5")));
        assert_eq!(live.sandbox.endpoints["six"].mac_address, mac);
        let asked = ask(&b_ns, (ip("fd00:6::5"), 80));
        assert_eq!(asked.as_deref(), Some("a fd00:6::6"));
        let asked = ask(&a_ns, (ip("fd00:6::6"), 80));
        assert_eq!(asked.as_deref(), Some("b fd00:6::5"));
        let asked = ask(&c_ns, (ip("10.0.1.6"), 80));
        assert_eq!(asked.as_deref(), Some("d 10.0.1.5"), "IPv4 within IPv6");
        let found = within(&a_ns, || Links::open()?.found()).unwrap();
        assert_eq!(found.link("eth0").unwrap().mtu, 1530);
    });
}

#[test]
fn address_that_moves_between_nodes_stays_reachable() {
    two_nodes(1500, |one, two| {
        let here = [at("front", "10.0.1.5")];
        let moving = [at("front", "10.0.1.6")];
        let both = [at("front", "10.0.1.5"), at("front", "10.0.1.6")];
        let told = routes(V4, &here, &moving);
        tells(one, "one", told.clone());
        tells(two, "two", told);
        let (_, a_ns) = serves(one, "a", &[("front", "10.0.1.5")]);
        let (b, _) = serves(two, "b", &[("front", "10.0.1.6")]);
        let asks = || ask(&a_ns, (ip("10.0.1.6"), 80));
        assert_eq!(asks().as_deref(), Some("b 10.0.1.5"));
        two.run(move |lab| lab.core().detach(&b.attach.container));
        let told = routes(V4, &both, &[]);
        tells(one, "one", told.clone());
        tells(two, "two", told);
        let (b, _) = serves(one, "here", &[("front", "10.0.1.6")]);
        assert_eq!(asks().as_deref(), Some("here 10.0.1.5"));
        // The replacement gets the same address while the previous container is being torn down.
        let container = b.attach.container.clone();
        one.run(move |lab| lab.core().detach(&container));
        let _ = serves(one, "again", &[("front", "10.0.1.6")]);
        assert_eq!(asks().as_deref(), Some("again 10.0.1.5"));
        one.run(|lab| lab.core().repair().unwrap());
        assert_eq!(asks().as_deref(), Some("again 10.0.1.5"));
    });
}

/// Simulates a node that is removed, stops its containers and joins again.
#[test]
fn re_added_network_can_assign_addresses_again() {
    two_nodes(1500, |one, _two| {
        one.run(|lab| {
            lab.told("one", &routes(V4, &[at("front", "10.0.1.5")], &[]));
            let (gone, _) = lab.place("gone", &[("front", "10.0.1.5")]);
            lab.core().detach(&gone.attach.container);
            lab.core().set_cluster_networks(Vec::new()).unwrap();
            let held: Vec<_> = gone.sandbox.endpoints.into_values().collect();
            lab.core().give_back(&held);
            lab.told("one", &routes(V4, &[at("front", "10.0.1.6")], &[]));
            lab.place("next", &[("front", "10.0.1.6")]);
        });
    });
}

#[test]
fn ingress_bridge_has_the_node_address_and_tasks_get_no_gateway() {
    two_nodes(1500, |one, two| {
        let mut told = routes(V4, &[], &[at("ingress", "10.0.0.20")]);
        let published = service("ingress", &[], 8080);
        told.services = published.services;
        tells(one, "one", told.clone());
        tells(two, "two", told);
        let (task, _) = serves(two, "task", &[("ingress", "10.0.0.20")]);
        assert!(task.sandbox.endpoints["ingress"].gateway.is_empty());
        // This node forwards to the task although it has no container on that network.
        let asked = one.run(|_| ask_here("10.0.0.20:80".parse().unwrap()).unwrap());
        assert_eq!(asked, "task 10.0.0.11");
        one.run(|lab| {
            let found = links(lab);
            let bridge = found.iter().find(|l| l.name == "br-ingress01234").unwrap();
            assert_eq!(bridge.mac, mac_of(ip("10.0.0.11")));
            let (_, addresses) = lab.kernel();
            assert!(addresses.contains(&"10.0.0.11/24".to_owned()));
            assert!(!addresses.contains(&"10.0.0.1/24".to_owned()));
        });
    });
}

#[test]
fn thousands_of_endpoints_are_programmed_quickly() {
    two_nodes(1500, |one, _two| {
        one.run(|lab| {
            let far = |from: u16| {
                let all = (0..3000).map(|number| {
                    let [high, low] = (from + number).to_be_bytes();
                    at("wide", &format!("10.8.{high}.{low}"))
                });
                routes(V4, &[], &all.collect::<Vec<_>>())
            };
            lab.told("one", &far(10));
            let mut all = networks();
            all.push(overlay("wide", 5000, "10.8.0.0/16", "10.8.0.1"));
            lab.core().set_cluster_networks(all).unwrap();
            let begun = Instant::now();
            lab.place("a", &[("wide", "10.8.99.99")]);
            let made = begun.elapsed();
            assert_eq!(entries("vx-wide01234567").len(), 9000);
            let begun = Instant::now();
            lab.core().set_routes(&far(1010)).unwrap();
            let moved = begun.elapsed();
            let begun = Instant::now();
            lab.core().repair().unwrap();
            eprintln!(
                "3000 endpoints: {made:?}; 1000 others: {moved:?}; none: {:?}",
                begun.elapsed()
            );
            assert_eq!(entries("vx-wide01234567").len(), 9000);
            // The limit is generous, to allow for a busy machine.
            assert!(made + moved < Duration::from_secs(20));
        });
    });
}
