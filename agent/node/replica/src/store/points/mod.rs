//! Restore points: the blocks and files that later commits have replaced in a replica.
//!
//! Each point is a directory `points/NUMBER` in its replica's. Later points have higher numbers.
//!
//! | name | content |
//! |---|---|
//! | `point` | its label, its round, and where that ends in the manifest. Without it there is no point |
//! | `manifest` | a hard link to the replica's manifest, which only grows |
//! | `undo/ID` | a journal with the blocks that the file had at the point, and lost before the next one |
//! | `whole/ID` | the file itself, if it was deleted before the next point |
//!
//! So a file at a point is the first `whole` from there on, or else the replica's file, with the
//! `undo` journals laid over it from the last to that point's. A replica that is promoted or
//! released is *retired*: it moves to `.retired/NAME/RANDOM`, and stays until its points expire.
//!
//! Invariants:
//! - What a commit replaces is durable in the newest point before the commit is applied.
//! - A failure here costs points, and never a round.
//! - One mutex covers all points of a node, and each change of a committed file.

mod catalog;
mod handover;
mod read;
mod retention;
mod retire;
mod undo;

pub use read::PointReader;

use super::Store;
use super::replica::Replica;
use super::space::Space;
use crate::disk::{self, Context};
use crate::{Epoch, index::Index, manifest::Id};
use catalog::{Chain, Point};
use retention::Kind;
use skep_base::mutex::lock;
use skep_model::WallTime;
use skep_model::replication::{KEEP_MS_DEFAULT, PointLabel, RestorePoint};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;

const RETIRED_DIR: &str = ".retired";

pub(super) fn exist(replica: &Path) -> bool {
    replica.join(catalog::POINTS_DIR).exists()
}

/// The points of all volumes on a node.
pub(super) struct Points {
    root: PathBuf,
    /// The cause of the points that are made by the clock.
    pub(super) periodic_cause: &'static str,
    state: Mutex<State>,
    /// These never wait for the disk.
    keep_ms: Mutex<BTreeMap<String, u64>>,
    lineages: Mutex<BTreeMap<String, u64>>,
    counts: Mutex<BTreeMap<String, usize>>,
}

#[derive(Default)]
struct State {
    /// Counts the changes after which a reader must open its files again.
    generation: u64,
    /// The names of the points that are being read, once for each reader.
    open: Vec<String>,
}

/// Permission to read and change points.
pub(super) struct Locked<'a> {
    points: &'a Points,
    state: MutexGuard<'a, State>,
}

impl Points {
    pub(super) fn new(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            periodic_cause: "hourly",
            state: Mutex::default(),
            keep_ms: Mutex::default(),
            lineages: Mutex::default(),
            counts: Mutex::default(),
        }
    }

    pub(super) fn lock(&self) -> Locked<'_> {
        Locked {
            points: self,
            state: lock(&self.state),
        }
    }

    fn keep_ms(&self, volume: &str) -> u64 {
        let known = lock(&self.keep_ms).get(volume).copied();
        known.unwrap_or(KEEP_MS_DEFAULT)
    }

    /// Deletes points until the disk has room for `bytes` more, or none is left.
    pub(super) fn make_room(&self, bytes: u64) -> io::Result<()> {
        if Space::of(&self.root)?.has_room_for_points(bytes) {
            Ok(())
        } else {
            self.lock().give_way(bytes)
        }
    }
}

