//! Decides whether a deploy sends the project's files to the swarm, and sends them.

use crate::adoption::adopt_in_place;
use crate::homes;
use crate::look::if_supported;
use crate::swarm::all_volumes;
use skep_client::{Client, host::Host};
use skep_console::exit::CliResult;
use skep_console::notices;
use skep_console::progress;
use skep_console::sys;
use skep_images::bundle::ProjectImages;
use skep_model::is_ordinary_path;
use skep_project::Project;
use skep_project::files::{bound_directory, carry_except, has_content, replicates, volume_name};
use skep_types::bundle::DirectoryIdentity;
use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

/// Returns the files that `stack deploy` must send, if they travel. Otherwise it keeps an empty
/// directory from standing in for files that only the client has.
pub(crate) fn prepare_deploy(
    client: &Client,
    project: &mut Project,
    stack: &str,
    sends_files: Option<bool>,
) -> CliResult<Option<ProjectImages>> {
    let travels = match sends_files {
        Some(chosen) => chosen,
        None => should_travel(client, project, stack)?,
    };
    if travels {
        adopt_in_place(client, project, stack)?;
        let homes = homes::keep(client, project, stack)?;
        return Ok(Some(carry_except(project, &homes)?));
    }
    homes::keep_on_board(client, project, stack)?;
    let mounts = project
        .loaded
        .stack
        .services
        .values_mut()
        .flat_map(|service| &mut service.volumes.0);
    let own: Vec<_> = mounts
        .filter(|mount| {
            mount.creates_source()
                && is_ordinary_path(&mount.source)
                && has_content(mount.source.as_ref())
        })
        .collect();
    if !own.is_empty() && !node_sees(client, &project.dir)? {
        for mount in own {
            mount.set_creates_source(false);
            if Path::new(&mount.source).starts_with(&project.dir) {
                notices::warn(format!(
                    "{} is not sent, so a node must have that path: --project-files sends it",
                    mount.source
                ));
            }
        }
    }
    Ok(None)
}

/// Returns true if `stack deploy` sends the files, and false if it binds them in place.
fn should_travel(client: &Client, project: &Project, stack: &str) -> CliResult<bool> {
    let mut mounts = project
        .loaded
        .stack
        .services
        .values()
        .flat_map(|service| &service.volumes.0);
    // Only a volume can be replicated.
    let is_replicated = replicates(project);
    if !(project.loaded.stack.is_compose() || is_replicated)
        || !mounts.any(|mount| {
            mount.kind == "bind" || bound_directory(&project.loaded.stack.volumes, mount).is_some()
        })
    {
        return Ok(false);
    }
    if is_replicated || !node_sees(client, &project.dir)? {
        return Ok(true);
    }
    let volumes = project_volumes(client, stack)?
        .into_iter()
        .collect::<Vec<_>>();
    if !volumes.is_empty() {
        notices::note(format!(
            "Project {stack} keeps its data in {}, so the project's files are copied and not bound in place.",
            volumes.join(", ")
        ));
    }
    Ok(!volumes.is_empty())
}

/// Returns true if a container of `skep compose` would use the project's directories themselves.
pub(crate) fn binds_in_place(client: &Client, project: &Project, stack: &str) -> CliResult<bool> {
    Ok(!replicates(project)
        && node_sees(client, &project.dir)?
        && project_volumes(client, stack)?.is_empty())
}

/// Warns that the project's directories are about to be copied, although the node could use them.
pub(crate) fn warn_of_copies_on_the_node(client: &Client, project: &Project) -> CliResult {
    let services = project.loaded.stack.services.values();
    let mut mounts = services.flat_map(|service| &service.volumes.0);
    let written = mounts.find(|mount| {
        let source = Path::new(&mount.source);
        mount.kind == "bind"
            && !mount.read_only
            && source.starts_with(&project.dir)
            && source.is_dir()
            && has_content(source)
    });
    if let Some(mount) = written
        && !replicates(project)
        && node_sees(client, &project.dir)?
    {
        notices::warn(format!(
            "the service gets a copy of {}, and no longer writes to the directory itself. \
             \"skep compose up -d\" uses a project's directories in place",
            mount.source
        ));
    }
    Ok(())
}

/// Returns true if the node has this very directory under the same path.
pub(crate) fn node_sees(client: &Client, dir: &Path) -> CliResult<bool> {
    let Host::Unix(socket) = client.host() else {
        return Ok(false);
    };
    let dir = fs::canonicalize(dir)?;
    // The socket may be forwarded, or mounted into a container.
    match if_supported(client.identify_directory(&dir))? {
        Some(seen) => Ok(DirectoryIdentity::of(&dir) == Some(seen)),
        None => seems_to_see(client, socket, &dir),
    }
}

/// The fallback of `node_sees` for a daemon that lacks or forbids the directory route.
fn seems_to_see(client: &Client, socket: &str, dir: &Path) -> CliResult<bool> {
    let info = client.info()?;
    if !sys::HAS_AGENT || matches!(fs::exists(&info.docker_root_dir), Ok(false)) {
        return Ok(false);
    }
    // Only root may look through the agent's root directory.
    let root = sys::peer_pid(socket)
        .map(|pid| format!("/proc/{pid}/root"))
        .filter(|root| Path::new(root).exists());
    Ok(root.is_none_or(|root| sys::is_same_file(format!("{root}{}", dir.display()).as_ref(), dir)))
}

/// Returns the stack's project volumes on all nodes. They outlast `stack rm`.
fn project_volumes(client: &Client, stack: &str) -> CliResult<BTreeSet<String>> {
    let prefix = format!("{stack}_{}", volume_name(""));
    let names = all_volumes(client)?.into_iter().map(|volume| volume.name);
    Ok(names.filter(|name| name.starts_with(&prefix)).collect())
}

/// Loads the images on the node, from which the other nodes fetch them.
pub(crate) fn upload(client: &Client, images: ProjectImages) -> CliResult {
    let (reader, writer) = io::pipe()?;
    // It fails only if the request does.
    std::thread::spawn(move || images.write_archive(writer));
    let response = client.load_images(Box::new(reader), &[], true);
    let response =
        response.map_err(|error| format!("failed to send the project's files: {error}"))?;
    progress::show_on_stderr(response, true)
}
