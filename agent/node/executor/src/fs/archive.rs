//! Copies files into and out of a container: `cp`, `export` and stat.
//!
//! All paths are resolved inside the container's root, so a symlink cannot escape it. Incoming
//! archives are treated as untrusted. Tar data is read and written on the blocking thread pool, a
//! few buffers ahead of the client.

use super::ContainerFs;
use super::extract::{self, is_dir};
use super::pack::{ArchiveScope, tar_stream};
use super::resolve::ResolvedPath;
use crate::container::Container;
use crate::paths::clean_path;
use rustix::fs::{OFlags, Stat};
use skep_backend::{ArchivePutOptions, ByteStream, PathStat, Reader};
use skep_base::error::{Error, Kind, Result};
use skep_model::WallTime;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Maximum bytes drained from a rejected upload, the same as in Go's HTTP server.
const DRAIN_BYTES_MAX: u64 = 256 << 10;

impl ContainerFs {
    /// Stats a path in the container's file system, without following a final symlink.
    pub async fn archive_stat(&self, name_or_id: &str, path: &str) -> Result<PathStat> {
        let container = self.container_with_layers(name_or_id).await?;
        let fs = self.clone();
        let path = path.to_owned();
        let name_or_id = name_or_id.to_owned();
        skep_base::threads::unblock(move || {
            let location = fs.resolve_path(&container, &path, names_directory(&path))?;
            stat(&location, &path).map_err(|e| path_error(&e, &path, &name_or_id))
        })
        .await
    }

    /// Returns a file or directory as a tar stream.
    pub async fn archive_get(
        &self,
        name_or_id: &str,
        path: &str,
    ) -> Result<(PathStat, ByteStream)> {
        let container = self.container_with_layers(name_or_id).await?;
        self.events.emit(&container, "archive-path", &[]);
        let fs = self.clone();
        let path = path.to_owned();
        let name_or_id = name_or_id.to_owned();
        skep_base::threads::unblock(move || {
            let location = fs.resolve_path(&container, &path, names_directory(&path))?;
            let found = stat(&location, &path).map_err(|e| path_error(&e, &path, &name_or_id))?;
            // Clients replace this name with the destination's name.
            let name = if path.ends_with("/.") {
                PathBuf::from(".")
            } else {
                PathBuf::from(&found.name)
            };
            Ok((
                found,
                tar_stream(location.root, location.path, name, ArchiveScope::WithMounts),
            ))
        })
        .await
    }

    /// Returns the root file system as a tar stream, without the contents of nested mounts.
    pub async fn export(&self, name_or_id: &str) -> Result<ByteStream> {
        let container = self.container_with_layers(name_or_id).await?;
        let fs = self.clone();
        let container_ref = container.clone();
        let root = skep_base::threads::unblock(move || fs.open_rootfs(&container_ref)).await?;
        self.events.emit(&container, "export", &[]);
        let all = PathBuf::from("/");
        Ok(tar_stream(
            root,
            all,
            PathBuf::new(),
            ArchiveScope::OneDevice,
        ))
    }

    /// Extracts a tar stream into a directory of the container.
    pub async fn archive_put(
        &self,
        name_or_id: &str,
        path: &str,
        options: ArchivePutOptions,
        body: Reader,
    ) -> Result<()> {
        let container = self.container_with_layers(name_or_id).await?;
        self.events.emit(&container, "extract-to-dir", &[]);
        let writing = self
            .writes
            .begin_in(&container, "`cp` is writing to it")
            .await;
        let fs = self.clone();
        let path = path.to_owned();
        let name_or_id = name_or_id.to_owned();
        let put = move |body: &mut dyn io::Read| {
            let create = container.lock().record.create.clone();
            // As in Docker, a container without a user gets the owners that the archive has.
            let user = if options.copy_owner && !create.config.user.is_empty() {
                Some(fs.open_rootfs(&container)?.user_of(&create)?)
            } else {
                None
            };
            let location = fs.resolve_path(&container, &path, true)?;
            if let Some(error) = location.write_error {
                return Err(error);
            }
            // Follow symlinks: a link to a directory is a valid destination.
            let dir = location
                .root
                .open(&location.path, OFlags::PATH)
                .map_err(|e| path_error(&e.into(), &path, &name_or_id))?;
            let is_directory = rustix::fs::fstat(&dir).is_ok_and(|stat| is_dir(&stat));
            if !is_directory {
                return Err(Error::invalid("extraction point is not a directory"));
            }
            let body = skep_images::decompress(body)
                .map_err(|e| Error::invalid(format!("archive: {e}")))?;
            extract::extract(&location, options, user, body)?;
            // A power cut after the reply would otherwise leave the new files empty.
            let flags = OFlags::RDONLY | OFlags::DIRECTORY;
            let synced = location
                .root
                .open(&location.path, flags)
                .and_then(rustix::fs::syncfs);
            synced.map_err(|error| Error::internal(format!("write {path}: {error}")))
        };
        skep_base::threads::unblock(move || {
            let mut body = smol::io::BlockOn::new(body);
            let done = put(&mut body);
            drop(writing);
            if done.is_err() {
                // Drain the body, or a client that is still sending would not get the error.
                let mut rest = io::Read::take(body, DRAIN_BYTES_MAX);
                let _ = io::copy(&mut rest, &mut io::sink());
            }
            done
        })
        .await
    }

    async fn container_with_layers(&self, name_or_id: &str) -> Result<Arc<Container>> {
        let container = self.containers.find(name_or_id)?;
        self.images.load_layers(&container).await?;
        Ok(container)
    }
}

/// Converts an I/O error, using Docker's message for a missing file.
fn path_error(error: &io::Error, path: &str, container: &str) -> Error {
    match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => Error::not_found(format!(
            "Could not find the file {path} in container {container}"
        )),
        _ => Error {
            kind: Kind::Internal,
            message: format!("{path}: {error}"),
        },
    }
}

fn is_link(stat: &Stat) -> bool {
    rustix::fs::FileType::from_raw_mode(stat.st_mode).is_symlink()
}

/// Returns true for a path with a trailing slash, which follows a symlink to a directory.
fn names_directory(path: &str) -> bool {
    path.ends_with('/') || path.ends_with("/.")
}

fn stat(location: &ResolvedPath, path: &str) -> io::Result<PathStat> {
    let follow = if names_directory(path) {
        OFlags::DIRECTORY
    } else {
        OFlags::NOFOLLOW
    };
    let fd = location.root.open(&location.path, OFlags::PATH | follow)?;
    let stat = rustix::fs::fstat(&fd)?;
    let link_target = if is_link(&stat) {
        let link = rustix::fs::readlinkat(&fd, c"", Vec::new())?;
        let link = PathBuf::from(OsStr::from_bytes(link.as_bytes()));
        let parent = Path::new(path).parent().unwrap_or(Path::new("/"));
        clean_path(&parent.join(link).to_string_lossy())
    } else {
        String::new()
    };
    let cleaned = clean_path(path);
    let name = Path::new(&cleaned)
        .file_name()
        .map_or("/".into(), OsStr::to_string_lossy);
    Ok(PathStat {
        name: name.into_owned(),
        size: stat.st_size as i64,
        mode: stat.st_mode,
        modified: WallTime(
            (stat.st_mtime as i64)
                .saturating_mul(1_000_000_000)
                .saturating_add(stat.st_mtime_nsec as i64),
        ),
        link_target,
    })
}
