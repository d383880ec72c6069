//! Tests of overlays that use the QUIC datapath, with an in-memory transport in place of QUIC.

use super::overlay::*;
use super::*;
use crate::overlay::userspace::{Forwarders, FrameSender};
use rtnetlink::packet_route::link::InfoKind;
use skep_control::wire::Contact;
use skep_control::wire::overlay_frames::Frame;
use skep_model::NodeId;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

/// The VNI and content of every frame sent between nodes.
type FrameLog = Arc<Mutex<Vec<(u32, Vec<u8>)>>>;

/// The simulated network between the nodes.
#[derive(Clone, Default)]
struct FakeLan {
    nodes: Arc<Mutex<BTreeMap<NodeId, Forwarders>>>,
    frames: FrameLog,
    /// The most frames that were sent in one call.
    largest_batch: Arc<AtomicUsize>,
}

/// Delivers frames directly to the destination node.
struct DirectSender {
    from: NodeId,
    lan: FakeLan,
}

impl FrameSender for DirectSender {
    fn send_frames(&self, to: &Contact, vni: u32, frames: &[[&[u8]; 2]]) {
        let frames = frames.iter().map(|parts| Frame {
            vni,
            bytes: parts.concat().into(),
        });
        let frames: Vec<_> = frames.collect();
        let logged = frames.iter().map(|frame| (vni, frame.bytes.to_vec()));
        self.lan.frames.lock().unwrap().extend(logged);
        let batch = &self.lan.largest_batch;
        batch.fetch_max(frames.len(), Ordering::Relaxed);
        let other = self.lan.nodes.lock().unwrap().get(&to.node).cloned();
        if let Some(other) = other {
            other.deliver(&self.from, &frames);
        }
    }
}

impl FakeLan {
    /// Connects a node as `name`. Its frames are delivered with the sender ID `from`.
    fn join(&self, node: &NodeThread, name: &str, from: &str) {
        let forwarders = node.run(|test_node| test_node.controller().overlay().forwarders());
        forwarders.set_sender(Box::new(DirectSender {
            from: from.into(),
            lan: self.clone(),
        }));
        self.nodes.lock().unwrap().insert(name.into(), forwarders);
    }
}

fn link_names(node: &NodeThread) -> Vec<String> {
    node.run(|test_node| test_node.kernel_state().0)
}

#[test]
#[ignore = "needs root"]
fn encrypted_overlay_uses_only_quic_datagrams() {
    two_nodes(1500, |one, two| {
        let topology = routes(
            V4,
            &[address_on("secret", "10.0.4.5")],
            &[address_on("secret", "10.0.4.6")],
        );
        configure_node(one, "one", topology.clone());
        configure_node(two, "two", topology);
        let (live, a_ns) = start_server(one, "a", &[("secret", "10.0.4.5")]);
        let (_, b_ns) = start_server(two, "b", &[("secret", "10.0.4.6")]);
        let names = link_names(one);
        assert!(names.contains(&"qo-secret012345".to_owned()), "{names:?}");
        assert!(
            !names.iter().any(|name| name.starts_with("vx-")),
            "{names:?}"
        );
        let request = || fetch(&a_ns, (ip("10.0.4.6"), 80));
        assert_eq!(request(), None, "no transport is connected yet");
        let lan = FakeLan::default();
        lan.join(one, "one", "one");
        lan.join(two, "two", "two");
        assert_eq!(request().as_deref(), Some("b 10.0.4.5"));
        let response = fetch(&b_ns, (ip("10.0.4.5"), 80));
        assert_eq!(response.as_deref(), Some("a 10.0.4.6"));
        let frames = std::mem::take(&mut *lan.frames.lock().unwrap());
        assert!(frames.iter().all(|(vni, _)| *vni == 4101));
        let found = run_in_netns(&a_ns, || Links::open()?.snapshot()).unwrap();
        assert_eq!(found.link("eth0").unwrap().mtu, 1398);
        // A restarted agent finds the links unchanged and resumes forwarding.
        lan.nodes.lock().unwrap().remove(&NodeId::from("one"));
        one.run(move |test_node| {
            let before = test_node.kernel_state();
            test_node.restart(&[live]);
            assert_eq!(test_node.kernel_state(), before);
        });
        lan.join(one, "one", "one");
        assert_eq!(request().as_deref(), Some("b 10.0.4.5"));
        // A deleted TAP device is recreated, and that of a version without offloads is removed.
        one.run(|test_node| {
            let name = "qo-secret012345".into();
            let remove = LinkOp::Remove { name };
            let released = LinkOp::AddTap {
                name: "qx-secret012345".into(),
                alias: crate::plan::bridge_alias("secret"),
                mtu: 1398,
            };
            Links::open().unwrap().apply(&[remove, released]).unwrap();
            test_node.controller().repair().unwrap();
        });
        assert_eq!(link_names(one), names);
        assert_eq!(request().as_deref(), Some("b 10.0.4.5"));
    });
}

