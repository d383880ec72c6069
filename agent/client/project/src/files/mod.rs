//! Turns the bind mounts of a project's files into project mounts, whose content travels as images.
//!
//! Invariants: nothing outside the project directory is packed, and no credential. A path's volume
//! depends only on its first component, unless the project directory itself needs a volume.

pub mod dockerignore;
pub mod known_passphrases;
mod pack;

pub(crate) use pack::{SITES_DIRECTORY, is_env_name, is_sites_directory};

use crate::Project;
use dockerignore::DockerIgnore;
use known_passphrases::KnownPassphrases;
use pack::Packer;
use skep_base::files::{is_windows_path, resolve_symlinks, with_slashes};
use skep_compose::{Mount, Stack, Volume};
use skep_console::exit::CliResult;
use skep_console::notices;
use skep_images::Digest;
use skep_images::bundle::ProjectImages;
use skep_model::{PROJECT_DRIVER, ProjectMount, is_ordinary_path};
use skep_units::human_size;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// Every node has its own, so nobody expects them to travel.
const NODE_PATHS: [&str; 12] = [
    "/",
    "/etc/group",
    "/etc/hostname",
    "/etc/localtime",
    "/etc/machine-id",
    "/etc/os-release",
    "/etc/passwd",
    "/etc/timezone",
    "/lib/modules",
    "/run/dbus",
    "/run/udev",
    "/tmp",
];
/// The most characters of a file's name that its volume's name repeats.
const NAME_CHARS_MAX: usize = 64;

/// Rewrites the project's mounts, says what travels and what does not, and returns the content.
/// `own_files` are the command's inputs and outputs, which are not packed.
pub fn carry(project: &mut Project, own_files: &[&str]) -> CliResult<ProjectImages> {
    pack_mounts(project, own_files, &BTreeSet::new(), false)
}

/// Like [`carry`], but the mounts of the `homes`, which are directories of a node, stay as they are.
pub fn carry_except(project: &mut Project, homes: &BTreeSet<String>) -> CliResult<ProjectImages> {
    pack_mounts(project, &[], homes, false)
}

/// Returns the regular files below a `directory` of the project that a deploy would pack, each by its path
/// in that directory.
pub fn packable_files(project: &Project, directory: &Path) -> CliResult<Vec<PathBuf>> {
    let root = fs::canonicalize(&project.dir)?;
    let mut packer = new_packer(&root, project, &[])?;
    packer.mounted.insert(root.join(directory), true);
    Ok(packer.list(directory)?.regular_files())
}

/// Like [`carry`], but says nothing, for a command that compares the files with those of a deploy.
pub fn carry_quietly(project: &mut Project) -> CliResult<ProjectImages> {
    pack_mounts(project, &[], &BTreeSet::new(), true)
}

fn pack_mounts(
    project: &mut Project,
    own_files: &[&str],
    homes: &BTreeSet<String>,
    is_quiet: bool,
) -> CliResult<ProjectImages> {
    let root = fs::canonicalize(&project.dir)?;
    let mut packer = new_packer(&root, project, own_files)?;
    let is_replicated = replicates(project);
    let stack = &mut project.loaded.stack;
    bind_volumes(stack, &project.dir);
    packer.mount_points = mount_points(stack);
    let mut mounts = Vec::new();
    let all = stack
        .services
        .values_mut()
        .flat_map(|service| &mut service.volumes.0);
    let is_file = |path: &str| is_ordinary_path(path) || is_windows_path(path);
    let binds = all.filter(|mount| mount.kind == "bind" && is_file(&mount.source));
    for mount in binds.filter(|mount| !homes.contains(&mount.source)) {
        match locate(mount, &root, &project.dir) {
            Ok(path) => mounts.push((path, mount)),
            Err(reason) => leave_on_node(mount, &reason, &project.dir, &mut packer)?,
        }
    }
    for (path, mount) in &mounts {
        let packs = mount
            .packs_content()
            .map_err(|e| format!("mount of {}: {e}", shown(path)))?;
        *packer.mounted.entry(root.join(path)).or_insert(true) &= packs;
    }
    // Check the limits before any content is read.
    let mut listings = BTreeMap::new();
    for (path, _) in &mounts {
        if !listings.contains_key(path) {
            listings.insert(path.clone(), packer.list(path)?);
        }
    }
    let mut images = ProjectImages::default();
    let mut names = BTreeMap::new();
    for (path, listing) in &listings {
        if let Some(layer) = listing.to_tar()? {
            names.insert(path, images.add(layer)?);
        }
        if !is_quiet {
            print_packed(path, listing, is_replicated);
        }
    }
    // A directory that the node adopts has been named already.
    packer
        .left_out
        .retain(|_, reason| !is_replicated || reason != pack::NOT_TO_PACK);
    if !is_quiet {
        packer.print_left_out();
    }
    let written: Vec<PathBuf> = mounts
        .iter()
        .filter(|(_, mount)| !mount.read_only)
        .map(|(path, _)| path.clone())
        .collect();
    let is_immutable = |path: &PathBuf| {
        listings[path].files > 0
            && !written
                .iter()
                .any(|other| other.starts_with(path) || path.starts_with(other))
    };
    let is_whole = listings
        .keys()
        .any(|path| path.as_os_str().is_empty() && !is_immutable(path));
    for (path, mount) in mounts {
        let text = with_slashes(&path);
        let image = names.get(&path).map(String::as_str);
        let volume = volume_name(if is_whole { "" } else { &text });
        mount.set_project(volume, ProjectMount::new(&text, image, is_immutable(&path)));
    }
    Ok(images)
}

