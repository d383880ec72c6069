//! What the fleet records of a project's automatic updates, and the steps that its leader takes for them.
//!
//! An *update* is a release in which the leader gives services the image that their tag has in its
//! registry now. A site's release that may change data is one too, without images. An image's *name* is its repository and its tag, as the services' specs have them.

use crate::*;
use std::collections::BTreeSet;

/// What the leader does about a newer image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum UpdateMode {
    #[default]
    Notify,
    Apply,
}

/// Raft holds it under the project's name. It outlasts `compose down`, so that no image that has
/// failed is tried again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ProjectUpdates {
    /// By the image's name.
    pub images: BTreeMap<String, WatchedImage>,
    pub latest: Option<Update>,
    /// It lasts until the leader has stopped the isolated tasks, whatever has ended the update.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub isolation: Option<Isolation>,
    /// An image that had worked has failed in isolation, so no later update isolates the project.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub needs_network: bool,
}

/// Keeps everything outside a project from its data while an update is tried, so that the data can
/// return without the loss of an acknowledged write.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Isolation {
    /// The version of the state before it began. All later tasks of the project are isolated.
    pub since: u64,
    /// The services that are on trial.
    pub changed: BTreeSet<String>,
    /// The services that run meanwhile.
    pub services: BTreeSet<String>,
    /// The only networks that their containers join.
    pub networks: BTreeSet<NetworkId>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct WatchedImage {
    pub sighting: Option<Sighting>,
    /// The digests that updates have deployed, the oldest first. One that does not run now has
    /// failed or was rolled back.
    pub tried: Vec<String>,
    /// At most one for each stage.
    pub failures: Vec<StepFailure>,
}

/// What a check has found in a registry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Sighting {
    /// The image's name with its registry, under which the fleet records what a tag means.
    pub tag: String,
    /// The digest that the project ran. The sighting says nothing about any other.
    pub running: String,
    /// The digest that the tag had.
    pub latest: String,
    /// Two digests may stand for one image, as when only the variant of another platform differs.
    pub is_newer: bool,
    /// The paths that only one of the two images declares as a volume, if the check has read their
    /// configs.
    pub changed_volumes: Option<BTreeSet<String>>,
    /// Why the fleet does not take that image by itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drawback: Option<String>,
}

/// The stages that precede an update's release, in their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Preparation {
    #[default]
    Check,
    Fetch,
    Deploy,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StepFailure {
    pub stage: Preparation,
    pub message: String,
    /// It will probably end without the owner, as a rate limit or a lost uplink does.
    pub is_passing: bool,
}

/// A project's latest update.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Update {
    /// By the image's name.
    pub images: BTreeMap<String, NewImage>,
    /// The project's revisions before and after it.
    pub from: u64,
    pub to: u64,
    /// Identifies its rollout, or that of its rollback. Any other rollout ends the update.
    pub since: u64,
    pub protection: Protection,
    pub stage: UpdateStage,
    /// Why its release has failed.
    pub failure: String,
    /// How often the data could not be returned, and why not.
    pub undo_failures: u32,
    pub undo_error: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NewImage {
    pub digest: String,
    /// As in [`Sighting`].
    pub tag: String,
    /// What that tag meant in the fleet before the update.
    pub earlier_load: Option<ImageTag>,
}

/// Where the data from before an update is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all_fields = "PascalCase")]
pub enum Protection {
    #[default]
    NoData,
    /// `volumes` are the replicated ones. The name of their point may be empty until the release has a verdict.
    Point {
        name: String,
        volumes: BTreeSet<String>,
    },
    /// As 0.5.0 has recorded it. `location` is the backup's destination without credentials.
    Backup {
        name: String,
        location: String,
        services: BTreeSet<String>,
    },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpdateStage {
    #[default]
    Deploying,
    Deployed,
    /// It has failed in isolation, and the leader returns its data and its images.
    Undoing,
    Undone,
    /// The data could not be returned, so the new images stay.
    Stuck,
    /// It has failed, and the leader has treated it as any other release, which leaves the data as it is.
    RolledBack,
    /// Its restore point could not be made, so it was rolled back before a task started.
    Withdrawn,
}

impl WatchedImage {
    /// Returns the sighting of a newer image than the one with the digest `running`.
    pub fn newer_than(&self, running: &str) -> Option<&Sighting> {
        let sighting = self.sighting.as_ref();
        sighting.filter(|sighting| sighting.running == running && sighting.is_newer)
    }
}

impl Update {
    /// Returns true while the update keeps others from beginning.
    pub fn is_under_way(&self) -> bool {
        matches!(self.stage, UpdateStage::Deploying | UpdateStage::Undoing)
    }

