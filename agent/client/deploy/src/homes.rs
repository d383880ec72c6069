//! Keeps a project's directories where a board already has their data, whichever computer deploys.
//!
//! Invariant: such a directory gets no files from another computer, so one that differs there is refused.

use crate::compose::running_container;
use crate::look::if_supported;
use crate::project_files::node_sees;
use crate::swarm::all_volumes;
use skep_base::files::with_slashes;
use skep_client::Client;
use skep_compose::Mount;
use skep_console::exit::CliResult;
use skep_console::notices;
use skep_images::Digest;
use skep_model::backup::DataPlace;
use skep_model::leaves_data;
use skep_project::Project;
use skep_project::files::{packable_files, replicates, volume_name};
use skep_tree::TarReader;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// A mount of a project's directory that stays on its board.
struct Home {
    key: String,
    mount: Mount,
    /// Within the project.
    directory: PathBuf,
    place: DataPlace,
}

/// Gives the mounts of each such directory its path on the board, and returns those paths.
pub(crate) fn keep(
    client: &Client,
    project: &mut Project,
    stack: &str,
) -> CliResult<BTreeSet<String>> {
    // The leader moves the directories of a replicated project into volumes.
    if replicates(project) {
        return Ok(BTreeSet::new());
    }
    let homes = find(client, project, stack)?;
    if homes.is_empty() {
        return Ok(BTreeSet::new());
    }
    let is_on_board = node_sees(client, &project.dir)?;
    for home in &homes {
        if !is_on_board || home.mount.source != home.place.path {
            home.check_files(client, project, stack)?;
        }
    }
    Ok(rebind(project, &homes))
}

/// Like [`keep`], for a project that is deployed on its board, from another checkout than the one with its data.
pub(crate) fn keep_on_board(client: &Client, project: &mut Project, stack: &str) -> CliResult {
    if replicates(project) {
        return Ok(());
    }
    let mut homes = find(client, project, stack)?;
    homes.retain(Home::has_other_entries);
    if !homes.is_empty() && node_sees(client, &project.dir)? {
        for home in &homes {
            home.check_files(client, project, stack)?;
        }
        rebind(project, &homes);
    }
    Ok(())
}

/// Returns the paths that the mounts get.
fn rebind(project: &mut Project, homes: &[Home]) -> BTreeSet<String> {
    let mut paths = BTreeSet::new();
    let services = project.loaded.stack.services.values_mut();
    for mount in services.flat_map(|service| &mut service.volumes.0) {
        // A reader of the directory, or of a part of it, must see what the writer stores there.
        let moved = homes.iter().find_map(|home| {
            let below = Path::new(&mount.source)
                .strip_prefix(&home.mount.source)
                .ok()?;
            let path = format!("{}/{}", home.place.path, with_slashes(below));
            Some(path.trim_end_matches('/').to_owned())
        });
        if let Some(path) = moved.filter(|_| mount.kind == "bind") {
            mount.source.clone_from(&path);
            paths.insert(path);
        }
    }
    let notes = homes.iter().map(
        |Home {
             directory, place, ..
         }| {
            format!(
                "Directory ./{}: stays at {} on {}",
                with_slashes(directory),
                place.path,
                place.hostname
            )
        },
    );
    notes
        .collect::<BTreeSet<_>>()
        .into_iter()
        .for_each(notices::note);
    paths
}

