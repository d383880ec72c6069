//! What one node does with its copy of a volume, given the leader's record.
//!
//! Invariants:
//! - A primary is deleted only with its volume, or once the next primary has all its data.
//! - A primary and a replica share inodes while one is made from the other, so neither is written
//!   while a node has both.
//! - A record that is older than a copy changes nothing.

use super::{Epoch, Origin, Position, ReplicatedVolume};
use crate::*;
use serde::{Deserialize, Serialize};

/// Stored with a node's volume, and makes it a primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Mark {
    pub epoch: Epoch,
    pub seal: Option<Seal>,
}

/// Says that nothing has written to a primary since the last round of a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seal {
    pub move_id: u64,
    pub round: u64,
}

/// What a node has under one name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holdings {
    /// A volume, with or without a mark.
    pub has_directory: bool,
    pub primary: Option<Mark>,
    /// A replica, complete or not.
    pub has_replica: bool,
    pub replica: Option<Position>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Gives the volume the record's epoch and no seal. Creates it if there is none.
    Mark,
    /// Builds the primary from the replica.
    Promote,
    /// Turns the sealed primary into a replica.
    Demote,
    /// Stops the volume's containers, and renames it to `NAME.diverged-N`.
    SetAside,
    /// Turns a replica of another history into `NAME.diverged-N`.
    SetReplicaAside,
    RemovePrimary,
    RemoveReplica,
    /// The node lacks what it should make the primary from.
    Fail,
}

impl Holdings {
    /// Returns the latest epoch that the node has data of.
    pub fn epoch(&self) -> Option<Epoch> {
        let both = [
            self.primary.map(|it| it.epoch),
            self.replica.map(|it| it.epoch),
        ];
        both.into_iter().flatten().max_by_key(|it| it.number)
    }

    pub fn is_empty(&self) -> bool {
        self.primary.is_none() && !self.has_replica
    }

    /// Returns the next step of the node `own`.
    pub fn step(&self, own: &NodeId, record: &ReplicatedVolume) -> Option<Step> {
        let epoch = record.epoch;
        if self.epoch().is_some_and(|it| it.is_after(epoch)) {
            return None;
        }
        let origin = record
            .origin
            .filter(|_| record.primary == *own && !record.is_removed);
        if let Some(mark) = self.primary {
            return self.step_of_primary(mark, record, origin);
        }
        if self
            .replica
            .is_some_and(|it| it.epoch != epoch && !epoch.is_after(it.epoch))
        {
            return Some(Step::SetReplicaAside);
        }
        match origin {
            Some(Origin::Directory) if !self.has_directory => Some(Step::Fail),
            Some(Origin::Empty | Origin::Directory) if self.replica.is_some() => {
                Some(Step::SetReplicaAside)
            }
            Some(Origin::Empty | Origin::Directory) => Some(Step::Mark),
            Some(Origin::Replica(least)) if !self.replica.is_some_and(|it| it.includes(least)) => {
                Some(Step::Fail)
            }
            Some(Origin::Replica(_)) if self.has_directory => Some(Step::SetAside),
            Some(Origin::Replica(_)) => Some(Step::Promote),
            None => (self.has_replica && (record.is_removed || record.released.contains(own)))
                .then_some(Step::RemoveReplica),
        }
    }

    fn step_of_primary(
        &self,
        mark: Mark,
        record: &ReplicatedVolume,
        origin: Option<Origin>,
    ) -> Option<Step> {
        let sealed_by = mark.seal.map(|it| it.move_id);
        if self.has_replica {
            Some(Step::RemoveReplica)
        } else if mark.epoch == record.epoch && record.is_removed {
            Some(Step::RemovePrimary)
        } else if mark.epoch == record.epoch {
            let is_cancelled =
                sealed_by.is_some() && sealed_by != record.moving.as_ref().map(|it| it.id);
            is_cancelled.then_some(Step::Mark)
        } else if origin == Some(Origin::Directory) {
            Some(Step::Mark)
        } else if origin.is_none() && record.origin.is_some() && !record.is_removed {
            // The new primary may yet fail.
            None
        } else if sealed_by.is_some() && sealed_by == record.moved_by {
            Some(Step::Demote)
        } else {
            Some(Step::SetAside)
        }
    }

    /// Returns true if this is the record's primary, and sends rounds.
    pub fn is_primary(&self, record: &ReplicatedVolume) -> bool {
        let mark = Mark {
            epoch: record.epoch,
            seal: None,
        };
        self.primary == Some(mark) && !self.has_replica && !record.is_removed
    }

    /// Returns why no container may start with the volume on the node `own`.
    pub fn refusal(&self, own: &NodeId, record: &ReplicatedVolume) -> Option<String> {
        if self.primary.is_none()
            && (record.is_removed
                || self.has_directory && (record.primary != *own || record.origin.is_some()))
        {
            // Only the name is the same, or the volume has yet to be adopted.
            None
        } else if record.is_removed {
            Some("it is being removed".into())
        } else if record.primary != *own {
            Some(format!(
                "its primary is on {}: use that node, or see `skep volume ps`",
                record.primary_name
            ))
        } else if record.is_stopping() {
            Some("it is moving to another node".into())
        } else {
            (!self.is_primary(record))
                .then(|| "this node does not have its data: see `skep volume ps`".into())
        }
    }

    /// Like `refusal`, where the swarm has no record of the volume.
    pub fn refusal_without_record(&self) -> Option<String> {
        let is_closed = self.replica.is_some() && (!self.has_directory || self.primary.is_some());
        is_closed.then(|| {
            "this node has only a replica: in a swarm, use `skep volume promote` or `volume rm`"
                .into()
        })
    }

    /// Returns true if the node `own` takes a round that `sender` sends in `epoch`.
    pub fn admits(
        &self,
        own: &NodeId,
        record: &ReplicatedVolume,
        sender: &NodeId,
        epoch: Epoch,
    ) -> bool {
        (&record.primary, record.epoch) == (sender, epoch)
            && record.replicas.contains(own)
            && !record.is_removed
            && self.primary.is_none()
    }
}
