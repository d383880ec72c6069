//! What a container's project mounts resolve to on this node. Its record keeps that in two further
//! options of each mount's driver.

use skep_images::Digest;
use skep_model::{ContainerCreate, Mount};
use std::path::Path;

const ID_OPTION: &str = "image-id";
const LAYER_OPTION: &str = "layer";

pub(crate) fn set(mount: &mut Mount, id: &Digest, layer: &Path) {
    let driver = mount
        .volume_options
        .get_or_insert_default()
        .driver_config
        .get_or_insert_default();
    driver.options.insert(ID_OPTION.to_owned(), id.to_string());
    driver.options.insert(
        LAYER_OPTION.to_owned(),
        layer.to_string_lossy().into_owned(),
    );
}

fn option<'a>(mount: &'a Mount, key: &str) -> Option<&'a str> {
    // Without an image, the options are the spec's and not this node's.
    mount.project()?.image?;
    Some(
        mount
            .volume_options
            .as_ref()?
            .driver_config
            .as_ref()?
            .options
            .get(key)?,
    )
}

/// Returns the directory in which the mount's image is unpacked.
pub(crate) fn layer(mount: &Mount) -> Option<&str> {
    option(mount, LAYER_OPTION)
}

pub(crate) fn ids(create: &ContainerCreate) -> impl Iterator<Item = Digest> {
    create
        .host
        .mounts
        .iter()
        .filter_map(|it| option(it, ID_OPTION)?.parse().ok())
}
