//! Joins the restore points of a project's volumes into instants.

use super::Project;
use crate::restore_points::gather;
use skep_backend::{Peers, Replicas};
use skep_base::error::Result;
use skep_model::WallTime;
use skep_model::replication::Instants;
use skep_types::backup::RESTORE_SOURCE;
use skep_types::replication::PointList;
use skep_types::timeline::{Entry, EntryKind};
use std::collections::BTreeMap;

/// No release waits longer for its point.
const POINT_SECONDS_MAX: i64 = 600;

/// The points of all data of a stack. Those with one name are one instant.
pub(crate) struct StackPoints {
    /// By the name of the volume, or by the path.
    pub(crate) lists: BTreeMap<String, PointList>,
}

impl StackPoints {
    pub(crate) async fn gather<B: Peers + Replicas>(node: &B, project: &Project) -> Result<Self> {
        let mut lists: BTreeMap<String, PointList> = BTreeMap::new();
        for volume in project.replicated.keys() {
            lists.insert(volume.clone(), gather(node, volume).await?);
        }
        for (title, point) in project.local_points() {
            lists.entry(title).or_default().points.push(point);
        }
        Ok(Self { lists })
    }

    /// Returns the revision that goes with the data of a point, if the history still has it.
    pub(crate) fn revision_at(&self, project: &Project, name: &str) -> Option<u64> {
        let mut points = self.lists.values().flat_map(|list| &list.points);
        let point = points.find(|point| point.label.name == name)?;
        if project
            .local_point
            .as_ref()
            .is_some_and(|local| local.label.name == name)
        {
            let from = point.label.release.as_ref()?.from;
            return project
                .history
                .revision(from)
                .map(|revision| revision.number);
        }
        // A restore exchanges the files before it deploys, so this point has the backup's data.
        if let Some(step) = &point.label.release
            && let Some(next) = project.history.revision(step.to)
            && next.source.starts_with(RESTORE_SOURCE)
            && next.previous == Some(step.from)
        {
            return None;
        }
        self.lists.iter().find_map(|(volume, list)| {
            let instants = Instants {
                stack: &project.name,
                history: &project.history,
                log: project.replicated.get(volume)?,
                points: &list.points,
            };
            instants.revision_at(name)
        })
    }

    /// Returns when a new release could start, because its tasks wait for the point before it.
    pub(super) fn start_of(&self, project: &Project, release: &Entry) -> Option<WallTime> {
        let points = self.lists.values().flat_map(|list| &list.points);
        let own = points.filter(|point| {
            let delay = point.created_at.seconds() - release.time.seconds();
            let is_own = point.label.release.as_ref().is_some_and(|step| {
                step.stack == project.name
                    && step.from < step.to
                    && Some(step.to) == release.revision
            });
            is_own && (0..=POINT_SECONDS_MAX).contains(&delay)
        });
        own.map(|point| point.created_at).min()
    }

    pub(super) fn entries(&self, project: &Project) -> Vec<Entry> {
        let mut instants: BTreeMap<&str, Entry> = BTreeMap::new();
        for (volume, list) in &self.lists {
            for point in &list.points {
                let name = &point.label.name;
                let entry = instants.entry(name).or_insert_with(|| Entry {
                    name: name.clone(),
                    kind: EntryKind::Point,
                    time: point.created_at,
                    revision: self.revision_at(project, name),
                    description: point.label.cause.clone(),
                    ..Entry::default()
                });
                entry.volumes.insert(volume.clone());
            }
        }
        for entry in instants.values_mut() {
            if entry.volumes.len() < self.lists.len() {
                let volumes: Vec<&str> = entry.volumes.iter().map(String::as_str).collect();
                entry.description += &format!(" (only {})", volumes.join(", "));
            }
        }
        instants.into_values().collect()
    }
}
