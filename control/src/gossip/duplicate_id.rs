//! Detects two nodes with the same key, which happens when a disk is cloned.
//!
//! Both claim the same ID. A claim with another boot ID may also come from this node's own
//! earlier run. Such a claim is frozen: once this node has renewed its identity above it, no higher
//! one follows. A boot ID that outbids every renewal is a running clone. Any member can forge
//! claims, so that boot ID must also have signed ever newer records, which requires the key.
//!
//! The newer node yields. A node that ran for [`SETTLED_MS`] before it first saw the other is the
//! older one and continues. A node that sees the other sooner has just started and yields. If both
//! were settled, because of a partition, neither yields at first. After [`YIELD_TIMEOUT_MS`] the
//! one with the lower boot ID does, which both can determine. A node never yields to its own
//! earlier run.

use super::identity::Identity;
use skep_model::Millis;
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// Uptime after which a node no longer counts as newly started, in ms.
const SETTLED_MS: u64 = 10_000;
/// Number of outbid renewals that identifies a clone. Stale claims are very unlikely to reach it.
const OUTBIDS_MIN: u32 = 3;
/// Maximum number of other boot IDs tracked. More than a node restarts while stale updates
/// still circulate.
const CLAIMANTS_MAX: usize = 64;
/// Interval between repeated reports of a clone that persists, in ms.
const REPORT_INTERVAL_MS: u64 = 10_000;
/// Time within which a newer clone has yielded, in ms.
const YIELD_TIMEOUT_MS: u64 = 30_000;

/// Another node that has this node's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DuplicateNode {
    pub addr: SocketAddr,
    /// This node must yield its ID to the other.
    pub stands_down: bool,
}

#[derive(Default)]
pub(super) struct DuplicateDetector {
    claimants: BTreeMap<u32, Claimant>,
    /// Per boot ID: the highest epoch that it signed, and the number of rising epochs seen.
    signed: BTreeMap<u32, (u64, u32)>,
}

struct Claimant {
    /// The highest incarnation seen for this boot ID.
    incarnation: u64,
    outbids: u32,
    was_settled: bool,
    first_reported_at: Option<Millis>,
    reported_at: Option<Millis>,
}

impl DuplicateDetector {
    /// Notes a record of `epoch` that is signed with this node's key and is newer than its own.
    pub(super) fn record_signed(&mut self, epoch: u64) {
        // The lower 32 bits of an epoch are the boot ID.
        let boot_id = epoch as u32;
        if self.signed.len() >= CLAIMANTS_MAX && !self.signed.contains_key(&boot_id) {
            self.signed.pop_first();
        }
        let (largest, count) = self.signed.entry(boot_id).or_default();
        if epoch > *largest {
            *largest = epoch;
            *count += 1;
        }
    }

    /// Handles a claim to this node's ID, and returns a detected clone. `started_at` is when this
    /// run started.
    pub(super) fn handle_claim(
        &mut self,
        now: Millis,
        started_at: Millis,
        me: &Identity,
        claim: &Identity,
    ) -> Option<DuplicateNode> {
        if claim.boot_id == me.boot_id || claim.boot_id == 0 || claim.is_leaving {
            return None;
        }
        if self.claimants.len() >= CLAIMANTS_MAX && !self.claimants.contains_key(&claim.boot_id) {
            self.claimants.pop_first();
        }
        let claimant = self.claimants.entry(claim.boot_id).or_insert(Claimant {
            incarnation: claim.incarnation,
            outbids: 0,
            was_settled: now.since(started_at) >= SETTLED_MS,
            first_reported_at: None,
            reported_at: None,
        });
        if claim.incarnation <= claimant.incarnation {
            return None;
        }
        claimant.incarnation = claim.incarnation;
        claimant.outbids += 1;
        let is_due = claimant
            .reported_at
            .is_none_or(|at| now.since(at) >= REPORT_INTERVAL_MS);
        let signed = self
            .signed
            .get(&claim.boot_id)
            .map_or(0, |(_, count)| *count);
        if claimant.outbids.min(signed) < OUTBIDS_MIN || !is_due {
            return None;
        }
        claimant.reported_at = Some(now);
        let is_overdue =
            now.since(*claimant.first_reported_at.get_or_insert(now)) >= YIELD_TIMEOUT_MS;
        Some(DuplicateNode {
            addr: claim.addr,
            stands_down: !claimant.was_settled || (is_overdue && me.boot_id < claim.boot_id),
        })
    }
}
