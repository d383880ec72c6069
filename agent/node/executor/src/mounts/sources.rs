//! Resolves the host paths of a container's mounts, and checks them before each start.
//!
//! Invariant: no container starts on the empty mount point of a disk that is in `/etc/fstab`, or
//! that an earlier start found mounted there. The restart policy retries a rejected start, so a
//! disk that is mounted late only delays it.

use super::api_socket::StableApiSocket;
use super::parse::{missing_source, must_exist};
use crate::container::record::Record;
use crate::paths::{Paths, clean_path};
use skep_base::error::{Error, Result};
use skep_base::mutex::lock;
use skep_base::{disk, mirror};
use skep_base::{files::resolve_symlinks, mount_check::Mounts};
use skep_oci::BindMount;
use std::collections::BTreeSet;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

/// The file in the data directory that lists the mount points on which containers have had sources.
const DISKS_FILE: &str = "node/disks";
/// The file that lists the directories that skep has created where disks are usually mounted.
const CREATED_FILE: &str = "node/created-directories";
/// Maximum number of those. The oldest are forgotten.
const CREATED_MAX: usize = 1_024;
/// Maximum number of recorded mount points.
const DISKS_MAX: usize = 256;
/// Virtual file systems that are recreated at boot. Mount points under them are not recorded.
const VOLATILE: [&str; 4] = ["/dev", "/proc", "/run", "/sys"];

/// The host side of bind mounts.
pub(super) struct BindSources {
    paths: Paths,
    /// The stable API socket for containers. `None` if it could not be opened.
    api_socket: Option<StableApiSocket>,
    /// The contents of [`DISKS_FILE`].
    disks: Mutex<BTreeSet<PathBuf>>,
}

