//! Tests of macvlan networks, whose containers have addresses on the node's LAN.

use super::*;
use crate::error::Kind;
use crate::network::links::Link;

fn on(lab: &mut Lab, name: &str, options: &[(&str, &str)]) -> crate::error::Result<String> {
    let options = options
        .iter()
        .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
    let spec = NetworkSpec {
        name: name.into(),
        driver: "macvlan".into(),
        options: options.collect(),
        ..NetworkSpec::default()
    };
    let made = lab.core().create(spec, WallTime::default());
    made.map(|id| id.0)
}

/// Creates a macvlan network on the external host's LAN, with that host as the gateway.
fn street(lab: &mut Lab) -> PathBuf {
    let neighbour = lab.neighbour();
    lab.network("street", |spec| {
        spec.driver = "macvlan".into();
        spec.options.insert("parent".into(), "wire".into());
        spec.ipam.config = vec![IpamConfig {
            subnet: "192.0.2.0/24".into(),
            gateway: "192.0.2.2".into(),
            ip_range: "192.0.2.64/29".into(),
            aux_addresses: [("printer".to_owned(), "192.0.2.65".to_owned())].into(),
        }];
    });
    neighbour
}

fn interface(netns: &Path) -> Link {
    let found = within(netns, || Links::open()?.found()).unwrap();
    found.link("eth0").cloned().unwrap()
}

#[test]
fn macvlan_containers_are_reachable_on_the_lan() {
    lab(|lab| {
        let neighbour = street(lab);
        let (one, one_ns) = lab.attach_with("one", "street", |attach| {
            attach.ports.insert("80/tcp".into(), binding("", 8000));
        });
        let (two, two_ns) = lab.attach("two", "street");
        assert_eq!(address(&one.sandbox, "street"), ip("192.0.2.64"));
        assert_eq!(address(&two.sandbox, "street"), ip("192.0.2.66"));
        assert!(one.sandbox.ports["80/tcp"].is_empty(), "it has its own");
        serve(&one_ns, "one", 80);
        let at = (ip("192.0.2.64"), 80);
        assert_eq!(ask(&neighbour, at).as_deref(), Some("one 192.0.2.2"));
        assert_eq!(ask(&two_ns, at).as_deref(), Some("one 192.0.2.66"));
        assert_eq!(resolve(&two_ns, "one"), (0, vec![ip("192.0.2.64")]));
        // An address behind the gateway is reachable.
        within(&neighbour, || {
            Links::open()?.apply(&[Operation::AddAddress {
                name: "lo".into(),
                address: Prefix::parse("198.51.100.1/32").unwrap(),
            }])
        })
        .unwrap();
        serve(&neighbour, "far", 81);
        let far = ask(&two_ns, (ip("198.51.100.1"), 81));
        assert_eq!(far.as_deref(), Some("far 192.0.2.66"));
    });
}

#[test]
fn macvlan_interface_survives_a_restart_and_is_recreated_if_deleted() {
    lab(|lab| {
        let neighbour = street(lab);
        let (one, netns) = lab.attach("one", "street");
        serve(&netns, "one", 80);
        let before = interface(&netns);
        lab.restart(std::slice::from_ref(&one));
        assert_eq!(interface(&netns), before, "nothing changed");
        let take = Operation::Remove {
            name: "eth0".into(),
        };
        within(&netns, || Links::open()?.apply(&[take])).unwrap();
        lab.core().repair().unwrap();
        let at = (ip("192.0.2.64"), 80);
        assert_eq!(ask(&neighbour, at).as_deref(), Some("one 192.0.2.2"));
        // The next container can use the same address immediately.
        lab.core().detach(&one.attach.container);
        let again = |attach: &mut Attach| {
            let wish = EndpointIpamConfig {
                ipv4_address: "192.0.2.64".into(),
                ..EndpointIpamConfig::default()
            };
            let settings = EndpointSettings {
                ipam_config: Some(wish),
                ..EndpointSettings::default()
            };
            attach.endpoints.insert("street".into(), settings);
        };
        let (_, netns) = lab.attach_with("two", "street", again);
        serve(&netns, "two", 80);
        assert_eq!(ask(&neighbour, at).as_deref(), Some("two 192.0.2.2"));
    });
}

