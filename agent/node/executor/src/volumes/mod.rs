//! This node's named volumes: directories that outlive containers.
//!
//! `volumes/<name>/` holds the data in `_data` and a record of labels and options. The IDs of the
//! containers that use each volume are kept in memory. Calls block on the disk.
//!
//! Invariants: data is never deleted while a running container uses it, and never
//! through a mount. A record that is damaged beyond repair loses labels and options, but no data.

mod copy;
mod missing;
mod options;
pub(crate) mod primary;
pub(crate) mod project;
pub(crate) mod replace;
pub(crate) mod service;
pub(crate) mod transfer;

use crate::identity::Identities;
use options::DeviceMount;
use serde::{Deserialize, Serialize};
use skep_base::disk::{self, Durability};
use skep_base::error::{Error, Result};
use skep_base::mutex::lock;
use skep_base::{damage, mirror};
use skep_model::replication::Mark;
use skep_model::{Labels, WallTime};
use smol::channel::{Receiver, Sender, bounded};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

pub(crate) use copy::{copy_layer, copy_up, tree_size};

/// Name length limits in characters: Docker's minimum, and the maximum of a file name.
const NAME_CHARS_MIN: usize = 2;
const NAME_CHARS_MAX: usize = 255;
/// The length of the random ID that names an anonymous volume.
const GENERATED_NAME_CHARS: usize = 64;
/// The directory that is mounted into containers.
const DATA: &str = "_data";
const RECORD: &str = "record";
/// A volume that is being deleted is renamed to `.<name>` plus this suffix.
const REMOVED_SUFFIX: &str = ".removed";
const LOST_REMEDY: &str =
    "the volume's files are gone: restore them with `volume import`, or look in lost+found";

/// A volume's stored record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Volume {
    pub(crate) name: String,
    pub(crate) created: WallTime,
    pub(crate) labels: Labels,
    /// The local driver's `type`, `device` and `o` options. Empty for a plain directory.
    pub(crate) options: Labels,
    /// Created for a mount without a volume name, and removed with its container.
    pub(crate) anonymous: bool,
    /// Set for the primary of a replicated volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) primary: Option<Mark>,
}

/// All volumes of a node.
#[derive(Debug)]
pub(crate) struct Volumes {
    root: PathBuf,
    /// Why `root` did not show the volumes when the agent started. Nothing is then read or written there.
    missing_disk: Option<String>,
    opened: missing::OpenedRoot,
    /// Held while a volume is created or removed, so that `state` never waits for the disk.
    changing: Mutex<()>,
    state: Mutex<State>,
    /// Has a message once a volume was created, changed or removed.
    changes: (Sender<()>, Receiver<()>),
    /// Those of the bound paths are among them.
    pub(crate) identities: Identities,
}

/// Per-volume lock, held while the volume is mounted, unmounted or filled.
type VolumeLock = Arc<Mutex<()>>;

#[derive(Debug, Default)]
struct State {
    volumes: BTreeMap<String, Volume>,
    /// Per-volume locks, so that an unreachable server blocks only its own volume.
    locks: BTreeMap<String, VolumeLock>,
    /// Volume → containers, running or not, that mount it.
    users: BTreeMap<String, BTreeSet<String>>,
    /// Why no container may start with a replicated volume on this node.
    refusals: BTreeMap<String, String>,
    /// The replicated volumes on which the node itself is at work.
    in_preparation: BTreeSet<String>,
    /// The volumes whose files are gone from the disk.
    lost: BTreeSet<String>,
}

