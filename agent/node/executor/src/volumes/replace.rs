//! Gives a volume other files, and keeps its own if that is wanted. Calls block.
//!
//! Invariant: files that are to be kept are in a volume at every instant, so no power cut loses them.

use super::primary::Primaries;
use super::project::LEDGER;
use super::{DATA, Volumes};
use rustix::fs::{CWD, RenameFlags};
use skep_base::error::Result;
use skep_base::mutex::lock;
use skep_base::{damage, disk, mirror};
use skep_model::Labels;
use std::path::{Path, PathBuf};
use std::{fs, io};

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

    /// Gives a volume the ledger of its restored files, or forgets that of the replaced ones.
    pub(crate) fn replace_ledger(&self, name: &str, ledger: &Path) -> Result<()> {
        if !ledger.symlink_metadata().is_ok_and(|found| found.is_file()) {
            return self.forget_project_files(name);
        }
        let own = self.root.join(name).join(LEDGER);
        // The ledger's second copy would otherwise pass for the newer one.
        let _ = fs::remove_file(mirror::copy_path(&own));
        fs::rename(ledger, &own).map_err(|error| disk::io_error("replace", &own, &error))
    }

    /// Returns the directory for the files of restores. No volume has a `+`.
    pub(crate) fn restore_dir(&self) -> PathBuf {
        self.root.join(".+restore")
    }

    /// Exchanges a volume's files with the directory `other`, durably. The caller keeps containers
    /// away from it.
    pub(crate) fn exchange(&self, name: &str, other: &Path) -> Result<()> {
        let _changing = lock(&self.changing);
        let data = self.path(name);
        super::options::check_no_mount_below(&data)?;
        rustix::fs::renameat_with(CWD, other, CWD, &data, RenameFlags::EXCHANGE)
            .map_err(|error| disk::io_error("replace", &data, &error.into()))?;
        damage::forget(&data);
        self.identities.note_placed(name, &data);
        self.announce_change();
        for dir in [
            self.root.join(name).as_path(),
            other.parent().unwrap_or(other),
        ] {
            disk::sync_dir(dir).map_err(|error| disk::io_error("sync", dir, &error))?;
        }
        Ok(())
    }

    /// Like [`Self::exchange`], and keeps the volume's files as the new volume `aside`.
    pub(crate) fn exchange_keeping(
        &self,
        primaries: &Primaries,
        name: &str,
        new: &Path,
        aside: &str,
    ) -> Result<()> {
        primaries.install(aside, None, &Labels::new(), |data| fs::rename(new, data))?;
        self.exchange(name, &self.root.join(aside).join(DATA))
    }
}
