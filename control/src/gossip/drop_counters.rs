//! Counts and logs rejected gossip input.
//!
//! Invariant: a peer cannot flood the log, because a line is written only when a count has doubled.

use skep_model::NodeId;

/// The reason for rejecting input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DropReason {
    /// A datagram that claimed another sender.
    Forged,
    Unreadable,
    /// A record that has an invalid signature or is too large.
    BadRecord,
    /// The node limit was reached.
    TooManyNodes,
}

/// Rejection counts since startup, by reason.
#[derive(Debug, Default)]
pub(super) struct DropCounters {
    by_reason: [u64; 4],
}

impl DropCounters {
    pub(super) fn record(&mut self, reason: DropReason, from: &NodeId) {
        let count = &mut self.by_reason[reason as usize];
        *count += 1;
        if count.is_power_of_two() {
            let description = match reason {
                DropReason::Forged => "sent a datagram with a forged source",
                DropReason::Unreadable => "sent undecodable data (possibly from a newer version)",
                DropReason::BadRecord => "forwarded a record not signed by its owner",
                DropReason::TooManyNodes => "reported more nodes than can be tracked",
            };
            log::warn!("gossip: node {from} {description}; dropped ({count} so far)");
        }
    }

    #[cfg(test)]
    pub(super) fn count(&self, reason: DropReason) -> u64 {
        self.by_reason[reason as usize]
    }
}
