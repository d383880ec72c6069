//! The settings of a swarm that several commands change.
//!
//! A spec is raw JSON here, so that an update keeps the members that this client does not know.

use crate::args::flags::Flags;
use crate::opts::parse_external_ca;
use skep_client::document;
use skep_console::exit::CliResult;
use skep_model::{WORKER_ACCESS_LABEL, WorkerAccess};
use skep_templates::json::Value;

/// `None` leaves a setting as it is. Durations are in nanoseconds.
pub(super) struct Settings<'a> {
    pub(super) autolock: Option<bool>,
    worker_access: Option<WorkerAccess>,
    task_history_limit: Option<i64>,
    heartbeat: Option<i64>,
    max_snapshots: Option<i64>,
    snapshot_interval: Option<i64>,
    ca: CaSettings<'a>,
}

impl<'a> Settings<'a> {
    pub(super) fn from_flags(flags: &'a Flags) -> CliResult<Self> {
        Ok(Self {
            autolock: flags.changed("autolock").then(|| flags.bool("autolock")),
            worker_access: flags.get("worker-access").map(str::parse).transpose()?,
            task_history_limit: flags.int("task-history-limit"),
            heartbeat: flags.duration("dispatcher-heartbeat"),
            max_snapshots: flags.int("max-snapshots"),
            snapshot_interval: flags.int("snapshot-interval"),
            ca: CaSettings::from_flags(flags),
        })
    }

    pub(super) fn apply(&self, spec: &mut Value, trust_root: &str) -> CliResult {
        if let Some(access) = self.worker_access {
            spec.at_mut("Labels")
                .set(WORKER_ACCESS_LABEL, access.as_str());
        }
        for (section, name, number) in [
            (
                "Orchestration",
                "TaskHistoryRetentionLimit",
                self.task_history_limit,
            ),
            ("Dispatcher", "HeartbeatPeriod", self.heartbeat),
            ("Raft", "KeepOldSnapshots", self.max_snapshots),
            ("Raft", "SnapshotInterval", self.snapshot_interval),
        ] {
            if let Some(number) = number {
                spec.at_mut(section).set(name, number);
            }
        }
        if let Some(autolock) = self.autolock {
            spec.at_mut("EncryptionConfig")
                .set("AutoLockManagers", autolock);
        }
        self.ca.apply(spec, trust_root)
    }
}

pub(super) struct CaSettings<'a> {
    cert_expiry: Option<i64>,
    external_cas: &'a [String],
}

impl<'a> CaSettings<'a> {
    pub(super) fn from_flags(flags: &'a Flags) -> Self {
        Self {
            cert_expiry: flags.duration("cert-expiry"),
            external_cas: flags.list("external-ca"),
        }
    }

    /// `trust_root` is the certificate of each external CA that names none.
    pub(super) fn apply(&self, spec: &mut Value, trust_root: &str) -> CliResult {
        if let Some(expiry) = self.cert_expiry {
            spec.at_mut("CAConfig").set("NodeCertExpiry", expiry);
        }
        if !self.external_cas.is_empty() {
            let mut all = Vec::new();
            for text in self.external_cas {
                all.push(document::to_raw(&parse_external_ca(text, trust_root)?)?);
            }
            spec.at_mut("CAConfig").set("ExternalCAs", Value::List(all));
        }
        Ok(())
    }
}
