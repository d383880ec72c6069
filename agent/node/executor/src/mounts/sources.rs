//! Resolves the host paths of a container's mounts, and checks them before each start.

use super::api_socket::StableApiSocket;
use super::docker_paths::DockerPaths;
use super::parse::{missing_source, must_exist};
use crate::container::record::{MountRecord, Record};
use crate::disks::Disks;
use crate::paths::Paths;
use crate::project::project_of;
use skep_base::error::{Error, Result};
use skep_base::files::resolve_symlinks;
use skep_base::mount_check::Mounts;
use skep_base::mutex::lock;
use skep_base::{disk, mirror};
use skep_oci::BindMount;
use skep_units::shell_word;
use std::cell::LazyCell;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// The file that lists the directories that skep has created where disks are usually mounted.
const CREATED_FILE: &str = "node/created-directories";
/// Maximum number of those. The oldest are forgotten.
const CREATED_MAX: usize = 1_024;

/// Returns whether the container can mount a FUSE file system on the host, at the source of this bind.
fn may_mount_on_source(record: &Record, bind: &MountRecord) -> bool {
    let host = &record.create.host;
    let mut devices = host.devices.iter();
    let has_fuse = host.privileged || devices.any(|device| device.path_on_host == "/dev/fuse");
    let is_listed = || Mounts::read().is_listed(&resolve_symlinks(Path::new(&bind.source)));
    has_fuse && matches!(bind.propagation.as_str(), "shared" | "rshared") && !is_listed()
}

/// Fails if `source` is on a FUSE file system whose server has ended.
fn check_connected(source: &Path) -> Result<()> {
    let is_cut_off = |path: &&Path| {
        path.metadata()
            .is_err_and(|error| error.kind() == std::io::ErrorKind::NotConnected)
    };
    match source.ancestors().filter(is_cut_off).last() {
        Some(point) => Err(Error::invalid(format!(
            "the program behind the mount at {point} has ended: run `sudo umount -l {point}` on its board",
            point = shell_word(&point.to_string_lossy())
        ))),
        None => Ok(()),
    }
}

/// The host side of bind mounts.
pub(super) struct BindSources {
    paths: Paths,
    /// The stable API socket for containers. `None` if it could not be opened.
    api_socket: Option<StableApiSocket>,
    pub(super) docker: DockerPaths,
    pub(super) disks: Arc<Disks>,
    /// Held while [`CREATED_FILE`] is rewritten.
    writing: Mutex<()>,
}

impl BindSources {
    pub(super) fn new(
        paths: Paths,
        disks: Arc<Disks>,
        api_socket: Option<StableApiSocket>,
    ) -> Self {
        let usual = paths.run_dir().join("skep.sock");
        let mut own_sockets = match &api_socket {
            Some(api_socket) => api_socket.agent_sockets(),
            None if usual.exists() => vec![usual.clone()],
            None => Vec::new(),
        };
        // A container's record keeps the path, and the usual socket is the likeliest to outlast a
        // change of `--host`.
        own_sockets.sort_by_key(|socket| *socket != usual);
        Self {
            docker: DockerPaths::new(paths.clone(), own_sockets),
            paths,
            api_socket,
            disks,
            writing: Mutex::default(),
        }
    }

    fn created_directories(&self) -> Vec<PathBuf> {
        let remedy = "an empty directory below /mnt or /media may be taken for a missing disk: \
            remove this file";
        let file = self.paths.data_dir().join(CREATED_FILE);
        mirror::read_or_report(&file, remedy).unwrap_or_default()
    }

    /// Returns whether skep has created the directory, which then is no disk's mount point.
    pub(super) fn has_created(&self, directory: &Path) -> bool {
        self.created_directories()
            .iter()
            .any(|created| created == directory)
    }

    pub(super) fn note_created<'a>(
        &self,
        directories: impl Iterator<Item = &'a Path>,
    ) -> Result<()> {
        let _one_writer = lock(&self.writing);
        let mut created = self.created_directories();
        created.extend(directories.map(Path::to_owned));
        created.drain(..created.len().saturating_sub(CREATED_MAX));
        mirror::write(&self.paths.data_dir().join(CREATED_FILE), &created)
    }

    /// Returns the host path to mount for one of the container's binds.
    pub(super) fn bind_source(&self, record: &Record, bind: &MountRecord) -> Result<PathBuf> {
        let is_of_project = project_of(&record.create).is_some();
        let source = self.docker.source_at_start(&bind.source, is_of_project)?;
        Ok(match &self.api_socket {
            Some(api_socket) => api_socket.substitute(source),
            None => source,
        })
    }

    /// Returns the API socket's listener, if `mounts` include that socket.
    pub(super) fn api_listener(&self, mounts: &[BindMount]) -> Option<OwnedFd> {
        self.api_socket.as_ref()?.listener_for(mounts)
    }

    /// Checks the bind sources, and creates the missing ones that `-v` may create. `is_new` is set
    /// for a user's first start of the container, which accepts the paths in their current state.
    pub(super) fn prepare_sources(&self, record: &Record, is_new: bool) -> Result<()> {
        let binds = record.mounts.iter().filter(|mount| mount.kind == "bind");
        let binds = binds
            .map(|mount| Ok((mount, self.bind_source(record, mount)?)))
            .collect::<Result<Vec<_>>>()?;
        let on_disks = binds.iter().map(|(mount, source)| match source.parent() {
            // Such a container cannot wait for the mount that it is to make.
            Some(parent) if may_mount_on_source(record, mount) => parent.to_owned(),
            _ => source.clone(),
        });
        let mut on_disks: Vec<PathBuf> = on_disks.collect();
        // What the container wrote to the mount point of a late disk would be hidden by that disk.
        let mounts = LazyCell::new(Mounts::read);
        for (mount, source) in &binds {
            if mount.writable && !mount.non_recursive {
                on_disks.extend(mounts.boot_disks_below(&resolve_symlinks(source)));
            }
        }
        self.disks.check(on_disks, is_new)?;
        for (mount, source) in binds.into_iter().filter(|(_, source)| !source.exists()) {
            check_connected(&source)?;
            if must_exist(&record.create, &mount.destination) {
                return Err(missing_source(&source));
            }
            std::fs::create_dir_all(&source).map_err(|e| {
                let what = "error while creating mount source path";
                disk::io_error("mkdir", &source, &e)
                    .context(format_args!("{what} '{}'", source.display()))
            })?;
        }
        self.docker.restore_mount_points(&record.mounts);
        Ok(())
    }
}
