//! The API's volume operations. They block on the disk, so they run on the blocking thread pool.

use super::{Volume, Volumes};
use crate::events::Events;
use crate::id::random_id;
use crate::time::now;
use skep_backend::VolumeCreate;
use skep_base::error::{Error, Kind, Result};
use skep_model::{VolumeFacts, VolumeInventory, replication};
use std::sync::Arc;

/// Lists, creates and removes volumes for the API. Cheap to clone.
#[derive(Clone)]
pub struct VolumeService {
    volumes: Arc<Volumes>,
    events: Events,
}

impl VolumeService {
    pub(crate) fn new(volumes: Arc<Volumes>, events: Events) -> Self {
        Self { volumes, events }
    }

    pub async fn list(&self, sizes: bool) -> Vec<skep_backend::Volume> {
        let service = self.clone();
        skep_base::threads::unblock(move || {
            let all = service.volumes.list();
            all.into_iter()
                .map(|volume| service.to_api_volume(volume, sizes))
                .collect()
        })
        .await
    }

    /// Returns the named volumes.
    pub async fn inventory(&self) -> VolumeInventory {
        let volumes = self.volumes.clone();
        let all = skep_base::threads::unblock(move || volumes.list()).await;
        let named = all.into_iter().filter(|volume| !volume.anonymous);
        named
            .map(|it| (it.name, VolumeFacts::new(&it.options, it.created)))
            .collect()
    }

    /// Waits until the inventory may have changed. Only one task may call it.
    pub async fn changed(&self) {
        // `Volumes` holds the sender, so the channel stays open.
        let _ = self.volumes.changes.1.recv().await;
    }

    pub async fn inspect(&self, name: &str) -> Result<skep_backend::Volume> {
        let service = self.clone();
        let name = name.to_owned();
        skep_base::threads::unblock(move || {
            let volume = service.volumes.get(&name)?;
            Ok(service.to_api_volume(volume, false))
        })
        .await
    }

    pub async fn create(&self, create: VolumeCreate) -> Result<skep_backend::Volume> {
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
        let volume = Volume {
            name: if anonymous { random_id()? } else { create.name },
            created: now(),
            labels,
            options: create.options,
            anonymous,
            primary: None,
        };
        let service = self.clone();
        skep_base::threads::unblock(move || {
            let is_new = service.volumes.get(&volume.name).is_err();
            let created = service.volumes.create(volume)?;
            if is_new {
                service.events.emit_volume_event(&created.name, "create");
            }
            Ok(service.to_api_volume(created, false))
        })
        .await
    }

    pub async fn remove(&self, name: &str, force: bool) -> Result<()> {
        let service = self.clone();
        let name = name.to_owned();
        skep_base::threads::unblock(move || match service.volumes.remove(&name) {
            Ok(()) => {
                service.events.emit_volume_event(&name, "destroy");
                Ok(())
            }
            Err(error) if force && error.kind == Kind::NotFound => Ok(()),
            Err(error) => Err(error),
        })
        .await
    }

    fn to_api_volume(&self, volume: Volume, size: bool) -> skep_backend::Volume {
        let volumes = &self.volumes;
        skep_backend::Volume {
            driver: volume
                .primary
                .map_or("local", |_| replication::DRIVER)
                .into(),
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
