//! Imitates a future version, which sends unknown message kinds and appends fields to known ones.

use crate::rng::Rng;
use skep_control::engine::Message;
use skep_control::wire::Channel;

/// A message kind number higher than any version has used.
const UNKNOWN_KIND: u8 = 60;

fn random_bytes(rng: &mut Rng, limit: u64) -> Vec<u8> {
    (0..rng.below(limit))
        .map(|_| rng.next_u64() as u8)
        .collect()
}

/// Encodes a message with random trailing bytes.
pub(crate) fn encode(message: &Message, rng: &mut Rng) -> Vec<u8> {
    let mut bytes = message.to_bytes();
    bytes.extend(random_bytes(rng, 40));
    bytes
}

/// Occasionally returns an extra message of an unknown kind.
pub(crate) fn extra_message(rng: &mut Rng) -> Option<(Channel, Vec<u8>)> {
    if !rng.percent(5) {
        return None;
    }
    let channel = [Channel::Consensus, Channel::Gossip, Channel::Control][rng.below(3) as usize];
    let mut bytes = vec![UNKNOWN_KIND + rng.below(60) as u8];
    bytes.extend(random_bytes(rng, 40));
    // Wrap the unknown kind in a known message.
    if rng.percent(30) && channel != Channel::Control {
        let wrap = match channel {
            Channel::Consensus => Message::Consensus,
            _ => Message::Gossip,
        };
        bytes = wrap(bytes).to_bytes();
    }
    Some((channel, bytes))
}

/// Returns a datagram of an unknown probe protocol version.
pub(crate) fn datagram(rng: &mut Rng) -> Vec<u8> {
    let mut bytes = vec![200 + rng.below(50) as u8];
    bytes.extend(random_bytes(rng, 60));
    bytes
}
