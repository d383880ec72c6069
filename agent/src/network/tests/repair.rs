//! Tests that repair reverts external changes to an overlay.

use super::super::bridge_port::Plug;
use super::super::fdb::Entry;
use super::super::links::{Link, Vxlan, encoded};
use super::overlay::*;
use super::*;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::route::{RouteProtocol, RouteScope};
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

#[test]
fn repair_restores_bridge_routes_and_route_localnet() {
    two_nodes(1500, |one, _| {
        tells(one, "one", front_and_back(V4));
        serves(one, "a", &[("front", "10.0.1.5")]);
        one.run(|lab| {
            let reaches = || TcpStream::connect("10.0.1.5:80").is_ok();
            assert!(reaches());
            let setting = "/proc/sys/net/ipv4/conf/br-front0123456/route_localnet";
            std::fs::write(setting, "0").unwrap();
            let route = RouteMessageBuilder::<Ipv4Addr>::new()
                .destination_prefix(Ipv4Addr::new(10, 0, 1, 0), 24)
                .scope(RouteScope::Link)
                .protocol(RouteProtocol::Kernel);
            let remove = encoded(&RouteNetlinkMessage::DelRoute(route.build()), 0);
            Links::open().unwrap().send(&[remove]).unwrap();
            assert!(!reaches());
            lab.core().repair().unwrap();
            assert!(reaches());
            assert_eq!(std::fs::read_to_string(setting).unwrap().trim(), "1");
        });
    });
}

#[test]
fn repair_reverts_external_changes_and_leaves_foreign_links_alone() {
    two_nodes(1500, |one, two| {
        let told = front_and_back(V4);
        tells(one, "one", told.clone());
        tells(two, "two", told);
        let (live, a_ns) = serves(one, "a", &[("front", "10.0.1.5")]);
        let (_, _) = serves(two, "b", &[("front", "10.0.1.6")]);
        let other = ip("10.0.1.6");
        let reaches = || ask(&a_ns, (other, 80)).is_some();
        assert!(reaches());
        one.run(|lab| {
            // A foreign device with its own entry.
            let foreign = Operation::AddVxlan {
                name: "foreign".into(),
                alias: "not ours".into(),
                vxlan: Vxlan {
                    vni: 77,
                    port: 4790,
                    local: None,
                    is_open: true,
                    answers: false,
                },
                mtu: 1400,
            };
            Links::open().unwrap().apply(&[foreign]).unwrap();
            let tunnel = Entry::Tunnel {
                mac: [2, 0, 0, 0, 0, 1],
                to: ip("192.0.2.9"),
            };
            let mut links = Links::open().unwrap();
            let index = links.index("foreign").unwrap();
            links.set_entries(index, &BTreeSet::from([tunnel])).unwrap();
            let _ = lab;
        });
        let seen = |lab: &Lab| {
            let (_, addresses) = lab.kernel();
            let entries = ["foreign", "vx-front0123456"].map(entries);
            (links(lab), addresses, entries)
        };
        let before = one.run(move |lab| {
            let before = seen(lab);
            lab.core().repair().unwrap();
            assert_eq!(seen(lab), before, "nothing is wrong");
            lab.restart(std::slice::from_ref(&live));
            assert_eq!(seen(lab), before, "a restart changes nothing that is right");
            before
        });
        let plugs = |links: Vec<Link>| {
            let plugs = links.into_iter().map(|link| (link.name, link.plug));
            plugs.collect::<BTreeMap<String, Option<Plug>>>()
        };
        let container = Plug::Container { is_isolated: false };
        let all: Vec<Option<Plug>> = plugs(before.0.clone()).into_values().collect();
        assert!(all.contains(&Some(container)) && all.contains(&Some(Plug::Tunnel)));
        let remove = |name: &str| vec![Operation::Remove { name: name.into() }];
        let address = |operation: fn(String, Prefix) -> Operation, address: &str| {
            let address = Prefix::parse(address).unwrap();
            vec![operation("br-front0123456".into(), address)]
        };
        let damages = [
            remove("vx-front0123456"),
            remove("br-front0123456"),
            address(
                |name, address| Operation::RemoveAddress { name, address },
                "10.0.1.1/24",
            ),
            address(
                |name, address| Operation::AddAddress { name, address },
                "10.0.9.1/24",
            ),
            vec![Operation::SetMac {
                name: "br-front0123456".into(),
                mac: [2, 1, 1, 1, 1, 1],
            }],
            // Enable learning and flooding on the tunnel port.
            vec![Operation::SetController {
                name: "vx-front0123456".into(),
                bridge: "br-front0123456".into(),
                plug: container,
            }],
        ];
        let wanted = before.clone();
        for damage in damages {
            let (wanted, told) = (wanted.clone(), format!("{damage:?}"));
            one.run(move |lab| {
                Links::open().unwrap().apply(&damage).unwrap();
                lab.core().repair().unwrap();
                let (links, addresses, entries) = seen(lab);
                assert_eq!((addresses, entries), (wanted.1, wanted.2), "{damage:?}");
                assert_eq!(plugs(links), plugs(wanted.0), "{damage:?}");
            });
            assert!(reaches(), "after {told}");
        }
        for entry in before.2[1].clone() {
            let wanted = before.2.clone();
            one.run(move |lab| {
                let mut links = Links::open().unwrap();
                let index = links.index("vx-front0123456").unwrap();
                let mut less = wanted[1].clone();
                less.remove(&entry);
                // Also add an unwanted entry.
                less.insert(Entry::Neighbour {
                    ip: ip("10.0.1.99"),
                    mac: [2; 6],
                });
                links.set_entries(index, &less).unwrap();
                assert_ne!(seen(lab).2, wanted);
                lab.core().repair().unwrap();
                assert_eq!(seen(lab).2, wanted, "without {entry:?}");
            });
            assert!(reaches(), "after {entry:?}");
        }
    });
}
