//! Tests of overlays that use the QUIC datapath, with an in-memory transport in place of QUIC.

use super::super::userspace_overlay::{Courier, Ferries};
use super::overlay::*;
use super::*;
use rtnetlink::packet_route::link::InfoKind;
use skep_control::model::NodeId;
use skep_control::wire::Contact;
use std::sync::{Arc, Mutex};

/// The VNI and content of every frame sent between nodes.
type Seen = Arc<Mutex<Vec<(u32, Vec<u8>)>>>;

/// The simulated network between the nodes.
#[derive(Clone, Default)]
struct Street {
    nodes: Arc<Mutex<BTreeMap<NodeId, Ferries>>>,
    seen: Seen,
}

/// Delivers frames directly to the destination node.
struct Hand {
    from: NodeId,
    street: Street,
}

impl Courier for Hand {
    fn carry(&self, to: &Contact, vni: u32, frame: &[u8]) {
        self.street.seen.lock().unwrap().push((vni, frame.to_vec()));
        let other = self.street.nodes.lock().unwrap().get(&to.node).cloned();
        if let Some(other) = other {
            other.land(&self.from, vni, frame);
        }
    }
}

impl Street {
    /// Connects a node as `name`. Its frames are delivered with the sender ID `from`.
    fn join(&self, node: &Node, name: &str, from: &str) {
        let ferries = node.run(|lab| lab.core().beyond.ferries.clone());
        ferries.set_courier(Box::new(Hand {
            from: from.into(),
            street: self.clone(),
        }));
        self.nodes.lock().unwrap().insert(name.into(), ferries);
    }
}

fn names(node: &Node) -> Vec<String> {
    node.run(|lab| lab.kernel().0)
}

#[test]
fn encrypted_overlay_uses_only_quic_datagrams() {
    two_nodes(1500, |one, two| {
        let told = routes(V4, &[at("secret", "10.0.4.5")], &[at("secret", "10.0.4.6")]);
        tells(one, "one", told.clone());
        tells(two, "two", told);
        let (live, a_ns) = serves(one, "a", &[("secret", "10.0.4.5")]);
        let (_, b_ns) = serves(two, "b", &[("secret", "10.0.4.6")]);
        let names = names(one);
        assert!(names.contains(&"qx-secret012345".to_owned()), "{names:?}");
        assert!(
            !names.iter().any(|name| name.starts_with("vx-")),
            "{names:?}"
        );
        let asks = || ask(&a_ns, (ip("10.0.4.6"), 80));
        assert_eq!(asks(), None, "nobody brings anything");
        let street = Street::default();
        street.join(one, "one", "one");
        street.join(two, "two", "two");
        assert_eq!(asks().as_deref(), Some("b 10.0.4.5"));
        let asked = ask(&b_ns, (ip("10.0.4.5"), 80));
        assert_eq!(asked.as_deref(), Some("a 10.0.4.6"));
        let seen = std::mem::take(&mut *street.seen.lock().unwrap());
        assert!(seen.iter().all(|(vni, _)| *vni == 4101));
        let found = within(&a_ns, || Links::open()?.found()).unwrap();
        assert_eq!(found.link("eth0").unwrap().mtu, 1398);
        // A restarted agent finds the links unchanged and resumes forwarding.
        street.nodes.lock().unwrap().remove(&NodeId::from("one"));
        one.run(move |lab| {
            let before = lab.kernel();
            lab.restart(&[live]);
            assert_eq!(lab.kernel(), before);
        });
        street.join(one, "one", "one");
        assert_eq!(asks().as_deref(), Some("b 10.0.4.5"));
        // A deleted TAP device is recreated.
        one.run(|lab| {
            let name = "qx-secret012345".into();
            let remove = Operation::Remove { name };
            Links::open().unwrap().apply(&[remove]).unwrap();
            lab.core().repair().unwrap();
        });
        assert_eq!(asks().as_deref(), Some("b 10.0.4.5"));
    });
}

