//! Fencing for services that must never run two tasks in one slot, even during a network partition.
//! An isolated node stops such tasks itself. Only after that may the leader start them elsewhere.

use crate::model::*;

/// Service label that enables fencing if `true`.
pub const FENCE_LABEL: &str = "skep.fence";

/// The environment variable that holds the fencing token. The token increases with each successor
/// in a slot, so that storage can reject the predecessor.
pub const FENCE_VARIABLE: &str = "SKEP_FENCE";

/// A node stops its fenced tasks after this many milliseconds without a response from the leader.
pub const FENCE_LEASE_MS: u64 = 6_000;

/// Interval at which a node with fenced tasks renews its lease, in milliseconds. The rest of the
/// lease outlasts a link stall of 4 s.
pub const FENCE_RENEW_MS: u64 = 1_000;

/// Maximum time for a fenced task to stop, in milliseconds, regardless of its own grace period.
pub const FENCE_GRACE_MS: u64 = 1_000;

/// How long the leader waits after the lease expires, in milliseconds. Covers the grace period, the
/// time a leader without quorum needs to step down, and clock drift.
pub const FENCE_MARGIN_MS: u64 = 4_000;

/// Whether a service with these labels is fenced.
pub fn is_fenced(labels: &Labels) -> bool {
    label_bool(labels, FENCE_LABEL) == Some(true)
}
