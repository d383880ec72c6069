//! A *site* is a swarm that takes its releases from a *channel*: a directory on a static server or
//! on a USB stick. The owner writes one *order* for each site there, and the site writes one *report*.
//!
//! These types are JSON: on cards, in the channel and in the cluster state. Several versions read
//! them at once, so a new field needs a default. They hold keys and secrets, so none prints them.

use crate::health::Condition;
use crate::os::{OsInventory, OsRelease};
use crate::*;

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// What makes a swarm one particular site. It arrives on a card, or by `sites join`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Enrolment {
    /// The version of the format.
    pub skep_site: u32,
    pub name: String,
    /// Seals the site's orders and reports, until a rekey. The site and all its owners have it.
    pub key: String,
    /// The minisign public key that names the key which signs orders.
    pub recovery_key: String,
    pub route: Route,
    pub poll_seconds: u64,
    /// Keeps a new card from taking an order that was outdated when the card was made.
    pub serial_min: u64,
}

/// The X25519 keys that a site has made for itself, in base64. Both are empty until then.
///
/// They have a record of their own, which no backup has, and which an older leader does not rewrite.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct KeyPair {
    pub private: String,
    pub public: String,
}

/// How a site reaches its channel.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Route {
    /// Empty if orders come only from USB sticks.
    pub url: String,
    /// Empty if the agent's environment decides.
    pub proxy: String,
}

/// All that the owner wants of one site. It replaces every earlier order.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Order {
    /// Grows with each order for the site.
    pub serial: u64,
    /// The site keeps its present route until an order has arrived by this one.
    pub route: Route,
    pub poll_seconds: u64,
    pub window: Option<Window>,
    pub deployment: Option<Deployment>,
    pub upgrade: Option<AgentUpgrade>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub os: Option<OsJob>,
    /// Identifies a request for the output of `doctor`. 0 if there is none.
    pub doctor: u64,
    /// The serials of the orders before it, from the last that the site has reported. A site whose
    /// own order is missing among them refuses this one, which is then from an older roster.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub earlier_serials: Vec<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub commands: Vec<Command>,
    /// The destination, with its credentials, below which the site has its nightly backups. Empty if
    /// it makes none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub backup: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seal: Option<Seal>,
}

/// What an order has if only one [`KeyPair`] opens it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Seal {
    /// The public half of that pair.
    pub site_key: String,
    /// The public key to which the site seals its reports. It comes from the order's file.
    pub owner_key: String,
    /// One for each rekey, oldest first. The site's new backups get the last.
    pub backup_passphrases: Vec<String>,
}

/// Returns whether `serial` belongs among the [`Order::earlier_serials`], and is not there.
pub fn skips(earlier_serials: &[u64], serial: u64) -> bool {
    let is_in_range = earlier_serials
        .first()
        .is_some_and(|first| *first <= serial);
    is_in_range && !earlier_serials.contains(&serial)
}

/// The most commands that an order has, and whose results a site keeps.
pub const COMMANDS_MAX: usize = 8;

/// A command of skep's client, which the site's leader runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Command {
    /// Grows with each command.
    pub id: u64,
    pub args: Vec<String>,
    /// The ID of the only swarm that runs it.
    pub swarm: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CommandResult {
    pub id: u64,
    pub state: CommandState,
    pub exit_code: i32,
    /// The end of its standard output and standard error.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub output: String,
}

impl CommandResult {
    #[must_use]
    pub fn without_output(&self) -> Self {
        Self {
            output: String::new(),
            ..*self
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CommandState {
    Running,
    Ended,
    TimedOut,
    /// The leader that began it did not record its end.
    #[default]
    #[serde(other)]
    Interrupted,
}

/// When a site may begin a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Window {
    /// When it opens.
    pub cron: String,
    pub zone: String,
    pub seconds: u64,
}

/// What a deployment, an upgrade and an OS update have in common.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Job {
    /// A site tries each ID once, so a retry gets a new one.
    pub id: u64,
    /// The name of the bundle's or the archive's file.
    pub name: String,
    /// The site must not begin it. If the site has begun, it goes on.
    pub is_held: bool,
    pub ignores_window: bool,
}

/// One release, with one site's values.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Deployment {
    pub job: Job,
    pub stack: String,
    /// The whole bundle. Its digest identifies the release.
    pub bundle: Blob,
    pub deltas: Vec<Delta>,
    pub values: BTreeMap<String, String>,
    /// In base64, by their keys in the stack file.
    pub secrets: BTreeMap<String, String>,
    /// The forms of the passphrase of the bundle's own secrets.
    pub passphrases: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AgentUpgrade {
    pub job: Job,
    pub spec: UpgradeSpec,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct OsJob {
    pub job: Job,
    pub release: OsRelease,
}

/// A file of the channel that its digest names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Blob {
    pub digest: String,
    /// Bytes.
    pub size: u64,
}

/// A bundle for the sites that have the images of the release `base`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Delta {
    pub base: String,
    pub blob: Blob,
}

