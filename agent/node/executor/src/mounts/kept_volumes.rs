//! Gives the tasks of one slot the same anonymous volumes, as Compose does when it restarts or
//! replaces a container. A service that is created again gets new ones.

use super::parse::parse;
use crate::paths::clean_path;
use skep_base::error::Result;
use skep_control::model::{ContainerCreate, Mount, ServiceId};
use skep_images::Digest;

/// The hexadecimal digits that tell a slot's volumes apart.
const HASH_DIGITS: usize = 12;

pub(crate) struct KeptVolumes {
    pub(crate) service: ServiceId,
    /// `SERVICE.SLOT`.
    pub(crate) prefix: String,
}

impl KeptVolumes {
    /// Names the anonymous volumes of a request, including those that its image declares.
    pub(crate) fn name_volumes(&self, create: &mut ContainerCreate) -> Result<()> {
        for request in parse(create)?.into_iter().filter(|it| it.mount.anonymous) {
            let target = request.mount.destination;
            let hash = Digest::of(format!("{}{target}", self.service).as_bytes()).to_string();
            let source = format!("{}.{}", self.prefix, &hash[hash.len() - HASH_DIGITS..]);
            let mounts = &mut create.host.mounts;
            match mounts
                .iter_mut()
                .find(|it| clean_path(&it.target) == target)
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
}
