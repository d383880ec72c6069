//! The fleet's nightly backup: where it goes, and how the last night went.
//!
//! Only managers have this record. It holds a passphrase and credentials, so no type here prints them.

use crate::WallTime;
use serde::{Deserialize, Serialize};

/// The directory of a destination below which all its backups lie.
pub const BACKUPS_DIR: &str = "skep-backups";

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Schedule {
    /// A URL with its credentials, or the absolute path of a directory.
    pub destination: String,
    /// The host name of the directory's board. If it is empty, each night looks for the disk.
    pub board: String,
    /// The mount point of the directory's disk, if it is known.
    pub disk: String,
    pub passphrase: String,
    /// It comes from a site's order. Its passphrase then follows from the site's key, and its
    /// backups have no images.
    pub is_ordered: bool,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NightlyBackup {
    pub schedule: Option<Schedule>,
    /// It replaces `schedule` once its first backup is stored.
    pub candidate: Option<Schedule>,
    /// The schedule came out of a backup, and the owner has not confirmed it.
    pub is_waiting: bool,
    /// Identifies the latest request for a backup at once.
    pub asked: u64,
    /// How that backup ended. `None` until it has.
    pub answer: Option<Night>,
    /// The latest attempt by `schedule`.
    pub last: Option<Night>,
    /// When the schedule's last complete backup ended, or else when it was set.
    pub current_at: WallTime,
}

/// The result of one attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Night {
    /// The name of the backup that it has stored, even if that is incomplete.
    pub stored: Option<String>,
    pub failure: Option<String>,
    /// The end of what it has printed.
    pub output: String,
}

#[derive(Clone)]
pub enum NightlyRequest {
    /// Tries a schedule, and keeps it if its first backup is stored.
    Set(Schedule),
    /// Makes a backup at once, and confirms a schedule that waits.
    Now,
    Off,
    /// Takes the schedule in a backup of the fleet with this ID, unless there is one.
    Adopt {
        schedule: Schedule,
        fleet: String,
    },
    /// Ends an attempt that began while [`NightlyBackup::asked`] had this value.
    End {
        asked: u64,
        night: Night,
    },
}

impl std::fmt::Debug for NightlyRequest {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("NightlyRequest")
    }
}

pub fn is_url(destination: &str) -> bool {
    destination.contains("://")
}

/// Returns a destination without its credentials.
pub fn without_credentials(destination: &str) -> String {
    match destination.split_once("://") {
        Some((scheme, rest)) => {
            let location = rest.rsplit_once('@').map_or(rest, |(_, location)| location);
            format!("{scheme}://{location}")
        }
        None => destination.to_owned(),
    }
}

impl Schedule {
    /// Returns the destination as the owner names it, without credentials.
    pub fn location(&self) -> String {
        match self.board.as_str() {
            "" => without_credentials(&self.destination),
            board => format!("{board}:{}", self.destination),
        }
    }
}

impl NightlyBackup {
    /// Returns the schedule that the next attempt follows.
    pub fn next(&self) -> Option<&Schedule> {
        self.candidate.as_ref().or(self.schedule.as_ref())
    }

    /// Returns the record for a schedule that comes out of a backup. That restore may be a drill
    /// beside the real fleet, so nothing may change at the destination until the owner says so.
    pub fn restored(schedule: Schedule) -> Self {
        Self {
            // The disk may be on a board with another name now.
            schedule: Some(Schedule {
                board: String::new(),
                ..schedule
            }),
            is_waiting: true,
            ..Self::default()
        }
    }
}
