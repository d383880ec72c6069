//! What a node tells the leader of its copies. The leader keeps it in memory.

use super::{Epoch, Holdings, Position};
use crate::*;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A monotonic time in milliseconds. Unlike [`Millis`], it can lie before the leader's boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Synced {
    millis: i64,
}

impl Synced {
    pub fn ago(now: Millis, age_ms: u64) -> Self {
        Self {
            millis: now.0.cast_signed().saturating_sub_unsigned(age_ms),
        }
    }

    /// Returns the lag at `time`, in milliseconds.
    pub fn lag_at(self, time: Millis) -> u64 {
        u64::try_from(time.0.cast_signed().saturating_sub(self.millis)).unwrap_or(0)
    }
}

/// Why a round failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fault {
    /// The changes could not be read within `max-pause`. Another replica would fare no better.
    PauseTooShort,
    /// The replica has data that the primary has lost.
    PrimaryIsOlder,
    Other,
    /// The primary's own disk is full, or returns errors.
    PrimaryDisk,
    /// The primary's disk has refused writes since this time or earlier.
    PrimaryIsReadOnly(Synced),
}

impl Fault {
    /// Returns true if the next round may succeed without a change of options or of the primary.
    pub fn is_transient(self) -> bool {
        !matches!(self, Self::PauseTooShort | Self::PrimaryIsOlder)
    }
}

/// What the primary knows of one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkReport {
    /// The latest round, and when the primary last had exactly its content.
    pub committed: Option<(Position, Synced)>,
    pub fault: Option<(Fault, String)>,
    /// The rounds that have failed in a row.
    pub failures: u32,
    /// Bytes read and sent so far, in a round that takes long.
    pub progress: Option<(u64, u64)>,
    pub totals: RoundTotals,
    /// A move to this replica, and whether its bulk is copied or why it failed.
    pub prepared: Option<(u64, Result<(), String>)>,
}

/// The cost of one replica, since its primary's agent or epoch began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RoundTotals {
    pub sent_bytes: u64,
    pub written_bytes: u64,
    /// Extrapolated from the rounds after the first.
    pub written_bytes_per_day: Option<u64>,
    pub pauses: u64,
    pub last_pause_ms: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyReport {
    pub held: Holdings,
    /// Containers may start with the primary.
    pub is_open: bool,
    /// When the primary last had exactly the replica's content. Unknown after an agent's start.
    pub synced: Option<Synced>,
    /// The primary's wall time at the replica's last change.
    pub changed: WallTime,
    /// Why the node could not take its step in this epoch.
    pub error: Option<(Epoch, String)>,
    pub links: BTreeMap<NodeId, LinkReport>,
}

/// By the volume's name.
pub type CopyReports = BTreeMap<String, CopyReport>;

impl CopyReport {
    /// Converts the times from the sender's clock to the receiver's.
    pub fn rebase(&mut self, theirs: Millis, ours: Millis) {
        let convert = |time: &mut Synced| *time = Synced::ago(ours, time.lag_at(theirs));
        self.synced.iter_mut().for_each(convert);
        for link in self.links.values_mut() {
            if let Some((_, time)) = &mut link.committed {
                convert(time);
            }
            if let Some((Fault::PrimaryIsReadOnly(time), _)) = &mut link.fault {
                convert(time);
            }
        }
    }
}
