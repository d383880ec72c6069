//! Detects two nodes with the same key, which happens when a disk is cloned.
//!
//! Both claim the same ID. A claim with another `life` number may also come from this node's own
//! earlier run. Such a claim is frozen: once this node has renewed its identity above it, no higher
//! one follows. A `life` that outbids every renewal is a running clone. Any member can forge
//! claims, so that `life` must also have signed ever newer records, which requires the key.
//!
//! The newer node yields. A node that ran for [`SETTLED`] before it first saw the other is the
//! older one and continues. A node that sees the other sooner has just started and yields. If both
//! were settled, because of a partition, neither yields at first. After [`PATIENCE`] the one with
//! the lower `life` number does, which both can determine. A node never yields to its own earlier
//! run.

use super::identity::Identity;
use crate::model::Millis;
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// Uptime after which a node no longer counts as newly started, in ms.
const SETTLED: u64 = 10_000;
/// Number of outbid renewals that identifies a clone. Stale claims are very unlikely to reach it.
const ANSWERS: u32 = 3;
/// Maximum number of other `life` values tracked. More than a node restarts while stale updates
/// still circulate.
const LIVES_MAX: usize = 64;
/// Interval between repeated reports of a clone that persists, in ms.
const REPEAT_EVERY: u64 = 10_000;
/// Time within which a newer clone has yielded, in ms.
const PATIENCE: u64 = 30_000;

/// Another node that has this node's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Twin {
    pub addr: SocketAddr,
    /// This node must yield its ID to the other.
    pub stands_down: bool,
}

#[derive(Default)]
pub(super) struct Twins {
    lives: BTreeMap<u32, Life>,
    /// Per `life`: the highest epoch that it signed, and the number of rising epochs seen.
    signed: BTreeMap<u32, (u64, u32)>,
}

struct Life {
    /// The highest incarnation seen for this `life`.
    incarnation: u64,
    answers: u32,
    was_settled: bool,
    first_told: Option<Millis>,
    told_at: Option<Millis>,
}

impl Twins {
    /// Notes a record of `epoch` that is signed with this node's key and is newer than its own.
    pub(super) fn note_signed(&mut self, epoch: u64) {
        // The lower 32 bits of an epoch are the `life` number.
        let life = epoch as u32;
        if self.signed.len() >= LIVES_MAX && !self.signed.contains_key(&life) {
            self.signed.pop_first();
        }
        let (largest, count) = self.signed.entry(life).or_default();
        if epoch > *largest {
            (*largest, *count) = (epoch, *count + 1);
        }
    }

    /// Handles a claim to this node's ID, and returns a detected clone. `born` is when this run
    /// started.
    pub(super) fn hear(
        &mut self,
        now: Millis,
        born: Millis,
        me: &Identity,
        claim: &Identity,
    ) -> Option<Twin> {
        if claim.life == me.life || claim.life == 0 || claim.is_leaving {
            return None;
        }
        if self.lives.len() >= LIVES_MAX && !self.lives.contains_key(&claim.life) {
            self.lives.pop_first();
        }
        let life = self.lives.entry(claim.life).or_insert(Life {
            incarnation: claim.incarnation,
            answers: 0,
            was_settled: now.since(born) >= SETTLED,
            first_told: None,
            told_at: None,
        });
        if claim.incarnation <= life.incarnation {
            return None;
        }
        life.incarnation = claim.incarnation;
        life.answers += 1;
        let is_due = life
            .told_at
            .is_none_or(|told| now.since(told) >= REPEAT_EVERY);
        let signed = self.signed.get(&claim.life).map_or(0, |(_, count)| *count);
        if life.answers.min(signed) < ANSWERS || !is_due {
            return None;
        }
        life.told_at = Some(now);
        let is_stubborn = now.since(*life.first_told.get_or_insert(now)) >= PATIENCE;
        Some(Twin {
            addr: claim.addr,
            stands_down: !life.was_settled || (is_stubborn && me.life < claim.life),
        })
    }
}
