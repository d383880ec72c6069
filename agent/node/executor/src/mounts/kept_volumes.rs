//! Gives the tasks of one slot the same anonymous volumes, as Compose does when it restarts or
//! replaces a container. They belong to the service's name, so they outlast `skep down` too.

use super::parse::parse;
use crate::paths::clean_path;
use crate::volumes::Volumes;
use skep_base::error::Result;
use skep_images::Digest;
use skep_model::{ContainerCreate, Mount, ServiceId, kept_volume_name, kept_volume_prefix};

/// The hexadecimal digits in a name that an older version has chosen.
const OLDER_HASH_DIGITS: usize = 12;

pub(crate) struct KeptVolumes {
    pub(crate) service: ServiceId,
    pub(crate) service_name: String,
    pub(crate) slot: u64,
}

impl KeptVolumes {
    /// Names the anonymous volumes of a request, including those that its image declares.
    pub(crate) fn name_volumes(
        &self,
        create: &mut ContainerCreate,
        volumes: &Volumes,
    ) -> Result<()> {
        for request in parse(create)? {
            if !request.mount.anonymous {
                continue;
            }
            let target = request.mount.destination;
            let older = self.older_name(&target);
            // A service that an older version has run has its data there.
            let source = match volumes.get(&older) {
                Ok(_) => older,
                Err(_) => kept_volume_name(&self.service_name, self.slot, &target),
            };
            let mounts = &mut create.host.mounts;
            match mounts
                .iter_mut()
                .find(|mount| clean_path(&mount.target) == target)
            {
                Some(mount) => mount.source = source,
                None => mounts.push(Mount {
                    kind: "volume".into(),
                    source,
                    target,
                    ..Mount::default()
                }),
            }
        }
        Ok(())
    }

    fn older_name(&self, target: &str) -> String {
        let hash = Digest::of(format!("{}{target}", self.service).as_bytes()).to_string();
        let prefix = kept_volume_prefix(&self.service_name, self.slot);
        format!("{prefix}{}", &hash[hash.len() - OLDER_HASH_DIGITS..])
    }
}
