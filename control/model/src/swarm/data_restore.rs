//! The fleet's record of a *restore*, and the order of its steps. It is the one operation that replaces data
//! which services use. Its source is a backup or a tar, which a client has staged, or a restore point.
//!
//! Invariants:
//! - No file is replaced before every node holds its data durably and has found its place unused.
//!   Until then a restore is undone, and from then on it only goes forward.
//!   Only the return to a night, for which a node has no room, first deletes files. A second night has those.
//! - No service starts while only some nodes have put their files in place.
//! - Each step may be repeated, because a new leader cannot know whether it was taken.

use super::access_key::AccessKey;
use super::backup::SavedVolume;
use crate::alerts::AlertSettings;
use crate::replication::{Places, PointLabel, PointSource, ReleaseStep};
use crate::stack::{BundlePassphrase, LatestRelease, StackReport};
use crate::*;
use serde_json::Value;
use std::collections::BTreeSet;

/// How long services may take to stop, and a node to return, before the restore is undone, in ms.
const BUSY_MS_MAX: u64 = 600_000;
/// How long a node that is to fetch a point may be away, in ms.
const STAGING_MS_MAX: u64 = 60_000;
/// How long a node may refuse its part. A new leader may check before it knows which tasks still run.
const REFUSED_MS_MAX: u64 = 5_000;
/// How long the services wait for the leader to hear of their volumes, in ms.
const REPORT_MS_MAX: u64 = 15_000;

/// What begins a restore.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Handover {
    /// The client chooses it, so it can tell its restore from another.
    #[serde(rename = "ID")]
    pub id: u64,
    pub parts: Vec<RestorePart>,
    /// Some data of the backup's services stays as the nodes have it.
    pub keeps_data: bool,
    /// As in [`DataRestore`].
    pub keeps_files: bool,
    pub plan: RestorePlan,
    /// Only a backup has them.
    pub settings: Option<SavedSettings>,
}

/// Omits the secrets.
impl std::fmt::Debug for Handover {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Handover {}", self.id)
    }
}

/// The data that waits on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RestorePart {
    pub node: NodeId,
    pub hostname: String,
    pub session: String,
    pub volumes: Vec<SavedVolume>,
    /// The points that the node is to stage itself, by the names of their volumes.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub points: BTreeMap<String, PointSource>,
}

/// Data that returns to a nightly backup, because that is its restore point.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NightSource {
    /// As `DEST#NAME`.
    pub point: String,
    pub places: Places,
    /// The backup that was made once the services had stopped. `None` if that has failed, or is yet to come.
    pub displaced: Option<String>,
}

/// The most bytes in the JSON of a [`RestorePlan`]. It must fit into one entry of the log.
pub const PLAN_BYTES_MAX: usize = 16 << 20;

/// The services of the backup. It is a record of its own, so that no step writes it again.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RestorePlan {
    /// The body of each stack's deploy.
    pub stacks: BTreeMap<String, Value>,
    /// The services outside any stack.
    pub services: Vec<ServiceSpec>,
    /// The JSON of their registry credentials, by their names.
    pub logins: BTreeMap<String, String>,
}

/// The settings of a backup's fleet.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SavedSettings {
    pub fleet: ClusterId,
    /// The CA's certificate, which each access key trusts.
    pub trust_root: String,
    /// The values that differ from the defaults, by their JSON pointers in the cluster object.
    pub values: BTreeMap<String, Value>,
    pub labels: Labels,
    pub alerts: AlertSettings,
    pub bundle_passphrase: Option<BundlePassphrase>,
    pub releases: BTreeMap<String, LatestRelease>,
    pub access_keys: Vec<AccessKey>,
    /// What no other fleet gets from the backup.
    pub listed: Vec<String>,
    /// The owner has named a stack, so a fleet that has services keeps its settings.
    pub is_partial: bool,
    pub returns_access_keys: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreStage {
    /// The nodes fetch their points, while the services run.
    Staging,
    #[default]
    Stopping,
    /// The replicated volumes get a point of their present state, and a night saves the data that returns to one.
    Saving,
    /// The leader reads all that it needs of a night.
    Checking,
    /// The nodes get that, and delete their present files if they need the room.
    Fetching,
    Exchanging,
    Reporting,
    Deploying,
    Done,
    /// No file was replaced, and the services run again.
    Undone,
    /// Some files may be replaced and others not, so the services stay stopped.
    Broken,
}

