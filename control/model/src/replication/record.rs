//! What Raft holds of a replicated volume. Rounds do not change it.

use super::Options;
use crate::*;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The time during which one node has the primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Epoch {
    /// Random. Tells the volume from an earlier one of its name.
    pub volume: u64,
    pub number: u64,
    /// Random. A swarm that is restored from a backup may use a number again.
    pub id: u64,
}

impl Epoch {
    pub fn is_after(self, other: Self) -> bool {
        self.volume == other.volume && self.number > other.number
    }
}

/// A round that a replica has committed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    pub epoch: Epoch,
    pub round: u64,
}

impl Position {
    pub fn includes(self, other: Self) -> bool {
        self.epoch == other.epoch && self.round >= other.round
    }
}

/// From what a node makes the primary of a new epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// No node has data yet.
    Empty,
    /// Its local volume of that name, or its primary of an earlier epoch.
    Directory,
    /// Its replica, which must include this round.
    Replica(Position),
}

/// A planned move that is under way.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Move {
    pub id: u64,
    pub to: NodeId,
    /// The bulk is copied. The tasks stop, and the last round follows.
    pub is_stopping: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicatedVolume {
    pub options: Options,
    pub labels: Labels,
    /// Volumes with the same group and primary share their rounds, replicas and moves.
    pub group: String,
    pub epoch: Epoch,
    pub primary: NodeId,
    /// For messages on workers, and after the node's removal.
    pub primary_name: String,
    /// `None` once the primary exists. No task is placed before, and no node makes one after.
    pub origin: Option<Origin>,
    /// Includes nodes that are down and have been replaced, whose copies may still be needed.
    pub replicas: BTreeSet<NodeId>,
    /// The nodes that are to keep no replica, in this epoch.
    pub released: BTreeSet<NodeId>,
    pub moving: Option<Move>,
    /// The ID of the move that began this epoch.
    pub moved_by: Option<u64>,
    /// The target of the latest move and its error, if it failed.
    pub failed_move: Option<(NodeId, String)>,
    /// The nodes are to delete their copies. The mere lack of a record deletes nothing.
    pub is_removed: bool,
}

impl ReplicatedVolume {
    pub fn is_stopping(&self) -> bool {
        self.moving.as_ref().is_some_and(|it| it.is_stopping)
    }

    /// Returns the node of the primary, and then those of the replicas.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeId> {
        [&self.primary].into_iter().chain(&self.replicas)
    }
}

/// The volumes of one group that a primary sends to one replica in each round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoundPlan {
    pub to: NodeId,
    pub volumes: BTreeMap<String, Epoch>,
}

/// Returns the rounds that the node `own` is to send. `is_ready` tells whether it has a volume's
/// primary, with no step under way.
///
/// A round has all volumes of its group, or is not sent. A round without one of them would leave the
/// replicas at two instants, which a failover or a restore point would then keep.
pub fn plan_rounds(
    own: &NodeId,
    records: &BTreeMap<String, ReplicatedVolume>,
    is_ready: impl Fn(&str, &ReplicatedVolume) -> bool,
) -> Vec<RoundPlan> {
    let mut groups: BTreeMap<(&str, &NodeId), BTreeMap<String, Epoch>> = BTreeMap::new();
    for (name, record) in records {
        // The leader ends the origins of a group together. So a volume that has one while the others
        // have none is new, and they do not wait for it.
        if record.primary != *own || record.is_removed || record.origin.is_some() {
            continue;
        }
        for to in &record.replicas {
            let volumes = groups.entry((&record.group, to)).or_default();
            volumes.insert(name.clone(), record.epoch);
        }
    }
    groups.retain(|_, volumes| volumes.keys().all(|name| is_ready(name, &records[name])));
    let plans = groups.into_iter().map(|((_, to), volumes)| RoundPlan {
        to: to.clone(),
        volumes,
    });
    plans.collect()
}

/// Says what to do about the volume `aside` on `host`.
pub fn diverged_remedy(aside: &str, host: &str) -> String {
    format!(
        "save what you need with `skep volume export --node {host} {aside}`, and then run `skep \
         volume rm --node {host} {aside}`"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_has_all_volumes_of_its_group_or_is_not_sent() {
        let own = NodeId::from("a");
        let settled = ReplicatedVolume {
            group: "data".into(),
            primary: own.clone(),
            replicas: BTreeSet::from([NodeId::from("b")]),
            ..ReplicatedVolume::default()
        };
        let with = |change: &dyn Fn(&mut ReplicatedVolume)| {
            let mut record = settled.clone();
            change(&mut record);
            record
        };
        let cases = [
            (settled.clone(), true, "data wal"),
            (settled.clone(), false, ""),
            (with(&|wal| wal.origin = Some(Origin::Empty)), false, "data"),
            (with(&|wal| wal.is_removed = true), false, "data"),
            (with(&|wal| wal.group = "wal".into()), false, "data"),
        ];
        for (wal, is_wal_ready, expected) in cases {
            let records = BTreeMap::from([("data".into(), settled.clone()), ("wal".into(), wal)]);
            let plans = plan_rounds(&own, &records, |name, _| name == "data" || is_wal_ready);
            let sent: Vec<_> = plans
                .into_iter()
                .flat_map(|plan| plan.volumes.into_keys())
                .collect();
            assert_eq!(sent.join(" "), expected, "{:?}", records["wal"]);
        }
    }

    #[test]
    fn the_stored_form_stays_readable() {
        let stored = concat!(
            r#"{"options":{"copies":3,"interval_ms":1,"max_pause_ms":2,"is_auto_failover":true,"max_loss_ms":4},"#,
            r#""labels":{"k":"v"},"group":"data","epoch":{"volume":7,"number":2,"id":8},"primary":"a","#,
            r#""primary_name":"one","origin":{"Replica":{"epoch":{"volume":7,"number":1,"id":9},"round":5}},"#,
            r#""replicas":["b"],"released":["c"],"moving":{"id":1,"to":"b","is_stopping":true},"#,
            r#""moved_by":6,"failed_move":["c","full"],"is_removed":true}"#
        );
        let record: ReplicatedVolume = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), stored);
    }
}
