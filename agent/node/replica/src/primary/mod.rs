//! The primary's side of a round: when to pass over the volumes, to freeze, and to commit.
//!
//! Invariant: only a complete pass during which no writer ran is committed.

mod diff;
mod pass;
mod sender;
mod settle;
mod stamps;
mod volume;

use crate::disk::{self, ensure};
use crate::wire::{Reply, Request, VERSION, VOLUMES_MAX, Wire, unexpected};
use crate::{Check, Epoch, Outcome, Pause, Progress, RoundError};
use sender::{Cost, Sender};
use skep_model::backup::RecordingBasis;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use volume::{Verified, Volume};

/// The most freezes in a round.
const TRIES_MAX: u32 = 3;
/// The most passes that try to catch up before a freeze.
const PASSES_MAX: u32 = 4;
/// A pass that copied this briefly leaves too little behind to be worth another.
const SHORT_PASS: Duration = Duration::from_millis(100);
/// The same for a night, which would otherwise spend most of its time in reading a busy database again.
const SHORT_NIGHTLY_PASS: Duration = Duration::from_secs(2);
/// After each further overrun, one more round leaves its pause unused, up to this many. A round
/// with better chances uses it.
const BACKOFF_ROUNDS_MAX: u32 = 7;
/// An estimate is taken in competition with the writers, so only this multiple of the pause is
/// hopeless.
const ESTIMATE_MARGIN: u32 = 2;
/// The longest pause that is used with a replica, which gives a silent stream up.
const PAUSE_MAX: Duration = Duration::from_secs(90);

/// A part of a directory. The paths are relative to it.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// The one entry that counts, if not all do.
    pub only: Option<PathBuf>,
    pub without: Vec<PathBuf>,
}

impl Selection {
    pub fn has(&self, path: &Path) -> bool {
        let is_chosen = self.only.as_ref().is_none_or(|only| only.starts_with(path));
        is_chosen && !self.without.iter().any(|left| left == path)
    }
}

/// The primary's state for one volume and one replica node.
pub struct Source {
    name: String,
    data: PathBuf,
    state: PathBuf,
    /// The volume's witnesses. Without them, no damage is noticed.
    witnesses: Option<PathBuf>,
    selection: Selection,
    /// The most bytes that the hashes of blocks may fill on the file system of `state`.
    hash_bytes_max: Option<u64>,
    epoch: Epoch,
    verified: Option<Verified>,
    backoff: Option<Backoff>,
    pub(crate) recent: Duration,
    /// Only a round that goes into a backup has one. That is needed most when the disk takes no writes.
    pub(crate) basis: Option<Arc<RecordingBasis>>,
    is_export: bool,
}

impl Source {
    /// `state` is a directory of its own on the file system of `data`. It must be kept for as long
    /// as the replica has a round of `epoch`. This does no I/O.
    pub fn new(name: &str, data: &Path, state: &Path, epoch: Epoch) -> Self {
        Self {
            name: name.to_owned(),
            data: data.to_owned(),
            state: state.to_owned(),
            witnesses: None,
            selection: Selection::default(),
            hash_bytes_max: None,
            epoch,
            verified: None,
            backoff: None,
            recent: skep_tree::ctime::RECENT,
            basis: None,
            is_export: false,
        }
    }

    /// Limits a recording to a part of the directory.
    pub fn with_selection(self, selection: Selection) -> Self {
        Self { selection, ..self }
    }

    /// Gives a recording what only a tar archive needs: the identity of the data, and which files have holes.
    pub fn for_export(self) -> Self {
        Self {
            is_export: true,
            ..self
        }
    }

    /// Keeps no hashes that would fill the file system of `state` beyond `bytes`. A file without
    /// them is sent whole if it changes.
    pub fn with_hash_limit(self, bytes: u64) -> Self {
        Self {
            hash_bytes_max: Some(bytes),
            ..self
        }
    }

    /// Names the file of the volume's witnesses, which the sources for all its replicas share.
    pub fn with_witnesses(self, path: &Path) -> Self {
        Self {
            witnesses: Some(path.to_owned()),
            ..self
        }
    }
}

/// The conditions under which a last pass did not fit.
#[derive(Clone, Copy)]
struct Backoff {
    allowed: Duration,
    estimate: Duration,
    bytes: u64,
    /// The rounds to leave out, and how many of them have passed.
    rounds: u32,
    skipped: u32,
}

/// How a freeze ended.
enum Attempt {
    Instant { at: Instant, wall_nanos: i64 },
    TooShort(Backoff),
    Disturbed,
}

struct Round<'a> {
    volumes: Vec<Volume<'a>>,
    sender: Sender<'a>,
    paused: Duration,
}

