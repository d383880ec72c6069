//! The checks of the fuzz targets `greeting` and `mdns`. Each panics if an invariant is broken, and
//! returns what it has accepted, so that the tests can tell that the seeds are valid.

use crate::mdns::{ANY_MANAGER, MEMBERS_MAX, is_peer_query, parse_response};
use crate::protocol::{Greeting, key_id};
use crate::trust::verify;
use rustls::pki_types::CertificateDer;
use skep_base::resolver::parse_answers;
use skep_ca::RootCa;
use skep_model::NodeRole;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::LazyLock;

/// The CA that the seeds' certificates descend from. Its key was discarded.
const TRUST_ROOT: &str = include_str!("../../../../tests/fuzz/greeting-ca.pem");
/// A CA that has signed nothing.
static STRANGER: LazyLock<RootCa> = LazyLock::new(|| RootCa::create(0).expect("a CA can be made"));

/// What the two sides make of a handshake.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Handshake {
    /// A manager has found a key in the certificate.
    pub has_key: bool,
    /// A client takes the peer for a manager of its swarm.
    pub is_trusted: bool,
}

/// `input` is a certificate after its length in two bytes, and then a greeting.
pub fn handshake(input: &[u8]) -> Handshake {
    let Some((length, rest)) = input.split_first_chunk() else {
        return Handshake::default();
    };
    let length = usize::from(u16::from_be_bytes(*length)).min(rest.len());
    let (leaf, greeting) = rest.split_at(length);
    let leaf = CertificateDer::from(leaf);
    Handshake {
        has_key: key_id(&leaf).is_some(),
        is_trusted: Greeting::parse(greeting).is_some_and(|greeting| is_trusted(&leaf, &greeting)),
    }
}

fn is_trusted(leaf: &CertificateDer<'_>, greeting: &Greeting) -> bool {
    let by_stranger = verify(STRANGER.certificate_pem(), leaf, greeting);
    assert!(
        by_stranger.is_none(),
        "a client of another swarm trusts the peer"
    );
    let Some((certificate, next_root)) = verify(TRUST_ROOT, leaf, greeting) else {
        return false;
    };
    assert_eq!(certificate.role, NodeRole::Manager);
    assert_eq!(key_id(leaf).as_deref(), Some(certificate.node.as_str()));
    if greeting.is_rotating {
        assert_eq!(next_root, TRUST_ROOT, "a rotation may still be abandoned");
    } else {
        let again = verify(&next_root, leaf, &Greeting::default());
        assert!(again.is_some(), "the CA that the client keeps locks it out");
    }
    true
}

/// Reads a packet as the search for members and the resolver of `.local` names do. Returns whether
/// either has a use for it.
pub fn mdns_packet(bytes: &[u8]) -> bool {
    let sender_v4 = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 7));
    let sender_v6 = IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 7));
    let mut is_response = false;
    for sender in [sender_v4, sender_v6] {
        let members = parse_response(bytes, ANY_MANAGER, sender);
        assert!(members.len() <= MEMBERS_MAX);
        for (_, address) in &members {
            assert!(!address.ip().is_unspecified());
            // Over IPv4, a response can point at nobody but its sender.
            assert!(sender.is_ipv6() || address.ip() == sender);
        }
        is_response |= !members.is_empty();
    }
    for address in parse_answers(bytes, "board.local") {
        assert!(!matches!(address, IpAddr::V6(ip) if ip.is_unicast_link_local()));
        is_response = true;
    }
    let is_query = is_peer_query(bytes, ANY_MANAGER, 1);
    assert!(
        !(is_query && is_response),
        "two nodes would answer each other forever"
    );
    is_query || is_response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seed(name: &str) -> Vec<u8> {
        let seeds = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../tests/fuzz/seeds");
        std::fs::read(format!("{seeds}/{name}")).expect(name)
    }

    #[test]
    fn the_seeds_are_valid_messages() {
        for (name, is_trusted) in [
            ("greeting/admitted", true),
            ("greeting/refused", true),
            ("greeting/rotating", true),
            ("greeting/rotated", true),
            ("greeting/worker", false),
            ("greeting/client", false),
        ] {
            let expected = Handshake {
                has_key: true,
                is_trusted,
            };
            assert_eq!(handshake(&seed(name)), expected, "{name}");
        }
        for name in ["mdns/managers-query", "mdns/managers", "mdns/rival"] {
            assert!(mdns_packet(&seed(name)), "{name}");
        }
    }
}