fn find(client: &Client, project: &Project, stack: &str) -> CliResult<Vec<Home>> {
    let mut written = Vec::new();
    for (key, service) in &project.loaded.stack.services {
        let binds = service.volumes.0.iter().filter(|mount| {
            mount.kind == "bind"
                && !mount.read_only
                && !leaves_data(&service.deploy.labels.0, &mount.target)
        });
        written.extend(binds.filter_map(|mount| {
            let directory = Path::new(&mount.source).strip_prefix(&project.dir).ok()?;
            Some((key, mount, directory))
        }));
    }
    if written.is_empty() {
        return Ok(Vec::new());
    }
    let mut places = match if_supported(client.data_places()) {
        // The deploy would found the fleet.
        Err(_) if client.info()?.swarm.node_id.is_empty() => Vec::new(),
        places => places?.unwrap_or_default().paths,
    };
    places.retain(|place| place.stack == stack && place.volume.is_none());
    if places.is_empty() {
        return Ok(Vec::new());
    }
    let volumes = all_volumes(client)?;
    let homes = written.into_iter().filter_map(|(key, mount, directory)| {
        // With an import into the directory's volume, the owner has moved the data.
        let volume = format!("{stack}_{}", volume_name(&with_slashes(directory)));
        if volumes.iter().any(|location| location.name == volume) {
            return None;
        }
        let mut own = places.iter().filter(|place| place.target == mount.target);
        let place = own.find(|place| Path::new(&place.path).ends_with(directory))?;
        Some(Home {
            key: key.clone(),
            mount: mount.clone(),
            directory: directory.to_owned(),
            place: place.clone(),
        })
    });
    Ok(homes.collect())
}

impl Home {
    /// Returns true if the directory with the data is still on this computer, and the project's own is no copy of it.
    fn has_other_entries(&self) -> bool {
        let own = Path::new(&self.mount.source);
        let is_missing = |name| own.join(name).try_exists().is_ok_and(|exists| !exists);
        match std::fs::read_dir(&self.place.path) {
            Ok(entries) => entries.flatten().any(|entry| is_missing(entry.file_name())),
            // A copy of a database's directory would be as closed to this user.
            Err(error) => {
                error.kind() == ErrorKind::PermissionDenied
                    && (!own.exists() || own.read_dir().is_ok())
            }
        }
    }

    /// Fails unless the board has each file that this computer would have sent.
    fn check_files(&self, client: &Client, project: &Project, stack: &str) -> CliResult {
        if self.mount.packs_content().is_ok_and(|packs| !packs) {
            return Ok(());
        }
        let mut files = packable_files(project, &self.directory)?;
        // An empty file, such as `.gitkeep`, only makes the directory exist in a checkout.
        let ours = project.dir.join(&self.directory);
        files.retain(|file| {
            !ours.is_dir()
                || ours
                    .join(file)
                    .metadata()
                    .is_ok_and(|found| found.len() > 0)
        });
        if files.is_empty() {
            return Ok(());
        }
        let container = running_container(client, stack, &self.key)?;
        for file in files {
            let inside = |top: &Path| {
                with_slashes(top.join(&file))
                    .trim_end_matches('/')
                    .to_owned()
            };
            let theirs = inside(self.mount.target.as_ref());
            let ours = inside(&self.directory);
            let key = &self.key;
            let DataPlace { path, hostname, .. } = &self.place;
            let remedy = match &container {
                Some(container)
                    if is_same(client, container, &theirs, &project.dir.join(&ours))? =>
                {
                    continue;
                }
                Some(_) => format!(
                    "./{ours} differs from the board's. To send it, run `skep compose cp ./{ours} {key}:{theirs}`"
                ),
                None => format!(
                    "./{ours} cannot be compared with the board's. To compare it, run `skep compose start {key}`"
                ),
            };
            return Err(format!(
                "service {key} writes to {path} on {hostname}, and {remedy}. To deploy without this computer's \
                 files, give that mount `x-skep-pack: false`"
            ).into());
        }
        Ok(())
    }
}

fn is_same(client: &Client, container: &str, theirs: &str, ours: &Path) -> CliResult<bool> {
    let archive = match client.download_from_container(container, theirs) {
        Err(error) if error.is_not_found() => return Ok(false),
        answer => answer?,
    };
    let mut tar = TarReader::new(archive.tar);
    let Some(member) = tar.next_member()? else {
        return Ok(false);
    };
    Ok(Digest::of_reader(member.body)? == Digest::of_reader(File::open(ours)?)?)
}
