//! Tests of macvlan networks, whose containers have addresses on the node's LAN.

use super::*;
use crate::kernel::links::Link;
use skep_base::error::Kind;

fn create_macvlan(
    node: &mut TestNode,
    name: &str,
    options: &[(&str, &str)],
) -> skep_base::error::Result<String> {
    let options = options
        .iter()
        .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
    let spec = NetworkSpec {
        name: name.into(),
        driver: "macvlan".into(),
        options: options.collect(),
        ..NetworkSpec::default()
    };
    let created = node.controller().create(spec, WallTime::default());
    created.map(|id| id.0)
}

/// Creates a macvlan network on the external host's LAN, with that host as the gateway.
fn create_lan(node: &mut TestNode) -> PathBuf {
    let external = node.external_host();
    node.create_network("street", |spec| {
        spec.driver = "macvlan".into();
        spec.options.insert("parent".into(), "wire".into());
        spec.ipam.config = vec![IpamConfig {
            subnet: "192.0.2.0/24".into(),
            gateway: "192.0.2.2".into(),
            ip_range: "192.0.2.64/29".into(),
            aux_addresses: [("printer".to_owned(), "192.0.2.65".to_owned())].into(),
        }];
    });
    external
}

fn interface(netns: &Path) -> Link {
    let found = run_in_netns(netns, || Links::open()?.snapshot()).unwrap();
    found.link("eth0").cloned().unwrap()
}

#[test]
#[ignore = "needs root"]
fn macvlan_containers_are_reachable_on_the_lan() {
    with_node(|node| {
        let external = create_lan(node);
        let (one, one_ns) = node.attach_with("one", "street", |attach| {
            attach.ports.insert("80/tcp".into(), binding("", 8000));
        });
        let (two, two_ns) = node.attach("two", "street");
        assert_eq!(address(&one.sandbox, "street"), ip("192.0.2.64"));
        assert_eq!(address(&two.sandbox, "street"), ip("192.0.2.66"));
        assert!(one.sandbox.ports["80/tcp"].is_empty(), "it has its own");
        serve(&one_ns, "one", 80);
        let at = (ip("192.0.2.64"), 80);
        assert_eq!(fetch(&external, at).as_deref(), Some("one 192.0.2.2"));
        assert_eq!(fetch(&two_ns, at).as_deref(), Some("one 192.0.2.66"));
        assert_eq!(resolve(&two_ns, "one"), (0, vec![ip("192.0.2.64")]));
        // An address behind the gateway is reachable.
        run_in_netns(&external, || {
            Links::open()?.apply(&[LinkOp::AddAddress {
                name: "lo".into(),
                address: crate::cidr::parse("198.51.100.1/32").unwrap(),
            }])
        })
        .unwrap();
        serve(&external, "far", 81);
        let far = fetch(&two_ns, (ip("198.51.100.1"), 81));
        assert_eq!(far.as_deref(), Some("far 192.0.2.66"));
    });
}

#[test]
#[ignore = "needs root"]
fn macvlan_interface_survives_a_restart_and_is_recreated_if_deleted() {
    with_node(|node| {
        let external = create_lan(node);
        let (one, netns) = node.attach("one", "street");
        serve(&netns, "one", 80);
        let before = interface(&netns);
        node.restart(std::slice::from_ref(&one));
        assert_eq!(interface(&netns), before, "nothing changed");
        let removal = LinkOp::Remove {
            name: "eth0".into(),
        };
        run_in_netns(&netns, || Links::open()?.apply(&[removal])).unwrap();
        node.controller().repair().unwrap();
        let at = (ip("192.0.2.64"), 80);
        assert_eq!(fetch(&external, at).as_deref(), Some("one 192.0.2.2"));
        // The next container can use the same address immediately.
        node.controller().detach(&one.attach.container);
        let again = |attach: &mut AttachRequest| {
            let ipam = EndpointIpamConfig {
                ipv4_address: "192.0.2.64".into(),
                ..EndpointIpamConfig::default()
            };
            let settings = EndpointSettings {
                ipam_config: Some(ipam),
                ..EndpointSettings::default()
            };
            attach.endpoints.insert("street".into(), settings);
        };
        let (_, netns) = node.attach_with("two", "street", again);
        serve(&netns, "two", 80);
        assert_eq!(fetch(&external, at).as_deref(), Some("two 192.0.2.2"));
    });
}

