//! What the routes of the nightly backup exchange, and what the leader tells a night's process.

use serde::{Deserialize, Serialize};
use skep_model::WallTime;
use skep_model::data_restore::NightSource;
use skep_model::nightly::{Night, Risk, Schedule, Settings};
use std::collections::BTreeSet;

/// `GET` returns a [`ScheduleStatus`]. `POST` takes a [`ScheduleChange`], and returns the same.
pub const SCHEDULE_PATH: &str = "/skep/v1/swarm/backup/schedule";
/// `GET` returns the [`BackupDirectory`] at this node's path `dir`.
pub const DIRECTORY_PATH: &str = "/skep/v1/backups/directory";
/// `GET`, `POST` and `DELETE` act on the file `name` among the backups in `dir`. A change needs a
/// mounted disk, and any request with `disk` needs it at that mount point. `GET` has the status 204 if
/// there is no such file, and with `probe` no content. `offset` and `length` ask for a part.
/// `POST` has the status 507 if the disk is full.
pub const FILE_PATH: &str = "/skep/v1/backups/file";
/// `GET` returns the [`ImageOutline`] of the image `name`.
pub const OUTLINE_PATH: &str = "/skep/v1/swarm/backup/outline";

/// The client's hidden command that makes one night's backup. It reads a [`NightJob`] as one line,
/// prints a [`Night`], and ends early if its standard input does.
pub const NIGHT_COMMAND: &str = "__night";
/// Its counterpart for a restore. It reads a [`FetchJob`], and prints the parts that the nodes have got, or its error.
pub const FETCH_COMMAND: &str = "__fetch";
/// A site's leader gives its owner's commands the site's own destination in this variable.
pub const SITE_DESTINATION_VARIABLE: &str = "SKEP_SITE_BACKUP";
/// This one has the passphrases of its backups from before each rekey, with spaces between them.
pub const SITE_PASSPHRASES_VARIABLE: &str = "SKEP_SITE_EARLIER_PASSPHRASES";

#[derive(Serialize, Deserialize)]
#[serde(rename_all_fields = "PascalCase")]
pub enum ScheduleChange {
    Set(Schedule),
    Now,
    Off,
    Adjust(Settings),
    Accept,
    /// Offers the schedule in a backup of the fleet with this ID.
    Adopt {
        schedule: Schedule,
        fleet: String,
    },
}

/// It has neither the passphrase nor the credentials.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ScheduleStatus {
    /// `None` if the fleet has no schedule.
    pub location: Option<String>,
    pub is_waiting: bool,
    /// Identifies the latest request for a backup at once.
    pub asked: u64,
    /// How that backup ended. `None` until it has.
    pub answer: Option<Night>,
    pub last: Option<Night>,
    /// When the last complete backup ended, or else when the schedule was set.
    pub current_at: WallTime,
    /// A leader of 0.5.0 has none.
    pub settings: Option<Settings>,
    pub risks: Vec<Risk>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BackupDirectory {
    /// The path without symlinks.
    pub path: String,
    /// The mount point of its disk. Empty if it is on the root file system.
    pub disk: String,
    pub has_backups: bool,
    /// Why no backup may be written there.
    pub refusal: Option<String>,
    /// Why backups there may be lost together with the data.
    pub warning: Option<String>,
    /// The size of its disk, and how much of that is free. Both are 0 if they are unknown.
    pub disk_bytes: u64,
    pub free_bytes: u64,
    /// A board with 0.5.0 serves no file of a repository.
    pub takes_repositories: bool,
}

/// What the archive of one image has, without reading it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageOutline {
    /// Its entries in `index.json`, which have its tags.
    pub manifests: Vec<serde_json::Value>,
    pub blobs: BTreeSet<String>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NightJob {
    /// The agent's own socket.
    pub socket: String,
    pub fleet: String,
    pub schedule: Schedule,
    /// As in [`skep_model::nightly::NightlyBackup`], if this destination has had the earlier nights.
    pub newest: String,
    pub accepted: String,
    /// Empty if the environment chooses one.
    pub proxy: String,
    /// The fleet is a reinstalled site, whose data must be restored from its last backup.
    pub fills_card: bool,
    /// Tasks wait for this night, so it leaves the upkeep of the repository to the next.
    pub is_urgent: bool,
    /// The backups that must stay, each as `DEST#NAME`.
    pub points: Vec<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct FetchJob {
    /// It has the destination.
    pub night: NightJob,
    pub source: NightSource,
    /// The data is only read.
    pub is_check: bool,
}
