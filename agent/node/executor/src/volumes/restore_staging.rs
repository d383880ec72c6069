//! Holds the volumes of a backup until all of the backup has arrived. Calls block.
//!
//! Invariants: a restore that fails before its last step creates no volume. A restore replaces no
//! volume that has files.

use super::primary::Primaries;
use super::project::LEDGER;
use super::transfer::STAGED;
use super::{DATA, REMOVED_SUFFIX, Volumes, check_name};
use skep_backend::VolumeUpload;
use skep_base::disk;
use skep_base::error::{Error, Result};
use skep_control::model::backup::SavedVolume;
use skep_replica::{Store, replay_round};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The directory in a recording that has the ledger of each volume with a project's files, under the
/// volume's name. Without its ledger, no later release would update those files.
pub(crate) const LEDGERS: &str = "+ledgers";

impl Volumes {
    /// Copies the ledgers of the volumes into the new directory `to`. Returns false if none has one.
    pub(crate) fn copy_ledgers(&self, names: &[String], to: &Path) -> io::Result<bool> {
        fs::create_dir(to)?;
        let mut has_any = false;
        for name in names {
            match fs::copy(self.root.join(name).join(LEDGER), to.join(name)) {
                Ok(_) => has_any = true,
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(has_any)
    }
}

/// One directory for the latest restore, which has one for each volume's number.
#[derive(Clone)]
pub struct RestoreStaging {
    volumes: Arc<Volumes>,
    primaries: Primaries,
}

impl RestoreStaging {
    pub(crate) fn new(volumes: Arc<Volumes>, primaries: Primaries) -> Self {
        Self { volumes, primaries }
    }

    /// Named like a half-deleted volume, so that the next agent removes it. No volume has a `+`.
    fn root(&self) -> PathBuf {
        self.volumes.root.join(format!(".+restore{REMOVED_SUFFIX}"))
    }

    fn dir(&self, session: &str) -> Result<PathBuf> {
        let dir = self.root().join(session);
        let is_id = !session.is_empty() && session.bytes().all(|byte| byte.is_ascii_hexdigit());
        if is_id && dir.is_dir() {
            Ok(dir)
        } else {
            Err(Error::conflict(
                "the restore has lost its volumes, because the agent restarted or another restore began: restore again",
            ))
        }
    }

    /// Checks that the volumes can be created, ends any earlier session, and returns a new one.
    pub fn begin(&self, names: &BTreeMap<usize, String>) -> Result<String> {
        self.check_free(names)?;
        let root = self.root();
        if root.exists() {
            disk::remove_tree(&root).map_err(|error| disk::io_error("remove", &root, &error))?;
        }
        let session = crate::id::random_id()?;
        let dir = root.join(&session);
        let created = DirBuilder::new().mode(0o700).recursive(true).create(&dir);
        created.map_err(|error| disk::io_error("mkdir", &dir, &error))?;
        Ok(session)
    }

    fn check_free(&self, names: &BTreeMap<usize, String>) -> Result<()> {
        let mut taken = Vec::new();
        for name in names.values() {
            check_name(name)?;
            let is_plain = self
                .volumes
                .get(name)
                .ok()
                .is_none_or(|volume| volume.options.is_empty() && volume.primary.is_none());
            let is_empty = match fs::read_dir(self.volumes.path(name)) {
                Ok(mut entries) => entries.next().is_none(),
                Err(error) => error.kind() == io::ErrorKind::NotFound,
            };
            if !is_plain || !is_empty || self.primaries.has_users(name) {
                taken.push(name.as_str());
            }
        }
        if taken.is_empty() {
            Ok(())
        } else {
            Err(Error::conflict(format!(
                "this node has volumes with files or containers that the backup would overwrite, so nothing was restored: {}: remove them with `skep volume rm`, or keep them and add --skip-volumes",
                taken.join(", ")
            )))
        }
    }

    /// Makes the volumes of an upload durable.
    pub fn stage(&self, session: &str, upload: VolumeUpload) -> Result<()> {
        let dir = self.dir(session)?;
        let names = upload
            .names
            .values()
            .cloned()
            .collect::<Vec<_>>()
            .join(", ");
        self.unpack(&dir, upload).map_err(|error| {
            let remedy = match error.kind() {
                io::ErrorKind::StorageFull => ": use a larger disk, or add --skip-volumes",
                _ => "",
            };
            Error::internal(format!("failed to restore volume {names}: {error}{remedy}"))
        })
    }

    fn unpack(&self, dir: &Path, mut upload: VolumeUpload) -> io::Result<()> {
        if upload.is_tar {
            let Some(number) = upload.names.keys().next() else {
                return Ok(());
            };
            let scratch = self.volumes.stage(upload.data)?;
            let tree = scratch.path(STAGED).join(DATA);
            return fs::rename(tree, dir.join(number.to_string()));
        }
        let scratch = self.volumes.scratch()?;
        let store = Store::open(&scratch.path("replicas"))?;
        let recorded = replay_round(&store, &mut upload.data)?;
        // The client ends its request with an error if the rest of the section is not in order.
        io::copy(&mut upload.data, &mut io::sink())?;
        let ledgers = scratch.path(LEDGERS);
        if recorded.iter().any(|name| name == LEDGERS) {
            store.build_tree(LEDGERS, &ledgers)?;
        }
        for (number, name) in &upload.names {
            // The tree shares its files with the store, which is deleted before anything writes.
            let tree = scratch.path("tree");
            store.build_tree(name, &tree)?;
            let ledger = ledgers.join(name);
            if fs::symlink_metadata(&ledger).is_ok_and(|metadata| metadata.is_file()) {
                fs::rename(ledger, dir.join(format!("{number}.{LEDGER}")))?;
            }
            fs::rename(tree, dir.join(number.to_string()))?;
        }
        Ok(())
    }

    /// Returns the numbers of the staged volumes.
    pub fn numbers(&self, session: &str) -> Result<BTreeSet<usize>> {
        let dir = self.dir(session)?;
        let unreadable = |error: io::Error| disk::io_error("read", &dir, &error);
        let mut numbers = BTreeSet::new();
        for entry in fs::read_dir(&dir).map_err(unreadable)? {
            let name = entry.map_err(unreadable)?.file_name();
            numbers.extend(name.to_string_lossy().parse::<usize>());
        }
        Ok(numbers)
    }

    /// Creates the volumes that `names` selects from `saved`, and ends the session.
    pub fn install(
        &self,
        session: &str,
        names: &BTreeMap<usize, String>,
        saved: &[SavedVolume],
    ) -> Result<()> {
        let dir = self.dir(session)?;
        self.check_free(names)?;
        for (number, volume) in saved.iter().enumerate() {
            let Some(name) = names.get(&number) else {
                continue;
            };
            if self.primaries.exists(name) {
                // It is empty, and would keep its own labels.
                self.volumes.remove(name)?;
            }
            let ledger = dir.join(format!("{number}.{LEDGER}"));
            let build = |data: &Path| {
                if ledger.exists() {
                    fs::rename(ledger, data.with_file_name(LEDGER))?;
                }
                fs::rename(dir.join(number.to_string()), data)
            };
            self.primaries
                .install(name, None, &volume.labels, build)
                .map_err(|error| error.context(format!("failed to create volume {name}")))?;
        }
        self.remove(session)
    }

    /// Deletes what a session has staged.
    pub fn remove(&self, session: &str) -> Result<()> {
        self.dir(session)?;
        let root = self.root();
        disk::remove_tree(&root).map_err(|error| disk::io_error("remove", &root, &error))
    }
}
