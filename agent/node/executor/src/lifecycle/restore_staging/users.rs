//! Finds the containers that use the files which a restore would replace.

use super::RestoreStaging;
use crate::container::record::Status;
use crate::fs::writes::{Trees, Watch};
use skep_base::error::{Error, Result};
use skep_model::backup::SavedVolume;
use skep_model::data_report::describe_title;
use std::path::Path;

/// The containers that count as users.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Users {
    All,
    /// Those that no leader will stop.
    Standalone,
}

fn in_use(saved: &SavedVolume, why: &str) -> Error {
    Error::conflict(format!(
        "{} is in use: {why}: stop it, and try again",
        describe_title(saved.title())
    ))
}

impl RestoreStaging {
    fn trees_of(&self, saved: &SavedVolume) -> Trees {
        let roots = match &saved.bound {
            Some(bound) => self.executor.aliases(Path::new(&bound.path)),
            None => vec![self.volumes().path(&saved.name)],
        };
        // A container that mounts a directory above them sees the exchange.
        Trees {
            roots,
            with_parents: false,
        }
    }

    /// Returns a watch of files that no live container mounts.
    ///
    /// # Errors
    /// `Unavailable` if such a container is being stopped.
    pub(super) fn watch_unused(&self, saved: &SavedVolume) -> Result<Watch> {
        let trees = self.trees_of(saved);
        let watch = self.executor.inner.fs.writes.watch(&trees);
        let watch = watch.map_err(|why| in_use(saved, why))?;
        self.check_users(saved, &trees, Users::All).map(|()| watch)
    }

    /// Fails if the files will stay in use, so that nothing is uploaded or stopped in vain.
    pub(super) fn check_standalone_users(&self, saved: &SavedVolume) -> Result<()> {
        self.check_users(saved, &self.trees_of(saved), Users::Standalone)
    }

    fn check_users(&self, saved: &SavedVolume, trees: &Trees, users: Users) -> Result<()> {
        for container in self.executor.inner.containers.all() {
            let inner = container.lock();
            let is_live = inner.shim.is_some()
                || inner.state.is_running()
                || inner.state.status == Status::Restarting;
            if !is_live
                || !inner
                    .record
                    .mounts
                    .iter()
                    .any(|mount| trees.mounted_by(mount))
            {
                continue;
            }
            let user = &inner.record.name;
            // `service scale` returns before its tasks have stopped. A stop holds this lock.
            let is_stopping = container.op_lock.try_lock().is_none();
            if users == Users::Standalone && (is_stopping || inner.record.task.is_some()) {
                continue;
            }
            return Err(if is_stopping {
                Error::unavailable(format!(
                    "{} is in use until container {user} has stopped",
                    describe_title(saved.title())
                ))
            } else {
                in_use(saved, &format!("container {user} mounts it"))
            });
        }
        Ok(())
    }
}