#[test]
fn a_node_without_vxlan_shares_networks_with_others() {
    two_nodes(1500, |one, two| {
        two.run(|lab| lab.core().beyond.no_vxlan = Some("so a test says"));
        let mut told = routes(
            V4,
            &[at("front", "10.0.1.5"), at("six", "fd00:6::5")],
            &[at("front", "10.0.1.6"), at("six", "fd00:6::6")],
        );
        told.nodes[1].lacks_vxlan = true;
        tells(one, "one", told.clone());
        tells(two, "two", told);
        let street = Street::default();
        street.join(one, "one", "one");
        street.join(two, "two", "two");
        let (_, a_ns) = serves(one, "a", &[("front", "10.0.1.5")]);
        let (_, b_ns) = serves(two, "b", &[("front", "10.0.1.6")]);
        let (_, c_ns) = serves(one, "c", &[("six", "fd00:6::5")]);
        let (_, d_ns) = serves(two, "d", &[("six", "fd00:6::6")]);
        for (netns, server, said) in [
            (&a_ns, "10.0.1.6", "b 10.0.1.5"),
            (&b_ns, "10.0.1.5", "a 10.0.1.6"),
            (&c_ns, "fd00:6::6", "d fd00:6::5"),
            (&d_ns, "fd00:6::5", "c fd00:6::6"),
        ] {
            assert_eq!(ask(netns, (ip(server), 80)).as_deref(), Some(said));
        }
        let has = |node, name: &str| names(node).contains(&name.to_owned());
        assert!(has(one, "vx-front0123456") && has(one, "qx-front0123456"));
        assert!(!has(two, "vx-front0123456") && has(two, "qx-front0123456"));
        let warnings = two.run(|lab| lab.core().warnings());
        assert!(
            warnings.iter().any(|of| of.contains("go over QUIC")),
            "{warnings:?}"
        );
        // The node gains VXLAN support, and the other node learns of it.
        two.run(|lab| lab.core().beyond.no_vxlan = None);
        let told = routes(V4, &[at("front", "10.0.1.5")], &[at("front", "10.0.1.6")]);
        tells(one, "one", told.clone());
        tells(two, "two", told);
        assert!(!has(one, "qx-front0123456") && has(two, "vx-front0123456"));
        let asked = ask(&a_ns, (ip("10.0.1.6"), 80));
        assert_eq!(asked.as_deref(), Some("b 10.0.1.5"));
    });
}

#[test]
fn node_behind_nat_uses_quic_datagrams() {
    two_nodes(1500, |_, two| {
        let told = routes(V4, &[at("front", "10.0.1.5")], &[at("front", "10.0.1.6")]);
        tells(two, "two", told);
        let (live, _) = serves(two, "b", &[("front", "10.0.1.6")]);
        let has = |name: &str| names(two).contains(&name.to_owned());
        two.run(|lab| lab.core().set_translated(V4[0].parse().ok()));
        assert!(has("vx-front0123456"), "it is somewhere else now");
        two.run(|lab| lab.core().set_translated(V4[1].parse().ok()));
        assert!(has("qx-front0123456") && !has("vx-front0123456"));
        two.run(move |lab| lab.restart(&[live]));
        assert!(has("qx-front0123456") && !has("vx-front0123456"));
        two.run(|lab| lab.core().set_translated(None));
        assert!(has("vx-front0123456"));
    });
}

/// A VXLAN tunnel cannot span IP families, so these nodes use QUIC datagrams. No frame may exceed
/// the receiving interface's MTU.
#[test]
fn ipv4_and_ipv6_nodes_use_the_same_overlay_mtu() {
    two_nodes(1500, |one, two| {
        let both = ["192.0.2.1", "2001:db8::2"];
        let told = routes(both, &[at("front", "10.0.1.5")], &[at("front", "10.0.1.6")]);
        tells(one, "one", told.clone());
        tells(two, "two", told);
        let (_, a_ns) = serves(one, "a", &[("front", "10.0.1.5")]);
        let (_, b_ns) = serves(two, "b", &[("front", "10.0.1.6")]);
        let mtu = |netns: &Path| {
            let found = within(netns, || Links::open()?.found()).unwrap();
            found.link("eth0").unwrap().mtu
        };
        assert_eq!((mtu(&a_ns), mtu(&b_ns)), (1430, 1430));
        // The other node restarts.
        let mut alone = routes(both, &[at("front", "10.0.1.5")], &[]);
        alone.nodes.truncate(1);
        tells(one, "one", alone);
        assert_eq!(mtu(&a_ns), 1430, "it is soon back");
    });
}

#[test]
fn link_kind_probe_detects_support_and_creates_nothing() {
    lab(|lab| {
        let before = lab.kernel();
        let mut links = Links::open().unwrap();
        assert!(links.has_kind(InfoKind::Vxlan).unwrap());
        let unknown = InfoKind::Other("skep-none".into());
        assert!(!links.has_kind(unknown).unwrap());
        assert_eq!(lab.kernel(), before, "nothing is made");
    });
}

#[test]
fn frames_from_the_wrong_node_are_dropped() {
    two_nodes(1500, |one, two| {
        let told = routes(V4, &[at("secret", "10.0.4.5")], &[at("secret", "10.0.4.6")]);
        tells(one, "one", told.clone());
        tells(two, "two", told);
        let (_, a_ns) = serves(one, "a", &[("secret", "10.0.4.5")]);
        let (_, _) = serves(two, "b", &[("secret", "10.0.4.6")]);
        // Send the same frames with a third node's ID.
        let street = Street::default();
        street.join(one, "one", "three");
        street.join(two, "two", "three");
        assert_eq!(ask(&a_ns, (ip("10.0.4.6"), 80)), None);
        assert!(!street.seen.lock().unwrap().is_empty(), "they were sent");
    });
}