/// The latest restore. Its client removes it once that has shown the outcome.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DataRestore {
    #[serde(rename = "ID")]
    pub id: u64,
    pub stage: RestoreStage,
    pub parts: Vec<RestorePart>,
    /// The number of parts whose files are in place.
    pub exchanged: usize,
    /// The stacks that have yet to be deployed.
    pub stacks: BTreeSet<String>,
    /// The stack that returns to a revision before its tasks start again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollback: Option<ReleaseStep>,
    /// The point that has the replaced files of the replicated volumes, or is to get them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub point: Option<PointLabel>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub night: Option<NightSource>,
    /// The replaced files stay under another name, also if the nodes' sessions do not require that.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keeps_files: bool,
    /// In a restore that 0.5.0 has begun: the services whose specs it has stopped.
    pub stopped: BTreeSet<String>,
    /// Why the next step has not succeeded, or why the restore was undone or is broken.
    pub obstacle: String,
    /// Sentences for the owner. The list only grows.
    pub notes: Vec<Notice>,
    pub reports: BTreeMap<String, StackReport>,
    /// Why some services are not restored although their data is.
    pub failures: Vec<String>,
    pub ended_at: WallTime,
}

/// What the leader does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestoreStep<'a> {
    /// Has the nodes fetch their points.
    Stage,
    /// Waits for the tasks to stop, and has every node hold its data and check its place.
    Hold,
    /// Needs no answer: the planner ends this step with the order for the point.
    AwaitPoint,
    CheckNight(&'a NightSource),
    FetchNight(&'a NightSource),
    Exchange(&'a RestorePart),
    /// Waits until it knows the volumes, so that it places their tasks there.
    AwaitReports,
    Deploy(&'a str),
    /// Needs nothing but the answer: the leader starts the remaining services as it stores that.
    Start,
}

/// The result of a [`RestoreStep`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StepAnswer {
    Done,
    /// It is under way, and nothing is wrong.
    Working,
    /// With the parts that the nodes have got of a night.
    Fetched(Vec<RestorePart>),
    /// With a sentence about each older copy that the node has kept.
    Exchanged(Vec<String>),
    Deployed(Box<StackReport>),
    /// It will probably succeed later.
    Busy(String),
    Refused(String),
    /// A node no longer has its staged data.
    Lost(String),
}

#[derive(Clone, Debug)]
pub enum RestoreOrder {
    Begin(Box<Handover>),
    /// `version` is that of the record whose step was taken, first `waited_ms` ago.
    Advance {
        version: u64,
        answer: StepAnswer,
        waited_ms: u64,
    },
    /// Removes the record of the restore with this ID, if that has ended.
    Forget(u64),
}

impl DataRestore {
    /// Returns `None` once the restore has ended.
    pub fn step(&self) -> Option<RestoreStep<'_>> {
        match self.stage {
            RestoreStage::Staging => Some(RestoreStep::Stage),
            RestoreStage::Stopping => Some(RestoreStep::Hold),
            RestoreStage::Saving => Some(RestoreStep::AwaitPoint),
            RestoreStage::Checking => self.night.as_ref().map(RestoreStep::CheckNight),
            RestoreStage::Fetching => self.night.as_ref().map(RestoreStep::FetchNight),
            RestoreStage::Exchanging => self.parts.get(self.exchanged).map(RestoreStep::Exchange),
            RestoreStage::Reporting => Some(RestoreStep::AwaitReports),
            RestoreStage::Deploying => Some(match self.stacks.first() {
                Some(stack) => RestoreStep::Deploy(stack),
                None => RestoreStep::Start,
            }),
            RestoreStage::Done | RestoreStage::Undone | RestoreStage::Broken => None,
        }
    }

    pub fn is_open(&self) -> bool {
        self.step().is_some()
    }

    /// Returns false if a new restore may take its place. One that cannot exchange its files waits
    /// without a limit, so the owner needs that way out.
    pub fn excludes_others(&self) -> bool {
        let only_goes_forward = matches!(
            self.stage,
            RestoreStage::Fetching | RestoreStage::Exchanging
        );
        self.is_open() && (!only_goes_forward || self.obstacle.is_empty())
    }

    /// Returns what has gone wrong in a restore that has ended.
    pub fn failure(&self) -> Option<String> {
        let obstacle = &self.obstacle;
        match self.stage {
            RestoreStage::Undone => Some(format!("nothing was restored: {obstacle}")),
            RestoreStage::Broken => Some(format!(
                "some data may be replaced already, so its services stay stopped: {obstacle}"
            )),
            RestoreStage::Done if !self.failures.is_empty() => Some(format!(
                "the data is restored, but not all services are: {}",
                self.failures.join("; ")
            )),
            _ => None,
        }
    }

    /// Ends the wait for the point of the present. `night` is the backup that belongs to it.
    pub fn end_saving(&mut self, is_saved: bool, night: Option<String>) {
        self.stage = RestoreStage::Exchanging;
        if let Some(source) = &mut self.night {
            source.displaced = night;
            self.stage = RestoreStage::Checking;
        }
        // The replaced files would otherwise be nowhere.
        if !is_saved {
            self.point = None;
            self.keeps_files = true;
        }
    }

    pub fn advance(&mut self, answer: StepAnswer, waited_ms: u64) {
        use RestoreStage::*;
        use StepAnswer::{Busy, Deployed, Exchanged, Fetched, Lost, Refused, Working};
        self.obstacle.clear();
        match (self.stage, answer) {
            (_, Working) => {}
            (Staging, Busy(why)) if waited_ms < STAGING_MS_MAX => self.obstacle = why,
            (Stopping, Busy(why)) if waited_ms < BUSY_MS_MAX => self.obstacle = why,
            (Stopping, Refused(why)) if waited_ms < REFUSED_MS_MAX => self.obstacle = why,
            (Staging | Stopping | Checking, Busy(why) | Refused(why) | Lost(why)) => {
                self.stage = Undone;
                self.obstacle = why;
            }
            (Staging, _) => self.stage = Stopping,
            (Stopping, _) if self.night.is_some() => self.stage = Saving,
            (Stopping, _) if self.parts.is_empty() => self.stage = Deploying,
            (Stopping, _) if self.point.is_some() => self.stage = Saving,
            (Stopping, _) => self.stage = Exchanging,
            (Checking, _) => self.stage = Fetching,
            (Fetching, Busy(why) | Refused(why) | Lost(why)) => self.obstacle = why,
            (Fetching, Fetched(parts)) => {
                let displaced = self.night.iter().flat_map(|night| &night.displaced);
                self.notes.extend(displaced.map(|name| {
                    Notice::note(format!("The state before the restore is backup {name}."))
                }));
                self.parts.extend(parts);
                self.stage = if self.parts.is_empty() {
                    Deploying
                } else {
                    Exchanging
                };
            }
            // The node may have replaced its files before it lost the rest.
            (Exchanging, Lost(why)) => {
                self.stage = Broken;
                self.obstacle = why;
            }
            (Exchanging, Busy(why) | Refused(why)) | (Deploying, Busy(why)) => self.obstacle = why,
            (Exchanging, Exchanged(notes)) => {
                self.notes.extend(notes.into_iter().map(Notice::note));
                self.exchanged += 1;
                if self.exchanged == self.parts.len() {
                    self.stage = Reporting;
                    if let Some(point) = self.point.as_ref().filter(|_| !self.keeps_files) {
                        let note = format!("The state before the restore is point {}.", point.name);
                        self.notes.push(Notice::note(note));
                    }
                }
            }
            (Reporting, Busy(_)) if waited_ms < REPORT_MS_MAX => {}
            (Reporting, Busy(why)) => {
                self.notes.push(Notice::warning(why));
                self.stage = Deploying;
            }
            (Reporting, _) => self.stage = Deploying,
            (Deploying, answer) => match (self.stacks.pop_first(), answer) {
                (Some(stack), Deployed(report)) => drop(self.reports.insert(stack, *report)),
                (Some(stack), Refused(why) | Lost(why)) => {
                    self.failures.push(format!("stack {stack}: {why}"));
                }
                _ => self.stage = Done,
            },
            (Saving | Fetching | Exchanging | Done | Undone | Broken, _) => {}
        }
    }
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn a_stored_restore_stays_readable() {
        let stored = r#"{"ID":7,"Stage":"Exchanging","Exchanged":1,"Stacks":["shop"],
            "Parts":[{"Node":"a","Session":"01"},{"Node":"b","Session":"02"}]}"#;
        let restore: DataRestore = serde_json::from_str(stored).unwrap();
        assert_eq!(restore.parts[1].session, "02");
        let step = RestoreStep::Exchange(&restore.parts[1]);
        assert_eq!(restore.step(), Some(step));
    }
}