    /// Names its images, each with the start of its digest.
    pub fn image_names(&self) -> String {
        if self.images.is_empty() {
            return format!("revision {}", self.to);
        }
        let images = self.images.iter();
        let names: Vec<String> = images
            .map(|(name, image)| format!("{name} ({})", short_digest(&image.digest)))
            .collect();
        names.join(", ")
    }

    /// Returns the command that returns the project to its state before the update, with the data.
    pub fn way_back(&self, ways_back: replication::WaysBack<'_>) -> Option<String> {
        match &self.protection {
            Protection::NoData => None,
            Protection::Point { name, .. } => Some(ways_back.rollback_with_point(name, self.from)),
            Protection::Backup { name, location, .. } => {
                let backup = format!("{location}#{name}").replace('\'', r"'\''");
                Some(format!(
                    "skep backup restore --force '{backup}' {}",
                    ways_back.stack
                ))
            }
        }
    }
}

/// Returns the twelve digits by which the output of a deploy names a digest.
pub fn short_digest(digest: &str) -> &str {
    let digits = digest.split_once(':').map_or(digest, |(_, digits)| digits);
    &digits[..digits.floor_char_boundary(12)]
}

/// Splits the image of a spec into its name and its digest, which is empty if it has none.
pub fn name_and_digest(spec: &ServiceSpec) -> (&str, &str) {
    let image = &spec.task_template.container_spec.image;
    image.split_once('@').unwrap_or((image, ""))
}

/// A change of a project's [`ProjectUpdates`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UpdateRequest {
    Sighted {
        image: String,
        sighting: Sighting,
    },
    Fetched {
        image: String,
    },
    Failed {
        images: BTreeSet<String>,
        failure: StepFailure,
    },
    /// Deploys the sighted digests of these images.
    Deploy {
        images: BTreeSet<String>,
    },
    /// The data of the update with this [`Update::since`] was not returned.
    UndoFailed {
        since: u64,
        message: String,
    },
}

/// What a process of the leader does for an update. It may hold credentials, so it is never printed.
#[derive(Clone, Serialize, Deserialize)]
pub enum UpdateWork {
    Check {
        source: ImageSource,
        running: String,
        /// The last sighting for that digest. If the tag still has its digest, it is the answer.
        known: Option<Sighting>,
        /// The image will be pulled if it is newer, so reading its manifest costs no further pull.
        will_pull: bool,
    },
    Fetch {
        source: ImageSource,
        digest: String,
        /// Each entry has the constraints of some boards that need the image.
        boards: BTreeSet<Vec<String>>,
    },
    ReturnToPoint {
        revision: u64,
        point: String,
    },
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct ImageSource {
    pub name: String,
    /// The JSON of the credentials that a service has for the registry.
    pub login: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpdateAnswer {
    Done,
    Sighted(Sighting),
    Failed {
        message: String,
        is_passing: bool,
        /// How long the registry wants to be left alone, in ms.
        retry_after_ms: u64,
    },
}

impl UpdateAnswer {
    /// Returns a failure that needs the owner.
    pub fn failed(message: String) -> Self {
        Self::Failed {
            message,
            is_passing: false,
            retry_after_ms: 0,
        }
    }
}

/// What the owner is shown of one image that the fleet watches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageStatus {
    pub image: String,
    pub services: BTreeSet<String>,
    pub mode: UpdateMode,
    pub running: String,
    /// The digest of a newer image.
    pub newer: Option<String>,
    /// What the fleet does about the image, or waits for. Empty if the image is up to date.
    pub note: String,
}

impl StepFailure {
    pub fn describe(&self) -> String {
        let verb = match self.stage {
            Preparation::Check => "its registry could not be asked",
            Preparation::Fetch => "the newer image could not be fetched",
            Preparation::Deploy => "the update could not begin",
        };
        format!("{verb}: {}", self.message)
    }
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn a_stored_update_stays_readable() {
        let stored = r#"{"Images":{"web:latest":{"Sighting":{"Tag":"docker.io/library/web:latest","Running":"sha256:1","Latest":"sha256:2","IsNewer":true,"ChangedVolumes":["/v"]},"Tried":["sha256:2"],"Failures":[{"Stage":"Fetch","Message":"m","IsPassing":true}]}},"Latest":{"Images":{"web:latest":{"Digest":"sha256:2","Tag":"t","EarlierLoad":{"digest":"sha256:1","node":"n"}}},"From":1,"To":2,"Since":9,"Protection":{"Backup":{"Name":"1.2","Location":"/mnt","Services":["shop_db"]}},"Stage":"Undoing","Failure":"f","UndoFailures":1,"UndoError":"e"}}"#;
        let record: ProjectUpdates = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), stored);
    }
}
