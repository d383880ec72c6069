//! The conditions of a swarm, and what nodes and the planner record for their judgement.

pub use super::agent_warning::{AgentFaults, AgentWarning, Topic};
use crate::*;

/// What is wrong. Causes come before their usual effects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Kind {
    NoQuorum,
    NodeDown,
    DiskReadOnly,
    DiskFull,
    Undervoltage,
    Overheating,
    AddressConflict,
    AddressUnusable,
    UpdateFailed,
    CrashLoop,
    ReplicasMissing,
    JobFailed,
    VolumeLagging,
    VolumeDiverged,
    LastImageCopy,
    /// Only `alert test` sends it.
    Test,
    VolumeDamaged,
    VolumeAtRisk,
    DataLeftBehind,
    BackupOverdue,
    KeysExposed,
    RotationStalled,
    NodesApart,
    /// Only `sites step` sends this and the next three.
    SiteSilent,
    SiteInTrouble,
    SiteReplaced,
    RolloutHalted,
    UpgradeHalted,
    OsUpdateHalted,
    NodeImpaired,
    FileDamaged,
    NetworkFault,
    ProvisioningFailed,
    ManagerUnresolved,
    UplinkFault,
    ChannelUnreachable,
    CredentialPacked,
    RouteUnserved,
    LabelIgnored,
    DataDiskFailed,
    DataReplaced,
    RestoreUnfinished,
    NightlyBackupFailed,
    NightlyBackupPaused,
    NightlyBackupAtRisk,
    BootLoop,
    ImageOutdated,
    UpdateStalled,
    /// A kind of a later version.
    #[default]
    #[serde(other)]
    Other,
}

impl Kind {
    /// Every kind that a swarm finds in itself.
    pub const ALL: [Self; 43] = [
        Self::NoQuorum,
        Self::NodeDown,
        Self::DiskReadOnly,
        Self::DiskFull,
        Self::Undervoltage,
        Self::Overheating,
        Self::AddressConflict,
        Self::AddressUnusable,
        Self::UpdateFailed,
        Self::CrashLoop,
        Self::ReplicasMissing,
        Self::JobFailed,
        Self::VolumeLagging,
        Self::VolumeDiverged,
        Self::LastImageCopy,
        Self::VolumeDamaged,
        Self::VolumeAtRisk,
        Self::DataLeftBehind,
        Self::BackupOverdue,
        Self::KeysExposed,
        Self::RotationStalled,
        Self::NodesApart,
        Self::UpgradeHalted,
        Self::OsUpdateHalted,
        Self::NodeImpaired,
        Self::FileDamaged,
        Self::NetworkFault,
        Self::ProvisioningFailed,
        Self::ManagerUnresolved,
        Self::UplinkFault,
        Self::ChannelUnreachable,
        Self::CredentialPacked,
        Self::RouteUnserved,
        Self::LabelIgnored,
        Self::DataDiskFailed,
        Self::DataReplaced,
        Self::RestoreUnfinished,
        Self::NightlyBackupFailed,
        Self::NightlyBackupPaused,
        Self::NightlyBackupAtRisk,
        Self::BootLoop,
        Self::ImageOutdated,
        Self::UpdateStalled,
    ];

    /// Returns whether only the leader can judge it.
    pub fn needs_leader(self) -> bool {
        match self {
            Self::NoQuorum
            | Self::NodeDown
            | Self::NodesApart
            | Self::DiskReadOnly
            | Self::DiskFull
            | Self::Undervoltage
            | Self::Overheating
            | Self::AddressConflict
            | Self::AddressUnusable => false,
            Self::UpdateFailed
            | Self::CrashLoop
            | Self::ReplicasMissing
            | Self::JobFailed
            | Self::VolumeDamaged
            | Self::VolumeAtRisk
            | Self::DataLeftBehind
            | Self::BackupOverdue
            | Self::KeysExposed
            | Self::RotationStalled
            | Self::VolumeLagging
            | Self::VolumeDiverged
            | Self::LastImageCopy
            | Self::Test
            | Self::SiteSilent
            | Self::SiteInTrouble
            | Self::SiteReplaced
            | Self::RolloutHalted
            | Self::UpgradeHalted
            | Self::OsUpdateHalted
            | Self::NodeImpaired
            | Self::FileDamaged
            | Self::NetworkFault
            | Self::ProvisioningFailed
            | Self::ManagerUnresolved
            | Self::UplinkFault
            | Self::ChannelUnreachable
            | Self::CredentialPacked
            | Self::RouteUnserved
            | Self::LabelIgnored
            | Self::DataDiskFailed
            | Self::DataReplaced
            | Self::RestoreUnfinished
            | Self::NightlyBackupFailed
            | Self::NightlyBackupPaused
            | Self::NightlyBackupAtRisk
            | Self::BootLoop
            | Self::ImageOutdated
            | Self::UpdateStalled
            | Self::Other => true,
        }
    }
}

impl std::fmt::Display for Kind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Debug::fmt(self, f)
    }
}

/// Worst first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Critical,
    #[default]
    #[serde(other)]
    Warning,
}

impl Severity {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ObjectType {
    Node,
    Service,
    Stack,
    Volume,
    Image,
    Address,
    #[default]
    #[serde(other)]
    Swarm,
}

impl ObjectType {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Service => "service",
            Self::Stack => "stack",
            Self::Volume => "volume",
            Self::Image => "image",
            Self::Address => "address",
            Self::Swarm => "swarm",
        }
    }
}

/// One thing that is wrong with one object. It quotes no secret, argument or environment value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Condition {
    pub kind: Kind,
    pub severity: Severity,
    pub object_type: ObjectType,
    #[serde(rename = "ObjectID")]
    pub object_id: String,
    pub object_name: String,
    /// What is wrong, with the object's name.
    pub summary: String,
    /// What to do.
    pub remedy: String,
}

/// Identifies a condition while its text and severity change.
pub type Key = (Kind, String);

impl Condition {
    pub fn key(&self) -> Key {
        (self.kind, self.object_id.clone())
    }
}

/// What is wrong with a machine. Its node gossips this unless nothing is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineFaults {
    pub is_disk_low: bool,
    pub is_disk_full: bool,
    pub is_disk_read_only: bool,
    pub has_undervoltage: bool,
    pub is_hot: bool,
}

/// Says that a service's rollback was the leader's answer to a failed update, and no user's order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AutomaticRollback {
    /// Identifies the rollback.
    pub started_at: WallTime,
}

impl AutomaticRollback {
    pub fn describes(&self, service: &Service) -> bool {
        let status = service.update_status.as_ref();
        status.is_some_and(|status| {
            status.state.is_rollback() && status.started_at == self.started_at
        })
    }
}

/// One measurement of a machine.
#[derive(Clone, Copy, Debug, Default)]
pub struct Reading {
    /// Of the data directory's file system.
    pub disk_bytes: u64,
    pub free_bytes: u64,
    /// It has no free inode, or the last write of the node's state failed.
    pub refuses_writes: bool,
    pub is_read_only: bool,
    pub celsius: Option<f64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskCounts {
    /// The swarm's tasks by state.
    pub tasks: BTreeMap<String, u64>,
    /// By name.
    pub services: BTreeMap<String, ServiceTally>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceTally {
    pub desired: u64,
    pub running: u64,
    /// The failed tasks that this leader has seen.
    pub failures: u64,
    /// When a task of a job last completed, as far as this leader knows. `None` for other services.
    pub last_success: Option<WallTime>,
}
