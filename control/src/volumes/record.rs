//! The replicated record of one volume's copies.
//!
//! Invariant: a user belongs to at most one copy, and each change of its copy leaves a
//! [`Separation`].

use crate::state::records::{Record, RecordKind, VOLUME};
use serde::{Deserialize, Serialize};
use skep_model::*;
use std::collections::BTreeSet;

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct User {
    pub(crate) service: String,
    pub(crate) slot: u64,
}

impl User {
    pub(crate) fn of(service: &Service, task: &Assignment) -> Self {
        Self {
            service: service.spec.name.clone(),
            slot: task.slot,
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct VolumeCopy {
    pub(crate) node: NodeId,
    /// For messages after the node's removal.
    pub(crate) hostname: String,
    /// The slots that last ran with this copy.
    pub(crate) users: BTreeSet<User>,
    /// As its node reported it. Another time means that the volume was lost and created again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) created: Option<WallTime>,
}

/// A start of a task on another copy than the one with its data. `from` equals `to` if that node
/// lost the volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Separation {
    pub(crate) user: User,
    pub(crate) assignment: AssignmentId,
    pub(crate) from: NodeId,
    pub(crate) from_hostname: String,
    pub(crate) to: NodeId,
    /// The node `to` had no copy before.
    pub(crate) was_empty: bool,
}

impl Separation {
    pub(crate) fn message(&self, volume: &str) -> String {
        if self.from == self.to {
            let node = &self.from_hostname;
            return format!(
                "started on an empty copy of volume {volume}: {node} has lost the one with its data"
            );
        }
        let copy = if self.was_empty {
            "an empty"
        } else {
            "an older"
        };
        format!(
            "started on {copy} copy of volume {volume}: its data was left on {}",
            self.from_hostname
        )
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct VolumeRecord {
    /// The copy that gained a user most recently is the last.
    pub(crate) copies: Vec<VolumeCopy>,
    /// The latest separation of each user.
    pub(crate) separations: Vec<Separation>,
}

impl Record for VolumeRecord {
    const KIND: &'static RecordKind = &VOLUME;
}

impl VolumeRecord {
    pub(crate) fn copy_of(&self, user: &User) -> Option<&VolumeCopy> {
        self.copies.iter().find(|copy| copy.users.contains(user))
    }

    pub(crate) fn copy_on(&self, node: &NodeId) -> Option<&VolumeCopy> {
        self.copies.iter().find(|copy| copy.node == *node)
    }

    /// Returns the copies that have users, the latest first.
    pub(crate) fn used_copies(&self) -> impl Iterator<Item = &VolumeCopy> {
        self.copies
            .iter()
            .rev()
            .filter(|copy| !copy.users.is_empty())
    }

    /// Records that `node` has a copy, and makes it the copy of `user`.
    pub(crate) fn add(&mut self, node: &Node, user: Option<User>, created: Option<WallTime>) {
        for copy in &mut self.copies {
            copy.users.retain(|other| Some(other) != user.as_ref());
        }
        let known = self
            .copies
            .extract_if(.., |copy| copy.node == node.id)
            .last();
        let created = known.as_ref().and_then(|copy| copy.created).or(created);
        let users = known.into_iter().flat_map(|copy| copy.users).chain(user);
        self.copies.push(VolumeCopy {
            node: node.id.clone(),
            hostname: node.display_name().to_owned(),
            users: users.collect(),
            created,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_stays_readable() {
        let stored = concat!(
            r#"{"copies":[{"node":"b","hostname":"two","users":[{"service":"db","slot":1}]}],"#,
            r#""separations":[{"user":{"service":"db","slot":1},"assignment":"t","from":"a","#,
            r#""from_hostname":"one","to":"b","was_empty":true}]}"#
        );
        let record = VolumeRecord::from_bytes(stored.as_bytes()).unwrap();
        assert_eq!(record.to_bytes().unwrap(), stored.as_bytes());
    }
}

#[cfg(test)]
mod compat {
    #[test]
    fn reads_format_1() {
        skep_compat::json::<super::VolumeRecord>("local-volume");
    }
}
