//! Tells whether a container belongs to a Compose project. No I/O.

use skep_model::{CONTAINER_NAME_LABEL, ContainerCreate, PROJECT_LABEL};
use skep_oci::task::ONE_OFF_CONTAINER_LABEL;

/// Returns the name of the container's Compose project.
pub(crate) fn project_of(create: &ContainerCreate) -> Option<&str> {
    let labels = &create.config.labels;
    // The project's label alone proves nothing: Compose also puts it on the images that it builds,
    // and a Swarm stack's container inherits it from there.
    if labels.contains_key(CONTAINER_NAME_LABEL) || labels.contains_key(ONE_OFF_CONTAINER_LABEL) {
        labels.get(PROJECT_LABEL).map(String::as_str)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_labels_of_an_image_that_compose_built_make_no_project() {
        for (other_label, expected) in [
            (CONTAINER_NAME_LABEL, Some("shop")),
            (ONE_OFF_CONTAINER_LABEL, Some("shop")),
            ("com.docker.compose.service", None),
        ] {
            let mut create = ContainerCreate::default();
            let labels = &mut create.config.labels;
            labels.insert(PROJECT_LABEL.into(), "shop".into());
            labels.insert(other_label.into(), "web".into());
            assert_eq!(project_of(&create), expected, "{other_label}");
        }
    }
}
