//! The API's volume operations. They block on the disk, so they run on the blocking thread pool.

use crate::container::record::Record;
use crate::{Executor, now, random_id, volumes};
use skep_backend::VolumeCreate;
use skep_base::error::{Error, Kind, Result};
use skep_control::model::Labels;

/// Returns the driver options that a container's mounts specify, by volume name.
fn requested_options(record: &Record) -> impl Iterator<Item = (&String, &Labels)> {
    record.create.host.mounts.iter().filter_map(|mount| {
        let driver = mount.volume_options.as_ref()?.driver_config.as_ref()?;
        let has_options = !mount.source.is_empty() && !driver.options.is_empty();
        has_options.then_some((&mount.source, &driver.options))
    })
}

impl Executor {
    /// Applies the driver options in a task's spec to its volumes. Running containers keep the
    /// mount that they started with. Blocks.
    pub(crate) fn apply_volume_options(&self, record: &Record) -> Result<()> {
        let volumes = &self.0.volumes;
        for (name, options) in requested_options(record).filter(|_| record.task.is_some()) {
            let is_starting = |user: &String| {
                *user != record.id.as_str()
                    && self.find(user).is_ok_and(|other| other.lock().is_starting)
            };
            volumes.set_options(name, options, || {
                volumes.users(name).iter().any(is_starting)
            })?;
        }
        Ok(())
    }

    pub async fn volume_list(&self, sizes: bool) -> Vec<skep_backend::Volume> {
        let executor = self.clone();
        skep_base::threads::unblock(move || {
            let all = executor.0.volumes.list();
            all.into_iter()
                .map(|volume| executor.to_api_volume(volume, sizes))
                .collect()
        })
        .await
    }

    pub async fn volume(&self, name: &str) -> Result<skep_backend::Volume> {
        let (executor, name) = (self.clone(), name.to_owned());
        skep_base::threads::unblock(move || {
            let volume = executor.0.volumes.get(&name)?;
            Ok(executor.to_api_volume(volume, false))
        })
        .await
    }

    pub async fn volume_create(&self, create: VolumeCreate) -> Result<skep_backend::Volume> {
        if !matches!(create.driver.as_str(), "" | "local") {
            return Err(Error::not_found(format!(
                "create {}: error looking up volume plugin {1}: plugin \"{1}\" not found",
                create.name, create.driver
            )));
        }
        let anonymous = create.name.is_empty();
        let mut labels = create.labels;
        if anonymous {
            labels.insert("com.docker.volume.anonymous".into(), String::new());
        }
        let volume = volumes::Volume {
            name: if anonymous { random_id()? } else { create.name },
            created: now(),
            labels,
            options: create.options,
            anonymous,
        };
        let executor = self.clone();
        skep_base::threads::unblock(move || {
            let is_new = executor.0.volumes.get(&volume.name).is_err();
            let created = executor.0.volumes.create(volume)?;
            if is_new {
                executor.emit_volume_event(&created.name, "create");
            }
            Ok(executor.to_api_volume(created, false))
        })
        .await
    }

    pub async fn volume_remove(&self, name: &str, force: bool) -> Result<()> {
        let (executor, name) = (self.clone(), name.to_owned());
        skep_base::threads::unblock(move || match executor.0.volumes.remove(&name) {
            Ok(()) => {
                executor.emit_volume_event(&name, "destroy");
                Ok(())
            }
            Err(error) if force && error.kind == Kind::NotFound => Ok(()),
            Err(error) => Err(error),
        })
        .await
    }

    fn to_api_volume(&self, volume: volumes::Volume, size: bool) -> skep_backend::Volume {
        let volumes = &self.0.volumes;
        skep_backend::Volume {
            driver: "local".into(),
            mountpoint: volumes.path(&volume.name).to_string_lossy().into_owned(),
            created: volume.created,
            users: volumes.users(&volume.name).len(),
            size: size.then(|| i64::try_from(volumes.size(&volume.name)).unwrap_or(i64::MAX)),
            labels: volume.labels,
            options: volume.options,
            anonymous: volume.anonymous,
            name: volume.name,
        }
    }
}
