//! The volumes that are primaries of replicated volumes. Calls block on the disk, unless they say
//! otherwise.
//!
//! Invariant: a primary appears, leaves and is set aside by one rename.

use super::{DATA, RECORD, Volume, Volumes};
use crate::container::index::ContainerIndex;
use crate::events::Events;
use crate::time::now;
use skep_base::error::{Error, Result};
use skep_base::mutex::lock;
use skep_base::{damage, disk, mirror};
use skep_model::DIVERGED;
use skep_model::Labels;
use skep_model::replication::Mark;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

/// How long a request waits for the node's own work on a volume. That is a few renames and fsyncs,
/// unless the node adopts a large directory, and then the request gets the refusal.
const PREPARATION_TIMEOUT: Duration = Duration::from_secs(60);
const PREPARATION_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Lies beside the volumes, so that hard links work when those have a disk of their own.
const REPLICATION_DIR: &str = ".replication";
/// In a volume's directory: what its primary remembers of each replica.
const ROUNDS_DIR: &str = "rounds";

impl Volumes {
    fn unfinished_dir(&self, name: &str) -> PathBuf {
        self.root.join(REPLICATION_DIR).join("staged").join(name)
    }

    /// Returns where the files of a new volume are before it appears.
    pub(crate) fn unfinished_path(&self, name: &str) -> PathBuf {
        self.unfinished_dir(name).join(DATA)
    }

    /// Creates a volume from the directory that `build` makes.
    pub(super) fn create_from(
        &self,
        name: &str,
        primary: Option<Mark>,
        labels: &Labels,
        build: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<()> {
        self.check_disk()?;
        let staged = self.unfinished_dir(name);
        let _ = disk::remove_tree(&staged);
        fs::create_dir_all(&staged).map_err(|e| disk::io_error("mkdir", &staged, &e))?;
        let volume = Volume {
            name: name.to_owned(),
            created: now(),
            labels: labels.clone(),
            primary,
            ..Volume::default()
        };
        let built = build(&staged.join(DATA))
            .map_err(Error::from)
            .and_then(|()| mirror::write(&staged.join(RECORD), &volume));
        built
            .and_then(|()| self.rename(&staged, volume))
            .inspect_err(|_| drop(disk::remove_tree(&staged)))
    }

    /// Makes the directory `from` the new `volume`.
    fn rename(&self, from: &Path, volume: Volume) -> Result<()> {
        let name = volume.name.clone();
        let _changing = lock(&self.changing);
        let dir = self.root.join(&name);
        if self.get(&name).is_err()
            && fs::symlink_metadata(dir.join(DATA))
                .is_err_and(|e| e.kind() == io::ErrorKind::NotFound)
        {
            // What is left of a volume whose files were lost.
            let _ = disk::remove_tree(&dir);
        }
        fs::rename(from, &dir).map_err(|e| disk::io_error("rename", from, &e))?;
        damage::forget(&dir);
        self.identities.note_placed(&name, &dir.join(DATA));
        let mut state = self.state();
        state
            .volumes
            .retain(|other, _| self.root.join(other) != from);
        state.volumes.insert(name.clone(), volume);
        drop(state);
        self.announce_change();
        disk::sync_dir(&self.root).map_err(|e| disk::io_error("sync", &self.root, &e))
    }

    /// Waits while the node itself prepares or removes its copy of a volume, because that is no fault
    /// of a request. The caller must not yet count as a writer, for whom the node would wait. Blocks.
    pub(crate) fn wait_until_prepared(&self, name: &str) {
        let began = Instant::now();
        while self.state().in_preparation.contains(name) && began.elapsed() < PREPARATION_TIMEOUT {
            std::thread::sleep(PREPARATION_POLL_INTERVAL);
        }
    }

    /// Fails if nothing may write to the volume on this node. `is_replicated`: the mount names that driver.
    pub(crate) fn check_open(&self, name: &str, is_replicated: bool) -> Result<()> {
        self.check_disk()?;
        let state = self.state();
        let reason = match (
            state.refusals.get(name),
            state.volumes.get(name).and_then(|it| it.primary),
        ) {
            (Some(reason), _) => reason,
            (None, Some(mark)) if is_replicated && mark.seal.is_some() => {
                "it is moving to another node"
            }
            (None, None) if is_replicated => {
                "this node does not have it: see `skep volume ps`, or create it with `volume create --driver replicated`"
            }
            (None, _) => return Ok(()),
        };
        Err(Error::conflict(format!(
            "replicated volume {name}: {reason}"
        )))
    }
}

fn copy_host_path(from: &Path, to: &Path) -> io::Result<()> {
    use std::os::unix::fs::{MetadataExt, chown};
    let found = match from.metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        found => found?,
    };
    if found.is_dir() {
        fs::create_dir_all(to)?;
        return super::copy_up(&from.canonicalize()?, to).map_err(io::Error::other);
    }
    to.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::copy(from, to)?;
    chown(to, Some(found.uid()), Some(found.gid()))
}

