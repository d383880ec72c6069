//! Compares a node's copies of the project's mounted files with the files on this computer.

use super::scope::Scope;
use crate::project::specs;
use skep_console::exit::{CliResult, Exit};
use skep_images::bundle::ProjectImages;
use skep_model::replication::ADOPT_LABEL;
use skep_model::{Mount, ProjectMount};
use skep_project::files::carry_quietly;
use skep_types::service::Service;
use std::collections::BTreeMap;
use std::path::Path;

/// A mount whose files on this computer differ from those of its deploy.
#[derive(Clone)]
pub(super) struct Edit<'a> {
    pub(super) service: &'a Service,
    pub(super) mount: &'a Mount,
    pub(super) deployed: ProjectMount<'a>,
    /// That of the present files.
    pub(super) image: Option<String>,
}

/// Packs the project's files, and returns them with the mounts of the `services` that lack them.
pub(super) fn find_edits<'a>(
    scope: &Scope,
    services: &[&'a Service],
) -> CliResult<(Vec<Edit<'a>>, ProjectImages)> {
    let Some(mut files) = scope.files.clone() else {
        return Ok(Default::default());
    };
    let mut mounts = services.iter().flat_map(|service| copies(service));
    if mounts.any(|(mount, _)| mount.is_hidden_project()) {
        return Err(Exit::failure(
            "only an admin's key can compare and send them",
        ));
    }
    let packed = carry_quietly(&mut files)?;
    files.loaded.stack.name_built_images(&scope.name);
    let present = specs(&files, &scope.name)?;
    let mut edits = Vec::new();
    for service in services {
        let mounts = present
            .iter()
            .filter(|spec| spec.name == service.spec.name)
            .flat_map(|spec| &spec.task_template.container_spec.mounts);
        let images: BTreeMap<&str, Option<&str>> = mounts
            .filter_map(Mount::project)
            .map(|files| (files.path, files.image))
            .collect();
        edits.extend(copies(service).filter_map(|(mount, deployed)| {
            let image = *images.get(deployed.path)?;
            (image != deployed.image).then(|| Edit {
                service,
                mount,
                deployed,
                image: image.map(str::to_owned),
            })
        }));
    }
    Ok((edits, packed))
}

/// Returns the mounts whose files a deploy sends. A directory that its node has adopted gets none.
pub(super) fn copies(service: &Service) -> impl Iterator<Item = (&Mount, ProjectMount<'_>)> {
    let adopts = service.spec.labels.contains_key(ADOPT_LABEL);
    let mounts = service.spec.task_template.container_spec.mounts.iter();
    mounts
        .filter_map(|mount| Some((mount, mount.project()?)))
        .filter(move |(_, copy)| !adopts || copy.image.is_some())
}

/// Returns true if one of two paths in the project is, or is below, the other.
pub(super) fn overlap(one: &str, other: &str) -> bool {
    Path::new(one).starts_with(other) || Path::new(other).starts_with(one)
}
