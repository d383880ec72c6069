//! Sends fuzz input to the resolver and checks its responses.

#[path = "../../../agent/src/network/dns/answer.rs"]
mod answer;
#[allow(dead_code, reason = "an agent's zone is made of more")]
#[path = "../../../agent/src/network/dns/zone.rs"]
mod zone;

use super::nft::Prefix;
use answer::{Outcome, Transport, answer, failure};
use simple_dns::{Packet, RCODE};
use std::net::IpAddr;
use std::sync::LazyLock;
use zone::{Asker, Service, SrvPort, Upstreams, Zone};

/// Maximum response sizes: the DNS limit for TCP, and the size that the resolver advertises for
/// UDP.
const TCP_BYTES_MAX: usize = 65535;
const UDP_BYTES_MAX: usize = 4096;

static NODE: LazyLock<(Zone, Asker)> = LazyLock::new(node);

/// Sends `query` over both transports and checks the responses.
pub(crate) fn ask(query: &[u8]) {
    let (zone, asker) = &*NODE;
    for (transport, most) in [
        (Transport::Udp, UDP_BYTES_MAX),
        (Transport::Tcp, TCP_BYTES_MAX),
    ] {
        // The last byte selects the round-robin rotation of addresses.
        let turn = query.last().copied().unwrap_or_default().into();
        if let Outcome::Reply(reply) = answer(query, zone, asker, transport, turn) {
            check(query, &reply, most);
            let again = answer(&reply, zone, asker, transport, turn);
            assert_eq!(again, Outcome::Ignore, "two resolvers would talk for ever");
        }
    }
    if let Outcome::Reply(reply) = failure(query, RCODE::ServerFailure) {
        check(query, &reply, query.len().max(UDP_BYTES_MAX));
    }
}

fn check(query: &[u8], reply: &[u8], most: usize) {
    assert!(reply.len() <= most, "{} bytes", reply.len());
    assert_eq!(query[..2], reply[..2], "another id");
    let read = Packet::parse(reply).expect("what is answered can be read");
    assert!(read.questions.len() <= 1);
}

/// Returns a zone with a service of 40 tasks, too many for one datagram, and a client that may
/// resolve it.
fn node() -> (Zone, Asker) {
    let mut zone = Zone::default();
    let block = Prefix::parse("10.0.0.0/24").expect("a block");
    zone.add_network("n", "front", vec![block]);
    let task = |at: u8| {
        let (v4, v6) = ([10, 0, 0, at], [0xfd00, 0, 0, 0, 0, 0, 0, at.into()]);
        (
            format!("web.{at}.x"),
            vec![IpAddr::from(v4), IpAddr::from(v6)],
        )
    };
    let service = Service {
        virtual_ips: vec![IpAddr::from([10, 0, 0, 2])],
        tasks: (10..50).map(task).collect(),
        ports: vec![SrvPort {
            name: "http".into(),
            protocol: "tcp".into(),
            published: 8080,
            target: 80,
        }],
    };
    zone.add_service("n", "web", &service);
    let asker = Asker {
        networks: vec!["n".into()],
        upstreams: Upstreams::Node,
        ..Asker::default()
    };
    (zone, asker)
}
