//! Access to a container's root file system: `cp`, `export` and `diff`.

mod archive;
mod diff;
mod extract;
pub(crate) mod pack;
pub(crate) mod rootfs;
pub(crate) mod writes;

use crate::container::index::ContainerIndex;
use crate::events::Events;
use crate::image::Images;
use crate::paths::Paths;

/// Reads and writes the files of containers. Cheap to clone.
#[derive(Clone)]
pub struct ContainerFs {
    containers: ContainerIndex,
    images: Images,
    events: Events,
    paths: Paths,
    pub(crate) writes: writes::Writes,
}

impl ContainerFs {
    pub(crate) fn new(
        containers: ContainerIndex,
        images: Images,
        events: Events,
        paths: Paths,
    ) -> Self {
        Self {
            containers,
            images,
            events,
            paths,
            writes: writes::Writes::default(),
        }
    }
}
