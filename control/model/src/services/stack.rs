//! Stacks as the leader sees them: the requests that change one, and its revisions.

pub use super::release_number::ReleaseNumber;
use crate::*;
use std::collections::BTreeSet;

/// A change of a whole stack. It is committed in one log entry, or refused.
#[derive(Clone, Debug)]
pub enum StackRequest {
    Deploy(Box<StackDeploy>),
    /// Returns to a revision, by default the one before the current.
    Rollback {
        stack: String,
        revision: Option<u64>,
    },
    /// Starts, stops or removes some services.
    Operate {
        stack: String,
        verb: project::Verb,
        order: project::Order,
        /// The edited secrets and configs that the containers which start are to get.
        files: Vec<(FileKind, FileSpec)>,
    },
    /// Stores the passphrase of the secrets in this swarm's bundles.
    KeepPassphrase(BundlePassphrase),
    /// Takes a step of a stack's automatic updates.
    Update {
        stack: String,
        request: updates::UpdateRequest,
    },
}

impl StackRequest {
    /// Returns true if the leader is only to report what it would change.
    pub fn is_dry_run(&self) -> bool {
        match self {
            Self::Deploy(deploy) => deploy.options.dry_run,
            Self::Operate { order, .. } => order.is_dry_run,
            _ => false,
        }
    }
}

/// The objects of a stack. Services refer to networks, secrets and configs by name.
#[derive(Clone, Debug, Default)]
pub struct StackDeploy {
    pub stack: String,
    pub networks: Vec<NetworkSpec>,
    pub files: Vec<(FileKind, FileSpec)>,
    pub services: Vec<ServiceSpec>,
    /// Registry credentials, by service name.
    pub logins: BTreeMap<String, RegistryLogin>,
    /// Whether each image of [`DeployOptions::without_restart`] exposes a port, if the leader could look.
    pub exposes_port: BTreeMap<String, bool>,
    pub options: DeployOptions,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeployOptions {
    /// Validates the deploy and changes nothing.
    pub dry_run: bool,
    /// Removes the stack's services that the deploy does not name.
    pub prune: bool,
    pub rollback_on_failure: bool,
    /// The default of [`ROTATE_LABEL`] for the stack's secrets and configs.
    pub rotate: bool,
    /// What the history shows as the revision's origin.
    pub source: String,
    /// The number of the bundle that is deployed.
    #[serde(skip_serializing_if = "ReleaseNumber::is_empty")]
    pub release: ReleaseNumber,
    /// It comes from a stick, a directory, a card or a restricted worker, and not from an admin.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unattended: bool,
    /// The project's services that this deploy leaves as they are, also with `prune`.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub kept: BTreeSet<String>,
    /// Those of `kept` that the project's files no longer have.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub orphans: BTreeSet<String>,
    /// `rollback_on_failure` is the deploy's own way of working, and no owner has asked for it. The
    /// leader then leaves a step that has started in place, with the services that are tied to it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keeps_steps: bool,
    /// The variables that the stack's files have read.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub variables: Vec<variables::VariableUse>,
    /// The volumes that the stack's files call external, and that must therefore exist.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub external_volumes: BTreeSet<String>,
    /// The project's services whose files neither name a restart policy nor show them to be servers.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub without_restart: BTreeSet<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub up: Option<project::UpOrder>,
}

/// Begins the source of a stack's revision that `backup restore` has deployed.
pub const RESTORE_SOURCE: &str = "backup ";
/// The same for the release of a site's order.
pub const ORDER_SOURCE: &str = "order for ";

impl DeployOptions {
    /// Returns whether the deploy is unattended or restores a backup, so that no user can edit its files.
    pub fn is_stored(&self) -> bool {
        self.is_unattended || self.source.starts_with(RESTORE_SOURCE)
    }

    pub fn rolls_back_steps(&self) -> bool {
        self.rollback_on_failure && !self.keeps_steps
    }
}

/// The last numbered bundle that was deployed as a stack.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct LatestRelease {
    pub number: ReleaseNumber,
}

