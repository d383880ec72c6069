//! Looks for a host path on this node, and creates it when the leader says so.

use super::ContainerMounts;
use crate::disks::{is_empty, is_volatile, not_mounted};
use skep_base::disk;
use skep_base::error::Result;
use skep_base::{files::resolve_symlinks, mount_check::Mounts};
use skep_model::{PathQuery, PathState};
use std::path::Path;

/// An empty directory below these is taken for the mount point of a disk that is not there.
const DISK_PARENTS: [&str; 3] = ["/mnt", "/media", "/run/media"];

impl ContainerMounts {
    pub(crate) fn look_up(&self, query: &PathQuery) -> Result<PathState> {
        let path = resolve_symlinks(Path::new(&query.path));
        self.sources.disks.check(vec![path.clone()], false)?;
        if path
            .try_exists()
            .map_err(|e| disk::io_error("stat", &path, &e))?
        {
            return Ok(PathState::Present);
        }
        let parent = path.ancestors().find(|dir| dir.exists()).unwrap_or(&path);
        let is_on_disk = Mounts::read()
            .mount_point_of(parent)
            .is_some_and(|point| point != "/" && !is_volatile(point));
        let is_for_disks = DISK_PARENTS
            .iter()
            .any(|top| parent.starts_with(top) && parent != *top);
        if is_for_disks && !is_on_disk && is_empty(parent) && !self.sources.has_created(parent) {
            return Err(not_mounted(
                &path,
                parent,
                "create a file in that directory",
            ));
        }
        if !query.creates {
            let parents = parent.components().count();
            return Ok(PathState::Missing {
                is_on_disk,
                parents,
            });
        }
        std::fs::create_dir_all(&path).map_err(|e| disk::io_error("mkdir", &path, &e))?;
        if DISK_PARENTS.iter().any(|top| path.starts_with(top)) {
            let made = path.ancestors().take_while(|dir| *dir != parent);
            self.sources.note_created(made)?;
        }
        // The leader would not have it created again after a power cut.
        for dir in path.ancestors().take_while(|dir| dir.starts_with(parent)) {
            disk::sync_dir(dir).map_err(|e| disk::io_error("sync", dir, &e))?;
        }
        self.volumes.identities.note_placed(&query.path, &path);
        log::info!("created the directory {}", path.display());
        Ok(PathState::Present)
    }
}
