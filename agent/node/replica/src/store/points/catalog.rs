//! Lists, adds and removes the points of one replica. The caller holds the mutex.

use super::retention::{Kind, Moment};
use super::undo;
use crate::Position;
use crate::disk::{self, Context, invalid};
use crate::index::Index;
use crate::manifest::{Id, Mark};
use crate::store::replica::Replica;
use serde::{Deserialize, Serialize};
use skep_model::replication::PointLabel;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

pub(super) const POINTS_DIR: &str = "points";
pub(super) const UNDO_DIR: &str = "undo";
pub(super) const WHOLE_DIR: &str = "whole";
pub(super) const POINT_FILE: &str = "point";

/// The content of a point's file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Stored {
    pub(super) label: PointLabel,
    pub(super) kind: Kind,
    pub(super) made: Moment,
    pub(super) position: Position,
    /// The replica's count of commits.
    pub(super) serial: u64,
    pub(super) committed: Mark,
}

#[derive(Clone)]
pub(super) struct Point {
    pub(super) dir: PathBuf,
    pub(super) stored: Stored,
}

impl Point {
    pub(super) fn manifest(&self) -> PathBuf {
        self.dir.join("manifest")
    }

    pub(super) fn index(&self) -> io::Result<Index> {
        let lineage = self.stored.position.epoch.volume;
        Index::load(&self.manifest(), lineage, self.stored.committed)
    }

    pub(super) fn undo(&self, id: Id) -> PathBuf {
        self.dir.join(format!("{UNDO_DIR}/{id}"))
    }

    pub(super) fn whole(&self, id: Id) -> PathBuf {
        self.dir.join(format!("{WHOLE_DIR}/{id}"))
    }
}

/// A *chain* is one replica's points, each of which needs all later ones.
pub(super) struct Chain {
    pub(super) volume: String,
    pub(super) dir: PathBuf,
    pub(super) is_retired: bool,
    /// The oldest is first.
    pub(super) points: Vec<Point>,
    /// The directories without a point, which a power cut has left.
    leftovers: Vec<PathBuf>,
    next_number: u64,
}

impl Chain {
    pub(super) fn read(volume: &str, dir: PathBuf, is_retired: bool) -> io::Result<Self> {
        let names = names_in(&dir.join(POINTS_DIR))?;
        let mut numbers: Vec<_> = names
            .iter()
            .filter_map(|name| name.parse::<u64>().ok())
            .collect();
        numbers.sort_unstable();
        let mut points = Vec::new();
        let mut leftovers = Vec::new();
        for number in &numbers {
            let dir = dir.join(format!("{POINTS_DIR}/{number}"));
            match disk::load(&dir.join(POINT_FILE))? {
                Some(stored) => points.push(Point { dir, stored }),
                None => leftovers.push(dir),
            }
        }
        Ok(Self {
            volume: volume.to_owned(),
            dir,
            is_retired,
            points,
            leftovers,
            next_number: numbers.last().map_or(1, |last| last + 1),
        })
    }

    /// Returns the points that users see.
    pub(super) fn listed(&self) -> impl Iterator<Item = &Point> {
        let all = self.points.iter();
        all.filter(|point| point.stored.kind != Kind::Reading)
    }

    pub(super) fn find(&self, name: &str) -> Option<usize> {
        let mut all = self.points.iter();
        all.position(|point| point.stored.label.name == name)
    }

    pub(super) fn now(&self) -> Moment {
        Moment::now(self.points.last().map(|point| point.stored.made))
    }

    /// Returns true if the oldest point is the one from before the latest release.
    pub(super) fn begins_with_way_back(&self) -> bool {
        let precedes_release = |point: &Point| {
            let step = point.stored.label.release.as_ref();
            step.is_some_and(|step| step.from < step.to)
        };
        self.points.iter().rposition(precedes_release) == Some(0)
    }

    /// Returns the space that deleting all points would free, once no file is shared with a primary.
    pub(super) fn bytes(&self) -> io::Result<u64> {
        let mut bytes = 0;
        for point in &self.points {
            bytes += point_bytes(&point.dir)?;
        }
        // The points between two compactions share one manifest.
        let manifests = self.points.iter().map(|point| point.manifest().metadata());
        let mut manifests: Vec<_> = manifests.flatten().collect();
        manifests.dedup_by_key(|manifest| manifest.ino());
        bytes += manifests.iter().map(|manifest| manifest.len()).sum::<u64>();
        if self.is_retired {
            bytes += bytes_in(&self.dir.join("files"))?;
        }
        Ok(bytes)
    }

    /// Adds the replica's committed round, whose journals must have been applied.
    pub(super) fn add(
        &mut self,
        replica: &Replica,
        kind: Kind,
        label: &PointLabel,
    ) -> io::Result<()> {
        let head = replica.head;
        let point = Point {
            dir: self.dir.join(format!("{POINTS_DIR}/{}", self.next_number)),
            stored: Stored {
                label: label.clone(),
                kind,
                made: self.now(),
                position: head
                    .position
                    .ok_or_else(|| invalid("the replica is not complete"))?,
                serial: head.serial,
                committed: head.committed,
            },
        };
        self.leftovers
            .drain(..)
            .try_for_each(|dir| disk::remove_tree(&dir))?;
        disk::create_dir(&point.dir)?;
        disk::link(&replica.manifest(), &point.manifest())?;
        disk::save(&point.dir.join(POINT_FILE), &point.stored)?;
        self.points.push(point);
        self.next_number += 1;
        Ok(())
    }

    /// Removes one point. The one before it takes over the blocks that it needs.
    pub(super) fn remove(&mut self, place: usize) -> io::Result<()> {
        if let Some(earlier) = place.checked_sub(1) {
            undo::merge(&self.points[place], &self.points[earlier])?;
        }
        let point = self.points.remove(place);
        disk::remove_file(&point.dir.join(POINT_FILE))?;
        disk::sync(&point.dir)?;
        disk::remove_tree(&point.dir)?;
        self.remove_if_empty()
    }

    /// Removes a retired replica that has no point left.
    pub(super) fn remove_if_empty(&self) -> io::Result<()> {
        if self.is_retired && self.points.is_empty() {
            disk::remove_tree(&self.dir)?;
            // This fails while the volume has another retired replica.
            drop(self.dir.parent().map(std::fs::remove_dir));
        }
        Ok(())
    }
}

/// Lists a directory, which may be missing.
pub(super) fn names_in(path: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    if let Some(dir) = disk::if_found(disk::open(path))? {
        let add = |name: &Path| {
            names.extend(name.to_str().map(str::to_owned));
            Ok(())
        };
        skep_tree::each_name(&dir, add).on("read", path)?;
    }
    Ok(names)
}

/// Returns the space of the files in a directory, which may be missing.
pub(super) fn bytes_in(path: &Path) -> io::Result<u64> {
    let sizes = names_in(path)?.into_iter().map(|name| {
        let found = path.join(name).metadata();
        found.map_or(0, |found| found.blocks() * 512)
    });
    Ok(sizes.sum())
}

pub(super) fn point_bytes(point: &Path) -> io::Result<u64> {
    Ok(bytes_in(&point.join(UNDO_DIR))? + bytes_in(&point.join(WHOLE_DIR))?)
}

#[cfg(test)]
mod compat {
    #[test]
    fn reads_version_1() {
        skep_compat::postcard::<super::Stored>("restore-point");
    }
}