/// What an accepted [`StackRequest`] did.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackReport {
    /// The stack's revision from now on. `None` if it was not recorded.
    pub revision: Option<u64>,
    /// One line for each container of a project, or for each object of a stack in the words of
    /// Docker's client.
    pub actions: Vec<String>,
    pub warnings: Vec<Notice>,

    /// The plan of a deploy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<ServiceChange>,
    /// The stack is a Compose project.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_project: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receipt: Option<project::Receipt>,
}

/// How one revision differs from another.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RevisionChanges {
    pub revision: u64,
    /// The revision that it is compared with. `None` for a stack's first revision.
    pub base: Option<u64>,
    /// Only the services that differ, in the order of their names.
    pub services: Vec<ServiceChange>,
}

/// What a deploy does to one service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceChange {
    pub service: String,
    pub action: ServiceAction,
    /// One phrase for each difference, such as `variable PORT changed`.
    pub details: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ServiceAction {
    #[default]
    Keep,
    Create,
    /// Its tasks are replaced.
    Recreate,
    /// It was stopped, or its containers had exited.
    Start,
    /// Its containers stop, and start again.
    Restart,
    Stop,
    Remove,
    /// Its spec changes, and its tasks stay.
    #[serde(other)]
    Update,
}

/// A stack's retained revisions. Each has its [`StackContent`] in another record, so that a change
/// of status is a small write.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackHistory {
    /// In the order of their numbers.
    pub revisions: Vec<StackRevision>,
    /// The revision that was last seen to work.
    pub last_good: Option<u64>,
    /// The latest deploy or rollback.
    pub rollout: StackRollout,
}

impl StackHistory {
    pub fn revision(&self, number: u64) -> Option<&StackRevision> {
        let mut revisions = self.revisions.iter();
        revisions.find(|revision| revision.number == number)
    }

    /// Returns the revision that the latest deploy or rollback applied.
    pub fn current(&self) -> Option<&StackRevision> {
        self.revision(self.rollout.revision)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackRevision {
    /// Counts from 1 for each stack.
    pub number: u64,
    pub created_at: WallTime,
    pub source: String,
    pub status: RevisionStatus,
    /// Why it failed, or was interrupted.
    pub message: String,
    /// The revision that it replaced, passing over those that failed.
    pub previous: Option<u64>,
    /// It has not yet worked for ten minutes, so a crash loop fails it even once it is deployed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unproven: bool,
    /// The task that made it fail.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failed_task: Option<TaskId>,
}

/// The outcome of a revision's latest rollout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RevisionStatus {
    #[default]
    Deploying,
    Deployed,
    Failed,
    /// Another change came before the outcome was known.
    #[serde(other)]
    Interrupted,
}

impl RevisionStatus {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Deploying => "deploying",
            Self::Deployed => "deployed",
            Self::Failed => "failed",
            Self::Interrupted => "interrupted",
        }
    }
}

/// All that a new leader needs to finish a deploy or a rollback.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackRollout {
    pub revision: u64,
    /// The version of the state before it began.
    pub since: u64,
    /// The services that decide its outcome.
    pub services: BTreeSet<String>,
    pub rollback_on_failure: bool,
    /// The owner has asked for a rollback of the whole stack, even after a step has started.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub rolls_back_steps: bool,
    /// For a rollback, the revision that it left.
    pub rolled_back_from: Option<u64>,
    /// The leader began this rollback, and no user has accepted it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_automatic: bool,
    /// The networks to remove once the tasks have left them.
    pub spare_networks: BTreeSet<String>,
    /// The services that were stopped when a deploy removed them. No revision records a stop.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub removed_while_stopped: BTreeSet<String>,
    /// The stack's first revision has started on data that an earlier stack of its name has left.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub inherits_data: bool,
    /// No task of it starts without the restore points that its volumes should get.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub needs_points: bool,
    /// The services whose new images have changed their data, or may have. The leader notes them when
    /// the revision fails.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub changed_data: BTreeSet<String>,
    /// The services that the leader has rolled back because their new images had not.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub unchanged_data: BTreeSet<String>,
}