#[test]
#[ignore = "needs root"]
fn running_container_joins_and_leaves_a_macvlan_network() {
    with_node(|node| {
        let external = create_lan(node);
        let (one, netns) = node.attach("one", "bridge");
        serve(&netns, "one", 80);
        let id = one.attach.container;
        let joined = node
            .controller()
            .connect("street", &id, &EndpointSettings::default());
        let at = (address(&joined.unwrap(), "street"), 80);
        assert_eq!(fetch(&external, at).as_deref(), Some("one 192.0.2.2"));
        node.controller().disconnect("street", &id).unwrap();
        assert_eq!(fetch(&external, at), None);
        let found = run_in_netns(&netns, || Links::open()?.snapshot()).unwrap();
        assert_eq!(found.links.len(), 2, "lo and the bridge's");
    });
}

#[test]
#[ignore = "needs root"]
fn invalid_macvlan_options_are_rejected_with_docker_messages() {
    with_node(|node| {
        create_lan(node);
        let mut refused =
            |options: &[(&str, &str)]| create_macvlan(node, "x", options).unwrap_err().message;
        let message = refused(&[("parent", "wire"), ("macvlan_mode", "foo")]);
        assert_eq!(
            message,
            "requested macvlan mode 'foo' is not valid, 'bridge' mode is the macvlan driver default"
        );
        let message = refused(&[("parent", "lo")]);
        assert_eq!(
            message,
            "loopback interface is not a valid macvlan parent link"
        );
        let message = refused(&[("parent", "wire"), ("macvlan_mode", "passthru")]);
        assert!(message.starts_with("cannot use mode passthru, macvlan network "));
        assert!(refused(&[("parent", "nope")]).contains("interface nope was not found"));
        let message = refused(&[("parent", "wire.5000")]);
        assert_eq!(message, "vlan id must be between 1-4094, received: 5000");
        assert!(refused(&[("parent", "nope.50")]).contains("nope.50 was not found"));
        // Other networks may share the parent link.
        create_macvlan(node, "shared", &[("parent", "wire")]).unwrap();
        let names: Vec<String> = node.kernel_state().0;
        assert!(!names.iter().any(|name| name.contains('.')), "{names:?}");
    });
}

/// If the kernel supports VLAN and dummy links, they are created and removed with their network.
/// Otherwise the error names the missing module.
#[test]
#[ignore = "needs root"]
fn parent_links_are_created_if_the_kernel_supports_them() {
    with_node(|node| {
        node.external_host();
        for (link, module) in [("wire.50", "module 8021q"), ("", "module dummy")] {
            let before = node.kernel_state();
            match create_macvlan(node, "x", &[("parent", link)]) {
                Ok(id) => {
                    let created = match link {
                        "" => format!("dm-{}", &id[..12]),
                        link => link.to_owned(),
                    };
                    assert!(node.kernel_state().0.contains(&created));
                    let (_, netns) = node.attach("one", "x");
                    assert!(interface(&netns).is_up);
                    let containers: Vec<String> = node.controller().containers().ids();
                    containers
                        .iter()
                        .for_each(|id| node.controller().detach(id));
                    node.controller().remove("x").unwrap();
                }
                Err(e) => {
                    assert_eq!(e.kind, Kind::NotImplemented);
                    assert!(e.message.contains(module), "{e}");
                }
            }
            assert_eq!(node.kernel_state(), before);
        }
    });
}

#[test]
#[ignore = "needs root"]
fn network_inherits_settings_from_a_config_only_network() {
    with_node(|node| {
        node.external_host();
        node.create_network("settings", |spec| {
            spec.config_only = true;
            spec.options.insert("parent".into(), "wire".into());
            spec.ipam.config = vec![IpamConfig {
                subnet: "192.0.2.0/24".into(),
                ..IpamConfig::default()
            }];
        });
        let from = |name: &str| NetworkSpec {
            name: "street".into(),
            driver: "macvlan".into(),
            config_from: Some(skep_model::NetworkConfigReference {
                network: name.into(),
            }),
            ..NetworkSpec::default()
        };
        let refused = node.controller().create(from("nope"), WallTime::default());
        assert_eq!(
            refused.unwrap_err().message,
            "configuration network \"nope\" does not exist"
        );
        let refused = node.controller().attach(attach_request("one", "settings"));
        assert_eq!(refused.unwrap_err().kind, Kind::Forbidden);
        // A swarm network, which has no subnets of its own.
        let network = skep_model::Network {
            id: "ofswarm".into(),
            spec: NetworkSpec {
                scope: "swarm".into(),
                ..from("settings")
            },
            ..skep_model::Network::default()
        };
        node.controller()
            .set_cluster_networks(vec![network])
            .unwrap();
        let (one, _) = node.attach("one", "street");
        assert_eq!(address(&one.sandbox, "street"), ip("192.0.2.1"));
        assert_eq!(one.sandbox.endpoints["street"].gateway, "");
        let refused = node.controller().remove("settings").unwrap_err();
        assert!(refused.message.ends_with("\"settings\" is in use"));
    });
}
