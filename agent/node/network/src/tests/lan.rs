//! Tests of a bridge whose subnet contains a DNS server of the node.

use super::*;

#[test]
#[ignore = "needs root"]
fn a_dns_server_is_reached_behind_the_router_or_in_its_container() {
    with_node(|node| {
        let router = node.external_host();
        let route = LinkOp::SetDefaultRoute {
            name: "wire".into(),
            gateway: ip("192.0.2.2"),
        };
        Links::open().unwrap().apply(&[route]).unwrap();
        let far = LinkOp::AddAddress {
            name: "lo".into(),
            address: ip("172.17.0.53").into(),
        };
        run_in_netns(&router, || Links::open()?.apply(std::slice::from_ref(&far))).unwrap();
        serve(&router, "far", 53);
        let (dns, netns) = node.attach("dns", "bridge");
        serve(&netns, "own", 53);
        for (server, expected) in [
            ("172.17.0.53", "far 192.0.2.1"),
            ("172.17.0.2", "own 172.17.0.1"),
        ] {
            let text = format!("nameserver {server}\n");
            std::fs::write(node.dir.join("resolv.conf"), text).unwrap();
            node.controller().repair().unwrap();
            assert_eq!(fetch_local((ip(server), 53).into()).unwrap(), expected);
        }
        node.controller().detach(&dns.attach.container);
        node.controller().repair().unwrap();
        let warnings = node.controller().warnings().concat();
        assert!(!warnings.contains("overlaps"), "{warnings}");
    });
}