impl Locked<'_> {
    /// Returns the replicas that have points, the retired ones first.
    fn chains(&self) -> io::Result<Vec<Chain>> {
        let root = &self.points.root;
        let mut chains = Vec::new();
        for volume in catalog::names_in(&root.join(RETIRED_DIR))? {
            let dir = root.join(RETIRED_DIR).join(&volume);
            for name in catalog::names_in(&dir)? {
                chains.push(Chain::read(&volume, dir.join(name), true)?);
            }
        }
        for volume in catalog::names_in(root)? {
            if !volume.starts_with('.') && exist(&root.join(&volume)) {
                chains.push(Chain::read(&volume, root.join(&volume), false)?);
            }
        }
        Ok(chains)
    }

    /// Updates what [`Store::point_counts`] returns.
    pub(super) fn count(&self) {
        let mut counts = BTreeMap::new();
        for chain in self.chains().unwrap_or_default() {
            let listed = chain.listed().count();
            if listed > 0 {
                *counts.entry(chain.volume).or_default() += listed;
            }
        }
        *lock(&self.points.counts) = counts;
    }

    /// Deletes all points of the replica in `dir`.
    pub(super) fn discard(&mut self, dir: &Path) -> io::Result<()> {
        if !exist(dir) {
            return Ok(());
        }
        self.state.generation += 1;
        let mut chain = Chain::read("", dir.to_owned(), false)?;
        // From the oldest on, so that those that a power cut leaves are whole.
        while !chain.points.is_empty() {
            chain.remove(0)?;
        }
        disk::remove_tree(&dir.join(catalog::POINTS_DIR))?;
        self.count();
        Ok(())
    }

    /// Saves what the committed `journals` are about to replace in the files `ids`, and the files
    /// that `index` no longer has. Returns the bytes written.
    pub(super) fn keep_replaced(
        &mut self,
        replica: &Replica,
        index: &Index,
        journals: &Path,
        ids: &[Id],
    ) -> io::Result<u64> {
        self.state.generation += 1;
        if !exist(&replica.dir) {
            return Ok(0);
        }
        let needed = catalog::bytes_in(journals).unwrap_or(0);
        let saved = self.give_way(needed).and_then(|()| {
            let chain = Chain::read(&replica.name, replica.dir.clone(), false)?;
            let newest = chain.points.last();
            newest.map_or(Ok(0), |point| {
                undo::save(point, replica, index, journals, ids)
            })
        });
        saved.or_else(|error| {
            log::warn!(
                "volume {}: its restore points on this node are deleted: {error}",
                replica.name
            );
            self.discard(&replica.dir).map(|()| 0)
        })
    }

    /// Deletes the oldest points while the disk lacks room for `bytes` more, or while points take
    /// more than their share of it. A point that a rollback needs goes last, and only if that helps.
    fn give_way(&mut self, bytes: u64) -> io::Result<()> {
        let root = &self.points.root;
        let mut chains = Vec::new();
        for chain in self.chains()? {
            chains.push((chain.bytes()?, chain));
        }
        loop {
            chains.retain(|(_, chain)| !chain.points.is_empty());
            if chains.is_empty() {
                return Ok(());
            }
            let space = Space::of(root)?;
            let taken: u64 = chains.iter().map(|(taken, _)| taken).sum();
            if space.has_room_for_points(bytes) && taken <= space.points_bytes_max() {
                return Ok(());
            }
            // The volume that takes the most gives way, so that it cannot cost the others theirs.
            let victim = chains
                .iter_mut()
                .max_by_key(|(taken, chain)| (!chain.begins_with_way_back(), *taken));
            let helps = taken > space.points_bytes_max()
                || space.after_freeing(taken).has_room_for_points(bytes);
            let Some((taken, chain)) =
                victim.filter(|(_, chain)| helps || !chain.begins_with_way_back())
            else {
                return Ok(());
            };
            log::warn!(
                "volume {}: restore point {} is deleted, because the disk is short of space",
                chain.volume,
                chain.points[0].stored.label.name
            );
            self.state.generation += 1;
            chain.remove(0)?;
            *taken = chain.bytes()?;
            self.count();
        }
    }

    /// Deletes the points of a chain that are no longer to be kept.
    fn expire(&mut self, chain: &mut Chain) -> io::Result<()> {
        let lineage = lock(&self.points.lineages).get(&chain.volume).copied();
        let own = chain
            .points
            .first()
            .map(|point| point.stored.position.epoch.volume);
        // This node was down when their volume was removed, and a new one has its name.
        let is_stale = chain.is_retired && lineage.is_some() && lineage != own;
        let keep_ms = if is_stale {
            0
        } else {
            self.points.keep_ms(&chain.volume)
        };
        let now = chain.now();
        let before = chain.points.len();
        loop {
            let ages = chain.points.iter().map(|point| retention::Age {
                kind: point.stored.kind,
                made_ms: point.stored.made.clock_ms,
                is_open: self.state.open.contains(&point.stored.label.name),
            });
            let ages: Vec<_> = ages.collect();
            let Some(place) = retention::surplus(&ages, now.clock_ms, keep_ms, chain.is_retired)
            else {
                break;
            };
            self.state.generation += 1;
            chain.remove(place)?;
        }
        if chain.points.len() != before {
            self.count();
        }
        Ok(())
    }

    /// Makes the committed round of each replica a point, unless it has one of that name.
    fn add(&mut self, replicas: &[&Replica], kind: Kind, label: &PointLabel) -> io::Result<()> {
        for replica in replicas {
            let mut chain = Chain::read(&replica.name, replica.dir.clone(), false)?;
            if chain.find(&label.name).is_some() {
                continue;
            }
            if !Space::of(&replica.dir)?.has_room_for_points(0) {
                return Err(io::Error::other("the replica's disk is nearly full"));
            }
            self.state.generation += 1;
            chain.add(replica, kind, label)?;
        }
        self.count();
        Ok(())
    }

    /// Makes a point of all replicas of a round if one of them `is_due` for it.
    fn add_if_due(
        &mut self,
        replicas: &[&Replica],
        kind: Kind,
        cause: &str,
        is_due: &dyn Fn(&Replica, &Chain) -> bool,
    ) -> io::Result<()> {
        let mut replicas = replicas.to_vec();
        replicas.retain(|replica| {
            replica.head.position.is_some() && self.points.keep_ms(&replica.name) > 0
        });
        for replica in &replicas {
            let chain = Chain::read(&replica.name, replica.dir.clone(), false)?;
            let newest = chain.listed().last();
            let has_changed = newest.is_none_or(|point| point.stored.serial != replica.head.serial);
            if has_changed && is_due(replica, &chain) && !Space::of(&replica.dir)?.is_nearly_full()
            {
                return self.add(&replicas, kind, &new_label(cause)?);
            }
        }
        Ok(())
    }

    fn add_hourly(&mut self, replicas: &[&Replica]) -> io::Result<()> {
        let points = self.points;
        self.add_if_due(
            replicas,
            Kind::Hourly,
            points.periodic_cause,
            &|replica, chain| {
                let newest = chain.listed().last();
                newest.is_none_or(|point| {
                    let age_ms = chain.now().clock_ms - point.stored.made.clock_ms;
                    age_ms >= retention::interval_ms(points.keep_ms(&replica.name))
                })
            },
        )
    }
}

