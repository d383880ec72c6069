//! Removes a container: its processes, record, directories and anonymous volumes.

use super::Executor;
use super::container::Container;
use super::record::Status;
use crate::backend::RemoveOptions;
use crate::disk;
use crate::error::{Kind, Result};
use skep_control::worker::Observation;
use std::sync::Arc;

impl Executor {
    /// Removes a container at a user's request.
    pub(crate) async fn remove(&self, wanted: &str, options: RemoveOptions) -> Result<()> {
        let container = self.find(wanted)?;
        if options.force {
            // Kill before locking, because a stop with a long grace period may hold the lock.
            self.kill_first(&container).await;
        }
        let _serial = container.serial.lock().await;
        self.remove_locked(&container, options).await
    }

    async fn kill_first(&self, container: &Arc<Container>) {
        if container.life().state.is_running() {
            // The lock's holder is waiting for this exit. A failure is reported later.
            let _ = self.kill(container.id.as_str(), "KILL").await;
        }
    }

    /// Removes a container. The caller must hold `serial`.
    pub(super) async fn remove_locked(
        &self,
        container: &Arc<Container>,
        options: RemoveOptions,
    ) -> Result<()> {
        let (before, name) = {
            let mut life = container.life();
            let (before, name) = (life.state.status, life.record.name.clone());
            life.state.remove(&name, options.force)?;
            if matches!(before, Status::Running | Status::Paused) {
                life.state.status = before;
            }
            (before, name)
        };
        if matches!(before, Status::Running | Status::Paused) {
            container.life().stays = true;
            if let Err(error) = self.kill_locked(container).await {
                // If it exits later, the engine must be notified so that it removes the container.
                container.life().stays = false;
                return Err(error);
            }
            container.life().state.status = Status::Removing;
        }
        let released = container.release.lock().await;
        let erased = self.erase(container, options.volumes).await;
        drop(released);
        if let Err(error) = erased {
            container.life().state.status = Status::Dead;
            return Err(error.within(format!("cannot remove container \"/{name}\"")));
        }
        self.table().remove(container);
        self.collect_images().await;
        container.life().waiting.clear();
        self.forget_execs(&container.id);
        container.tell_removal();
        self.tell(container, "destroy", &[]);
        if container.life().record.task.is_none() {
            self.observe(Observation::LocalForgotten {
                container: container.id.clone(),
            })
            .await;
        }
        Ok(())
    }

    async fn erase(&self, container: &Arc<Container>, with_volumes: bool) -> Result<()> {
        let (executor, container) = (self.clone(), container.clone());
        crate::threads::unblock(move || {
            let folder = &container.folder;
            let durability = container.life().durability();
            let id = container.id.as_str();
            // The directories are still moved apart only if a shim was killed while mounting them.
            let _ = crate::shim::rootfs::Own::of(folder).join();
            if let Err(error) = executor.0.ledger.remove(id, durability) {
                // The disk may be full, so free the container's files and try again.
                log::warn!(
                    "failed to remove the record of container {id}: {error}; removing its \
                     files first"
                );
                let _ = disk::remove_tree(folder);
                executor.0.ledger.remove(id, durability)?;
            }
            executor.release_volumes(&container, with_volumes);
            let _ = std::fs::remove_dir_all(executor.run_folder(id));
            executor.0.files.drop_of(id);
            match disk::remove_tree(folder) {
                Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                    // The container is removed anyway. The next agent start retries the deletion.
                    log::warn!("{}", disk::failure("remove", folder, &e));
                }
                _ => {}
            }
            Ok(())
        })
        .await
    }

    /// Releases a container's volumes, and removes its anonymous ones if `with_anonymous` is set.
    fn release_volumes(&self, container: &Container, with_anonymous: bool) {
        let mounts = container.life().record.mounts.clone();
        self.0.volumes.release(container.id.as_str());
        for mount in mounts
            .iter()
            .filter(|mount| mount.anonymous && with_anonymous)
        {
            match self.0.volumes.remove(&mount.name) {
                Ok(()) => self.tell_volume(&mount.name, "destroy"),
                // Another container uses it through `--volumes-from`.
                Err(error) if error.kind == Kind::Conflict => {}
                Err(error) if error.kind == Kind::NotFound => {}
                Err(error) => log::warn!("volume {}: {error}", mount.name),
            }
        }
    }

    /// Removes a `--rm` container in the background, once no other operation holds it.
    pub(super) fn remove_later(&self, container: Arc<Container>) {
        let executor = self.clone();
        crate::threads::spawn(async move {
            let _serial = container.serial.lock().await;
            let options = RemoveOptions {
                force: false,
                volumes: true,
            };
            match executor.remove_locked(&container, options).await {
                Ok(()) => {}
                // A user has already removed or restarted it.
                Err(error) if error.kind == Kind::Conflict => {}
                Err(error) => log::error!("container {}: {error}", container.id),
            }
        })
        .detach();
    }
}
