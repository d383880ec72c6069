//! Imitates a future version, which sends unknown message kinds and appends fields to known ones.

use crate::chance::Chance;
use skep_control::engine::Message;
use skep_control::wire::Lane;

/// A message kind number higher than any version has used.
const KIND: u8 = 60;

fn noise(chance: &mut Chance, most: u64) -> Vec<u8> {
    (0..chance.below(most))
        .map(|_| chance.word() as u8)
        .collect()
}

/// Encodes a message with random trailing bytes.
pub(super) fn encode(message: &Message, chance: &mut Chance) -> Vec<u8> {
    let mut bytes = message.to_bytes();
    bytes.extend(noise(chance, 40));
    bytes
}

/// Occasionally returns an extra message of an unknown kind.
pub(super) fn also(chance: &mut Chance) -> Option<(Lane, Vec<u8>)> {
    if !chance.percent(5) {
        return None;
    }
    let lane = [Lane::Consensus, Lane::Gossip, Lane::Control][chance.below(3) as usize];
    let mut bytes = vec![KIND + chance.below(60) as u8];
    bytes.extend(noise(chance, 40));
    // Wrap the unknown kind in a known message.
    if chance.percent(30) && lane != Lane::Control {
        let wrap = match lane {
            Lane::Consensus => Message::Consensus,
            _ => Message::Gossip,
        };
        bytes = wrap(bytes).to_bytes();
    }
    Some((lane, bytes))
}

/// Returns a datagram of an unknown probe protocol version.
pub(super) fn datagram(chance: &mut Chance) -> Vec<u8> {
    let mut bytes = vec![200 + chance.below(50) as u8];
    bytes.extend(noise(chance, 60));
    bytes
}