fn new_label(cause: &str) -> io::Result<PointLabel> {
    let now = WallTime(disk::wall_nanos());
    Ok(PointLabel::new(now, disk::random()?, cause))
}

fn warn(replicas: &[&Replica], result: io::Result<()>) {
    if let Some((replica, error)) = replicas.first().zip(result.err()) {
        log::warn!(
            "volume {}: cannot update its restore points: {error}",
            replica.name
        );
    }
}

/// Makes the points that are due before a round of these epochs changes the replicas.
pub(super) fn before_round(members: &[(&Replica, Epoch)]) {
    let replicas: Vec<_> = members.iter().map(|(replica, _)| *replica).collect();
    let Some((first, epoch)) = members.first() else {
        return;
    };
    // A new primary may lack what this replica has.
    let has_new_primary = |replica: &Replica, _: &Chain| {
        let own = replica.head.position.map(|position| position.epoch);
        members.iter().all(|(_, epoch)| Some(*epoch) != own)
    };
    let cause = format!("before epoch {}", epoch.number);
    let mut points = first.store.points.lock();
    let result = points.add_if_due(&replicas, Kind::Ordered, &cause, &has_new_primary);
    warn(
        &replicas,
        result.and_then(|()| points.add_hourly(&replicas)),
    );
}

/// Makes and deletes the points that are due after a round.
pub(super) fn after_round(replicas: &mut [Replica], has_committed: bool) {
    let replicas: Vec<_> = replicas.iter().collect();
    let Some(first) = replicas.first() else {
        return;
    };
    let mut points = first.store.points.lock();
    let mut update = || {
        points.add_hourly(&replicas)?;
        for replica in &replicas {
            points.expire(&mut Chain::read(&replica.name, replica.dir.clone(), false)?)?;
        }
        if has_committed {
            points.give_way(0)
        } else {
            Ok(())
        }
    };
    warn(&replicas, update());
}

