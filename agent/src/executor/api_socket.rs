//! A stable API socket for containers that bind-mount the agent's socket.
//!
//! A bind mount pins an inode, and the agent recreates its sockets on every start, so such
//! containers get this socket instead.
//!
//! Invariant: the socket stays the same for as long as any container has it mounted. The
//! containers' shims keep it open, and the next agent retrieves it from them. Connections made in
//! between wait in the listen backlog.

use super::random_id;
use crate::disk::failure;
use crate::error::{Error, Result};
use crate::oci::BindMount;
use crate::shim;
use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, chown};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

/// File name prefix of the socket, distinct from any `--host` socket. A random suffix follows. A
/// socket's file is identified by name, so names must never be reused.
const NAME: &str = ".api-";

pub(crate) struct Door {
    /// The agent's own sockets: path, device and inode.
    own: Vec<(PathBuf, u64, u64)>,
    path: PathBuf,
    listener: OwnedFd,
}

impl Door {
    /// Retrieves the socket from the shims or creates it, with the same owner and mode as the
    /// agent's sockets `own`. Also returns all listeners that containers may have mounted, which
    /// the caller must serve. There is more than one only if an earlier agent failed to retrieve
    /// the socket. Blocks briefly.
    ///
    /// # Errors
    /// Also fails if a later agent could not retrieve the socket (Linux before 5.6).
    pub(crate) fn open(run_dir: &Path, own: &[PathBuf]) -> Result<(Self, Vec<UnixListener>)> {
        let mut all = shim::held_listeners(&run_dir.join("shim"));
        if !all.iter().any(|listener| file_of(listener).is_some()) {
            all.push(bind(run_dir)?);
        }
        let found = all
            .iter()
            .find_map(|listener| Some((file_of(listener)?, listener)));
        let (path, listener) = found.ok_or_else(|| Error::internal("its file is gone at once"))?;
        let listener = shim::as_if_held(listener)?;
        let mut places = Vec::new();
        for socket in own {
            let about = fs::metadata(socket).map_err(|e| failure("stat", socket, &e))?;
            places.push((socket.clone(), about.dev(), about.ino()));
            chown(&path, Some(about.uid()), Some(about.gid()))
                .and_then(|()| fs::set_permissions(&path, about.permissions()))
                .map_err(|e| failure("chmod", &path, &e))?;
        }
        let door = Self {
            own: places,
            path,
            listener,
        };
        Ok((door, all))
    }

    /// Returns the stable socket's path if `source` is one of the agent's sockets, or else
    /// `source`. Also compares paths, because a stopping agent has removed its sockets but may
    /// still start containers.
    pub(super) fn instead_of(&self, source: PathBuf) -> PathBuf {
        let about = fs::metadata(&source).ok();
        let place = about.map(|about| (about.dev(), about.ino()));
        let is_own = |(path, device, inode): &(PathBuf, u64, u64)| {
            *path == source || place == Some((*device, *inode))
        };
        match self.own.iter().any(is_own) {
            true => self.path.clone(),
            false => source,
        }
    }

    /// Returns the listener that the container's shim must keep open, if `mounts` include the
    /// socket.
    pub(super) fn held_for(&self, mounts: &[BindMount]) -> Option<OwnedFd> {
        let is_mounted = mounts.iter().any(|mount| mount.source == self.path);
        is_mounted.then(|| self.listener.try_clone().ok()).flatten()
    }
}

/// Returns the listener's path, if the file still exists.
fn file_of(listener: &UnixListener) -> Option<PathBuf> {
    let address = listener.local_addr().ok()?;
    let path = address.as_pathname()?;
    path.exists().then(|| path.to_owned())
}

/// Binds a new socket, and removes the files of old ones that no container uses any more.
fn bind(run_dir: &Path) -> Result<UnixListener> {
    for entry in fs::read_dir(run_dir).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(NAME) {
            let _ = fs::remove_file(entry.path());
        }
    }
    let path = run_dir.join(format!("{NAME}{:.8}", random_id()?));
    UnixListener::bind(&path).map_err(|e| failure("bind", &path, &e))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, symlink};

    #[test]
    fn mounting_the_agents_socket_yields_the_stable_socket() {
        let folder = std::env::temp_dir().join(format!("skep-door-{}", std::process::id()));
        let _ = fs::remove_dir_all(&folder);
        fs::create_dir_all(&folder).expect("makes");
        let (own, link) = (folder.join("own"), folder.join("link"));
        let _own = UnixListener::bind(&own).expect("binds");
        fs::set_permissions(&own, fs::Permissions::from_mode(0o620)).expect("sets");
        symlink(&own, &link).expect("links");
        let open = || Door::open(&folder, std::slice::from_ref(&own)).expect("opens");

        let (door, served) = open();
        let path = door.instead_of(link);
        assert_eq!(file_of(&served[0]).as_ref(), Some(&path));
        let mode = fs::metadata(&path).expect("is there").permissions().mode();
        assert_eq!(mode & 0o777, 0o620, "for the same people");
        assert_eq!(door.instead_of(folder.clone()), folder);
        let mount = |source: &Path| BindMount {
            source: source.to_owned(),
            ..BindMount::default()
        };
        assert!(door.held_for(&[mount(&folder), mount(&path)]).is_some());
        assert!(door.held_for(&[mount(&folder)]).is_none());

        // No container held the socket, so a new one replaces it.
        let next = open().0;
        fs::remove_file(&own).expect("removes");
        let after = next.instead_of(own);
        assert!(
            after.exists() && !path.exists(),
            "also while the agent stops"
        );
        let _ = fs::remove_dir_all(&folder);
    }
}
