//! Freezes the containers that can write to some volumes, so that a reader sees one instant.
//!
//! Each container's shim enforces the deadline. A shim up to 0.2.0 cannot, so its container is
//! never frozen. A paused container is only watched. Processes of the host are not noticed.
//!
//! | during a freeze | effect |
//! |---|---|
//! | `exec`, `pause`, a health check | waits |
//! | a signal: stop, kill, an expired lease | thaws that container, and the freeze fails |
//! | create, start, `unpause`, `cp`, an import, the volume's removal | the freeze fails |

use super::Executor;
use crate::container::Container;
use crate::container::freeze_turns::Turn;
use crate::container::record::Status;
use crate::fs::writes::{Trees, Watch};
use skep_base::clock::with_timeout;
use skep_base::error::{Error, Kind, Result};
use skep_model::WallTime;
use skep_shim::{FreezeHold, Shim, cgroup};
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// How long a freeze waits for other freezes and writers. Nothing is frozen for it meanwhile.
const WAIT_MAX: Duration = Duration::from_secs(45);
const RETRY_DELAY: Duration = Duration::from_millis(25);
/// A longer limit is cut to this.
const LIMIT_MAX: Duration = Duration::from_secs(3600);
/// Timeout for a shim's response to a thaw.
const THAW_TIMEOUT: Duration = Duration::from_secs(10);

/// Volumes that nothing writes to. Dropping it thaws their containers.
pub struct Frozen {
    executor: Executor,
    /// The name and creation time of each volume.
    volumes: Vec<(String, WallTime)>,
    watch: Watch,
    holds: Vec<FreezeHold>,
    running: Vec<(Turn, Shim)>,
    /// The cgroups of the paused containers.
    paused: Vec<PathBuf>,
}

impl Executor {
    /// Freezes every running container that can write to one of the volumes, for at most `limit`.
    /// Returns when all are frozen. Before that, it may wait for another freeze or for a start.
    ///
    /// # Errors
    /// `NotFound` for an unknown volume, `Conflict` if the containers were not frozen in time, and
    /// `NotImplemented` if one has a shim up to 0.2.0.
    pub async fn freeze_volumes(&self, names: &[String], limit: Duration) -> Result<Frozen> {
        self.freeze_with_paths(names, &[], limit).await
    }

    /// Like [`Self::freeze_volumes`], also for the containers that can write to these host paths.
    pub(super) async fn freeze_with_paths(
        &self,
        names: &[String],
        paths: &[PathBuf],
        limit: Duration,
    ) -> Result<Frozen> {
        let limit = limit.min(LIMIT_MAX);
        let start = Instant::now();
        let shown = paths.iter().map(|path| path.display().to_string());
        let all: Vec<String> = names.iter().cloned().chain(shown).collect();
        let context = format!("cannot freeze volume {}", all.join(", "));
        loop {
            let attempt = async { self.take_turns(names, paths, limit)?.freeze(limit).await };
            match attempt.await {
                Err(error) if error.kind == Kind::Unavailable => {
                    if start.elapsed() > WAIT_MAX {
                        return Err(Error::conflict(format!("{context}: {error}: try again")));
                    }
                }
                result => return result.map_err(|e| e.context(context)),
            }
            smol::Timer::after(RETRY_DELAY).await;
        }
    }

    /// Returns the directories of the volumes, including those that they bind.
    pub(super) fn volume_trees(&self, names: &[String]) -> Trees {
        let volumes = &self.inner.mounts.volumes;
        let bound = names.iter().filter_map(|it| volumes.bound_directory(it));
        Trees {
            roots: names
                .iter()
                .map(|it| volumes.path(it))
                .chain(bound)
                .collect(),
            with_parents: true,
        }
    }

