//! The binaries that upgrades have brought to this node, and the record of which one runs.
//!
//! ```text
//!   upgrade/record           which binary is current, and which is on trial
//!   upgrade/bin/HEX/skep     a binary, by its digest
//!   upgrade/archives/HEX     a release archive, on managers
//! ```
//!
//! The installed binary reads what all later versions write here. So a field of the record can be
//! added, with a default, but never changed.

use serde::{Deserialize, Serialize};
use skep_base::disk::{self, Durability, io_error};
use skep_base::error::{Error, Result};
use skep_images::Digest;
use skep_images::release::{self, OWN_ARCHITECTURE};
use skep_model::{UpgradeReport, UpgradeSpec};
use skep_tree::Writeback;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The running binary, even if its file has been replaced.
pub(super) const SELF_EXE: &str = "/proc/self/exe";
/// What follows from damage to the record or to the current binary.
pub(super) const LOST_HINT: &str = "this node runs its installed binary: run `swarm upgrade` again";
/// Any user may run a binary, as the client. The data directory itself stays closed.
const BINARY_MODE: u32 = 0o755;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    /// The binary that a package or a script had installed at the last upgrade.
    pub(super) installed: Option<Installed>,
    /// The binary to run instead of that one.
    pub(super) current: Option<Digest>,
    pub(super) trial: Option<TrialRecord>,
    /// The order and the result of the last trial.
    pub(super) outcome: Option<(String, UpgradeReport)>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Installed {
    pub(super) path: PathBuf,
    pub(super) digest: Digest,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct TrialRecord {
    /// The order's ID.
    pub(super) order: String,
    pub(super) spec: UpgradeSpec,
    pub(super) binary: Digest,
    /// The newest Raft log format that the previous binary reads.
    pub(super) log_version: u16,
    /// The previous binary reached other nodes, so the new one must too, even as a sole manager.
    pub(super) had_peers: bool,
    /// From where the previous binary got its site's orders. The new one must get them there too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) order_source: Option<crate::site::OrderSource>,
}

impl Record {
    /// Ends the trial, if there is one. A binary that has passed becomes the current one.
    pub(super) fn end_trial(&mut self, result: Result<(), String>) {
        let Some(trial) = self.trial.take() else {
            return;
        };
        let report = match result {
            Ok(()) => {
                self.current = Some(trial.binary);
                UpgradeReport::Upgraded
            }
            Err(reason) => {
                log::error!("returning to the previous binary: {reason}");
                UpgradeReport::Failed(format!("{reason}; it is back on its previous binary"))
            }
        };
        self.outcome = Some((trial.order, report));
    }
}

/// The directory `upgrade` in the data directory. It exists only after a node's first upgrade. All
/// methods block.
#[derive(Clone)]
pub(super) struct Binaries {
    dir: PathBuf,
}

impl Binaries {
    pub(super) fn new(data_dir: &Path) -> Self {
        Self {
            dir: data_dir.join("upgrade"),
        }
    }

    pub(super) fn path(&self, binary: &Digest) -> PathBuf {
        self.dir.join("bin").join(binary.hex()).join("skep")
    }

    pub(super) fn archives(&self) -> PathBuf {
        self.dir.join("archives")
    }

    /// Reads the record. Without a readable one, the node runs its installed binary.
    pub(super) fn read(&self) -> Record {
        let path = self.dir.join("record");
        let record = disk::read_record(&path).inspect_err(|error| {
            log::error!("upgrades are ignored: {error}");
            skep_base::damage::report(&path, LOST_HINT);
        });
        record.ok().flatten().unwrap_or_default()
    }

    pub(super) fn write(&self, record: &Record) -> Result<()> {
        disk::write_record(&self.dir.join("record"), record, Durability::Synced)
    }

    /// Stores the binary of an archive durably, and returns its digest.
    ///
    /// # Errors
    /// Fails if the archive does not match `expected`, or is for another architecture.
    pub(super) fn add(&self, archive: impl Read, expected: Digest) -> Result<Digest> {
        let temp = self.dir.join("bin/new");
        create_dirs(&self.dir.join("bin"))?;
        let mut options = File::options();
        options.write(true).create(true).truncate(true);
        let file = options.mode(BINARY_MODE).open(&temp);
        let file = Arc::new(file.map_err(|e| io_error("create", &temp, &e))?);
        let contents = release::extract_binary(archive, &mut Writeback::default().writer(&file))?;
        if contents.archive != expected {
            return Err(Error::invalid(
                "the archive was damaged on this node's disk",
            ));
        }
        if contents.architecture.name() != OWN_ARCHITECTURE {
            return Err(Error::invalid(format!(
                "the archive's binary is for {}, and this node is {OWN_ARCHITECTURE}",
                contents.architecture
            )));
        }
        let path = self.path(&contents.binary);
        // Never replace an intact file, which may be the one that runs.
        if digest_of(&path).ok() != Some(contents.binary) {
            let permissions = std::os::unix::fs::PermissionsExt::from_mode(BINARY_MODE);
            file.set_permissions(permissions)?;
            publish(&file, &temp, &path)?;
        }
        let _ = fs::remove_file(&temp);
        Ok(contents.binary)
    }

    /// Removes the binaries that the record does not name. Shims that run one are not affected.
    pub(super) fn prune(&self, record: &Record) {
        let trial = record.trial.as_ref().map(|trial| trial.binary);
        let kept: Vec<Digest> = record.current.into_iter().chain(trial).collect();
        remove_except(&self.dir.join("bin"), &kept);
    }
}

pub(super) fn digest_of(path: &Path) -> Result<Digest> {
    let digest = File::open(path).and_then(release::digest_of);
    digest.map_err(|e| io_error("read", path, &e))
}

/// Makes `file`, which is at `temp`, durable at `path`.
pub(super) fn publish(file: &File, temp: &Path, path: &Path) -> Result<()> {
    let dir = path.parent().unwrap_or(path);
    create_dirs(dir)?;
    let moved = file.sync_all().and_then(|()| fs::rename(temp, path));
    let synced = moved.and_then(|()| disk::sync_dir(dir));
    synced.map_err(|e| io_error("write", path, &e))
}

/// Creates a directory and its missing parents durably.
pub(super) fn create_dirs(dir: &Path) -> Result<()> {
    let missing: Vec<&Path> = dir.ancestors().take_while(|it| !it.exists()).collect();
    let created = fs::create_dir_all(dir).and_then(|()| {
        let mut parents = missing.iter().filter_map(|it| it.parent());
        parents.try_for_each(disk::sync_dir)
    });
    created.map_err(|e| io_error("mkdir", dir, &e))
}

/// Removes the entries of `dir` that are not named after one of `kept`.
pub(super) fn remove_except(dir: &Path, kept: &[Digest]) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if !kept.iter().any(|digest| entry.file_name() == *digest.hex())
            && let Err(error) = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path))
        {
            log::warn!("{}", io_error("remove", &path, &error));
        }
    }
}

#[cfg(test)]
mod compat {
    #[test]
    fn reads_version_1() {
        skep_compat::json::<super::Record>("upgrade-record");
        skep_compat::json::<super::TrialRecord>("site-upgrade-trial");
    }
}
