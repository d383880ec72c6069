//! Resolves the host paths of a container's mounts, and checks them before each start.

use super::api_socket::StableApiSocket;
use super::parse::{missing_source, must_exist};
use crate::container::record::Record;
use crate::disks::Disks;
use crate::paths::{Paths, clean_path};
use skep_base::error::Result;
use skep_base::mutex::lock;
use skep_base::{disk, mirror};
use skep_oci::BindMount;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// The file that lists the directories that skep has created where disks are usually mounted.
const CREATED_FILE: &str = "node/created-directories";
/// Maximum number of those. The oldest are forgotten.
const CREATED_MAX: usize = 1_024;

/// The host side of bind mounts.
pub(super) struct BindSources {
    paths: Paths,
    /// The stable API socket for containers. `None` if it could not be opened.
    api_socket: Option<StableApiSocket>,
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
        Self {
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
        self.disks.check(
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