/// A container that runs or starts with a volume.
pub struct Writer {
    pub name: String,
    pub is_task: bool,
}

#[derive(Clone)]
pub struct Primaries {
    volumes: Arc<Volumes>,
    containers: ContainerIndex,
    events: Events,
}

impl Primaries {
    pub(crate) fn new(volumes: Arc<Volumes>, containers: ContainerIndex, events: Events) -> Self {
        Self {
            volumes,
            containers,
            events,
        }
    }

    /// Returns the directory for replicas and records. It may not exist.
    pub fn replication_dir(&self) -> PathBuf {
        self.volumes.root.join(REPLICATION_DIR)
    }

    pub fn data_dir(&self, name: &str) -> PathBuf {
        self.volumes.path(name)
    }

    pub fn rounds_dir(&self, name: &str) -> PathBuf {
        self.volumes.root.join(name).join(ROUNDS_DIR)
    }

    pub fn witnesses_file(&self, name: &str) -> PathBuf {
        self.rounds_dir(name).join("witnesses")
    }

    pub fn is_read_only(&self, name: &str) -> bool {
        disk::is_on_read_only_disk(&self.volumes.root.join(name).join(RECORD))
    }

    /// Returns the marks by name. Does not block.
    pub fn marks(&self) -> BTreeMap<String, Mark> {
        let state = self.volumes.state();
        state
            .volumes
            .values()
            .filter_map(|it| it.primary.map(|mark| (it.name.clone(), mark)))
            .collect()
    }

    /// Returns true if the agent has started without the volumes' disk. Does not block.
    pub fn lacks_disk(&self) -> bool {
        self.volumes.check_disk().is_err()
    }

    /// Returns the total size of a volume's files in bytes.
    pub fn size(&self, name: &str) -> u64 {
        self.volumes.size(name)
    }

    /// Does not block.
    pub fn exists(&self, name: &str) -> bool {
        self.volumes.state().volumes.contains_key(name)
    }

    /// Returns true if a container, running or not, mounts the volume. Does not block.
    pub fn has_users(&self, name: &str) -> bool {
        self.volumes.state().users.contains_key(name)
    }

    /// Sets the volumes with which no container may start, and why. The refusals of those
    /// `in_preparation` end by themselves. Does not block.
    pub fn set_refusals(
        &self,
        refusals: BTreeMap<String, String>,
        in_preparation: BTreeSet<String>,
    ) {
        let mut state = self.volumes.state();
        state.refusals = refusals;
        state.in_preparation = in_preparation;
    }

    /// Does not block. While the volume has a refusal, no writer is added.
    pub fn writers(&self, name: &str) -> Vec<Writer> {
        let users = self.volumes.users(name).into_iter().filter_map(|id| {
            let container = self.containers.find(&id).ok()?;
            let name = container.name();
            let inner = container.lock();
            (inner.is_starting || inner.state.is_running()).then(|| Writer {
                name,
                is_task: inner.record.task.is_some(),
            })
        });
        users.collect()
    }