/// Sends a megabyte over TCP and then a UDP datagram, and checks that both arrive unchanged.
fn assert_data_arrives(from: &Path, to: &Path, address: IpAddr) {
    let address = SocketAddr::from((address, 81));
    let bind = || Ok((TcpListener::bind(address)?, UdpSocket::bind(address)?));
    let (listener, socket) = run_in_netns(to, bind).unwrap();
    let mut client = run_in_netns(from, || Ok(TcpStream::connect(address)?)).unwrap();
    let (mut server, peer) = listener.accept().unwrap();
    let sent: Vec<u8> = (0..1_000_003_u32).map(|at| (at % 251) as u8).collect();
    let mut received = vec![0; sent.len()];
    server.set_read_timeout(Some(IO_TIMEOUT * 6)).unwrap();
    client.set_write_timeout(Some(IO_TIMEOUT * 6)).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| client.write_all(&sent).unwrap());
        server.read_exact(&mut received).unwrap();
    });
    assert!(received == sent, "the stream to {address} changed");
    let send = || Ok(UdpSocket::bind((peer.ip(), 0))?.send_to(b"odd", address)?);
    run_in_netns(from, send).unwrap();
    socket.set_read_timeout(Some(IO_TIMEOUT * 6)).unwrap();
    let length = socket.recv(&mut received).unwrap();
    assert_eq!(&received[..length], b"odd");
}

#[test]
#[ignore = "needs root"]
fn bulk_data_travels_in_batches_of_ordinary_frames() {
    two_nodes(1500, |one, two| {
        let topology = routes(
            V4,
            &[
                address_on("front", "10.0.1.5"),
                address_on("six", "fd00:6::5"),
            ],
            &[
                address_on("front", "10.0.1.6"),
                address_on("six", "fd00:6::6"),
            ],
        );
        let lan = FakeLan::default();
        for (node, name) in [(one, "one"), (two, "two")] {
            node.run(|test_node| {
                let overlay = test_node.controller().overlay_mut();
                overlay.set_no_vxlan(Some("so a test says"));
            });
            configure_node(node, name, topology.clone());
            lan.join(node, name, name);
        }
        let (_, a_ns) = start_server(one, "a", &[("front", "10.0.1.5")]);
        let (_, b_ns) = start_server(two, "b", &[("front", "10.0.1.6")]);
        let (_, c_ns) = start_server(one, "c", &[("six", "fd00:6::5")]);
        let (_, d_ns) = start_server(two, "d", &[("six", "fd00:6::6")]);
        for (from, to, address) in [(&a_ns, &b_ns, "10.0.1.6"), (&c_ns, &d_ns, "fd00:6::6")] {
            assert_data_arrives(from, to, ip(address));
            assert!(lan.largest_batch.swap(0, Ordering::Relaxed) > 1);
        }
        // The MTU and the Ethernet header: a node without offloads accepts these.
        let frames = lan.frames.lock().unwrap();
        assert!(frames.iter().all(|(_, frame)| frame.len() <= 1450 + 14));
    });
}

#[test]
#[ignore = "needs root"]
fn a_node_without_vxlan_shares_networks_with_others() {
    two_nodes(1500, |one, two| {
        two.run(|test_node| {
            test_node
                .controller()
                .overlay_mut()
                .set_no_vxlan(Some("so a test says"))
        });
        let mut topology = routes(
            V4,
            &[
                address_on("front", "10.0.1.5"),
                address_on("six", "fd00:6::5"),
            ],
            &[
                address_on("front", "10.0.1.6"),
                address_on("six", "fd00:6::6"),
            ],
        );
        topology.nodes[1].lacks_vxlan = true;
        configure_node(one, "one", topology.clone());
        configure_node(two, "two", topology);
        let lan = FakeLan::default();
        lan.join(one, "one", "one");
        lan.join(two, "two", "two");
        let (_, a_ns) = start_server(one, "a", &[("front", "10.0.1.5")]);
        let (_, b_ns) = start_server(two, "b", &[("front", "10.0.1.6")]);
        let (_, c_ns) = start_server(one, "c", &[("six", "fd00:6::5")]);
        let (_, d_ns) = start_server(two, "d", &[("six", "fd00:6::6")]);
        for (netns, server, expected) in [
            (&a_ns, "10.0.1.6", "b 10.0.1.5"),
            (&b_ns, "10.0.1.5", "a 10.0.1.6"),
            (&c_ns, "fd00:6::6", "d fd00:6::5"),
            (&d_ns, "fd00:6::5", "c fd00:6::6"),
        ] {
            assert_eq!(fetch(netns, (ip(server), 80)).as_deref(), Some(expected));
        }
        let has = |node, name: &str| link_names(node).contains(&name.to_owned());
        assert!(has(one, "vx-front0123456") && has(one, "qo-front0123456"));
        assert!(!has(two, "vx-front0123456") && has(two, "qo-front0123456"));
        let warnings = two.run(|test_node| {
            test_node
                .controller()
                .overlay()
                .quic_advice()
                .map(str::to_owned)
        });
        assert!(
            warnings
                .iter()
                .any(|warning| warning.contains("go over QUIC")),
            "{warnings:?}"
        );
        // The node gains VXLAN support, and the other node learns of it.
        two.run(|test_node| test_node.controller().overlay_mut().set_no_vxlan(None));
        let topology = routes(
            V4,
            &[address_on("front", "10.0.1.5")],
            &[address_on("front", "10.0.1.6")],
        );
        configure_node(one, "one", topology.clone());
        configure_node(two, "two", topology);
        assert!(!has(one, "qo-front0123456") && has(two, "vx-front0123456"));
        let response = fetch(&a_ns, (ip("10.0.1.6"), 80));
        assert_eq!(response.as_deref(), Some("b 10.0.1.5"));
    });
}

