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
    #[serde(skip_serializing_if = "Settings::is_default")]
    pub settings: Settings,
    /// The ID of the fleet out of whose backup it came. This fleet continues that one's backups.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub former_fleet: String,
}

/// What the owner has chosen in place of the defaults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Settings {
    /// In UTC.
    pub minute_of_day: Option<u16>,
    pub keep: Option<Keep>,
    pub max_pause_ms: Option<u32>,
}

impl Settings {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Takes from `earlier` what these leave open.
    #[must_use]
    pub fn or(self, earlier: Self) -> Self {
        Self {
            minute_of_day: self.minute_of_day.or(earlier.minute_of_day),
            keep: self.keep.or(earlier.keep),
            max_pause_ms: self.max_pause_ms.or(earlier.max_pause_ms),
        }
    }

    pub fn minute_of_day(&self) -> u16 {
        self.minute_of_day.unwrap_or(3 * 60 + 30)
    }

    pub fn keep(&self) -> Keep {
        self.keep.unwrap_or(Keep::DEFAULT)
    }

    /// A pause lasts only until the files that keep changing are read. No owner is present to allow a longer one,
    /// so the default is enough for a database of 2 GB on a slow card.
    pub fn max_pause_ms(&self) -> u32 {
        self.max_pause_ms.unwrap_or(120_000)
    }
}

/// How many backups stay: the last ones, and the newest of each of the latest periods that have one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Keep {
    pub last: u16,
    pub daily: u16,
    pub weekly: u16,
    pub monthly: u16,
    pub yearly: u16,
}

impl Keep {
    pub const NEWEST: Self = Self {
        last: 1,
        daily: 0,
        weekly: 0,
        monthly: 0,
        yearly: 0,
    };
    pub const DEFAULT: Self = Self {
        last: 7,
        daily: 7,
        weekly: 4,
        monthly: 3,
        yearly: 0,
    };
    /// Each backup has an entry in the index of its destination, which every night rewrites.
    const BACKUPS_MAX: u32 = 500;

    fn counts(&mut self) -> [(&'static str, &mut u16); 5] {
        [
            ("last", &mut self.last),
            ("daily", &mut self.daily),
            ("weekly", &mut self.weekly),
            ("monthly", &mut self.monthly),
            ("yearly", &mut self.yearly),
        ]
    }

    /// Takes one `NAME=N`. Returns false if it is none, or if that count is set already.
    fn set(&mut self, part: &str) -> bool {
        let (name, number) = part.split_once('=').unwrap_or_default();
        let count = self.counts().into_iter().find(|(own, _)| *own == name);
        match (count, number.parse()) {
            (Some((_, count)), Ok(number)) if *count == 0 => {
                *count = number;
                true
            }
            _ => false,
        }
    }

    pub fn is_valid(mut self) -> bool {
        let total: u32 = self
            .counts()
            .iter()
            .map(|(_, count)| u32::from(**count))
            .sum();
        (1..=Self::BACKUPS_MAX).contains(&total)
    }
}

impl std::str::FromStr for Keep {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut keep = Self::default();
        let is_read = text.split(',').all(|part| keep.set(part.trim()));
        (is_read && keep.is_valid()).then_some(keep).ok_or_else(|| {
            format!(
                "invalid rule {text:?}: write some of last=N,daily=N,weekly=N,monthly=N,yearly=N, for 1 to {} backups in all",
                Self::BACKUPS_MAX
            )
        })
    }
}

impl std::fmt::Display for Keep {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut keep = *self;
        let counts = keep.counts().into_iter().filter(|(_, count)| **count > 0);
        let parts: Vec<String> = counts
            .map(|(name, count)| format!("{name}={count}"))
            .collect();
        formatter.write_str(&parts.join(","))
    }
}

/// What the owner must know of the backups, although they may succeed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Risk {
    pub summary: String,
    /// No later night will notice it again, so it stays until the owner accepts it.
    pub lasts: bool,
}

impl Risk {
    pub fn while_it_holds(summary: String) -> Self {
        Self {
            summary,
            lasts: false,
        }
    }

    pub fn until_accepted(summary: String) -> Self {
        Self {
            summary,
            lasts: true,
        }
    }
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
    /// The name of the newest backup that the schedule has stored.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub newest: String,
    /// What was the newest backup when the owner last accepted the risks.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub accepted: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub risks: Vec<Risk>,
    /// As in [`Night`], of any attempt.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_filled_card: bool,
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
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub risks: Vec<Risk>,
    /// It has restored a reinstalled site's data, or has found no backup to restore.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_filled_card: bool,
}

#[derive(Clone)]
pub enum NightlyRequest {
    /// Tries a schedule, and keeps it if its first backup is stored.
    Set(Schedule),
    /// Makes a backup at once, and confirms a schedule that waits.
    Now,
    Off,
    /// Changes those settings that it has.
    Adjust(Settings),
    /// Ends the condition about the risks that are known now.
    Accept,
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

    /// Returns `DEST#NAME` for the backup with this name.
    pub fn title_of(&self, name: &str) -> String {
        format!("{}#{name}", self.location())
    }
}

impl NightlyBackup {
    /// Returns the schedule that the next attempt follows.
    pub fn next(&self) -> Option<&Schedule> {
        self.candidate.as_ref().or(self.schedule.as_ref())
    }

    /// Returns the record that has the leader begin a night at once. No earlier request may have had this `id`.
    #[must_use]
    pub fn ask(self, id: u64) -> Self {
        Self {
            asked: id,
            answer: None,
            ..self
        }
    }

    /// Returns true if the fleet may make a night by itself.
    pub fn is_active(&self) -> bool {
        self.schedule.is_some() && !self.is_waiting
    }

    /// Returns the backup that the latest request has got, as `DEST#NAME`, or why it is not complete. Returns `None`
    /// until that night has ended.
    pub fn asked_backup(&self) -> Option<Result<String, String>> {
        let Some(schedule) = self.schedule.as_ref().filter(|_| !self.is_waiting) else {
            return Some(Err("it is off".to_owned()));
        };
        let night = self.answer.as_ref()?;
        Some(match (&night.failure, &night.stored) {
            (None, Some(name)) => Ok(schedule.title_of(name)),
            (failure, _) => Err(failure.clone().unwrap_or_default()),
        })
    }

    /// Returns the record for a schedule that comes out of a backup. That restore may be a drill
    /// beside the real fleet, so nothing may change at the destination until the owner says so.
    pub fn restored(schedule: Schedule, former_fleet: String) -> Self {
        Self {
            // The disk may be on a board with another name now.
            schedule: Some(Schedule {
                board: String::new(),
                former_fleet,
                ..schedule
            }),
            is_waiting: true,
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_reads_as_it_is_shown_and_a_wrong_one_is_refused() {
        assert_eq!(Keep::DEFAULT.to_string().parse(), Ok(Keep::DEFAULT));
        assert_eq!(
            "yearly=2, daily=30".parse::<Keep>().unwrap().to_string(),
            "daily=30,yearly=2"
        );
        for text in [
            "",
            "7",
            "last=0",
            "last=-1",
            "days=7",
            "last=1,last=2",
            "last=1,",
            "daily=501",
        ] {
            assert!(text.parse::<Keep>().is_err(), "{text}");
        }
    }
}