fn new_packer<'a>(root: &'a Path, project: &Project, own_files: &[&str]) -> CliResult<Packer<'a>> {
    let mut packer = Packer::new(root, KnownPassphrases::find(root, own_files));
    let builds = project.loaded.builds().values();
    let contexts = builds.filter_map(|build| fs::canonicalize(&build.context).ok());
    for dir in contexts.chain([root.to_owned()]).collect::<BTreeSet<_>>() {
        if dir.starts_with(root) && dir.is_dir() {
            let file = dir.join(".dockerignore");
            packer.ignores.push(DockerIgnore::read(&dir, &file)?);
        }
    }
    mark_private(&mut packer, project, own_files);
    Ok(packer)
}

fn mark_private(packer: &mut Packer<'_>, project: &Project, own_files: &[&str]) {
    let mut mark = |path: &Path, reason| {
        let found = fs::canonicalize(path);
        packer.private.extend(found.map(|path| (path, reason)));
    };
    for secret in project.loaded.stack.secrets.values() {
        mark(secret.file.as_ref(), "it is a secret of the project");
    }
    for path in own_files {
        mark(path.as_ref(), "this command reads or writes it");
    }
    // `.env` may be a link to a file of any name.
    for path in project.env_files.iter().chain([&project.dir.join(".env")]) {
        mark(path, pack::ENV_FILE);
    }
}

/// Returns the directory of a mount whose volume only binds one.
pub fn bound_directory<'a>(
    volumes: &'a BTreeMap<String, Volume>,
    mount: &Mount,
) -> Option<&'a str> {
    let volume = volumes
        .get(&mount.source)
        .filter(|_| mount.kind == "volume")?;
    volume.bound_directory()
}

/// Turns the mounts of volumes that bind a directory of the project into bind mounts.
fn bind_volumes(stack: &mut Stack, dir: &Path) {
    let services = stack.services.values_mut();
    for mount in services.flat_map(|service| &mut service.volumes.0) {
        let bound = bound_directory(&stack.volumes, mount);
        if let Some(source) = bound.filter(|source| Path::new(source).starts_with(dir)) {
            let subpath = mount.volume.take().unwrap_or_default().subpath;
            mount.source = format!("{source}/{subpath}")
                .trim_end_matches('/')
                .to_owned();
            mount.kind = "bind".to_owned();
            mount.set_creates_source(true);
        }
    }
}

/// Returns the paths in bind mounts' sources over which a service mounts something else.
fn mount_points(stack: &Stack) -> BTreeSet<PathBuf> {
    let mut points = BTreeSet::new();
    for service in stack.services.values() {
        let mounts = &service.volumes.0;
        for outer in mounts.iter().filter(|mount| mount.kind == "bind") {
            let source = resolve_symlinks(outer.source.as_ref());
            let targets = mounts.iter().map(|mount| Path::new(&mount.target));
            let below = targets.filter_map(|target| target.strip_prefix(&outer.target).ok());
            points.extend(below.map(|path| source.join(path)));
        }
    }
    points
}

/// An invalid `x-skep-replicate` is reported when the specs are built.
pub fn replicates(project: &Project) -> bool {
    let label = project.loaded.stack.replicate_label();
    label.is_ok_and(|label| label.is_some())
}

