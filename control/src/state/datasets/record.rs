//! The one record of a *dataset*: a volume or a bound path in which services have data. It is kept under its
//! title, and outlasts those services.
//!
//! Invariants:
//! - A user belongs to at most one copy, and each change of its copy leaves a [`Separation`].
//! - An identity changes only to one that descends from it, to one that an agent has put there on request, or
//!   when the owner accepts another.
//! - A service's mounts change only once a task has started with others. So a release that never started, or an
//!   adoption that did not finish, leaves them at the place that has the data.

use crate::state::records::{DATASET, Record, RecordKind};
use serde::{Deserialize, Serialize};
use skep_model::data_terms::KnownCopy;
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};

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

/// What has become of a service's mount.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Standing {
    /// The service's latest task has started with it.
    #[default]
    Current,
    /// The service has got another volume at its target.
    Left,
    /// The same, by a rollback to an older volume, which lacks what the service has written to this one.
    LeftNewer,
    /// The project's volume has taken the place of this directory.
    Copied,
}

/// One service's mount of a dataset. The service is known by its name, so that this outlasts `stack rm`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DataMount {
    pub(crate) service: String,
    /// Empty for a service outside any stack.
    pub(crate) stack: String,

    /// The image with which it has last started. 0.5.0 has recorded only its repository.
    pub(crate) image: String,
    /// It has no source for a volume that its node has named, and no target if only the image declares that.
    pub(crate) mount: Mount,
    /// The nodes on which the service has last used its paths.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) nodes: BTreeSet<NodeId>,
    /// The value of the service's label [`NO_BACKUP_LABEL`].
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) no_backup: String,
    /// The version of the state at which the service has got its present mounts.
    pub(crate) since: u64,
    pub(crate) standing: Standing,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Dataset {
    /// The copies of a local volume that tasks have used. The one that gained a user most recently is the last.
    pub(crate) copies: Vec<VolumeCopy>,
    /// The latest separation of each user.
    pub(crate) separations: Vec<Separation>,
    /// Which data belongs here, by the node. A replicated volume has one entry, under the empty ID.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) identities: BTreeMap<NodeId, KnownCopy>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) mounts: Vec<DataMount>,
    /// The stack that has mounted it first, of those that still do. It stays when the last mount goes.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) project: String,
    /// The title of the dataset out of which its files were taken.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) set_aside_from: Option<String>,
    /// False in a record that 0.5.0 has written, which keeps the identities and the mounts in others.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_whole: bool,
}

impl Record for Dataset {
    const KIND: &'static RecordKind = &DATASET;
}

impl Dataset {
    /// Returns true if nothing is known of any data here, so that the record goes.
    pub(crate) fn is_empty(&self) -> bool {
        self.copies.is_empty()
            && self.identities.is_empty()
            && self.mounts.is_empty()
            && self.set_aside_from.is_none()
    }

    /// Returns true if it is a local volume that a task has used.
    pub(crate) fn has_copies(&self) -> bool {
        !self.copies.is_empty()
    }

    /// Returns the standing of the mount of the service with this name, if that has one.
    pub(crate) fn standing_of(&self, service: &str) -> Option<Standing> {
        let own = self.mounts.iter().find(|mount| mount.service == service);
        own.map(|mount| mount.standing)
    }

    /// Replaces the mounts of the service with this name.
    pub(crate) fn set_mounts(
        &mut self,
        service: &str,
        mounts: impl IntoIterator<Item = DataMount>,
    ) {
        self.mounts.retain(|mount| mount.service != service);
        self.mounts.extend(mounts);
        self.mounts
            .sort_by(|one, other| one.service.cmp(&other.service));
        let current = || {
            self.mounts
                .iter()
                .filter(|mount| mount.standing == Standing::Current && !mount.stack.is_empty())
        };
        if let Some(first) = current().min_by_key(|mount| mount.since)
            && current().all(|mount| mount.stack != self.project)
        {
            self.project.clone_from(&first.stack);
        }
    }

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

/// Returns the title of the dataset that has the record of a mount.
pub(crate) fn title_of(mount: &Mount) -> &str {
    mount.source.trim_end_matches('/')
}

/// Returns the mount of a volume that its node has named, with the one of the `targets` that its name stands for.
pub(crate) fn kept_mount(name: &str, targets: &[String]) -> Mount {
    let target = targets
        .iter()
        .find(|target| is_kept_volume_at(name, target));
    Mount {
        kind: "volume".to_owned(),
        target: target.cloned().unwrap_or_default(),
        ..Mount::default()
    }
}

/// Returns true if a volume that its node has named is the one at `target`.
pub(crate) fn is_kept_volume_at(name: &str, target: &str) -> bool {
    name.rsplit('.').next() == kept_volume_name("", 0, target).rsplit('.').next()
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
        let record = Dataset::from_bytes(stored.as_bytes()).unwrap();
        assert_eq!(record.to_bytes().unwrap(), stored.as_bytes());
    }
}

#[cfg(test)]
mod compat {
    #[test]
    fn reads_format_1() {
        skep_compat::json::<super::Dataset>("local-volume");
        skep_compat::json::<super::Dataset>("dataset");
    }
}