/// The record that a site keeps.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Site {
    pub enrolment: Enrolment,
    /// The route that is known to work.
    pub route: Route,
    /// The newest order. Before the first, it has the serial 0 and the enrolment's settings.
    pub order: Order,
    /// The order came from a stick, so its jobs do not wait for the server.
    pub is_from_stick: bool,
    pub progress: Progress,
    /// The latest commands that have begun, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub commands: Vec<CommandResult>,
}

/// How far a site has come with its jobs: all that a new leader needs to continue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Progress {
    pub deployment: Trial,
    pub upgrade: Trial,
    #[serde(skip_serializing_if = "is_default")]
    pub os: Trial,
    /// The latest releases that were deployed, oldest first.
    pub releases: Vec<DeployedRelease>,
}

/// The latest job of one kind that the site has begun.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Trial {
    pub job: u64,
    pub stage: Stage,
    /// Why it failed, or waits again.
    pub message: String,
    pub failed_task: Option<TaskId>,
    /// The last lines of that task.
    pub log: String,
    /// Identifies the swarm's latest deploy or upgrade before this one. It tells a new leader
    /// whether this one was committed.
    pub predecessor: String,
    /// The release that is deployed. Its revision is 0 until the commit.
    pub release: DeployedRelease,
    /// The site had its channel just before, so it rolls back if it loses the channel.
    pub watches_channel: bool,
    /// The revision to return to then. Without one, the site removes the stack.
    pub fallback: Option<u64>,
    /// How often the channel was lost through no fault of this job.
    pub outages: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// Nothing of the job runs. The site begins it, perhaps again.
    #[default]
    Waiting,
    /// The leader is about to commit it, or has just done so.
    Committing,
    Trying,
    /// The site has lost its channel, and rolls back.
    Returning,
    Done,
    Failed,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeployedRelease {
    pub name: String,
    pub digest: String,
    /// The stack's revision that it became.
    pub revision: u64,
}

/// A change of the swarm's [`Site`].
#[derive(Clone)]
pub enum SiteRequest {
    Enrol(Enrolment),
    Leave,
    /// Takes an order whose signature was verified.
    Order {
        order: Box<Order>,
        /// The route by which it came. `None` for a stick.
        route: Option<Route>,
    },
    Progress(Box<Progress>),
    /// Succeeds only once for each ID of a command.
    BeginCommand(u64),
    EndCommand(CommandResult),
    /// Changes nothing if the site has keys already.
    Keys(KeyPair),
}

impl std::fmt::Debug for SiteRequest {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("SiteRequest")
    }
}

/// The status that a site uploads.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Report {
    /// That of the site's newest order.
    pub serial: u64,
    /// The leader's Raft term, and the number of this report within it. With the serial, they order
    /// a site's reports without a clock, and without a write to the card.
    pub term: u64,
    pub sequence: u64,
    /// Unix seconds, if NTP keeps the leader's clock.
    pub time: Option<i64>,
    /// The interval at which the site polls now. A newer order may have another.
    pub poll_seconds: u64,
    /// `None` if the stack is missing, or runs something that no order named.
    pub running: Option<DeployedRelease>,
    pub deployment: JobStatus,
    pub upgrade: JobStatus,
    #[serde(skip_serializing_if = "is_default")]
    pub os: JobStatus,
    /// What the site has refused of the channel's files, or cannot store.
    pub problem: String,
    pub conditions: Vec<Condition>,
    pub boards: Vec<Board>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub diagnosis: Option<Diagnosis>,
    /// The ID of the swarm. Empty before 0.4.0.
    pub swarm: String,
    /// A service of the stack writes to a volume, or to a directory of its board.
    pub has_data: bool,
    /// The leader has found the report of another swarm in place of its own.
    pub has_twin: bool,
    /// The public half of the site's [`KeyPair`]. Empty before 0.5.0.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub public_key: String,
    /// The generation of the owner's key with which the writer has proven that it holds that pair,
    /// or 0. Only the reader of the file sets this.
    #[serde(skip_serializing_if = "is_default")]
    pub proven_in: u64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub commands: Vec<CommandResult>,
}

/// The state of the job that the site's newest order has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JobStatus {
    /// 0 if the order has no such job.
    pub id: u64,
    pub state: JobState,
    pub message: String,
    /// For how long this leader has seen it work without a break.
    pub working_seconds: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JobState {
    Held,
    Deploying,
    Running,
    /// It was deployed, and does not work now.
    Degraded,
    /// Somebody at the site has changed or removed the stack.
    Changed,
    Failed,
    /// The site has not begun it.
    #[default]
    #[serde(other)]
    Waiting,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Board {
    pub name: String,
    pub version: String,
    pub is_up: bool,
    /// As in `linux/aarch64`. Empty before 0.4.0.
    pub platform: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub os: Option<OsInventory>,
}

/// The output of `doctor`, and the ends of the logs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Diagnosis {
    /// See [`Order::doctor`].
    pub id: u64,
    pub text: String,
}

/// The kinds of job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    #[default]
    Release,
    Upgrade,
    Os,
}

impl Kind {
    /// An upgrade comes first, because the others may need it. A new card is of use before its
    /// system is patched.
    pub const ALL: [Self; 3] = [Self::Upgrade, Self::Release, Self::Os];
}
