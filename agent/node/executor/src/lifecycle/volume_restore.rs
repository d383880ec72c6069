//! Gives a primary the files of a restore point, and ends the containers of one whose disk hangs.

use super::Executor;
use crate::volumes::transfer::Scratch;
use skep_base::error::{Error, Result};
use std::collections::BTreeMap;
use std::io::Read;

/// The files of an archive, unpacked beside the volumes. Dropping it removes them.
pub struct StagedFiles {
    scratch: Scratch,
}

impl Executor {
    /// Unpacks an archive durably. Blocks.
    pub fn stage_files(&self, archive: &mut dyn Read) -> std::io::Result<StagedFiles> {
        let scratch = self.inner.mounts.volumes.stage(archive)?;
        Ok(StagedFiles { scratch })
    }

    /// Fails unless the volume's files can be exchanged now. The error is `Unavailable` while one of
    /// its containers is being stopped.
    pub fn check_unused(&self, name: &str) -> Result<()> {
        self.watch_unused(name).map(drop)
    }

    /// Exchanges an unused volume's files with the staged ones. Blocks.
    pub fn exchange_files(&self, name: &str, staged: &StagedFiles) -> Result<()> {
        let volumes = &self.inner.mounts.volumes;
        let writing = self
            .watch_unused(name)?
            .into_exclusive("a restore is replacing its files");
        let _writing = writing.ok_or_else(|| {
            Error::conflict(format!(
                "a container has started with volume {name}: stop it"
            ))
        })?;
        volumes.install(name, &staged.scratch, true)?;
        volumes.forget_project_files(name)?;
        self.inner.events.emit_volume_event(name, "restore");
        Ok(())
    }

    /// Keeps the files that `exchange_files` has taken from a volume as a local one, and returns its
    /// name. Blocks.
    pub fn keep_exchanged(&self, name: &str, staged: &StagedFiles) -> Result<String> {
        let primaries = self.primaries();
        let aside = primaries.diverged_name(name);
        primaries.install(&aside, None, &BTreeMap::new(), |data| {
            std::fs::rename(staged.scratch.staged_data(), data)
        })?;
        Ok(aside)
    }

    /// Sends SIGKILL to every process of the volume's containers. It touches no disk, and does not
    /// wait for them to exit.
    pub fn kill_writers(&self, name: &str) {
        for writer in self.primaries().writers(name) {
            if let Ok(container) = self.inner.containers.find(&writer.name) {
                log::error!(
                    "container {}: killed, because the disk of volume {name} hangs",
                    writer.name
                );
                let group = self.inner.paths.cgroup(&container.lock().record);
                if let Err(error) = skep_shim::cgroup::kill(&group) {
                    log::error!("container {}: {error}", writer.name);
                }
            }
        }
    }
}
