//! Has a node copy its own directories of a replicated project into volumes.
//!
//! Invariant: no service returns to such a volume in silence, if its directory has changed since.

use crate::look::{go_on_without, if_supported};
use crate::project_files::node_sees;
use crate::swarm::{self, all_volumes};
use skep_client::Client;
use skep_client::host::Host;
use skep_console::exit::CliResult;
use skep_console::notices;
use skep_model::ProjectMount;
use skep_model::replication::ADOPT_LABEL;
use skep_project::Project;
use skep_project::files::{has_content, replicates, volume_name};
use skep_types::service::Service;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, SystemTime};
use std::{fs, io};

/// The API gives the time of a volume's creation in whole seconds.
const CREATION_MARGIN: Duration = Duration::from_secs(2);

/// Has the node copy the directories that a replicated project writes to, if they are its own. They
/// may be large and in use, so they are not packed.
pub(crate) fn adopt_in_place(client: &Client, project: &mut Project, stack: &str) -> CliResult {
    let is_replicated = replicates(project);
    if !node_sees(client, &project.dir)? {
        return Ok(());
    }
    let deployed = swarm::services(client, stack)?;
    let has_adopted = deployed
        .iter()
        .any(|service| service.spec.labels.contains_key(ADOPT_LABEL));
    let has_packed = deployed
        .iter()
        .flat_map(written_directories)
        .any(|(_, files)| files.image.is_some());
    // Its files have been packed so far, and their changes should go on arriving.
    let keeps_packing = has_packed && !has_adopted;
    let left_paths = if_supported(client.data_places())?
        .unwrap_or_default()
        .left_paths;
    let volumes = all_volumes(client)?;
    let is_idle = deployed.iter().all(|service| service.spec.is_stopped());
    let info = client.info()?;
    let dir = fs::canonicalize(&project.dir)?;
    let label = format!("{}:{}", info.swarm.node_id, dir.display());
    for service in project.loaded.stack.services.values_mut() {
        let binds = service.volumes.0.iter_mut();
        for mount in binds.filter(|mount| mount.kind == "bind" && !mount.read_only) {
            let source = fs::canonicalize(&mount.source).unwrap_or_default();
            let Ok(relative) = source.strip_prefix(&dir) else {
                continue;
            };
            // The volume of a mount of the whole project has every other directory too.
            let paths = [&*relative.to_string_lossy(), ""].map(volume_name);
            let mut names = paths.iter().map(|name| format!("{stack}_{name}"));
            let volume = names.find_map(|name| volumes.iter().find(|volume| volume.name == name));
            // A directory that was copied stays out of date, also once the file has lost that line.
            let is_copied = is_replicated || volume.is_some_and(|volume| volume.is_replicated);
            let is_left = volume.is_some() && left_paths.contains(&mount.source);
            if !is_left && (keeps_packing || !is_copied) {
                continue;
            }
            let labels = &mut service.deploy.labels.0;
            labels.insert(ADOPT_LABEL.to_owned(), label.clone());
            if !source.is_dir() {
                continue;
            }
            mount.leave_content();
            match volume {
                None => notices::note(format!(
                    "The board copies {} into a replicated volume once, and then no longer uses it. Mount it :ro if your changes there should arrive.",
                    mount.source
                )),
                // The owner may have edited a file, or Docker may have used the directory meanwhile.
                Some(volume) if (is_idle || is_left) && has_content(&source) => {
                    check_unchanged(client, &source, &volume.name)?;
                }
                Some(_) => {}
            }
        }
    }
    Ok(())
}

/// Refuses a directory that has changed since it was copied into `volume`.
fn check_unchanged(client: &Client, directory: &Path, volume: &str) -> CliResult {
    let shown = directory.display();
    let doubt = format!("cannot tell whether {shown} has changed since skep copied it");
    let created = match client.inspect_volume(volume) {
        // The volume is on another node, or on one that is down and for which the deploy waits anyway.
        Err(error) if matches!(error.status, Some(404 | 503)) => {
            go_on_without(&doubt, &error);
            None
        }
        answer => Some(answer?),
    };
    let seconds = created.and_then(|volume| u64::try_from(volume.created_at.seconds()).ok());
    let copied_at = seconds
        .filter(|seconds| *seconds > 0)
        .map(|seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds) + CREATION_MARGIN);
    let has_changed = copied_at.map_or(Ok(false), |time| has_changed_since(directory, time));
    let has_changed = has_changed.unwrap_or_else(|error| {
        go_on_without(&doubt, &error);
        false
    });
    if has_changed {
        return Err(format!(
            "{shown} has changed since skep copied it into volume {volume}, so nothing was deployed. \
             To continue on the directory's files, run `skep compose down && skep volume rm {volume}`. \
             To continue on the volume's, send your edits with `skep compose cp`, and rename the directory. \
             Then deploy again"
        )
        .into());
    }
    notices::note(format!(
        "The project continues on volume {volume}, and does not use {shown}."
    ));
    Ok(())
}

/// Follows no symlink. Fails if it finds no change, and this user may not read all of the directory.
fn has_changed_since(directory: &Path, time: SystemTime) -> Result<bool, String> {
    let mut pending = vec![directory.to_owned()];
    let mut verdict = Ok(false);
    while let Some(path) = pending.pop() {
        let mut look = || -> io::Result<SystemTime> {
            let metadata = fs::symlink_metadata(&path)?;
            let modified = metadata.modified()?;
            if metadata.is_dir() && modified <= time {
                for entry in fs::read_dir(&path)? {
                    pending.push(entry?.path());
                }
            }
            Ok(modified)
        };
        match look() {
            Ok(modified) if modified > time => return Ok(true),
            Ok(_) => {}
            Err(error) => verdict = Err(format!("{}: {error}", path.display())),
        }
    }
    verdict
}

/// Returns the project's paths that a service may write to, each with the name of its volume.
pub fn written_directories(service: &Service) -> impl Iterator<Item = (&String, ProjectMount<'_>)> {
    let mounts = service.spec.task_template.container_spec.mounts.iter();
    let packed = mounts.filter_map(|mount| Some((&mount.source, mount.project()?)));
    packed.filter(|(_, files)| !files.is_immutable)
}

/// Prints each project directory whose current data is in a volume, if the client runs on the node.
/// Docker Compose would mount the outdated directory.
pub fn name_adopted(client: &Client, services: &[&Service]) {
    if !matches!(client.host(), Host::Unix(_)) {
        return;
    }
    let written = services
        .iter()
        .flat_map(|service| written_directories(service));
    let adopted = written.filter(|(_, files)| files.image.is_none());
    let volumes: BTreeMap<&str, &String> = adopted
        .map(|(volume, files)| (files.path, volume))
        .collect();
    for (path, volume) in volumes {
        notices::note(format!(
            "./{path} is out of date: its data is in volume {volume}."
        ));
    }
}
