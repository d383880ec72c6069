//! Gives a one-off the volumes and ports of `run -v` and `run -p`.
//!
//! Invariant: a path of this computer is mounted only if the command sees it as it would under Compose.

use super::container::Container;
use super::one_off::Overrides;
use crate::project_files::{binds_in_place, node_sees};
use crate::swarm::all_volumes;
use serde_json::json;
use skep_client::Client;
use skep_compose::{Dialect, File, Mount, Service, Surroundings, Volume};
use skep_console::exit::CliResult;
use skep_model::ServiceSpec;
use skep_project::Project;
use skep_types::volume::Location;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Adds the mounts and ports of `overrides` to the one-off `service`. Returns the names of the volumes
/// that the project does not declare, which their node creates if need be.
pub(super) fn add(
    client: &Client,
    files: &mut Project,
    project: &str,
    service: &mut Service,
    overrides: &Overrides,
) -> CliResult<BTreeSet<String>> {
    let mut undeclared = BTreeSet::new();
    if overrides.volumes.is_empty() && overrides.ports.is_empty() {
        return Ok(undeclared);
    }
    let stated = parse(overrides)?;
    service.ports.0.extend(stated.ports.0);
    for (text, mount) in overrides.volumes.iter().zip(stated.volumes.0) {
        if mount.kind == "bind" {
            check_path(client, files, project, text, &mount)?;
        } else if !mount.source.is_empty()
            && !files.loaded.stack.volumes.contains_key(&mount.source)
        {
            // As in Compose, such a volume keeps its plain name, and `down -v` leaves it.
            let mut volume = Volume {
                name: mount.source.clone(),
                ..Volume::default()
            };
            volume.external.is_external = true;
            files
                .loaded
                .stack
                .volumes
                .insert(mount.source.clone(), volume);
            undeclared.insert(mount.source.clone());
        }
        service.volumes.0.retain(|own| own.target != mount.target);
        service.volumes.0.push(mount);
    }
    Ok(undeclared)
}

/// Reads the flags as the short syntax of a Compose file in the current directory, as Compose does.
fn parse(overrides: &Overrides) -> CliResult<Service> {
    let service = json!({"volumes": overrides.volumes, "ports": overrides.ports});
    let file = File {
        text: json!({"services": {"run": service}}).to_string(),
        ..File::default()
    };
    let home = std::env::home_dir().map(|home| ("HOME".to_owned(), home.display().to_string()));
    let context = Surroundings {
        folder: std::env::current_dir()?.display().to_string(),
        environment: home.into_iter().collect(),
        interpolates: false,
    };
    let mut loaded = skep_compose::read_as(&[file], context, Some(Dialect::Compose))
        .and_then(|draft| draft.finish(&BTreeMap::new()))
        .map_err(|problem| {
            let text = problem.to_string();
            let reason = text.trim_start_matches("services.run.");
            format!("invalid --volume or --publish: {reason}")
        })?;
    Ok(loaded.stack.services.remove("run").unwrap_or_default())
}

/// Refuses a path of this computer that the node could only stand in for. `text` is the flag's value.
fn check_path(
    client: &Client,
    files: &Project,
    project: &str,
    text: &str,
    mount: &Mount,
) -> CliResult {
    let source = Path::new(&mount.source);
    let problem = if !source.starts_with(&files.dir) {
        if !is_of_this_computer(text, source) || node_sees(client, &files.dir)? {
            return Ok(());
        }
        "is on this computer and outside the project, so no board gets it. Move it into the project"
    } else if binds_in_place(client, files, project)? {
        return Ok(());
    } else if source == files.dir {
        // A mount of the whole directory would give the project's other mounts another volume.
        "is the whole project, which only a service can mount. Name a directory in it"
    } else {
        return Ok(());
    };
    Err(format!("cannot mount {text}: {} {problem}", mount.source).into())
}

/// Returns true for a path that the user cannot have meant as one on a node: a relative one, or one
/// that a shell makes of `$PWD` or `$HOME`.
fn is_of_this_computer(text: &str, source: &Path) -> bool {
    let own_dirs = [std::env::current_dir().ok(), std::env::home_dir()];
    let contains_source = |dir: &PathBuf| dir.parent().is_some() && source.starts_with(dir);
    !text.starts_with('/') || own_dirs.iter().flatten().any(contains_source)
}

/// Fails if a volume of `run -v` exists only on other nodes than that of the service's `container`.
/// That node would create an empty volume of the same name.
pub(super) fn check_volumes_are_on(
    client: &Client,
    spec: &ServiceSpec,
    container: &Container,
) -> CliResult {
    let own = &container.service.spec.task_template.container_spec.mounts;
    let mounts = spec.task_template.container_spec.mounts.iter();
    let added = mounts.filter(|mount| own.iter().all(|own| own.source != mount.source));
    let volumes = all_volumes(client)?;
    for mount in added {
        let copies: Vec<&Location> = volumes
            .iter()
            .filter(|volume| volume.name == mount.source)
            .collect();
        if let Some(copy) = copies.first()
            && copies
                .iter()
                .all(|copy| copy.node_id != container.task.node_id)
        {
            return Err(format!(
                "volume {0} is on board {1}, and service {2} has its data on {3}: copy it with \"skep \
                 volume export {0} | skep volume import {0} - --node {3}\"",
                copy.name,
                copy.hostname,
                container.service_key(),
                container.hostname
            )
            .into());
        }
    }
    Ok(())
}
