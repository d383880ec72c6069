//! Fuzzes gossip between two members by injecting arbitrary packets and corrupting real ones.
//! Members must not panic, and every datagram that they send must fit the size limit.
#![no_main]

use libfuzzer_sys::fuzz_target;
use skep_control::gossip::{Body, Gossip, Keys};
use skep_control::wire::{Contact, DATAGRAM_MAX, Message};
use skep_model::{Millis, NodeId};
use std::net::SocketAddr;

/// Maximum number of rounds per run, enough to exchange announcements, records and digests.
const ROUNDS_MAX: usize = 64;
/// Time between rounds, in ms.
const ROUND_MS: u64 = 250;

/// Fake keys that accept any signature from the peer, but reject a forged one in the member's own
/// name.
struct FakeKeys {
    node: NodeId,
}

impl Keys for FakeKeys {
    fn sign(&self, bytes: &[u8]) -> Vec<u8> {
        crc32c::crc32c(bytes).to_le_bytes().to_vec()
    }

    fn public(&self) -> Vec<u8> {
        self.node.as_str().into()
    }

    fn verify(&self, node: &NodeId, public: &[u8], bytes: &[u8], signature: &[u8]) -> bool {
        let key_matches = node.as_str().as_bytes() == public;
        key_matches && (*node != self.node || self.sign(bytes) == signature)
    }
}

fuzz_target!(|bytes: &[u8]| {
    drop(Message::read(bytes));
    let mut now = Millis(1_000);
    let contacts = [1u8, 2].map(|number| Contact {
        node: NodeId(format!("{number:0>25}")),
        addr: SocketAddr::from(([10, 0, 0, number], 2377)),
    });
    let mut members = [0, 1].map(|me: usize| {
        let contact = contacts[me].clone();
        let keys = Box::new(FakeKeys {
            node: contact.node.clone(),
        });
        Gossip::new(now, contact, 1, [me as u8; 32], keys)
    });
    for (me, member) in members.iter_mut().enumerate() {
        member.set_own(now, Body::default());
        member.announce(now, &contacts[1 - me]);
    }
    for round in bytes.chunks(3).take(ROUNDS_MAX) {
        exchange(&mut members, &contacts, now, round);
        now = now.plus(ROUND_MS);
    }
    let from = &contacts[1].node;
    members[0].datagram(now, from, bytes);
    members[0].message(now, from, bytes);
    exchange(&mut members, &contacts, now, &[]);
    members[0].leave(now);
});

/// Runs one round. Delivers each member's packets to the other, with one byte of each corrupted.
fn exchange(members: &mut [Gossip; 2], contacts: &[Contact; 2], now: Millis, change: &[u8]) {
    for me in [0, 1] {
        members[me].wake(now);
        let output = members[me].take();
        let from = &contacts[me].node;
        let to = &contacts[1 - me].node;
        for (peer, mut packet) in output.datagrams {
            assert!(packet.len() <= DATAGRAM_MAX, "{} bytes", packet.len());
            corrupt(&mut packet, change);
            if peer.node == *to {
                members[1 - me].datagram(now, from, &packet);
            }
        }
        for (peer, mut packet) in output.messages {
            corrupt(&mut packet, change);
            if peer.node == *to {
                members[1 - me].message(now, from, &packet);
            }
        }
        for (_, record) in members[me].records() {
            drop(record.body());
        }
    }
}

fn corrupt(packet: &mut [u8], change: &[u8]) {
    let &[low, high, by] = change else {
        return;
    };
    let at = usize::from(u16::from_le_bytes([low, high]));
    if let Some(byte) = packet.get_mut(at) {
        *byte ^= by;
    }
}