#[test]
fn running_container_joins_and_leaves_a_macvlan_network() {
    lab(|lab| {
        let neighbour = street(lab);
        let (one, netns) = lab.attach("one", "bridge");
        serve(&netns, "one", 80);
        let id = one.attach.container;
        let joined = lab
            .core()
            .connect("street", &id, &EndpointSettings::default());
        let at = (address(&joined.unwrap(), "street"), 80);
        assert_eq!(ask(&neighbour, at).as_deref(), Some("one 192.0.2.2"));
        lab.core().disconnect("street", &id).unwrap();
        assert_eq!(ask(&neighbour, at), None);
        let found = within(&netns, || Links::open()?.found()).unwrap();
        assert_eq!(found.links.len(), 2, "lo and the bridge's");
    });
}

#[test]
fn invalid_macvlan_options_are_rejected_with_docker_messages() {
    lab(|lab| {
        street(lab);
        let mut refused = |options: &[(&str, &str)]| on(lab, "x", options).unwrap_err().message;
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
        on(lab, "shared", &[("parent", "wire")]).unwrap();
        let names: Vec<String> = lab.kernel().0;
        assert!(!names.iter().any(|name| name.contains('.')), "{names:?}");
    });
}

/// If the kernel supports VLAN and dummy links, they are created and removed with their network.
/// Otherwise the error names the missing module.
#[test]
fn parent_links_are_created_if_the_kernel_supports_them() {
    lab(|lab| {
        lab.neighbour();
        for (link, lacks) in [("wire.50", "module 8021q"), ("", "module dummy")] {
            let before = lab.kernel();
            match on(lab, "x", &[("parent", link)]) {
                Ok(id) => {
                    let made = match link {
                        "" => format!("dm-{}", &id[..12]),
                        link => link.to_owned(),
                    };
                    assert!(lab.kernel().0.contains(&made));
                    let (_, netns) = lab.attach("one", "x");
                    assert!(interface(&netns).is_up);
                    let containers: Vec<String> = lab.core().containers.keys().cloned().collect();
                    containers.iter().for_each(|id| lab.core().detach(id));
                    lab.core().remove("x").unwrap();
                }
                Err(e) => {
                    assert_eq!(e.kind, Kind::NotImplemented);
                    assert!(e.message.contains(lacks), "{e}");
                }
            }
            assert_eq!(lab.kernel(), before);
        }
    });
}

#[test]
fn network_inherits_settings_from_a_config_only_network() {
    lab(|lab| {
        lab.neighbour();
        lab.network("settings", |spec| {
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
            config_from: Some(skep_control::model::SettingsReference {
                network: name.into(),
            }),
            ..NetworkSpec::default()
        };
        let refused = lab.core().create(from("nope"), WallTime::default());
        assert_eq!(
            refused.unwrap_err().message,
            "configuration network \"nope\" does not exist"
        );
        let refused = lab.core().attach(wish("one", "settings"));
        assert_eq!(refused.unwrap_err().kind, Kind::Forbidden);
        // A swarm network, which has no subnets of its own.
        let network = skep_control::model::Network {
            id: "ofswarm".into(),
            spec: NetworkSpec {
                scope: "swarm".into(),
                ..from("settings")
            },
            ..skep_control::model::Network::default()
        };
        lab.core().set_cluster_networks(vec![network]).unwrap();
        let (one, _) = lab.attach("one", "street");
        assert_eq!(address(&one.sandbox, "street"), ip("192.0.2.1"));
        assert_eq!(one.sandbox.endpoints["street"].gateway, "");
        let refused = lab.core().remove("settings").unwrap_err();
        assert!(refused.message.ends_with("\"settings\" is in use"));
    });
}
