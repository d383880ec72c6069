//! The data path of replicated volumes: point-in-time copies of directories over a byte stream.
//!
//! In a *round* the primary sends what changed while the writers run, makes a last pass while they
//! are frozen, and asks the replica to commit. What the replica has received but not committed is
//! *staged*, and the next round builds on it.
//!
//! Invariants:
//! - After a power cut at any write, a replica recovers to one committed round.
//! - The replica's manifest says what it has. The primary's copy of it and its block hashes are
//!   caches, which are checked before each use.
//! - A round that finds no change freezes nothing. It writes only what the last change has left to
//!   do: a restore point, or the witness of a large file.
//! - Content that changed on the primary without a write never replaces the replica's.

mod attributes;
mod blocks;
mod disk;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod index;
mod manifest;
mod primary;
mod recording;
mod store;
#[cfg(test)]
mod tests;
mod unsent;
mod walk;
mod wire;
mod witness;

pub use primary::{Selection, Source, send_round};
pub use recording::record_round;
pub use store::{PointReader, Store};
pub use unsent::Unsent;

use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};
use std::{fmt, io};

/// One node's term as the primary of a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Epoch {
    /// The random ID of the volume's lineage.
    pub volume: u64,
    pub number: u64,
    /// Random. It tells apart two epochs that were given one number.
    pub id: u64,
}

/// A committed round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    pub epoch: Epoch,
    pub round: u64,
    /// The primary's wall clock at the instant, for display only.
    pub wall_nanos: i64,
}

/// Stops and resumes the writers of a round's volumes.
pub trait Pause {
    /// Freezes every writer. Returns when they thaw by themselves, or `None` if none runs.
    fn freeze(&mut self) -> io::Result<Option<Instant>>;
    /// Returns false if a writer may have run since `freeze`.
    fn thaw(&mut self) -> bool;
    /// Returns how long a freeze would last at most, if that is known and a writer runs.
    fn limit(&self) -> Option<Duration> {
        None
    }
}

/// How a round finds differences.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    Timestamps,
    /// Both sides read and hash every byte before the pause. The round repairs the replica.
    Contents,
}

/// Lets another thread watch and cancel a round. The counts are bytes.
#[derive(Debug, Default)]
pub struct Progress {
    pub sent: AtomicU64,
    pub read: AtomicU64,
    pub is_cancelled: AtomicBool,
}

/// A successful round, as the primary saw it.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The copies equal the primary as of this time or later.
    pub instant: Instant,
    /// The longest single pause.
    pub paused: Duration,
    /// In the order of the sources.
    pub volumes: Vec<VolumeOutcome>,
}

/// One volume's part of a round.
#[derive(Clone, Debug, Default)]
pub struct VolumeOutcome {
    /// The replica's round. It advances only if the volume changed.
    pub round: u64,
    pub sent: u64,
    /// Bytes that the replica's disk took, with its journal, its points and an estimate of the file
    /// system's own share.
    pub written: u64,
    /// The volume's inodes of every type, without its root.
    pub files: u64,
    /// The sum of their sizes.
    pub bytes: u64,
    /// Up to 20 paths whose copy on the replica had rotted or vanished.
    pub repaired: Vec<String>,
    /// Up to 20 of the primary's files whose content has changed without a write.
    pub damaged: Vec<DamagedFile>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedFile {
    pub path: String,
    /// The replica still has the content that was written.
    pub is_intact_on_replica: bool,
}

/// A successful round, as the replica saw it.
#[derive(Clone, Debug)]
pub struct Received {
    pub volumes: Vec<String>,
    /// On the replica's clock, and never later than the true instant.
    pub instant: Instant,
}

/// Why a round failed.
#[derive(Debug)]
pub enum RoundError {
    /// No last pass fitted into the pause.
    PauseTooShort {
        /// An estimate.
        needed: Duration,
        /// The largest file that keeps changing, relative to its volume. Empty if there is none.
        largest: PathBuf,
        /// The size of all files that keep changing.
        bytes: u64,
        /// The files whose timestamps a pass compares.
        files: u64,
    },
    /// The replica has a round of this epoch that the primary never offered.
    PrimaryIsOlder {
        volume: String,
    },
    Io(io::Error),
}

impl fmt::Display for RoundError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PauseTooShort {
                needed,
                largest,
                bytes,
                files,
            } => {
                write!(
                    f,
                    "the pause is too short: it takes about {needed:.1?} to check {files} files"
                )?;
                if *bytes > 0 {
                    let megabytes = bytes.div_ceil(1_000_000);
                    write!(
                        f,
                        " and read {megabytes} MB that keep changing, above all {largest:?}"
                    )?;
                }
                write!(
                    f,
                    "; put an SQLite database into WAL mode (PRAGMA journal_mode=WAL), raise \
                     max-pause, or keep large files on XFS or Btrfs"
                )
            }
            Self::PrimaryIsOlder { volume } => write!(
                f,
                "the replica of volume {volume} is newer than the primary, whose disk may have \
                 been restored from an image; promote the copy that you want to keep"
            ),
            Self::Io(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for RoundError {}

impl From<io::Error> for RoundError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}