/// Sends one round of several volumes: one freeze, and one atomic commit on the replica.
pub fn send_round(
    sources: &mut [Source],
    stream: &mut (impl Read + Write),
    pause: &mut dyn Pause,
    check: Check,
    progress: &Progress,
) -> Result<Outcome, RoundError> {
    Round::start(sources, Sender::new(Wire::new(stream), progress))?.run(pause, check)
}

impl<'a> Round<'a> {
    fn start(sources: &'a mut [Source], mut sender: Sender<'a>) -> Result<Self, RoundError> {
        ensure(
            sources.len() <= VOLUMES_MAX,
            "tasks can share at most 64 replicated volumes",
        )?;
        let names = sources
            .iter()
            .map(|source| (source.name.clone(), source.epoch));
        sender.wire.send(&Request::Version(VERSION), &[])?;
        let summaries = match sender.ask(&Request::Hello(names.collect()))? {
            Reply::Hello(summaries) if summaries.len() == sources.len() => summaries,
            _ => return Err(unexpected().into()),
        };
        let volumes = (0..).zip(sources).zip(summaries);
        let volumes =
            volumes.map(|((number, source), summary)| Volume::new(number, source, summary));
        Ok(Self {
            volumes: volumes.collect::<Result<_, _>>()?,
            sender,
            paused: Duration::ZERO,
        })
    }

    fn run(mut self, pause: &mut dyn Pause, check: Check) -> Result<Outcome, RoundError> {
        let mut instant = Instant::now();
        let mut is_idle = check == Check::Timestamps;
        for volume in &mut self.volumes {
            is_idle = is_idle && volume.is_untouched(&mut self.sender)?;
        }
        if !is_idle {
            for volume in &mut self.volumes {
                volume.load(&mut self.sender, check)?;
            }
            let cost = self.pass(check)?;
            if cost.is_disturbed || self.volumes.iter().any(|volume| volume.is_changed) {
                instant = self.reach_instant(pause, cost)?;
            }
            for volume in &mut self.volumes {
                volume.remember(&mut self.sender)?;
            }
        }
        self.sender.confirm(&Request::Done)?;
        let volumes = self
            .volumes
            .into_iter()
            .map(|volume| volume.outcome)
            .collect();
        Ok(Outcome {
            instant,
            paused: self.paused,
            volumes,
        })
    }

    /// Passes over all volumes while their writers run.
    fn pass(&mut self, check: Check) -> io::Result<Cost> {
        let start = Instant::now();
        self.sender.cost = Cost::default();
        for volume in &mut self.volumes {
            pass::run(volume, &mut self.sender, check, false)?;
        }
        Ok(Cost {
            elapsed: start.elapsed(),
            ..std::mem::take(&mut self.sender.cost)
        })
    }

    /// Repeats passes for as long as they get shorter.
    fn catch_up(&mut self, pause: &dyn Pause, mut cost: Cost) -> io::Result<Cost> {
        let basis = self.volumes[0].source.basis.as_ref();
        let is_later_night = basis.is_some_and(|basis| !basis.pieces.is_empty());
        let mut before = Duration::MAX;
        for _ in 0..PASSES_MAX {
            if is_hopeless(pause, &cost)
                || cost.copying < SHORT_PASS
                || is_later_night && cost.elapsed < SHORT_NIGHTLY_PASS
                || cost.copying > before / 3 * 2
            {
                break;
            }
            before = cost.copying;
            cost = self.pass(Check::Timestamps)?;
        }
        Ok(cost)
    }

    /// Freezes until a pass is an instant, and commits that.
    fn reach_instant(
        &mut self,
        pause: &mut dyn Pause,
        mut cost: Cost,
    ) -> Result<Instant, RoundError> {
        let backoff = self.volumes.iter().find_map(|volume| volume.source.backoff);
        let mut overrun = None;
        for tries in 0..if backoff.is_some() { 1 } else { TRIES_MAX } {
            if overrun.is_some() {
                // Files that were written only once need no reading when they are no longer recent.
                self.sender.sleep(self.volumes[0].source.recent)?;
            }
            // A round's first pass may have met cold caches, which spoils its estimate.
            if (tries > 0 || backoff.is_some()) && !is_hopeless(pause, &cost) {
                cost = self.pass(Check::Timestamps)?;
            }
            cost = self.catch_up(pause, cost)?;
            if is_hopeless(pause, &cost) {
                self.sender.confirm(&Request::GiveUp)?;
                return Err(RoundError::PauseTooShort {
                    needed: cost.restless.reading,
                    largest: cost.restless.largest,
                    bytes: cost.restless.bytes,
                    files: cost.files,
                });
            }
            match self.attempt(pause, &cost, backoff)? {
                Attempt::Instant { at, wall_nanos } => {
                    self.commit(wall_nanos)?;
                    return Ok(at);
                }
                Attempt::TooShort(conditions) => overrun = Some(conditions),
                Attempt::Disturbed => {}
            }
        }
        self.sender.confirm(&Request::GiveUp)?;
        for volume in &mut self.volumes {
            volume.source.backoff = overrun;
        }
        let Some(overrun) = overrun else {
            let text = "the volume was in use during every pause; if this lasts, stop what writes to it from outside its containers";
            return Err(io::Error::other(text).into());
        };
        let needed = cost.in_pause().max(overrun.allowed * 3 / 2);
        let files = cost.files;
        if self.sender.cost.bytes > cost.bytes {
            cost = std::mem::take(&mut self.sender.cost);
        }
        Err(RoundError::PauseTooShort {
            needed,
            largest: cost.largest.1,
            bytes: cost.bytes,
            files,
        })
    }