impl Store {
    /// Opens a store whose replicas get one round a day.
    pub fn open_daily(root: &Path) -> io::Result<Self> {
        let mut store = Self::open(root)?;
        store.points.periodic_cause = "daily";
        Ok(store)
    }

    /// Returns true if the disk would still have room for points after this many more bytes.
    pub fn has_room_for_points(&self, bytes: u64) -> io::Result<bool> {
        let existing = self.root.ancestors().find(|dir| dir.exists());
        Ok(Space::of(existing.unwrap_or(&self.root))?.has_room_for_points(bytes))
    }

    /// Sets how long the points of each volume are kept, in milliseconds. This never waits.
    pub fn set_keep(&self, keep_ms: BTreeMap<String, u64>) {
        *lock(&self.points.keep_ms) = keep_ms;
    }

    /// Sets the ID of each volume's lineage. This never waits.
    pub fn set_lineages(&self, lineages: BTreeMap<String, u64>) {
        *lock(&self.points.lineages) = lineages;
    }

    /// Returns the number of points of each volume that has any. This never waits.
    pub fn point_counts(&self) -> BTreeMap<String, usize> {
        lock(&self.points.counts).clone()
    }

    /// Returns the space that the points of each volume take, in bytes.
    pub fn point_bytes(&self) -> io::Result<BTreeMap<String, u64>> {
        let mut sizes = BTreeMap::new();
        let points = self.points.lock();
        for chain in points.chains()? {
            let bytes = chain.bytes()?;
            *sizes.entry(chain.volume).or_default() += bytes;
        }
        Ok(sizes)
    }

    /// Returns the space that the files of each replica take, in bytes.
    pub fn replica_bytes(&self) -> io::Result<BTreeMap<String, u64>> {
        let mut sizes = BTreeMap::new();
        for name in self.list().into_keys() {
            let bytes = catalog::bytes_in(&self.root.join(&name).join("files"))?;
            sizes.insert(name, bytes);
        }
        Ok(sizes)
    }

    /// Returns a volume's points on this node, without the node's ID and name.
    pub fn points(&self, volume: &str) -> io::Result<Vec<RestorePoint>> {
        let points = self.points.lock();
        let mut all = Vec::new();
        for chain in points
            .chains()?
            .iter()
            .filter(|chain| chain.volume == volume)
        {
            for Point { dir, stored } in chain.listed() {
                all.push(RestorePoint {
                    label: stored.label.clone(),
                    epoch: stored.position.epoch.number,
                    changed_at: WallTime(stored.position.wall_nanos),
                    created_at: WallTime(stored.made.wall_nanos),
                    bytes: catalog::point_bytes(dir).on("measure", dir)?,
                    ..RestorePoint::default()
                });
            }
        }
        Ok(all)
    }

    /// Makes the last committed round of these replicas a point. It waits for a round that is under
    /// way until `deadline`.
    pub fn add_point(
        &self,
        volumes: &BTreeSet<String>,
        label: &PointLabel,
        deadline: Instant,
    ) -> io::Result<()> {
        let names: Vec<_> = volumes.iter().map(String::as_str).collect();
        let mut replicas = self.lock_all_until(&names, Some(deadline))?;
        for replica in &mut replicas {
            replica.recover()?;
            disk::ensure(
                replica.head.position.is_some(),
                "the replica is not complete",
            )?;
            let keeps = self.points.keep_ms(&replica.name) > 0;
            disk::ensure(keeps, "the volume keeps no restore points")?;
        }
        let replicas = Vec::from_iter(&replicas);
        self.points.lock().add(&replicas, Kind::Ordered, label)
    }

    /// Does what no round does for the points: it deletes those that have expired or must give way,
    /// and finishes retirements. Call it every few minutes while there are any.
    pub fn tend_points(&self) -> io::Result<()> {
        let retired = {
            let mut points = self.points.lock();
            for mut chain in points.chains()? {
                points.expire(&mut chain)?;
                chain.remove_if_empty()?;
            }
            points.give_way(0)?;
            points.chains()?
        };
        let mut retired = retired.iter().filter(|chain| chain.is_retired);
        retired.try_for_each(|chain| retire::unshare(self, chain, &|_| true))
    }
}
