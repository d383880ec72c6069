//! Makes volumes from copies of Docker's, and remembers which state of each it has copied. Calls block.

use super::Executor;
use crate::volumes::transfer::{check_room, room_of};
use crate::volumes::{check_name, copy_up, tree_size};
use skep_base::disk::{self, Durability};
use skep_base::error::{Error, Result};
use skep_model::Labels;
use skep_tree::{Found, Order};
use skep_types::local_docker::{DockerVolume, EarlierCopy};
use std::fs::{self, File};
use std::path::{Path, PathBuf};

/// The directory that has a file for each copied volume, with [`last_change`] at that time.
const COPIES_DIR: &str = "copied-from-docker";

/// Returns the latest modification time below `dir`, in nanoseconds.
fn last_change(dir: &Path) -> Result<i64> {
    let top = File::open(dir).map_err(|error| disk::io_error("read", dir, &error))?;
    let mut latest = 0;
    let mut visit = |found: &Found<'_, ()>| {
        let modified = found.stat.stx_mtime;
        let seconds = modified.tv_sec.saturating_mul(1_000_000_000);
        latest = seconds.saturating_add(modified.tv_nsec.into()).max(latest);
        Ok(Some(()))
    };
    skep_tree::walk(&top, Path::new("."), Order::Listed, &mut visit)
        .map_err(|failure| disk::io_error("read", &dir.join(failure.path), &failure.error))?;
    Ok(latest)
}

impl Executor {
    fn record_of_copy(&self, name: &str) -> Result<PathBuf> {
        check_name(name)?;
        Ok(self
            .primaries()
            .replication_dir()
            .join(COPIES_DIR)
            .join(name))
    }

    /// Describes Docker's volume `source`, whose files are in `dir`, and whose copy is called `name`. Returns
    /// `None` if it has no files.
    pub fn describe_docker_volume(
        &self,
        name: &str,
        source: &str,
        dir: &Path,
    ) -> Result<Option<DockerVolume>> {
        let record = self.record_of_copy(name)?;
        let mut entries = fs::read_dir(dir).map_err(|error| disk::io_error("read", dir, &error))?;
        if entries.next().is_none() {
            return Ok(None);
        }
        let copy = match disk::read_record::<i64>(&record) {
            Ok(None) => EarlierCopy::None,
            Ok(Some(copied)) if copied == last_change(dir)? => EarlierCopy::Current,
            // A damaged record leaves it open which files are newer, so the owner must choose.
            Ok(Some(_)) | Err(_) => EarlierCopy::Outdated,
        };
        Ok(Some(DockerVolume {
            name: name.to_owned(),
            source: source.to_owned(),
            path: dir.display().to_string(),
            bytes: tree_size(dir),
            copy,
        }))
    }

    /// Returns how many bytes of copies fit, if the disk tells.
    pub fn room_for_docker_volumes(&self) -> Option<u64> {
        let disk = rustix::fs::statvfs(self.inner.paths.data_dir().join("volumes")).ok()?;
        Some(room_of(&disk).unwrap_or(0))
    }

    /// Creates the volume `name` from a copy of `dir`. It exists only once it is complete.
    pub fn copy_docker_volume(&self, name: &str, dir: &Path) -> Result<()> {
        let record = self.record_of_copy(name)?;
        let primaries = self.primaries();
        if primaries.exists(name) {
            return Err(Error::conflict(format!(
                "this node has a volume {name} already"
            )));
        }
        let bytes = tree_size(dir);
        check_room(&self.inner.paths.data_dir().join("volumes"), bytes).map_err(|error| {
            Error::internal(format!(
                "its {} MB do not fit beside Docker's ({error}): free space, for example with `docker image prune`",
                bytes.div_ceil(1_000_000)
            ))
        })?;
        let before = last_change(dir)?;
        primaries.install(name, None, &Labels::new(), |data| {
            fs::create_dir(data)?;
            copy_up(&dir.canonicalize()?, data).map_err(std::io::Error::other)?;
            // A copy of files that were being written would be torn.
            if last_change(dir).ok() != Some(before) {
                return Err(std::io::Error::other(
                    "Docker's files changed during the copy: stop what writes to them",
                ));
            }
            Ok(rustix::fs::syncfs(File::open(data)?)?)
        })?;
        // The record follows the volume. Alone, it would mean that the owner has removed the copy.
        if let Some(parent) = record.parent() {
            fs::create_dir_all(parent).map_err(|error| disk::io_error("mkdir", parent, &error))?;
        }
        disk::write_record(&record, &before, Durability::Synced)
    }
}