    /// Freezes once. Only that reveals the time allowed, so a hopeless attempt thaws at once.
    fn attempt(
        &mut self,
        pause: &mut dyn Pause,
        cost: &Cost,
        backoff: Option<Backoff>,
    ) -> io::Result<Attempt> {
        self.sender.confirm(&Request::Freezing)?;
        let at = Instant::now();
        let is_recorded = self.volumes[0].source.basis.is_some();
        let limit = |deadline: Instant| {
            if is_recorded {
                deadline
            } else {
                deadline.min(at + PAUSE_MAX)
            }
        };
        let deadline = pause.freeze()?.map(limit);
        let wall_nanos = disk::wall_nanos();
        let allowed = deadline.map_or(Duration::MAX, |deadline| {
            deadline.saturating_duration_since(at)
        });
        let now = Backoff {
            allowed,
            estimate: cost.in_pause(),
            bytes: cost.bytes,
            rounds: backoff.map_or(0, |last| BACKOFF_ROUNDS_MAX.min(last.rounds + 1)),
            skipped: 0,
        };
        let refusal = match backoff {
            _ if now.estimate / ESTIMATE_MARGIN > allowed => Some(Backoff { rounds: 0, ..now }),
            Some(last) if last.skipped < last.rounds && !now.is_better_than(&last) => {
                Some(Backoff {
                    skipped: last.skipped + 1,
                    ..last
                })
            }
            _ => None,
        };
        self.sender
            .begin_pause(deadline, &self.volumes[0].source.state);
        let mut result = Ok(());
        if refusal.is_none() {
            let last_pass = |volume| pass::run(volume, &mut self.sender, Check::Timestamps, true);
            result = self.volumes.iter_mut().try_for_each(last_pass);
        }
        let has_held = pause.thaw();
        let is_late = at.elapsed() >= allowed;
        if deadline.is_some() {
            self.paused = self.paused.max(at.elapsed().min(allowed));
        }
        let has_overrun = self.sender.has_overrun();
        if !has_overrun {
            result?;
        }
        self.sender.end_pause()?;
        for volume in &mut self.volumes {
            diff::finish_deferred(volume, &mut self.sender)?;
        }
        Ok(match refusal {
            Some(conditions) => Attempt::TooShort(conditions),
            None if has_overrun || (is_late && !has_held) => Attempt::TooShort(now),
            None if !has_held || self.sender.cost.is_disturbed => Attempt::Disturbed,
            None => Attempt::Instant { at, wall_nanos },
        })
    }

    fn commit(&mut self, wall_nanos: i64) -> io::Result<()> {
        self.sender.tick()?;
        let offer = || self.volumes.iter_mut().map(Volume::offer).collect();
        let rounds = self.sender.wire.during(offer)?;
        let Reply::Committed(written) = self.sender.ask(&Request::Commit { rounds, wall_nanos })?
        else {
            return Err(unexpected());
        };
        for (volume, written) in self.volumes.iter_mut().zip(written) {
            volume.outcome.written = written;
        }
        Ok(())
    }
}

/// Returns true if the files that are written faster than they can be read do not fit into a pause.
/// Further passes would only wear the disk.
fn is_hopeless(pause: &dyn Pause, cost: &Cost) -> bool {
    let limit = pause.limit();
    limit.is_some_and(|limit| cost.restless.reading / ESTIMATE_MARGIN > limit)
}

impl Backoff {
    fn is_better_than(&self, last: &Self) -> bool {
        self.allowed > last.allowed * 5 / 4
            || self.estimate < last.estimate / 2
            || self.bytes < last.bytes / 2
    }
}