impl BindSources {
    pub(super) fn new(paths: Paths, api_socket: Option<StableApiSocket>) -> Self {
        let remedy = "a container may start before a disk that /etc/fstab does not list is \
            mounted: mount all disks, and remove this file";
        let disks = mirror::read_or_report(&paths.data_dir().join(DISKS_FILE), remedy);
        Self {
            paths,
            api_socket,
            disks: Mutex::new(disks.unwrap_or_default()),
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
        let _one_writer = lock(&self.disks);
        let mut created = self.created_directories();
        created.extend(directories.map(Path::to_owned));
        created.drain(..created.len().saturating_sub(CREATED_MAX));
        mirror::write(&self.paths.data_dir().join(CREATED_FILE), &created)
    }

    /// Resolves a bind source. One of dockerd's paths, such as its socket, maps to skep's equivalent
    /// if that exists and no dockerd uses the path.
    pub(super) fn resolve_source(&self, requested: &str) -> String {
        map_docker_path(requested, &self.paths)
            .filter(|mapped| !is_in_use(Path::new(requested)) && Path::new(mapped).exists())
            .unwrap_or_else(|| requested.to_owned())
    }

    /// Returns the host path to mount for the requested bind source.
    pub(super) fn bind_source(&self, requested: &str) -> PathBuf {
        let source = PathBuf::from(self.resolve_source(requested));
        match &self.api_socket {
            Some(api_socket) => api_socket.substitute(source),
            None => source,
        }
    }

    /// Returns the API socket's listener, if `mounts` include that socket.
    pub(super) fn api_listener(&self, mounts: &[BindMount]) -> Option<OwnedFd> {
        self.api_socket.as_ref()?.listener_for(mounts)
    }

    /// Checks the bind sources, and creates the missing ones that `-v` may create. `is_new` is set
    /// for a user's first start of the container, which accepts the paths in their current state.
    pub(super) fn prepare_sources(&self, record: &Record, is_new: bool) -> Result<()> {
        let binds = record.mounts.iter().filter(|mount| mount.kind == "bind");
        let binds: Vec<_> = binds
            .map(|mount| (mount, self.bind_source(&mount.source)))
            .collect();
        self.check_disks(
            binds.iter().map(|(_, source)| source.clone()).collect(),
            is_new,
        )?;
        for (mount, source) in binds.into_iter().filter(|(_, source)| !source.exists()) {
            if must_exist(&record.create, &mount.destination) {
                return Err(missing_source(&source));
            }
            std::fs::create_dir_all(&source).map_err(|e| {
                let what = "error while creating mount source path";
                disk::io_error("mkdir", &source, &e)
                    .context(format_args!("{what} '{}'", source.display()))
            })?;
        }
        Ok(())
    }

    /// Fails if one of `sources` is on a disk that is not mounted, and records their mount points.
    pub(super) fn check_disks(&self, sources: Vec<PathBuf>, is_new: bool) -> Result<()> {
        if sources.is_empty() {
            return Ok(());
        }
        let sources: Vec<PathBuf> = sources
            .iter()
            .map(|source| resolve_symlinks(source))
            .collect();
        let mounts = Mounts::read();
        let file = self.paths.data_dir().join(DISKS_FILE);
        let mut stored = lock(&self.disks);
        let mut known = stored.clone();
        let count = known.len();
        for source in &sources {
            if let Some(mount_point) = mounts.missing_mount(source) {
                return Err(not_mounted(
                    source,
                    mount_point,
                    "remove its line from /etc/fstab",
                ));
            }
            let is_gone = |mount_point: &&Path| {
                known.contains(*mount_point)
                    && !mounts.is_mounted(mount_point)
                    && is_empty(mount_point)
            };
            if let Some(mount_point) = source.ancestors().find(is_gone).filter(|_| !is_new) {
                return Err(not_mounted(
                    source,
                    mount_point,
                    "create a file in that directory",
                ));
            }
            let mount_point = mounts
                .mount_point_of(source)
                .filter(|mount_point| !is_volatile(mount_point));
            known.extend(
                mount_point
                    .filter(|_| count < DISKS_MAX)
                    .map(Path::to_owned),
            );
        }
        if known.len() > count {
            match mirror::write(&file, &known) {
                Ok(()) => *stored = known,
                Err(error) => log::warn!("cannot remember which disks containers use: {error}"),
            }
        }
        Ok(())
    }
}

/// Maps Docker's socket and data paths, which tools commonly mount, to skep's equivalents.
fn map_docker_path(requested: &str, paths: &Paths) -> Option<String> {
    let mapped = match requested {
        "/var/run/docker.sock" | "/run/docker.sock" => paths.run_dir().join("skep.sock"),
        _ => {
            let rest = Path::new(requested).strip_prefix("/var/lib/docker").ok()?;
            match rest.strip_prefix("containers") {
                Ok(rest) => paths.data_dir().join("tasks").join(rest),
                Err(_) => paths.data_dir().join(rest),
            }
        }
    };
    Some(clean_path(&mapped.to_string_lossy()))
}

/// Returns whether Docker or another program uses `path`. An empty directory does not count,
/// because `-v` creates one for a missing source. A volume's `_data` directory counts even if
/// empty.
fn is_in_use(path: &Path) -> bool {
    match std::fs::read_dir(path) {
        Ok(mut inside) => path.ends_with("_data") || inside.next().is_some(),
        Err(_) => path.exists(),
    }
}

/// Returns whether `mount_point` is under `VOLATILE`. `/run/media` is an exception, because udisks
/// mounts removable disks there.
pub(super) fn is_volatile(mount_point: &Path) -> bool {
    VOLATILE.iter().any(|top| mount_point.starts_with(top))
        && !mount_point.starts_with("/run/media")
}

pub(super) fn is_empty(directory: &Path) -> bool {
    match std::fs::read_dir(directory) {
        Ok(mut entries) => entries.next().is_none(),
        Err(_) => !directory.exists(),
    }
}

pub(super) fn not_mounted(source: &Path, mount_point: &Path, remedy: &str) -> Error {
    Error::invalid(format!(
        "the disk of {} is not mounted at {}: mount it, or {remedy} to do without the disk",
        source.display(),
        mount_point.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::paths::Settings;

    #[test]
    fn dockers_socket_and_data_paths_map_to_skeps() {
        let paths = Paths::new(Settings {
            json_logs: false,
            data_dir: "/data".into(),
            run_dir: "/run/skep".into(),
            cgroup_parent: String::new(),
        });
        for (requested, mapped) in [
            ("/var/run/docker.sock", Some("/run/skep/skep.sock")),
            ("/run/docker.sock", Some("/run/skep/skep.sock")),
            ("/var/lib/docker", Some("/data")),
            ("/var/lib/docker/volumes", Some("/data/volumes")),
            ("/var/lib/dockers", None),
            ("/srv", None),
        ] {
            assert_eq!(
                map_docker_path(requested, &paths).as_deref(),
                mapped,
                "{requested}"
            );
        }
    }

    #[test]
    fn an_empty_directory_is_not_in_use_unless_it_is_a_volume() {
        let dir = std::env::temp_dir().join(format!("skep-places-{}", std::process::id()));
        let socket = dir.join("docker.sock");
        let volume = dir.join("_data");
        for made in [&socket, &volume] {
            std::fs::create_dir_all(made).expect("makes");
        }
        assert!(!is_in_use(&socket) && !is_in_use(&dir.join("none")));
        assert!(is_in_use(&volume) && is_in_use(&dir));
        std::fs::remove_dir(&socket).expect("removes");
        let _listener = std::os::unix::net::UnixListener::bind(&socket).expect("binds");
        assert!(is_in_use(&socket));
        let _ = std::fs::remove_dir_all(&dir);
    }
}
