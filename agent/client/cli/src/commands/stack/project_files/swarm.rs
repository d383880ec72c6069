//! Decides whether a deploy sends the project's files to the swarm, and sends them.
//!
//! Invariant: a deploy that would move a service between the project directory and a project
//! volume, or between two of those, is refused.

use super::{FLAG, carry, has_content, volume_name};
use crate::args::command::Invocation;
use crate::client::{RequestBody, host::Host};
use crate::commands::stack::name::stack_query;
use crate::commands::stack::project::Project;
use crate::output::exit::{self, CliResult};
use crate::output::progress;
use crate::sys;
use hyper::Method;
use skep_control::model::{Mount, ServiceSpec, is_ordinary_path};
use skep_images::bundle::ProjectImages;
use skep_types::service::Service;
use skep_types::system::Info;
use skep_types::volume::{LOCATIONS_PATH, Location};
use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

/// Returns the files that `stack deploy` must send, if they travel. Otherwise it keeps an empty
/// directory from standing in for files that only the client has.
pub(crate) fn prepare_deploy(
    inv: &Invocation,
    project: &mut Project,
    stack: &str,
) -> CliResult<Option<ProjectImages>> {
    if should_travel(inv, project, stack)? {
        return carry(project, &[]).map(Some);
    }
    let mounts = project
        .loaded
        .stack
        .services
        .values_mut()
        .flat_map(|it| &mut it.volumes.0);
    let own = Vec::from_iter(mounts.filter(|it| {
        it.creates_source() && is_ordinary_path(&it.source) && has_content(it.source.as_ref())
    }));
    if !own.is_empty() && !node_sees(inv, &project.dir)? {
        for mount in own {
            mount.set_creates_source(false);
            if Path::new(&mount.source).starts_with(&project.dir) {
                exit::warn(&format!(
                    "WARNING: {} is not sent, so a node must have that path: --{FLAG} sends it",
                    mount.source
                ));
            }
        }
    }
    Ok(None)
}

/// Returns true if `stack deploy` sends the files, and false if it binds them in place.
fn should_travel(inv: &Invocation, project: &Project, stack: &str) -> CliResult<bool> {
    let mut mounts = project
        .loaded
        .stack
        .services
        .values()
        .flat_map(|it| &it.volumes.0);
    if inv.flags.changed(FLAG)
        || !project.loaded.stack.is_compose()
        || !mounts.any(|it| it.kind == "bind")
    {
        return Ok(inv.flags.bool(FLAG));
    }
    if !node_sees(inv, &project.dir)? {
        return Ok(true);
    }
    let volumes = Vec::from_iter(project_volumes(inv, stack)?);
    if !volumes.is_empty() {
        exit::warn(&format!(
            "Stack {stack} keeps its data in {}, so the project's files are copied and not bound in place.",
            volumes.join(", ")
        ));
    }
    Ok(!volumes.is_empty())
}

/// Returns true if the node has this very directory under the same path.
fn node_sees(inv: &Invocation, dir: &Path) -> CliResult<bool> {
    let Host::Unix(socket) = inv.client.host() else {
        return Ok(false);
    };
    // The socket may be forwarded, or mounted into a container.
    let info: Info = inv.client.get_as("/info")?;
    if !sys::HAS_AGENT || matches!(fs::exists(&info.docker_root_dir), Ok(false)) {
        return Ok(false);
    }
    // Only root may look through the agent's root directory.
    let root = sys::peer_pid(socket)
        .map(|pid| format!("/proc/{pid}/root"))
        .filter(|it| Path::new(it).exists());
    let dir = fs::canonicalize(dir)?;
    Ok(
        root.is_none_or(|root| {
            sys::is_same_file(format!("{root}{}", dir.display()).as_ref(), &dir)
        }),
    )
}

/// Returns the stack's project volumes on all nodes. They outlast `stack rm`.
fn project_volumes(inv: &Invocation, stack: &str) -> CliResult<BTreeSet<String>> {
    let all: Vec<Location> = match inv.client.get_as(LOCATIONS_PATH) {
        Err(error) if matches!(error.status, Some(403 | 404)) => Vec::new(),
        all => all?,
    };
    let prefix = format!("{stack}_{}", volume_name(""));
    Ok(all
        .into_iter()
        .map(|it| it.name)
        .filter(|it| it.starts_with(&prefix))
        .collect())
}

