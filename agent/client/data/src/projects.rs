//! Takes the projects' own files out of a backup: into a directory, or back into a fleet.
//!
//! Invariant: below its new directory, it replaces nothing and follows no link.

use skep_backup::unpack;
use skep_client::Client;
use skep_console::draft;
use skep_console::text::printable;
use skep_control::state::State;
use skep_images::Reference;
use skep_images::bundle::{Archive, PROJECT_CONTENT, Source as _, variants};
use skep_model::STACK_LABEL;
use skep_model::project_files::ProjectFiles;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::path::{Component, Path, PathBuf};
use std::{fs, io};

/// A project that has been written into a directory.
pub struct ExtractedProject {
    pub name: String,
    pub directory: PathBuf,
    /// The arguments of skep that deploy it from there.
    pub command: Vec<String>,
    /// What it mounts, and the directory lacks.
    pub lacking: Vec<String>,
}

/// Returns the image of each path that the project's services have got as packed files.
pub(crate) fn packed<'a>(state: &'a State, stack: &str) -> BTreeMap<&'a str, &'a str> {
    let specs = state.services().map(|service| &service.spec);
    let own = specs.filter(|spec| spec.labels.get(STACK_LABEL).is_some_and(|own| own == stack));
    let mounts = own.flat_map(|spec| &spec.task_template.container_spec.mounts);
    let projects = mounts.filter_map(|mount| mount.project());
    projects
        .filter_map(|project| Some((project.path, project.image?)))
        .collect()
}

fn malformed(path: &str) -> io::Error {
    io::Error::other(format!("the backup has the malformed path {path:?}"))
}

/// Creates the directories above `relative` in `top`, and returns its path unless something is there.
fn free_place(top: &Path, relative: &str) -> io::Result<Option<PathBuf>> {
    let mut place = top.to_owned();
    for part in Path::new(relative).components() {
        let Component::Normal(name) = part else {
            return Err(malformed(relative));
        };
        match place.symlink_metadata() {
            Ok(found) if !found.is_dir() => return Ok(None),
            Ok(_) => {}
            Err(_) => fs::create_dir(&place)?,
        }
        place.push(name);
    }
    Ok(place.symlink_metadata().is_err().then_some(place))
}

/// Returns false if the backup lacks the image.
fn unpack_image(images: &Archive, image: &str, place: &Path, scratch: &Path) -> io::Result<bool> {
    let name: Reference = image.parse().map_err(io::Error::other)?;
    let found = variants(images, &name).map_err(io::Error::other)?;
    let layers = found.iter().flat_map(|variant| &variant.diff_ids);
    let Some(layer) = layers.copied().next() else {
        return Ok(false);
    };
    let Some(mut tar) = images.open(&layer).map_err(io::Error::other)? else {
        return Ok(false);
    };
    unpack::tar(&mut tar, Some(scratch), &|_, _| Ok(()))?;
    fs::rename(scratch.join(PROJECT_CONTENT), place)?;
    fs::remove_dir(scratch).map(|()| true)
}

/// Writes a project as the new directory `top`. If it has files above its own directory, that lies
/// as much deeper.
pub(crate) fn extract(
    state: &State,
    name: &str,
    files: &ProjectFiles,
    images: Option<&Archive>,
    top: &Path,
) -> io::Result<ExtractedProject> {
    let steps_up = |path: &String| path.split('/').take_while(|name| *name == "..").count();
    let highest = files.files.keys().map(steps_up).max().unwrap_or(0);
    let directory = files.directory.path.trim_end_matches('/');
    let root = directory
        .rsplitn(highest + 1, '/')
        .last()
        .unwrap_or_default();
    let inside = |path: &str| {
        let absolute = files.absolute(path).ok_or_else(|| malformed(path))?;
        let below = absolute.strip_prefix(root).ok_or_else(|| malformed(path))?;
        io::Result::Ok(below.trim_start_matches('/').to_owned())
    };
    let packed = packed(state, name);
    let mut lacking = BTreeSet::new();
    // A directory comes before the paths below it.
    for (path, image) in &packed {
        let Some(place) = free_place(top, &inside(path)?)? else {
            continue;
        };
        let scratch = top.with_file_name("+unpacking");
        let unpacked = images.map(|images| unpack_image(images, image, &place, &scratch));
        if unpacked.transpose()? != Some(true) {
            lacking.insert((*path).to_owned());
        }
    }
    for (path, file) in &files.files {
        let bytes = file.bytes().ok_or_else(|| malformed(path))?;
        if let Some(place) = free_place(top, &inside(path)?)? {
            draft::write_new_with(&place, draft::PRIVATE, |file| file.write_all(&bytes))?;
        }
    }
    let directory: PathBuf = top.join(inside("")?).components().collect();
    let absent =
        |path: &&String| path.is_empty() && packed.is_empty() || !directory.join(path).exists();
    lacking.extend(files.mounted.iter().filter(absent).cloned());
    Ok(ExtractedProject {
        name: name.to_owned(),
        command: files.command.clone(),
        lacking: lacking.iter().map(|path| format!("./{path}")).collect(),
        directory,
    })
}

/// What becomes of the files that the fleet has of a project.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExistingFiles {
    Stay,
    GiveWay,
}

/// Gives the fleet the files of the backup's projects, or of the `only` one. Returns the failures.
pub(crate) fn restore(
    client: &Client,
    state: &State,
    only: Option<&String>,
    existing: ExistingFiles,
) -> Vec<String> {
    let mut failures = Vec::new();
    for (name, files) in state.project_files() {
        if only.is_some_and(|only| only != name) {
            continue;
        }
        // The files go with the services. Without those, the fleet's own files are the later ones.
        let replaces = state.is_deployed(name) && existing == ExistingFiles::GiveWay;
        match client.keep_project_files(name, &files, replaces) {
            Ok(()) => {}
            Err(error) => failures.push(printable(&format!(
                "failed to give the fleet the Compose files of project {name}: {error}: restore again with --force, or deploy it"
            )).to_string()),
        }
    }
    failures
}