    /// Reserves the containers. `Unavailable` means that it is too early.
    fn take_turns(&self, names: &[String], paths: &[PathBuf], limit: Duration) -> Result<Frozen> {
        let created = |it: &String| Ok((it.clone(), self.inner.mounts.volumes.get(it)?.created));
        let mut trees = self.volume_trees(names);
        trees
            .roots
            .extend(paths.iter().flat_map(|path| self.aliases(path)));
        let mut frozen = Frozen {
            executor: self.clone(),
            volumes: names.iter().map(created).collect::<Result<_>>()?,
            watch: self
                .inner
                .fs
                .writes
                .watch(&trees)
                .map_err(Error::unavailable)?,
            holds: Vec::new(),
            running: Vec::new(),
            paused: Vec::new(),
        };
        for container in self.inner.containers.all() {
            if !can_write(&container, &trees) {
                continue;
            }
            let name = container.name();
            let wait = |why| Error::unavailable(format!("container {name} {why}"));
            let turn = container.take_freeze_turn(limit);
            let turn = turn.ok_or_else(|| wait("is busy with another pause or a health check"))?;
            let (shim, status, group) = {
                let inner = container.lock();
                let group = self.inner.paths.cgroup(&inner.record);
                (inner.shim.clone(), inner.state.status, group)
            };
            match shim {
                None => return Err(wait("has no shim")),
                Some(_) if status == Status::Paused => frozen.paused.push(group),
                Some(shim) => frozen.running.push((turn, shim)),
            }
        }
        Ok(frozen)
    }
}

/// Returns true if the container has processes, and one of `trees` is its upper directory or a writable mount.
pub(super) fn can_write(container: &Container, trees: &Trees) -> bool {
    let inner = container.lock();
    let mut mounts = inner.record.mounts.iter();
    (inner.shim.is_some() || inner.state.is_running())
        && (mounts.any(|it| it.writable && trees.mounted_by(it))
            || trees.roots.contains(&container.upper_dir()))
}

/// Returns once the shim has ended its holds, which it does a moment after they are dropped.
pub(super) async fn settle_freezer(shim: &Shim) -> Result<()> {
    let ended = with_timeout(THAW_TIMEOUT, shim.end_freeze()).await;
    ended.ok_or_else(|| Error::unavailable("the container's shim does not answer: try again"))
}

impl Frozen {
    /// Returns when the shims thaw by themselves, or `None` if no container was running. It is up
    /// to a quarter of the limit early if this freeze has joined another.
    pub fn deadline(&self) -> Option<Instant> {
        self.running.iter().map(|(turn, _)| turn.deadline).min()
    }

    /// Thaws the containers. Returns true only if nothing could write to the volumes since
    /// [`Executor::freeze_volumes`] returned.
    pub async fn thaw(self) -> bool {
        let volumes = &self.executor.inner.mounts.volumes;
        let is_same = |(name, created): &(String, WallTime)| {
            volumes.get(name).is_ok_and(|it| it.created == *created)
        };
        let mut has_lasted = self.paused.iter().all(|it| cgroup::is_frozen(it))
            && self.volumes.iter().all(is_same)
            && self.watch.is_intact();
        let releases: Vec<_> = self.holds.into_iter().map(FreezeHold::release).collect();
        for release in releases {
            has_lasted &= with_timeout(THAW_TIMEOUT, release).await == Some(true);
        }
        has_lasted
    }

    async fn freeze(mut self, limit: Duration) -> Result<Self> {
        let Some(deadline) = self.deadline() else {
            return Ok(self);
        };
        let left = || deadline.saturating_duration_since(Instant::now());
        let failed = |turn: &Turn, error: Option<Error>| {
            let error = match error {
                Some(error) if error.kind != Kind::NotFound => error,
                _ if left() > RETRY_DELAY => Error::unavailable("it is stopping"),
                _ => Error::conflict(format!(
                    "its processes did not stop within {limit:?}, as when they wait for the disk: allow a longer pause"
                )),
            };
            error.context(format!("container {}", turn.container.name()))
        };
        for (turn, shim) in &self.running {
            match with_timeout(left(), shim.freeze(deadline)).await {
                Some(Ok(hold)) => self.holds.push(hold),
                other => return Err(failed(turn, other.and_then(Result::err))),
            }
        }
        for ((turn, _), hold) in self.running.iter().zip(&self.holds) {
            match with_timeout(left(), hold.frozen()).await {
                Some(Ok(true)) => {}
                other => return Err(failed(turn, other.and_then(Result::err))),
            }
        }
        Ok(self)
    }
}