/// The objects of one revision, each kind in the order of their names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackContent {
    /// They refer to networks by name, because a network that is created again has another ID.
    pub services: Vec<ServiceSpec>,
    pub networks: Vec<NetworkSpec>,
    pub files: BTreeSet<StackFile>,
    /// `None` if no deploy has told the leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub had_values: Option<variables::HadValues>,
}

impl StackContent {
    pub fn service(&self, name: &str) -> Option<&ServiceSpec> {
        let index = self.services.binary_search_by_key(&name, |spec| &spec.name);
        self.services.get(index.ok()?)
    }
}

/// The version of a secret or config that had a name in one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackFile {
    pub kind: FileKind,
    pub name: String,
    #[serde(rename = "ID")]
    pub id: FileId,
}

/// How far a service is from running its spec, best first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ServicePhase {
    #[default]
    Converged,
    /// A job is running.
    Working,
    /// Its tasks run, and have not outlasted the monitoring period yet.
    Verifying,
    /// A task has no node.
    Blocked,
    Starting,
    /// A task has failed, and gets another attempt.
    Restarting,
    /// A task has failed several times in a row.
    Crashing,
    /// It will not recover by itself.
    Failed,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceProgress {
    pub phase: ServicePhase,
    /// What it waits for, or its task's error.
    pub reason: String,
    /// The task that has that error.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failed_task: Option<TaskId>,
    /// Where its tasks do not have the files that its spec suggests.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Each task that its spec asks for has a process or has completed, and no other task runs on
    /// a node that is up. That does not say that they will go on working.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_settled: bool,
    /// `reason` names a step of an ordinary start, which is worth a line only if it lasts.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_routine: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub moved_containers: Vec<MovedContainer>,
}

/// A slot of a project that runs on another node than before, and therefore in another container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MovedContainer {
    pub slot: u64,
    /// The hostnames of the two nodes.
    pub from: String,
    pub to: String,
    /// The container that has stayed behind, if its node has reported it to this leader.
    pub left: Option<ContainerId>,
}

impl std::fmt::Display for MovedContainer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { slot, from, to, .. } = self;
        write!(
            f,
            "container {slot} has moved to {to}, and the files that it wrote outside its volumes \
             have stayed on {from}"
        )?;
        match &self.left {
            Some(id) => write!(f, ": \"skep cp {:.12}:PATH .\" fetches them", id.as_str()),
            None => Ok(()),
        }
    }
}

/// The passphrase that `fleet init` was given. No route returns it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BundlePassphrase {
    pub text: String,
}

impl From<String> for BundlePassphrase {
    fn from(text: String) -> Self {
        Self { text }
    }
}

impl std::fmt::Debug for BundlePassphrase {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("BundlePassphrase")
    }
}

impl StackContent {
    /// Returns the ID of the record that holds a revision's content.
    pub fn id(stack: &str, revision: u64) -> String {
        format!("{stack}.{revision}")
    }
}

impl StackHistory {
    /// Returns the revision that the current one replaced, unless that has failed.
    pub fn previous(&self) -> Option<u64> {
        let previous = self.revision(self.current()?.previous?)?;
        (previous.status != RevisionStatus::Failed).then_some(previous.number)
    }

    /// Returns the last good revision or, if none has proved itself yet, the one before the current.
    pub fn automatic_target(&self) -> Option<u64> {
        let target = self.last_good.or(self.previous());
        target.filter(|number| *number != self.rollout.revision)
    }
}

/// Returns the refusal of a deploy that lacks an external network.
pub fn missing_network(name: &str) -> String {
    format!(
        "network {name:?} is declared as external, but could not be found among the fleet's overlay \
         networks: run \"skep network create -d overlay --attachable {name}\""
    )
}
