//! Packs and unpacks the files of a restore point, and ends the containers of one whose disk hangs.

use super::Executor;
use crate::volumes::transfer::{Scratch, append_tree};
use skep_tree::{Format, TarWriter};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

/// The files of an archive, unpacked beside the volumes. Dropping it removes them.
pub struct StagedFiles {
    pub(super) scratch: Scratch,
}

impl StagedFiles {
    pub fn path(&self) -> PathBuf {
        self.scratch.staged_data()
    }
}

impl Executor {
    /// Unpacks an archive durably. Blocks.
    pub fn stage_files(&self, archive: &mut dyn Read) -> std::io::Result<StagedFiles> {
        let scratch = self.inner.mounts.volumes.stage(archive)?;
        Ok(StagedFiles { scratch })
    }

    /// Writes a directory that nothing changes as a tar. Blocks.
    pub fn pack_directory(&self, dir: &Path, output: &mut dyn Write) -> std::io::Result<()> {
        let mut tar = TarWriter::new(output, Format::Pax);
        append_tree(&mut tar, dir)?;
        tar.finish().map(drop)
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
