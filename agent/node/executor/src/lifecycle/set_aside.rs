//! Tells the owner which files a release has set aside, and the command that brings them back.

use super::Executor;
use crate::volumes::project::aside::{Cause, DISPLACED_SUFFIX, SetAside};
use skep_model::ContainerCreate;
use skep_units::shell_word;
use std::path::{Path, PathBuf};

/// The most files that one notice names. All notices of a task share its status message.
const NAMED_FILES_MAX: usize = 3;

impl Executor {
    /// Returns a notice for each volume, those of removed files first. Blocks.
    pub(super) fn describe_set_aside(
        &self,
        own: &ContainerCreate,
        mut all: Vec<SetAside>,
    ) -> Vec<String> {
        let volumes = &self.inner.mounts.volumes;
        all.sort_by_key(|aside| aside.cause);
        let mut notices = Vec::new();
        for mut aside in all {
            // The files of `.` lack `.env`, which a mount of that very path then writes again.
            let is_packed_apart = |path: &Path| {
                let mut mounts = own.host.mounts.iter().filter_map(|mount| mount.project());
                mounts
                    .any(|files| path.starts_with(files.path) && !aside.dir.starts_with(files.path))
                    && volumes.path(&aside.project_volume).join(path).is_file()
            };
            if aside.cause == Cause::Removed {
                aside.files.retain(|path| !is_packed_apart(path));
            }
            if aside.files.is_empty() {
                continue;
            }
            // The first task to start updates the volume, even if only another service may write there.
            let destination = cp_destination(own, &aside).or_else(|| {
                volumes.users(&aside.project_volume).iter().find_map(|id| {
                    let other = self.inner.containers.find(id).ok()?;
                    cp_destination(&other.lock().record.create, &aside)
                })
            });
            let node = own.config.labels.get("com.docker.swarm.node.id");
            notices.push(notice(
                &aside,
                node.map(String::as_str),
                destination.as_deref(),
            ));
        }
        notices
    }
}

/// Returns `SERVICE.SLOT:PATH` if `cp` can put the files back through this container. Unlike the
/// container's name, that of its slot outlasts the next deploy.
fn cp_destination(create: &ContainerCreate, aside: &SetAside) -> Option<String> {
    let labels = &create.config.labels;
    if skep_oci::task::is_one_off_container(labels) || aside.is_file_mount {
        return None;
    }
    let (slot, _task) = labels.get("com.docker.swarm.task.name")?.rsplit_once('.')?;
    let mounts = create.host.mounts.iter();
    let mut writable =
        mounts.filter(|mount| mount.source == aside.project_volume && !mount.read_only);
    writable.find_map(|mount| {
        let below = aside.dir.strip_prefix(mount.project()?.path).ok()?;
        let path: PathBuf = Path::new(&mount.target).iter().chain(below).collect();
        Some(format!("{slot}:{}", path.display()))
    })
}

fn notice(aside: &SetAside, node: Option<&str>, destination: Option<&str>) -> String {
    let in_project = |path: &PathBuf| format!("./{}", path.display());
    let named: Vec<_> = aside
        .files
        .iter()
        .take(NAMED_FILES_MAX)
        .map(in_project)
        .collect();
    let more = match aside.files.len() - named.len() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    // Another node may have a volume of the same name.
    let node = node.map(|id| format!("--node {id} ")).unwrap_or_default();
    let export = format!("skep volume export {node}{}", aside.volume);
    let way_back = match destination {
        Some(destination) => format!("`{export} | skep cp - {}`", shell_word(destination)),
        None => format!(
            "`{export} | tar -xf - -C {}` in the project, and deploy again",
            tar_operands(aside)
        ),
    };
    let mut notice = format!(
        "the release {} {}{more}. The old files are set aside on the node: to put them back, run {way_back}",
        aside.cause.as_str(),
        named.join(", ")
    );
    if aside.has_displaced {
        notice += &format!(". A name that is now taken gets the ending {DISPLACED_SUFFIX}");
    }
    notice
}

/// Returns the directory to unpack into. A single file is named too, because tar would otherwise
/// give the directory around it the mode and the owner of the volume.
fn tar_operands(aside: &SetAside) -> String {
    let word = |path: &Path| shell_word(&format!("./{}", path.display()));
    match aside.files.as_slice() {
        [file] if !aside.has_displaced => {
            let member = file.trim_prefix(&aside.dir);
            format!("{} {}", word(&aside.dir), word(member))
        }
        _ => word(&aside.dir),
    }
}
