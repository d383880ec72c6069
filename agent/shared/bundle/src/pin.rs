//! Ties services to their images. The client and the node both pin through this, so that a stack
//! has the same specs whichever of them deploys it, and a change of way replaces no task.

use skep_images::Digest;
use skep_model::{Platform, ServiceSpec};
use skep_types::image::image_in_spec;

/// Gives the image the name that Docker's client writes into a spec, and returns that name.
pub fn normalise_name(spec: &mut ServiceSpec) -> &str {
    let image = &mut spec.task_template.container_spec.image;
    *image = image_in_spec(image);
    image
}

/// Ties a service to one image, and to the nodes that can run it.
pub fn to_digest(
    spec: &mut ServiceSpec,
    digest: Option<Digest>,
    platforms: Vec<skep_images::Platform>,
) {
    let task = &mut spec.task_template;
    let image = &mut task.container_spec.image;
    if let Some(digest) = digest.filter(|_| !image.contains('@')) {
        *image = format!("{image}@{digest}");
    }
    if !platforms.is_empty() {
        let platforms = platforms.into_iter().map(|platform| Platform {
            // Omit the architecture for ARM: nodes report `armv7l` but images say `arm`.
            architecture: if platform.architecture.eq_ignore_ascii_case("arm") {
                String::new()
            } else {
                platform.architecture
            },
            os: platform.os,
        });
        task.placement.get_or_insert_default().platforms = platforms.collect();
    }
}

/// Ties a service to the image of a `deployed` one, whose spec has that image's platforms also while
/// no node that has the image is up.
pub fn as_deployed(spec: &mut ServiceSpec, deployed: &ServiceSpec) {
    let task = &mut spec.task_template;
    let deployed = &deployed.task_template;
    task.container_spec
        .image
        .clone_from(&deployed.container_spec.image);
    let platforms = deployed
        .placement
        .iter()
        .flat_map(|placement| &placement.platforms);
    task.placement.get_or_insert_default().platforms = platforms.cloned().collect();
}