fn mounts(spec: &ServiceSpec) -> &[Mount] {
    &spec.task_template.container_spec.mounts
}

/// Returns the path within the project, if the mount has a project volume.
fn data_path(mount: &Mount) -> Option<&str> {
    mount
        .project()
        .filter(|it| !it.is_immutable)
        .map(|it| it.path)
}

/// Refuses services that would start on other data than the stack has now.
pub(crate) fn check_data_stays(inv: &Invocation, stack: &str, specs: &[ServiceSpec]) -> CliResult {
    let new = || specs.iter().flat_map(mounts);
    if !new().any(|it| it.kind == "bind" || it.project().is_some()) {
        return Ok(());
    }
    let refused = |why: String| format!("stack {stack} is refused, and nothing was changed: {why}");
    let deployed: Vec<Service> = inv
        .client
        .get_as(&stack_query(stack).append_to("/services"))?;
    for service in &deployed {
        check_service(&service.spec, specs).map_err(refused)?;
    }
    let wanted: BTreeSet<&String> = new()
        .filter(|it| data_path(it).is_some())
        .map(|it| &it.source)
        .collect();
    if wanted.is_empty() {
        return Ok(());
    }
    let whole = format!("{stack}_{}", volume_name(""));
    let existing = project_volumes(inv, stack)?;
    for volume in wanted.into_iter().filter(|it| !existing.contains(*it)) {
        if let Some(other) = existing.iter().find(|it| **it == whole || *volume == whole) {
            return Err(refused(format!(
                "it adds or removes a mount of the whole project directory, so it would start on the volume {volume} \
                 and not on its data in {other}: undo that, or create the new volume and move the data there"
            )).into());
        }
        exit::warn(&format!(
            "Volume {volume} is new: it starts with only the packed files."
        ));
    }
    Ok(())
}

/// Compares the mounts of a deployed service with those that take their place.
fn check_service(deployed: &ServiceSpec, specs: &[ServiceSpec]) -> Result<(), String> {
    let name = &deployed.name;
    // A service that is gone may have been renamed.
    let is_kept = specs.iter().any(|it| it.name == *name);
    let successors = specs.iter().filter(|it| !is_kept || it.name == *name);
    for new in successors.flat_map(mounts) {
        for old in mounts(deployed).iter().filter(|it| it.target == new.target) {
            let stands_for = |bind: &Mount, other: &Mount| {
                bind.kind == "bind"
                    && data_path(other)
                        .is_some_and(|path| is_kept || Path::new(&bind.source).ends_with(path))
            };
            if !old.read_only && (stands_for(old, new) || stands_for(new, old)) {
                return Err(format!(
                    "service {name} has its data in {}, and would start on {} instead: to keep the data, give --{FLAG}={} \
                     to \"stack deploy\" or \"bundle create\"; to leave it behind, first run \"skep service rm {name}\"",
                    old.source,
                    new.source,
                    old.kind != "bind"
                ));
            }
            let is_packed = new
                .project()
                .is_some_and(|it| it.is_immutable || old.kind == "bind");
            if is_kept && is_packed && (old.kind == "bind" || data_path(old).is_some()) {
                exit::warn(&format!(
                    "WARNING: service {name} gets the packed files at {}, and no longer those in {}",
                    new.target, old.source
                ));
            }
        }
    }
    Ok(())
}

/// Loads the images on the node, from which the other nodes fetch them.
pub(crate) fn upload(inv: &Invocation, images: ProjectImages) -> CliResult {
    let (reader, writer) = io::pipe()?;
    // It fails only if the request does.
    std::thread::spawn(move || images.write_archive(writer));
    let response = inv.client.request(
        Method::POST,
        "/images/load?quiet=1",
        RequestBody::Tar(Box::new(reader)),
    );
    let response = response.map_err(|e| format!("failed to send the project's files: {e}"))?;
    progress::show_on_stderr(response, true)
}
