//! What a promotion means for the other copies: which replica has writes that the new primary
//! lacks, and which replaced primary becomes a replica.

use super::{Epoch, Holdings, ReplicatedVolume, Step};
use crate::*;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// What Raft holds of a volume's latest promotion of a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Promotion {
    /// The epoch that it began.
    pub epoch: Epoch,
    /// The epoch's number and the time of the last change that the promoted replica had stored.
    pub replica_epoch: u64,
    pub replica_changed: WallTime,
    /// The nodes whose replica is known to be no newer, whatever it has stored.
    pub older: BTreeSet<NodeId>,
}

impl Holdings {
    /// Like [`Self::step`], and sets a replica aside that is newer than the promoted one was.
    /// `changed` is the time of the replica's last change.
    pub fn next_step(
        &self,
        own: &NodeId,
        record: &ReplicatedVolume,
        promotion: Option<&Promotion>,
        changed: WallTime,
    ) -> Option<Step> {
        let is_newer = self
            .replica
            .zip(promotion)
            .is_some_and(|(replica, promotion)| {
                // At round 0 it is a former primary, whose unsent files are kept already.
                replica.round > 0
                    && promotion.epoch.is_after(replica.epoch)
                    && !promotion.older.contains(own)
                    && (replica.epoch.number, changed)
                        > (promotion.replica_epoch, promotion.replica_changed)
            });
        // Until the new primary exists, this replica may yet be needed in its place.
        let is_settled = record.origin.is_none() && !record.is_removed && record.primary != *own;
        if is_newer && is_settled && self.primary.is_none() {
            Some(Step::SetReplicaAside)
        } else {
            self.step(own, record)
        }
    }

    /// Returns the epoch of a primary that [`Step::SetAside`] should turn into a replica, after it
    /// has kept the files that no replica received. Any other directory is kept whole.
    pub fn rejoining_epoch(&self, own: &NodeId, record: &ReplicatedVolume) -> Option<Epoch> {
        let epoch = self.primary?.epoch;
        let is_replaced = record.epoch.is_after(epoch) && record.primary != *own;
        // Even if the leader has released this node, or it would keep the whole volume aside.
        (is_replaced && !record.is_removed).then_some(epoch)
    }
}

#[cfg(test)]
mod tests {
    use super::super::Position;
    use super::*;

    #[test]
    fn only_a_replica_with_later_writes_is_set_aside() {
        let epoch = |number| Epoch {
            volume: 7,
            number,
            id: number,
        };
        let record = ReplicatedVolume {
            epoch: epoch(3),
            primary: "promoted".into(),
            ..ReplicatedVolume::default()
        };
        let promotion = Promotion {
            epoch: epoch(3),
            replica_epoch: 1,
            replica_changed: WallTime(50),
            older: ["lagged".into()].into(),
        };
        for (node, number, round, changed, is_set_aside) in [
            ("other", 1, 9, 51, true),
            ("other", 2, 1, 0, true),
            ("other", 1, 9, 50, false),
            ("other", 1, 0, 99, false),
            ("other", 3, 1, 99, false),
            ("lagged", 1, 9, 51, false),
        ] {
            let held = Holdings {
                has_replica: true,
                replica: Some(Position {
                    epoch: epoch(number),
                    round,
                }),
                ..Holdings::default()
            };
            let step = held.next_step(&node.into(), &record, Some(&promotion), WallTime(changed));
            let expected = is_set_aside.then_some(Step::SetReplicaAside);
            assert_eq!(step, expected, "{node} {number} {round} {changed}");
        }
    }
}
