//! All replicas of a node, each in a directory of its own.
//!
//! Invariants: one call at a time has a replica's lock. The mutex is never held across I/O.

mod compact;
mod data;
mod points;
mod receive;
mod replica;
mod space;
mod stage;
mod tree;

pub(crate) use data::copy as copy_file;
pub use points::PointReader;

use crate::disk::{self, Context};
use crate::{Epoch, Position, Received, index::is_file_name, wire::Wire};
use replica::Replica;
use skep_base::mutex::lock;
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// What is known of a replica between calls.
#[derive(Clone, Copy, Default)]
struct Status {
    exists: bool,
    position: Option<Position>,
    /// This process staged all that is staged, without an error, so the manifest describes it.
    is_stage_known: bool,
    /// Files are missing or have the wrong size. The next round verifies all.
    is_damaged: bool,
    is_locked: bool,
    /// The bytes written for restore points that the primary has yet to hear of.
    points_written: u64,
}

/// All replicas of a node. Calls that change the same volume wait for each other.
pub struct Store {
    root: PathBuf,
    replicas: Mutex<BTreeMap<String, Status>>,
    unlocked: Condvar,
    points: points::Points,
}

impl Store {
    /// Finishes committed rounds. A replica for which that fails is listed as incomplete.
    pub fn open(root: &Path) -> io::Result<Self> {
        let store = Self {
            root: root.to_owned(),
            replicas: Mutex::default(),
            unlocked: Condvar::new(),
            points: points::Points::new(root),
        };
        let Some(dir) = disk::if_found(disk::open(root))? else {
            return Ok(store);
        };
        let mut commits = Vec::new();
        let mut are_finished = true;
        skep_tree::each_name(&dir, |name| {
            let name = name.to_str().unwrap_or_default();
            if name.starts_with(replica::COMMIT_PREFIX) {
                commits.push(root.join(name));
            } else if let Ok(mut replica) = store.lock(name)
                && let Err(error) = replica.recover().and_then(|()| replica.check_files())
            {
                log::warn!("the replica of volume {name} is incomplete: {error}");
                replica.status.position = None;
                are_finished = false;
            }
            Ok(())
        })
        .on("read", root)?;
        if are_finished
            && let Err(error) = commits.iter().try_for_each(|path| disk::remove_file(path))
        {
            log::warn!("{error}");
        }
        if let Err(error) = store.resume_retirements() {
            log::warn!("cannot separate restore points from their primary: {error}");
        }
        store.points.lock().count();
        Ok(store)
    }

    /// Returns each replica's round, or `None` if it has no complete one. This never waits.
    pub fn list(&self) -> BTreeMap<String, Option<Position>> {
        let mut list = BTreeMap::new();
        for (name, status) in self.statuses().iter().filter(|(_, status)| status.exists) {
            list.insert(name.clone(), status.position.filter(|_| !status.is_damaged));
        }
        list
    }

    /// Receives one round. `admit` is asked for each volume at the start, and before the commit.
    pub fn receive_round(
        &self,
        stream: &mut (impl Read + Write),
        admit: &dyn Fn(&str, Epoch) -> Result<(), String>,
    ) -> io::Result<Received> {
        receive::run(self, Wire::new(stream), admit)
    }

    /// Builds the last committed round as the durable directory `target`, which it replaces.
    ///
    /// The tree shares its files with the replica: call `remove` before anything writes to either.
    pub fn build_tree(&self, name: &str, target: &Path) -> io::Result<()> {
        let mut replica = self.lock(name)?;
        replica.recover()?;
        tree::build(&mut replica, target).on(&format!("build volume {name} in"), target)
    }

    /// Makes the quiet directory `data` the replica at round 0 of `epoch`, by hard links. Does
    /// nothing if the replica has reached that epoch, so `data` may then be partly deleted.
    pub fn take_tree(&self, name: &str, data: &Path, epoch: Epoch) -> io::Result<()> {
        let mut replica = self.lock(name)?;
        replica.recover()?;
        match replica.head.position.map(|position| position.epoch) {
            Some(own)
                if own == epoch || (own.volume == epoch.volume && own.number > epoch.number) =>
            {
                Ok(())
            }
            _ => tree::take(&mut replica, data, epoch),
        }
    }

    /// Durably removes a replica, if it exists. Its restore points go with it.
    pub fn remove(&self, name: &str) -> io::Result<()> {
        self.lock(name)?.remove()
    }

    fn statuses(&self) -> MutexGuard<'_, BTreeMap<String, Status>> {
        lock(&self.replicas)
    }

    fn lock(&self, name: &str) -> io::Result<Replica<'_>> {
        Ok(self.lock_all(&[name])?.remove(0))
    }

    /// Takes all locks at once, so that two rounds cannot deadlock.
    fn lock_all(&self, names: &[&str]) -> io::Result<Vec<Replica<'_>>> {
        self.lock_all_until(names, None)
    }

    fn lock_all_until(
        &self,
        names: &[&str],
        deadline: Option<Instant>,
    ) -> io::Result<Vec<Replica<'_>>> {
        for (place, name) in names.iter().enumerate() {
            let is_valid = is_file_name(name.as_bytes()) && !name.starts_with('.');
            if !is_valid || names[..place].contains(name) {
                return Err(disk::invalid(&format!(
                    "the volume name {name:?} is invalid or repeated"
                )));
            }
        }
        let mut statuses = self.statuses();
        while names
            .iter()
            .any(|name| statuses.get(*name).is_some_and(|status| status.is_locked))
        {
            let left = deadline.map_or(Duration::MAX, |deadline| deadline - Instant::now());
            if left.is_zero() {
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "the replica is still receiving a round",
                ));
            }
            (statuses, _) = self
                .unlocked
                .wait_timeout(statuses, left)
                .unwrap_or_else(PoisonError::into_inner);
        }
        let lock = |name: &&str| {
            let status = statuses.entry((*name).to_owned()).or_default();
            status.is_locked = true;
            Replica::new(self, name, *status)
        };
        Ok(names.iter().map(lock).collect())
    }

    /// Shows the status of several replicas to `list` at once.
    fn publish<'a>(&self, replicas: impl Iterator<Item = &'a Replica<'a>>) {
        self.statuses()
            .extend(replicas.map(|replica| (replica.name.clone(), replica.status)));
    }

    fn unlock(&self, name: &str, status: Status) {
        if status.exists {
            self.statuses().insert(
                name.to_owned(),
                Status {
                    is_locked: false,
                    ..status
                },
            )
        } else {
            self.statuses().remove(name)
        };
        self.unlocked.notify_all();
    }
}