impl Volumes {
    /// Loads the volumes under `root`.
    pub(crate) fn open(root: &Path) -> Result<Self> {
        fs::create_dir_all(root).map_err(|e| disk::io_error("create", root, &e))?;
        let mut state = State::default();
        let entries = fs::read_dir(root).map_err(|e| disk::io_error("read", root, &e))?;
        for entry in entries.flatten() {
            let Ok(name) = entry.file_name().into_string() else {
                continue;
            };
            let dir = entry.path();
            if name.starts_with('.') && name.ends_with(REMOVED_SUFFIX) {
                // The previous agent did not finish deleting this.
                if let Err(e) = erase(&dir) {
                    log::warn!("{}", disk::io_error("remove", &dir, &e));
                }
                continue;
            }
            if !dir.join(DATA).is_dir() {
                if mirror::copy_path(&dir.join(RECORD)).exists() {
                    damage::report(&dir.join(DATA), LOST_REMEDY);
                    state.lost.insert(name);
                }
                continue;
            }
            let volume = read_record(&name, &dir.join(RECORD)).unwrap_or_default();
            let volume = Volume {
                name: name.clone(),
                // The rename alone sets a primary aside.
                primary: volume.primary.filter(|_| volume.name == name),
                ..volume
            };
            state.volumes.insert(name, volume);
        }
        Ok(Self {
            root: root.to_owned(),
            missing_disk: None,
            opened: missing::OpenedRoot::new(root),
            changing: Mutex::default(),
            state: Mutex::new(state),
            changes: bounded(1),
            identities: Identities::default(),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    fn announce_change(&self) {
        // If the channel is full, the reader has yet to look.
        let _ = self.changes.0.try_send(());
    }

    /// Creates a volume. As in Docker, returns the existing one if the name is taken.
    pub(crate) fn create(&self, volume: Volume) -> Result<Volume> {
        check_name(&volume.name)?;
        self.check_disk()?;
        DeviceMount::parse(&volume.options)
            .map_err(|e| e.context(format!("create {}", volume.name)))?;
        if let Ok(existing) = self.get(&volume.name) {
            return Ok(existing);
        }
        let _changing = lock(&self.changing);
        if let Ok(created_meanwhile) = self.get(&volume.name) {
            return Ok(created_meanwhile);
        }
        let dir = self.root.join(&volume.name);
        let created = self.create_on_disk(&dir, &volume);
        if created.is_err() {
            let _ = fs::remove_dir_all(&dir);
        }
        created.map_err(|e| e.context(format!("create {}", volume.name)))?;
        self.state()
            .volumes
            .insert(volume.name.clone(), volume.clone());
        self.announce_change();
        Ok(volume)
    }

    fn create_on_disk(&self, dir: &Path, volume: &Volume) -> Result<()> {
        let data = dir.join(DATA);
        fs::create_dir_all(&data).map_err(|e| disk::io_error("mkdir", &data, &e))?;
        // An anonymous volume needs no fsync: its container's record refers to it.
        if volume.anonymous {
            return disk::write_record(&dir.join(RECORD), volume, Durability::Cached);
        }
        mirror::write(&dir.join(RECORD), volume)?;
        disk::sync_dir(&self.root).map_err(|e| disk::io_error("sync", &self.root, &e))
    }

    /// Changes a volume's driver options, and unmounts the old device. A plain volume
    /// that holds files stays as it is, since the mount would hide them.
    ///
    /// # Errors
    /// `is_busy`: another container is between mounting it and starting.
    pub(crate) fn set_options(
        &self,
        name: &str,
        options: &Labels,
        is_busy: impl FnOnce() -> bool,
    ) -> Result<()> {
        let path = self.path(name);
        let volume_lock = self.volume_lock(name);
        let _guard = lock(&volume_lock);
        let mut volume = self.get(name)?;
        if volume.options == *options || volume.primary.is_some() {
            return Ok(());
        }
        DeviceMount::parse(options).map_err(|e| e.context(format!("volume {name}")))?;
        if volume.options.is_empty()
            && fs::read_dir(&path).is_ok_and(|mut all| all.next().is_some())
        {
            log::warn!(
                "volume {name} holds files, so its new driver options are ignored: remove it to apply them"
            );
            return Ok(());
        }
        if is_busy() {
            return Err(Error::conflict(format!(
                "volume {name}: another container is starting with other driver options: try again"
            )));
        }
        unmount(&path)?;
        volume.options.clone_from(options);
        mirror::write(&self.root.join(name).join(RECORD), &volume)?;
        log::info!("volume {name} has new driver options");
        self.state().volumes.insert(name.to_owned(), volume);
        self.announce_change();
        Ok(())
    }

    pub(crate) fn get(&self, name: &str) -> Result<Volume> {
        self.check_disk()?;
        let state = self.state();
        state.volumes.get(name).cloned().ok_or_else(|| {
            let reason = state.refusals.get(name).map(|it| format!(": {it}"));
            Error::not_found(format!(
                "get {name}: no such volume{}",
                reason.unwrap_or_default()
            ))
        })
    }

    pub(crate) fn list(&self) -> Vec<Volume> {
        self.state().volumes.values().cloned().collect()
    }

    /// Returns the containers that use a volume, running or not.
    pub(crate) fn users(&self, name: &str) -> Vec<String> {
        let state = self.state();
        state
            .users
            .get(name)
            .into_iter()
            .flatten()
            .cloned()
            .collect()
    }

    /// Registers a container as a user of a volume, which prevents its removal.
    pub(crate) fn acquire(&self, name: &str, container: &str) -> Result<()> {
        let mut state = self.state();
        // A stopped container outlasts its volume's move.
        if !state.volumes.contains_key(name)
            && !state.refusals.contains_key(name)
            && self.missing_disk.is_none()
        {
            return Err(Error::not_found(format!("get {name}: no such volume")));
        }
        state
            .users
            .entry(name.to_owned())
            .or_default()
            .insert(container.to_owned());
        Ok(())
    }

    /// Releases all volumes that a container uses.
    pub(crate) fn release(&self, container: &str) {
        let mut state = self.state();
        state.users.retain(|_, users| {
            users.remove(container);
            !users.is_empty()
        });
    }

    /// Deletes a volume and its data.
    pub(crate) fn remove(&self, name: &str) -> Result<()> {
        self.delete(name, false)
    }

    fn delete(&self, name: &str, ignores_users: bool) -> Result<()> {
        let changing = lock(&self.changing);
        let mut state = self.state();
        if !state.volumes.contains_key(name) {
            return Err(Error::not_found(format!("get {name}: no such volume")));
        }
        if let Some(users) = state.users.get(name).filter(|_| !ignores_users) {
            let users: Vec<&str> = users.iter().map(String::as_str).collect();
            return Err(Error::conflict(format!(
                "remove {name}: volume is in use - [{}]",
                users.join(", ")
            )));
        }
        let entry = state.volumes.remove_entry(name);
        state.lost.remove(name);
        drop(state);
        let trash = self.move_to_trash(name);
        if trash.is_ok() && entry.as_ref().is_some_and(|(_, volume)| !volume.anonymous) {
            self.identities.note_removal(name);
        }
        match trash {
            Ok(_) => drop(self.state().locks.remove(name)),
            Err(_) => self.state().volumes.extend(entry),
        }
        self.announce_change();
        drop(changing);
        erase(&trash?).map_err(|e| disk::io_error("remove", &self.root.join(name), &e))
    }

    /// Renames a volume's directory, so that a crash leaves no half-deleted volume.
    fn move_to_trash(&self, name: &str) -> Result<PathBuf> {
        unmount(&self.path(name))?;
        options::check_no_mount_below(&self.path(name))?;
        let dir = self.root.join(name);
        let trash = self.root.join(format!(".{name}{REMOVED_SUFFIX}"));
        let failed = |e: std::io::Error| disk::io_error("remove", &dir, &e);
        if trash.exists() {
            // Left over from an earlier volume of the same name.
            erase(&trash).map_err(failed)?;
        }
        fs::rename(&dir, &trash).map_err(failed)?;
        if let Err(e) = ensure_not_mounted(&trash) {
            let _ = fs::rename(&trash, &dir);
            return Err(failed(e));
        }
        damage::forget(&dir);
        Ok(trash)
    }

    /// Returns the host path of a volume's data.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.root.join(name).join(DATA)
    }

    /// Returns the total size of a volume's files in bytes.
    pub(crate) fn size(&self, name: &str) -> u64 {
        tree_size(&self.path(name))
    }

    /// Returns the host directory that a volume binds (`o=bind`), if it does.
    pub(crate) fn bound_directory(&self, name: &str) -> Option<PathBuf> {
        let device = DeviceMount::parse(&self.get(name).ok()?.options).ok()??;
        device.bound_directory()
    }

    /// Mounts a volume that has driver options. Does nothing for other volumes or if it is already
    /// mounted.
    pub(crate) fn mount(&self, name: &str) -> Result<()> {
        let volume = self.get(name)?;
        let Some(device) = DeviceMount::parse(&volume.options)? else {
            return Ok(());
        };
        let target = self.path(name);
        let volume_lock = self.volume_lock(name);
        let _guard = lock(&volume_lock);
        if options::is_mounted(&target) {
            return Ok(());
        }
        mount_device(&device, &target)
    }

    /// Calls `open` while a volume is mounted, and leaves its mount point as it was. What `open` has
    /// opened keeps the file system alive after that.
    pub(crate) fn open_mounted<T>(
        &self,
        name: &str,
        open: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let Some(device) = DeviceMount::parse(&self.get(name)?.options)? else {
            return open();
        };
        let target = self.path(name);
        let volume_lock = self.volume_lock(name);
        let _guard = lock(&volume_lock);
        if options::is_mounted(&target) {
            return open();
        }
        if device.is_in_memory() {
            return Err(Error::conflict(format!(
                "volume {name} is a tmpfs, which has files only while a container runs with it: \
                 start the container first"
            )));
        }
        mount_device(&device, &target)?;
        let opened = open();
        unmount(&target)?;
        opened
    }

    /// Unmounts a volume that binds a directory of a disk which the host has mounted again since.
    /// Running containers keep the mount that they started with.
    pub(crate) fn unmount_if_stale(&self, name: &str) -> Result<()> {
        let Some(directory) = self.bound_directory(name) else {
            return Ok(());
        };
        self.unmount_unless(name, || !options::is_stale(&self.path(name), &directory))
    }

    /// Calls `fill` if a volume is empty. Concurrent callers wait, so that no
    /// container starts with a partial copy.
    pub(crate) fn fill_if_empty(
        &self,
        name: &str,
        fill: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let path = self.path(name);
        let volume_lock = self.volume_lock(name);
        let _guard = lock(&volume_lock);
        let is_empty = std::fs::read_dir(&path).is_ok_and(|mut all| all.next().is_none());
        if is_empty { fill() } else { Ok(()) }
    }

    /// Copies the files of `image`, a directory in a mounted view of an image, into an empty volume.
    pub(crate) fn copy_from_image(&self, name: &str, image: &Path) -> Result<()> {
        let volume = self.path(name);
        // Most images have no files there, and their containers need not wait for the disk.
        if crate::disks::is_empty(image) {
            return copy_up(image, &volume);
        }
        if self.get(name).is_ok_and(|found| !found.options.is_empty()) {
            return copy::copy_up_in_place(image, &volume);
        }
        let scratch = self.scratch();
        let scratch = scratch.map_err(|error| disk::io_error("write", &self.root, &error))?;
        copy::copy_up_durably(image, &scratch.path("copy"), &volume)
    }

    /// Unmounts a volume that has driver options, unless `is_used` returns true. `is_used` runs
    /// under the volume's lock, so a container must count as a user before it calls `mount`.
    pub(crate) fn unmount_unless(&self, name: &str, is_used: impl FnOnce() -> bool) -> Result<()> {
        if self.get(name)?.options.is_empty() {
            return Ok(());
        }
        let volume_lock = self.volume_lock(name);
        let _guard = lock(&volume_lock);
        if is_used() {
            Ok(())
        } else {
            unmount(&self.path(name))
        }
    }

    fn volume_lock(&self, name: &str) -> VolumeLock {
        let mut state = self.state();
        VolumeLock::clone(state.locks.entry(name.to_owned()).or_default())
    }
}

/// Reads the record of the volume `name`. That of an anonymous volume has no copy, and is not synced.
fn read_record(name: &str, path: &Path) -> Option<Volume> {
    let is_generated =
        name.len() == GENERATED_NAME_CHARS && name.bytes().all(|it| it.is_ascii_hexdigit());
    if !is_generated || mirror::copy_path(path).exists() {
        let remedy = "the volume has its files, but has lost its labels and driver options: \
            remove this file if it had no options, or else create the volume again";
        return mirror::read_or_report(path, remedy);
    }
    disk::read_record(path).unwrap_or_else(|_| {
        let _ = fs::remove_file(path);
        damage::repaired(path, "the volume has its files, and now counts as named");
        None
    })
}

/// Unmounts all mounts stacked at `target`.
fn unmount(target: &Path) -> Result<()> {
    while options::is_mounted(target) {
        rustix::mount::unmount(target, rustix::mount::UnmountFlags::DETACH)
            .map_err(|e| disk::io_error("unmount", target, &e.into()))?;
    }
    Ok(())
}

/// Renames the data directory of a volume that is being deleted. The kernel refuses this while it
/// is a mount point, so files on a server or in a bound directory are never deleted.
fn ensure_not_mounted(trash: &Path) -> std::io::Result<()> {
    match fs::rename(trash.join(DATA), trash.join("data")) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => Err(e),
        _ => Ok(()),
    }
}

fn erase(trash: &Path) -> std::io::Result<()> {
    ensure_not_mounted(trash)?;
    disk::remove_tree(trash)
}

fn mount_device(device: &DeviceMount, target: &Path) -> Result<()> {
    device.mount(target).map_err(|reason| {
        let target = target.display();
        Error::internal(format!("error while mounting volume '{target}': {reason}"))
    })
}

/// Validates a volume name by the rules of Docker's local driver.
pub(crate) fn check_name(name: &str) -> Result<()> {
    if name.chars().count() < NAME_CHARS_MIN {
        return Err(Error::invalid(format!(
            "create {name}: volume name is too short, names should be at least two alphanumeric characters"
        )));
    }
    let first = name.starts_with(|c: char| c.is_ascii_alphanumeric());
    let rest = name
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c));
    if !first || !rest || name.len() > NAME_CHARS_MAX {
        return Err(Error::invalid(format!(
            "create {name}: \"{name}\" includes invalid characters for a local volume name, only \"[a-zA-Z0-9][a-zA-Z0-9_.-]\" are allowed. If you intended to pass a host directory, use absolute path"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_base::error::Kind;

    struct TempDir {
        path: PathBuf,
    }
    impl TempDir {
        fn new(name: &str) -> Self {
            let path = std::env::temp_dir().join(format!("skep-{name}-{}", std::process::id()));
            let _ = fs::remove_dir_all(&path);
            Self { path }
        }
    }
    impl Drop for TempDir {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.path);
        }
    }

    fn named(name: &str) -> Volume {
        Volume {
            name: name.into(),
            ..Volume::default()
        }
    }

    #[test]
    fn names_follow_dockers_rules() {
        assert!(check_name("data_1.x-y").is_ok());
        for bad in ["a", "-ab", "a/b", "a b", ".ab"] {
            assert_eq!(check_name(bad).expect_err(bad).kind, Kind::Invalid);
        }
    }

    #[test]
    fn volumes_persist_and_cannot_be_removed_while_in_use() {
        let dir = TempDir::new("volumes");
        let volumes = Volumes::open(&dir.path).expect("opens");
        let labels = Labels::from([("a".to_owned(), "b".to_owned())]);
        volumes
            .create(Volume {
                labels: labels.clone(),
                ..named("data")
            })
            .expect("creates");
        fs::write(volumes.path("data").join("file"), "kept").expect("writes");

        let volumes = Volumes::open(&dir.path).expect("opens again");
        assert_eq!(volumes.get("data").expect("is there").labels, labels);
        volumes.create(named("data")).expect("twice is no error");
        volumes.acquire("data", "c1").expect("binds");
        let error = volumes.remove("data").expect_err("in use");
        assert_eq!(error.message, "remove data: volume is in use - [c1]");
        volumes.release("c1");
        volumes.remove("data").expect("free now");
        assert_eq!(volumes.get("data").expect_err("gone").kind, Kind::NotFound);
        assert_eq!(fs::read_dir(&dir.path).expect("lists").count(), 0);
    }

    #[test]
    fn a_half_deleted_volume_is_cleaned_up_and_does_not_block_its_name() {
        let dir = TempDir::new("volumes-half");
        let half = dir.path.join(".data.removed");
        fs::create_dir_all(half.join(DATA).join("old")).expect("makes");
        let volumes = Volumes::open(&dir.path).expect("opens");
        assert!(volumes.list().is_empty() && !half.exists());

        volumes.create(named("data")).expect("creates");
        fs::create_dir_all(half.join("data").join("old")).expect("makes");
        volumes.remove("data").expect("removes both");
        assert_eq!(fs::read_dir(&dir.path).expect("lists").count(), 0);
    }

    /// Needs root; mounts only in a namespace of the test's own thread.
    #[test]
    #[ignore = "needs root"]
    fn nothing_is_erased_through_a_mount() {
        use rustix::mount::{MountPropagationFlags, mount_bind, mount_change};
        use rustix::thread::{UnshareFlags, unshare_unsafe};
        skep_compat::require_root();
        let dir = TempDir::new("volumes-mounted");
        let volume = dir.path.join("volume");
        let others = dir.path.join("others");
        fs::create_dir_all(volume.join(DATA)).expect("makes");
        fs::create_dir_all(&others).expect("makes");
        fs::write(others.join("file"), "precious").expect("writes");
        let mounted = || {
            // SAFETY: only this thread's own mounts change, and it ends soon.
            let own = unsafe { unshare_unsafe(UnshareFlags::FS | UnshareFlags::NEWNS) };
            own.expect("has its own mounts");
            let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
            mount_change("/", private).expect("keeps them");
            mount_bind(&others, volume.join(DATA)).expect("mounts");
            disk::remove_tree(&volume).expect_err("stops at the mount");
            erase(&volume)
        };
        let erased = std::thread::scope(|scope| scope.spawn(mounted).join());
        let erased = erased.expect("no panic");
        assert!(erased.is_err());
        assert!(others.join("file").exists());
    }

    #[test]
    fn a_volume_with_a_damaged_record_is_still_loaded() {
        let dir = TempDir::new("volumes-torn");
        let volumes = Volumes::open(&dir.path).expect("opens");
        volumes.create(named("data")).expect("creates");
        fs::write(dir.path.join("data").join(RECORD), "torn").expect("tears");
        let volumes = Volumes::open(&dir.path).expect("opens despite the damage");
        assert_eq!(volumes.get("data").expect("is there"), named("data"));
    }
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::json::<Volume>("volume");
    }
}
