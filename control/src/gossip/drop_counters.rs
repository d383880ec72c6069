//! Counts and logs rejected gossip input.
//!
//! Invariant: a peer cannot flood the log, because a line is written only when a count has doubled.

use crate::model::NodeId;

/// The reason for rejecting input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Why {
    /// A datagram that claimed another sender.
    Forged,
    Unreadable,
    /// A record that has an invalid signature or is too large.
    Record,
    /// The node limit was reached.
    Crowded,
}

/// Rejection counts since startup, by reason.
#[derive(Debug, Default)]
pub(super) struct Refused([u64; 4]);

impl Refused {
    pub(super) fn note(&mut self, why: Why, from: &NodeId) {
        let count = &mut self.0[why as usize];
        *count += 1;
        if count.is_power_of_two() {
            let what = match why {
                Why::Forged => "says what it says in another's name",
                Why::Unreadable => "says what cannot be read (a newer version's?)",
                Why::Record => "forwarded a record not signed by its owner",
                Why::Crowded => "reported more nodes than can be tracked",
            };
            log::warn!("gossip: node {from} {what}; dropped ({count} so far)");
        }
    }

    #[cfg(test)]
    pub(super) fn count(&self, why: Why) -> u64 {
        self.0[why as usize]
    }
}