fn print_packed(path: &Path, listing: &pack::Listing, is_replicated: bool) {
    let path = shown(path);
    let size = human_size(listing.bytes as f64);
    notices::note(match listing.files {
        0 if is_replicated => format!("Directory {path}: is replicated, and has no packed files"),
        0 => format!(
            "Directory {path}: has no files to send. It keeps what its board has, or starts empty"
        ),
        1 => format!("Packed {path}: 1 file, {size}"),
        files => format!("Packed {path}: {files} files, {size}"),
    });
}

/// Returns a source's path within the project, or why it cannot travel. `root` is `dir` without
/// symbolic links.
fn locate(mount: &Mount, root: &Path, dir: &Path) -> Result<PathBuf, String> {
    if !Path::new(&mount.source).is_absolute() {
        // On Windows, `/srv` would be looked up on the current drive.
        return Err("it is outside the project".into());
    }
    let source = resolve_symlinks(Path::new(&mount.source));
    let path = match source.strip_prefix(root) {
        Ok(path) if root.parent().is_some() && !path.iter().any(|part| part == "..") => path,
        Err(_) if Path::new(&mount.source).starts_with(dir) => {
            return Err("it leads out of the project".into());
        }
        _ => return Err("it is outside the project".into()),
    };
    if mount
        .bind
        .as_ref()
        .is_some_and(|bind| !["", "private", "rprivate"].contains(&&*bind.propagation))
    {
        return Err("it shares mounts with the board".into());
    }
    if source.ancestors().any(Path::is_symlink) {
        return Err("it is behind a broken symbolic link".into());
    }
    let may_be_missing = mount.creates_source() || mount.packs_content().is_ok_and(|packs| !packs);
    let found = match fs::metadata(&source) {
        Ok(metadata) if metadata.is_dir() => Ok(()),
        Ok(metadata) if metadata.is_file() => fs::File::open(&source).map(drop),
        Ok(_) => return Err(pack::SPECIAL_FILE.into()),
        Err(e) if e.kind() == ErrorKind::NotFound && may_be_missing => Ok(()),
        Err(e) => Err(e),
    };
    found
        .map(|()| path.to_owned())
        .map_err(|e| pack::unreadable(&e))
}

/// Names a source that stays a path of the node. No empty directory may stand in for its content.
fn leave_on_node(
    mount: &mut Mount,
    reason: &str,
    dir: &Path,
    packer: &mut Packer<'_>,
) -> CliResult {
    if is_windows_path(&mount.source) {
        return Err(format!(
            "cannot mount {}: {reason}, and no board has a Windows path: name a file of the \
             project, a volume or a path on the board",
            mount.source
        )
        .into());
    }
    let source = PathBuf::from(&mount.source);
    if NODE_PATHS.iter().any(|path| Path::new(path) == source) {
        return Ok(());
    }
    if has_content(&source) || dir.parent().is_some() && source.starts_with(dir) {
        mount.set_creates_source(false);
    }
    let outcome = if mount.creates_source() {
        "it is created if no board has it"
    } else {
        "a board must have this path"
    };
    packer
        .left_out
        .insert(mount.source.clone(), format!("{reason}; {outcome}"));
    Ok(())
}

/// Returns true if this machine has files at the path that a node is unlikely to have too.
pub fn has_content(source: &Path) -> bool {
    let listed = fs::read_dir(source);
    source.is_absolute()
        && NODE_PATHS.iter().all(|path| Path::new(path) != source)
        && listed.map_or_else(
            |e| e.kind() != ErrorKind::NotFound,
            |mut all| all.next().is_some(),
        )
}

/// Spells a path within the project as a stack file does.
fn shown(path: &Path) -> String {
    format!("./{}", with_slashes(path))
}

/// Returns the name of a path's volume, without the stack's.
pub fn volume_name(path: &str) -> String {
    let top = path.split('/').next().unwrap_or_default();
    let plain = top
        .chars()
        .filter(|c| c.is_ascii_alphanumeric() || "_.-".contains(*c));
    let plain: String = plain.take(NAME_CHARS_MAX).collect();
    match top {
        "" => PROJECT_DRIVER.to_owned(),
        _ if plain == top => format!("{PROJECT_DRIVER}.{top}"),
        _ => format!(
            "{PROJECT_DRIVER}.{plain}-{}",
            Digest::of(top.as_bytes()).short()
        ),
    }
}
