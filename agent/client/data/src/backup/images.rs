//! Moves the swarm's images into a backup.

use super::Scope;
use skep_client::Client;
use skep_console::exit::CliResult;
use skep_console::notices;
use skep_control::state::Backup;
use skep_types::image_copies::ImageCopies;
use std::collections::BTreeSet;

/// The images that the manager has ready for a backup.
#[derive(Default)]
pub(crate) struct Gathered {
    pub(crate) digests: BTreeSet<String>,
    /// The services whose current image no node has for any architecture, or could not be fetched.
    pub(crate) incomplete: BTreeSet<String>,
    pub(crate) has_only_project_files: bool,
}

/// Lists the images that the backup of this `state` takes.
pub(crate) fn list(client: &Client, scope: Scope, state: &[u8]) -> CliResult<Vec<ImageCopies>> {
    if scope.with_images {
        return Ok(client.backup_images()?);
    }
    if !scope.with_volumes {
        return Ok(Vec::new());
    }
    // The files of a project from a laptop are images that no registry has, so they count as data.
    let Ok(backup) = Backup::decode(state) else {
        notices::warn(
            "this client cannot read the fleet's state, so it leaves out the packed files of projects: upgrade it, or add --with-images",
        );
        return Ok(Vec::new());
    };
    let packed: BTreeSet<&str> = backup
        .state()
        .services()
        .flat_map(|service| &service.spec.task_template.container_spec.mounts)
        .filter_map(|mount| mount.project()?.image)
        .collect();
    if packed.is_empty() {
        return Ok(Vec::new());
    }
    let mut images = client.backup_images()?;
    images.retain(|image| packed.contains(image.image.as_str()));
    Ok(images)
}

/// Makes the manager fetch the images that it lacks, and warns of those that it cannot get.
pub(crate) fn gather(client: &Client, scope: Scope, images: &[ImageCopies]) -> Gathered {
    let mut digests = BTreeSet::new();
    let mut found = BTreeSet::new();
    let mut incomplete = BTreeSet::new();
    for image in images {
        let label = image.label();
        notices::progress(format!("Adding image {label}"));
        match client.fetch_backup_image(image) {
            Ok(digest) => {
                digests.insert(digest);
                found.insert(&image.image);
            }
            Err(error) if error.is_not_found() => {
                notices::warn(format!(
                    "no board that is up has image {label}, so it is left out"
                ));
            }
            // One damaged image must not leave the volumes without a backup.
            Err(error) => {
                notices::warn(format!(
                    "failed to fetch image {label} to this manager, so it is left out: {error}"
                ));
                if image.is_current {
                    incomplete.insert(image.service.clone());
                }
            }
        }
    }
    let missing = images
        .iter()
        .filter(|image| image.is_current && !found.contains(&image.image));
    incomplete.extend(missing.map(|image| image.service.clone()));
    Gathered {
        digests,
        incomplete,
        has_only_project_files: !scope.with_images,
    }
}
