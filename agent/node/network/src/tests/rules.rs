//! Tests of nftables rule updates and their effect on existing flows.

use super::*;
use crate::firewall::{PRIORITY_DESTINATION_NAT, base_chain};
use crate::kernel::conntrack::{FlowFilter, flow_count, flush};
use crate::kernel::netlink::NetlinkSocket;
use crate::kernel::nft::{
    ChainType, Expression, Family, Firewall, Hook, PreparedTable, Protocol, Ruleset, TABLE,
};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

/// The number of test flows and rule changes. Both are large because the race window is only half a
/// microsecond.
const FLOWS: u32 = 60_000;
const CHANGES: usize = 500;

/// Returns a ruleset that DNATs UDP port 8080 to port 8081 of one of the targets.
fn dnat_ruleset(targets: [&str; 2]) -> Ruleset {
    let rule = vec![
        Expression::Family(Family::V4),
        Expression::Protocol(Protocol::Udp),
        Expression::DestinationPort(8080),
        Expression::DnatToAny(targets.map(|target| (ip(target), 8081)).to_vec()),
    ];
    let output = (ChainType::Nat, Hook::Output, PRIORITY_DESTINATION_NAT);
    Ruleset {
        chains: vec![base_chain("lead", output.0, output.1, output.2, vec![rule])],
    }
}

#[test]
#[ignore = "needs root"]
fn no_packet_passes_between_old_rules_and_new_ones() {
    with_node(|_| {
        let rulesets = [["127.0.0.1", "127.0.0.2"], ["127.0.0.2", "127.0.0.1"]].map(dnat_ruleset);
        let mut firewall = Firewall::open().unwrap();
        firewall.apply(&rulesets[0]).unwrap();
        let bound = |port| {
            let socket = UdpSocket::bind(("0.0.0.0", port)).unwrap();
            socket.set_nonblocking(true).unwrap();
            socket
        };
        let redirected = bound(8081);
        let missed = bound(8080);
        let received = |socket: &UdpSocket| {
            let mut count = 0;
            while socket.recv(&mut [0; 8]).is_ok() {
                count += 1;
            }
            count
        };
        let mut right = 0;
        let mut wrong = 0;
        let changed = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for number in 1..=CHANGES {
                    firewall.apply(&rulesets[number % 2]).unwrap();
                }
                changed.store(true, Ordering::Relaxed);
            });
            let client = UdpSocket::bind("0.0.0.0:0").unwrap();
            // Each destination address creates a separate flow.
            for flow in 0..FLOWS {
                let to = std::net::Ipv4Addr::from(0x7f01_0000 + flow);
                client.send_to(b"?", (to, 8080)).unwrap();
                if flow % 64 == 0 {
                    right += received(&redirected);
                    wrong += received(&missed);
                }
                if flow % 256 == 0 && !changed.load(Ordering::Relaxed) {
                    std::thread::sleep(Duration::from_millis(10));
                }
            }
        });
        assert!(right > 0, "no packet was DNATed");
        assert_eq!(wrong + received(&missed), 0, "of {right}");
        assert_eq!(firewall.installed().unwrap().tables().next(), Some(TABLE));
    });
}

#[test]
#[ignore = "needs root"]
fn table_is_not_recreated_when_its_rules_change() {
    with_node(|_| {
        let [one, other] =
            [["127.0.0.1", "127.0.0.2"], ["127.0.0.2", "127.0.0.1"]].map(dnat_ruleset);
        let mut firewall = Firewall::open().unwrap();
        let mut chains_after = |ruleset: &Ruleset| {
            firewall.apply(ruleset).unwrap();
            let chains = firewall.dump_chains().unwrap();
            // Skip the header, which holds the ruleset generation counter.
            let chains = chains.iter().map(|chain| chain[4..].to_vec());
            chains.collect::<Vec<_>>()
        };
        let first = chains_after(&one);
        chains_after(&other);
        // A recreated table would give its chains the same handles as the first one.
        assert_ne!(chains_after(&one), first);
    });
}

/// Flushing a table leaves its chains, including the marker chain that identifies its content.
#[test]
#[ignore = "needs root"]
fn repair_restores_flushed_rules() {
    with_node(|node| {
        let external = node.external_host();
        node.create_network("front", |_| {});
        let (web, web_ns) = node.attach_with("web", "front", |attach| {
            attach.ports.insert("80/tcp".into(), binding("", 8000));
        });
        serve(&web_ns, "web", 80);
        let request = || fetch(&external, (ip("192.0.2.1"), 8000));
        let response = request();
        assert_eq!(response.as_deref(), Some("web 192.0.2.2"));
        Firewall::open().unwrap().flush_table(TABLE).unwrap();
        let mut inside = run_in_netns(&web_ns, Firewall::open).unwrap();
        inside.flush_table(TABLE).unwrap();
        assert_eq!(request(), None);
        node.controller().repair().unwrap();
        assert_eq!(request(), response);
        let resolved = resolve(&web_ns, "web");
        assert_eq!(resolved, (0, vec![address(&web.sandbox, "front")]));
        // A correct table is not rewritten.
        let chains = inside.dump_chains().unwrap();
        node.controller().repair().unwrap();
        assert_eq!(inside.dump_chains().unwrap(), chains);
    });
}

#[test]
#[ignore = "needs root"]
fn differing_kernel_rule_count_is_adopted() {
    with_node(|_| {
        let rules = dnat_ruleset(["127.0.0.1", "127.0.0.2"]);
        let prepared = PreparedTable::miscounted(TABLE, &rules);
        let mut firewall = Firewall::open().unwrap();
        let mut is_current = || {
            let installed = firewall.installed().unwrap();
            let is_current = installed.is_current(&prepared);
            if !is_current {
                firewall.install(&installed, &prepared).unwrap();
            }
            is_current
        };
        // The table is written once, and again to record the kernel's rule count.
        assert_eq!([(); 4].map(|()| is_current()), [false, false, true, true]);
        Firewall::open().unwrap().flush_table(TABLE).unwrap();
        assert_eq!([(); 3].map(|()| is_current()), [false, true, true]);
    });
}

#[test]
#[ignore = "needs root"]
fn conntrack_cleanup_skips_closed_connections() {
    with_node(|_| {
        // A NAT rule enables connection tracking in this namespace.
        let rules = dnat_ruleset(["127.0.0.1", "127.0.0.2"]);
        Firewall::open().unwrap().apply(&rules).unwrap();
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let connect = || {
            let client = TcpStream::connect(server.local_addr().unwrap()).unwrap();
            (client, server.accept().unwrap().0)
        };
        let _stays = connect();
        let (mut client, ends) = connect();
        drop(ends);
        assert_eq!(client.read(&mut [0]).unwrap(), 0);
        drop(client);
        // The server resets this connection by closing it with unread data.
        let (mut client, aborts) = connect();
        client.write_all(b"?").unwrap();
        assert_eq!(aborts.peek(&mut [0]).unwrap(), 1);
        drop(aborts);
        let aborted = client.read(&mut [0]).unwrap_err();
        assert_eq!(aborted.kind(), std::io::ErrorKind::ConnectionReset);
        let tracked = || {
            let count = std::fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_count");
            count.unwrap().trim().parse::<u32>().unwrap()
        };
        let before = tracked();
        let mut socket = NetlinkSocket::open_netfilter().unwrap();
        assert_eq!(flow_count(&mut socket), Some(before));
        let gone = BTreeSet::from([ip("127.0.0.1")]);
        flush(FlowFilter::Addresses(&gone, Some(Protocol::Tcp))).unwrap();
        assert_eq!(tracked(), before - 2);
    });
}