#[test]
#[ignore = "needs root"]
fn node_behind_nat_uses_quic_datagrams() {
    two_nodes(1500, |_, two| {
        let topology = routes(
            V4,
            &[address_on("front", "10.0.1.5")],
            &[address_on("front", "10.0.1.6")],
        );
        configure_node(two, "two", topology);
        let (live, _) = start_server(two, "b", &[("front", "10.0.1.6")]);
        let has = |name: &str| link_names(two).contains(&name.to_owned());
        two.run(|test_node| test_node.controller().set_nat_address(V4[0].parse().ok()));
        assert!(
            has("vx-front0123456"),
            "the NAT address is not the tunnel endpoint"
        );
        two.run(|test_node| test_node.controller().set_nat_address(V4[1].parse().ok()));
        assert!(has("qo-front0123456") && !has("vx-front0123456"));
        two.run(move |test_node| test_node.restart(&[live]));
        assert!(has("qo-front0123456") && !has("vx-front0123456"));
        two.run(|test_node| test_node.controller().set_nat_address(None));
        assert!(has("vx-front0123456"));
    });
}

/// A VXLAN tunnel cannot span IP families, so these nodes use QUIC datagrams. No frame may exceed
/// the receiving interface's MTU.
#[test]
#[ignore = "needs root"]
fn ipv4_and_ipv6_nodes_use_the_same_overlay_mtu() {
    two_nodes(1500, |one, two| {
        let both = ["192.0.2.1", "2001:db8::2"];
        let topology = routes(
            both,
            &[address_on("front", "10.0.1.5")],
            &[address_on("front", "10.0.1.6")],
        );
        configure_node(one, "one", topology.clone());
        configure_node(two, "two", topology);
        let (_, a_ns) = start_server(one, "a", &[("front", "10.0.1.5")]);
        let (_, b_ns) = start_server(two, "b", &[("front", "10.0.1.6")]);
        let mtu = |netns: &Path| {
            let found = run_in_netns(netns, || Links::open()?.snapshot()).unwrap();
            found.link("eth0").unwrap().mtu
        };
        assert_eq!((mtu(&a_ns), mtu(&b_ns)), (1430, 1430));
        // The other node restarts.
        let mut alone = routes(both, &[address_on("front", "10.0.1.5")], &[]);
        alone.nodes.truncate(1);
        configure_node(one, "one", alone);
        assert_eq!(
            mtu(&a_ns),
            1430,
            "the MTU does not rise while a node restarts"
        );
    });
}

#[test]
#[ignore = "needs root"]
fn link_kind_probe_detects_support_and_creates_nothing() {
    with_node(|test_node| {
        let before = test_node.kernel_state();
        let mut links = Links::open().unwrap();
        assert!(links.supports_kind(InfoKind::Vxlan).unwrap());
        let unknown = InfoKind::Other("skep-none".into());
        assert!(!links.supports_kind(unknown).unwrap());
        assert_eq!(test_node.kernel_state(), before, "nothing is made");
    });
}

#[test]
#[ignore = "needs root"]
fn frames_from_the_wrong_node_are_dropped() {
    two_nodes(1500, |one, two| {
        let topology = routes(
            V4,
            &[address_on("secret", "10.0.4.5")],
            &[address_on("secret", "10.0.4.6")],
        );
        configure_node(one, "one", topology.clone());
        configure_node(two, "two", topology);
        let (_, a_ns) = start_server(one, "a", &[("secret", "10.0.4.5")]);
        let (_, _) = start_server(two, "b", &[("secret", "10.0.4.6")]);
        // Send the same frames with a third node's ID.
        let lan = FakeLan::default();
        lan.join(one, "one", "three");
        lan.join(two, "two", "three");
        assert_eq!(fetch(&a_ns, (ip("10.0.4.6"), 80)), None);
        assert!(!lan.frames.lock().unwrap().is_empty(), "they were sent");
    });
}