    /// Makes a volume a primary, in place. Creates it if it does not exist.
    pub fn mark(&self, name: &str, mark: Mark, labels: &Labels) -> Result<()> {
        let volumes = &self.volumes;
        if !self.exists(name) {
            return self.install(name, Some(mark), labels, |data| fs::create_dir(data));
        }
        let _changing = lock(&volumes.changing);
        let volume = Volume {
            primary: Some(mark),
            ..volumes.get(name)?
        };
        if !volume.options.is_empty() {
            return Err(Error::invalid(format!(
                "the local volume {name} mounts a device or a directory, which cannot be replicated: export it, and import it under another name"
            )));
        }
        mirror::write(&volumes.root.join(name).join(RECORD), &volume)?;
        volumes.state().volumes.insert(name.to_owned(), volume);
        Ok(())
    }

    /// Creates a primary from copies of the host's `paths`, given by their paths within the volume.
    /// One that is missing is left out.
    pub fn adopt(
        &self,
        name: &str,
        mark: Mark,
        labels: &Labels,
        paths: &BTreeMap<String, String>,
    ) -> Result<()> {
        self.install(name, Some(mark), labels, |data| {
            fs::create_dir(data)?;
            let mut copied: Vec<&Path> = Vec::new();
            for (path, source) in paths {
                let path = Path::new(path);
                let is_plain = path
                    .components()
                    .all(|part| matches!(part, Component::Normal(_)));
                if is_plain && !copied.iter().any(|above| path.starts_with(above)) {
                    copy_host_path(source.as_ref(), &data.join(path))
                        .map_err(|error| io::Error::other(format!("copy {source}: {error}")))?;
                    copied.push(path);
                }
            }
            Ok(rustix::fs::syncfs(fs::File::open(data)?)?)
        })
    }

    /// Creates a volume from the directory that `build` makes.
    pub fn install(
        &self,
        name: &str,
        primary: Option<Mark>,
        labels: &Labels,
        build: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<()> {
        self.volumes.create_from(name, primary, labels, build)?;
        self.events.emit_volume_event(name, "create");
        Ok(())
    }

    /// Returns the first free `NAME.diverged-N`.
    pub fn diverged_name(&self, name: &str) -> String {
        self.free_name(&format!("{name}{DIVERGED}"), &[])
    }

    /// Returns `start` with the first number that makes it no volume's name, and none of `reserved`.
    pub(crate) fn free_name(&self, start: &str, reserved: &[&str]) -> String {
        let mut names = (1..=u32::MAX).map(|number| format!("{start}{number}"));
        names
            .find(|name| {
                !self.volumes.root.join(name).exists() && !reserved.contains(&name.as_str())
            })
            .unwrap_or_default()
    }

    /// Turns a volume without writers into a local one, and returns its new name.
    pub fn set_aside(&self, name: &str) -> Result<String> {
        let aside = self.diverged_name(name);
        // Without the stack's labels, no clean-up of the stack selects it.
        let volume = Volume {
            name: aside.clone(),
            created: now(),
            primary: None,
            labels: Labels::new(),
            ..self.volumes.get(name)?
        };
        self.volumes
            .rename(&self.volumes.root.join(name), volume.clone())?;
        self.events.emit_volume_event(&aside, "create");
        self.volumes.identities.note_removal(name);
        let _ = disk::remove_tree(&self.rounds_dir(&aside));
        if let Err(error) = mirror::write(&self.volumes.root.join(&aside).join(RECORD), &volume) {
            log::warn!("volume {aside} keeps its labels: {error}");
        }
        Ok(aside)
    }

    /// Deletes a volume without writers, durably.
    pub fn delete(&self, name: &str) -> Result<()> {
        let root = &self.volumes.root;
        self.volumes.delete(name, true)?;
        disk::sync_dir(root).map_err(|e| disk::io_error("sync", root, &e))
    }
}
