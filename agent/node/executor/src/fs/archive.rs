//! Copies files into and out of a container: `cp`, `export`, stat, and the container's changes as
//! an image layer.
//!
//! All paths are resolved inside the container's root, so a symlink cannot escape it. Incoming
//! archives are treated as untrusted. Tar data is read and written on the blocking thread pool, a
//! few buffers ahead of the client.

use super::ContainerFs;
use super::diff::is_opaque;
use super::extract::{self, ResolvedPath, is_dir};
use super::rootfs::{self, Root};
use crate::container::Container;
use crate::paths::clean_path;
use rustix::fs::{Mode, OFlags, Stat};
use skep_backend::{ArchivePutOptions, ByteStream, PathStat, Reader};
use skep_base::error::{Error, Kind, Result};
use skep_control::model::WallTime;
use smol::channel::{Sender, bounded};
use std::collections::HashMap;
use std::ffi::{CStr, CString, OsStr};
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The size of one stream buffer in bytes, and the number of buffers produced ahead of a slow
/// client.
const BUFFER_BYTES: usize = 64 << 10;
const BUFFERS_AHEAD: usize = 4;
/// Maximum bytes drained from a rejected upload, the same as in Go's HTTP server.
const DRAIN_BYTES_MAX: u64 = 256 << 10;
/// Maximum directory depth, the same as for an image layer. Each level uses some stack and a file
/// descriptor, of which a process often has only 1,024.
const DEPTH_MAX: usize = 256;
/// The overlayfs attributes that mark an entry whose content is still in a lower layer. Some
/// kernels use them for renamed directories and for files whose owner changed.
const INDIRECT_XATTRS: [&str; 2] = ["trusted.overlay.redirect", "trusted.overlay.metacopy"];

/// Which part of a file system is archived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ArchiveScope {
    /// Everything, including nested mounts.
    WithMounts,
    /// One file system, without the contents of nested mounts.
    OneDevice,
    /// An overlay's upper directory, converted to the image layer format.
    Layer,
}

impl ContainerFs {
    /// Stats a path in the container's file system, without following a final symlink.
    pub async fn archive_stat(&self, name_or_id: &str, path: &str) -> Result<PathStat> {
        let container = self.container_with_layers(name_or_id).await?;
        let (fs, path, name_or_id) = (self.clone(), path.to_owned(), name_or_id.to_owned());
        skep_base::threads::unblock(move || {
            let location = fs.resolve_path(&container, &path)?;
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
        let (fs, path, name_or_id) = (self.clone(), path.to_owned(), name_or_id.to_owned());
        skep_base::threads::unblock(move || {
            let location = fs.resolve_path(&container, &path)?;
            let found = stat(&location, &path).map_err(|e| path_error(&e, &path, &name_or_id))?;
            // Clients replace this name with the destination's name.
            let name = match path.ends_with("/.") {
                true => PathBuf::from("."),
                false => PathBuf::from(&found.name),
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
        let mounts = container.lock().record.mounts.clone();
        let writing = self.writes.begin(&mounts, "`cp` is writing to it").await;
        let (fs, path, name_or_id) = (self.clone(), path.to_owned(), name_or_id.to_owned());
        let put = move |body: &mut dyn io::Read| {
            let location = fs.resolve_path(&container, &path)?;
            if !location.writable {
                return Err(Error::forbidden("container rootfs is marked read-only"));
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
            extract::extract(&location, options, body)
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

    /// Resolves `path` to a root and a path inside it. A running container's root includes its
    /// mounts. For a stopped container, a path inside a mount is resolved in the mount's source.
    fn resolve_path(&self, container: &Container, path: &str) -> Result<ResolvedPath> {
        let target = PathBuf::from(clean_path(path));
        let (is_running, mounts, read_only) = {
            let inner = container.lock();
            let record = &inner.record;
            (
                inner.state.is_running(),
                record.mounts.clone(),
                record.create.host.readonly_rootfs,
            )
        };
        let enclosing = mounts
            .iter()
            .filter(|mount| mount.kind != "tmpfs" && target.starts_with(&mount.destination))
            .max_by_key(|mount| mount.destination.len());
        let Some(mount) = enclosing else {
            return Ok(ResolvedPath {
                root: self.open_rootfs(container)?,
                path: target,
                writable: !read_only,
            });
        };
        if is_running {
            let root = self.open_rootfs(container)?;
            return Ok(ResolvedPath {
                root,
                path: target,
                writable: mount.writable,
            });
        }
        let rest = target.strip_prefix(&mount.destination).unwrap_or(&target);
        Ok(ResolvedPath {
            root: rootfs::open_subpath(Path::new(&mount.source), Path::new(&mount.subpath))?,
            path: Path::new("/").join(rest),
            writable: mount.writable,
        })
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

fn stat(location: &ResolvedPath, path: &str) -> io::Result<PathStat> {
    // A trailing slash means that a symlink to a directory is followed.
    let follow = match path.ends_with('/') || path.ends_with("/.") {
        true => OFlags::DIRECTORY,
        false => OFlags::NOFOLLOW,
    };
    let fd = location.root.open(&location.path, OFlags::PATH | follow)?;
    let stat = rustix::fs::fstat(&fd)?;
    let link_target = match is_link(&stat) {
        true => {
            let link = rustix::fs::readlinkat(&fd, c"", Vec::new())?;
            let link = PathBuf::from(OsStr::from_bytes(link.as_bytes()));
            let parent = Path::new(path).parent().unwrap_or(Path::new("/"));
            clean_path(&parent.join(link).to_string_lossy())
        }
        false => String::new(),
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

/// Streams a tar archive that is built on a blocking thread. An error is the stream's last item.
pub(crate) fn tar_stream(
    root: Root,
    path: PathBuf,
    name: PathBuf,
    scope: ArchiveScope,
) -> ByteStream {
    let (tx, rx) = bounded(BUFFERS_AHEAD);
    skep_base::threads::unblock(move || {
        let out = ChannelWriter {
            tx: tx.clone(),
            buffer: Vec::with_capacity(BUFFER_BYTES),
        };
        if let Err(error) = write_archive(&root, &path, &name, scope, out)
            // There is no need to report an error to a client that has disconnected.
            && error.kind() != io::ErrorKind::BrokenPipe
        {
            let message = format!("{}: {error}", path.display());
            let _ = tx.send_blocking(Err(Error::internal(message)));
        }
    })
    .detach();
    Box::pin(rx)
}

/// A writer that sends fixed-size buffers to a channel.
struct ChannelWriter {
    tx: Sender<Result<Vec<u8>>>,
    buffer: Vec<u8>,
}

impl Write for ChannelWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let space = BUFFER_BYTES.saturating_sub(self.buffer.len()).max(1);
        let taken = bytes.get(..space.min(bytes.len())).unwrap_or(bytes);
        self.buffer.extend_from_slice(taken);
        if self.buffer.len() >= BUFFER_BYTES {
            self.flush()?;
        }
        Ok(taken.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let buffer = std::mem::replace(&mut self.buffer, Vec::with_capacity(BUFFER_BYTES));
        self.tx
            .send_blocking(Ok(buffer))
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

struct TarWriter {
    tar: tar::Builder<ChannelWriter>,
    /// The first archive name of each hard-linked file, by device and inode.
    links: HashMap<(u64, u64), PathBuf>,
    /// If set, directories on other devices are not descended into.
    device: Option<u64>,
    is_layer: bool,
}

fn write_archive(
    root: &Root,
    path: &Path,
    name: &Path,
    scope: ArchiveScope,
    out: ChannelWriter,
) -> io::Result<()> {
    let parent = path.parent().unwrap_or(Path::new("/"));
    let mut writer = TarWriter {
        tar: tar::Builder::new(out),
        links: HashMap::new(),
        device: None,
        is_layer: scope == ArchiveScope::Layer,
    };
    match path.file_name() {
        Some(last) => {
            let dir = root.open(parent, OFlags::RDONLY | OFlags::DIRECTORY)?;
            let last = CString::new(last.as_bytes())?;
            writer.append_entry(dir.as_fd(), &last, name, 0)?;
        }
        None => {
            let dir = root.open(Path::new("/"), OFlags::RDONLY | OFlags::DIRECTORY)?;
            let stat = rustix::fs::fstat(&dir)?;
            writer.device = (scope != ArchiveScope::WithMounts).then_some(device(&stat));
            writer.append_dir(dir, &stat, name, 0)?;
        }
    }
    writer.tar.into_inner()?.flush()
}

impl TarWriter {
    fn append_entry(
        &mut self,
        dir: BorrowedFd<'_>,
        name: &CStr,
        entry_name: &Path,
        depth: usize,
    ) -> io::Result<()> {
        // Look the name up only once. A running container could swap the file for a device or FIFO,
        // and opening that could have side effects or block forever.
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let found = rustix::fs::openat(dir, name, flags, Mode::empty())?;
        let stat = rustix::fs::fstat(&found)?;
        let open = |flags: OFlags| {
            let found = format!("/proc/self/fd/{}", found.as_raw_fd());
            rustix::fs::open(found, flags | OFlags::CLOEXEC, Mode::empty())
        };
        if is_dir(&stat) {
            let inner = open(OFlags::RDONLY | OFlags::DIRECTORY)?;
            drop(found);
            return self.append_dir(inner, &stat, entry_name, depth);
        }
        if self.is_layer && is_whiteout(&stat) {
            let whiteout = [&b".wh."[..], name.to_bytes()].concat();
            return self.append_whiteout(
                &stat,
                &entry_name.with_file_name(OsStr::from_bytes(&whiteout)),
            );
        }
        let mut header = header(&stat)?;
        let key = (device(&stat), stat.st_ino as u64);
        if stat.st_nlink > 1
            && let Some(first) = self.links.get(&key).cloned()
        {
            header.set_entry_type(tar::EntryType::Link);
            header.set_size(0);
            return self.append(header, entry_name, Some(&first), Vec::new(), io::empty());
        }
        if stat.st_nlink > 1 {
            self.links.insert(key, entry_name.to_owned());
        }
        match rustix::fs::FileType::from_raw_mode(stat.st_mode) {
            rustix::fs::FileType::RegularFile => {
                let fd = open(OFlags::RDONLY)?;
                let attributes = read_xattrs(fd.as_fd(), self.is_layer)?;
                let size = u64::try_from(stat.st_size).unwrap_or(0);
                // The header has the size already, so pad a file that shrinks and truncate one that
                // grows.
                let bytes = io::Read::take(
                    io::Read::chain(std::fs::File::from(fd), io::repeat(0)),
                    size,
                );
                self.append(header, entry_name, None, attributes, bytes)
            }
            rustix::fs::FileType::Symlink => {
                let target = rustix::fs::readlinkat(&found, c"", Vec::new())?;
                let target = Path::new(OsStr::from_bytes(target.as_bytes()));
                self.append(header, entry_name, Some(target), Vec::new(), io::empty())
            }
            // Tar cannot represent sockets, and they are useless outside the container.
            rustix::fs::FileType::Socket => Ok(()),
            _ => self.append(header, entry_name, None, Vec::new(), io::empty()),
        }
    }

    /// Appends a whiteout: an empty file whose name hides content of lower layers.
    fn append_whiteout(&mut self, stat: &Stat, name: &Path) -> io::Result<()> {
        let mut header = header(stat)?;
        header.set_entry_type(tar::EntryType::Regular);
        self.append(header, name, None, Vec::new(), io::empty())
    }

    /// Appends one entry with its name unchanged. Clients match entries by prefix, so `./` and `/`
    /// must be kept. Names too long for the header go into the same PAX record as the attributes,
    /// because readers accept only one such record per entry.
    fn append(
        &mut self,
        mut header: tar::Header,
        name: &Path,
        link: Option<&Path>,
        mut records: Vec<(String, Vec<u8>)>,
        data: impl io::Read,
    ) -> io::Result<()> {
        let fields = header.as_gnu_mut().ok_or(io::ErrorKind::InvalidData)?;
        let name = name.as_os_str().as_bytes();
        if !fill_field(&mut fields.name, name) {
            records.push(("path".to_owned(), name.to_vec()));
        }
        let link = link.map_or(&b""[..], |link| link.as_os_str().as_bytes());
        if !fill_field(&mut fields.linkname, link) {
            records.push(("linkpath".to_owned(), link.to_vec()));
        }
        if !records.is_empty() {
            let pairs = records.iter();
            let pairs = pairs.map(|(key, value)| (key.as_str(), value.as_slice()));
            self.tar.append_pax_extensions(pairs)?;
        }
        header.set_cksum();
        self.tar.append(&header, data)
    }

    fn append_dir(
        &mut self,
        dir: OwnedFd,
        stat: &Stat,
        entry_name: &Path,
        depth: usize,
    ) -> io::Result<()> {
        if depth > DEPTH_MAX {
            return Err(io::Error::other("directory tree is too deep"));
        }
        // The root of an export has no name.
        if !entry_name.as_os_str().is_empty() {
            let attributes = read_xattrs(dir.as_fd(), self.is_layer)?;
            self.append(
                header(stat)?,
                &entry_name.join(""),
                None,
                attributes,
                io::empty(),
            )?;
        }
        if self.device.is_some_and(|start| start != device(stat)) {
            return Ok(());
        }
        let opened = dir.as_raw_fd();
        if self.is_layer && is_opaque(Path::new(&format!("/proc/self/fd/{opened}/"))) {
            self.append_whiteout(stat, &entry_name.join(".wh..wh..opq"))?;
        }
        let mut names = Vec::new();
        for entry in rustix::fs::Dir::read_from(&dir)? {
            let name = entry?.file_name().to_owned();
            if !matches!(name.to_bytes(), b"." | b"..") {
                names.push(name);
            }
        }
        // Sort, so that the archive is deterministic.
        names.sort();
        for name in names {
            let inner = entry_name.join(OsStr::from_bytes(name.to_bytes()));
            match self.append_entry(dir.as_fd(), &name, &inner, depth + 1) {
                // The file was deleted in the meantime, as is common in /proc and /tmp.
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                other => other?,
            }
        }
        Ok(())
    }
}

/// Copies as much of `bytes` as fits into a header field. Returns whether all of it fit.
fn fill_field(field: &mut [u8], bytes: &[u8]) -> bool {
    field.fill(0);
    for (to, from) in field.iter_mut().zip(bytes) {
        *to = *from;
    }
    bytes.len() <= field.len()
}

/// Returns whether `stat` is an overlayfs whiteout, which marks a deleted file.
fn is_whiteout(stat: &Stat) -> bool {
    let kind = rustix::fs::FileType::from_raw_mode(stat.st_mode);
    kind == rustix::fs::FileType::CharacterDevice && stat.st_rdev == 0
}

/// Returns a file's capabilities and `user.*` extended attributes as PAX records.
fn read_xattrs(fd: BorrowedFd<'_>, is_layer: bool) -> io::Result<Vec<(String, Vec<u8>)>> {
    let mut names = vec![0; 4096];
    let length = rustix::fs::flistxattr(fd, &mut names[..]).unwrap_or(0);
    let mut records = Vec::new();
    for name in names.get(..length).unwrap_or_default().split(|b| *b == 0) {
        let Ok(name) = std::str::from_utf8(name) else {
            continue;
        };
        if is_layer && INDIRECT_XATTRS.contains(&name) {
            return Err(io::Error::other(
                "this kernel's overlayfs keeps some changed files in the image's layers: use export",
            ));
        }
        if !name.starts_with("security.capability") && !name.starts_with("user.") {
            continue;
        }
        let mut value = vec![0; 64 << 10];
        if let Ok(length) = rustix::fs::fgetxattr(fd, name, &mut value[..]) {
            value.truncate(length);
            records.push((format!("SCHILY.xattr.{name}"), value));
        }
    }
    Ok(records)
}

#[allow(clippy::unnecessary_cast, reason = "narrower on some targets")]
fn device(stat: &Stat) -> u64 {
    stat.st_dev as u64
}

fn header(stat: &Stat) -> io::Result<tar::Header> {
    use rustix::fs::FileType;
    let kind = FileType::from_raw_mode(stat.st_mode);
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(match kind {
        FileType::Directory => tar::EntryType::Directory,
        FileType::Symlink => tar::EntryType::Symlink,
        FileType::CharacterDevice => tar::EntryType::Char,
        FileType::BlockDevice => tar::EntryType::Block,
        FileType::Fifo => tar::EntryType::Fifo,
        _ => tar::EntryType::Regular,
    });
    header.set_mode(stat.st_mode & 0o7777);
    header.set_uid(stat.st_uid.into());
    header.set_gid(stat.st_gid.into());
    header.set_mtime(u64::try_from(stat.st_mtime).unwrap_or(0));
    header.set_size(match kind {
        FileType::RegularFile => u64::try_from(stat.st_size).unwrap_or(0),
        _ => 0,
    });
    if matches!(kind, FileType::CharacterDevice | FileType::BlockDevice) {
        header.set_device_major(rustix::fs::major(stat.st_rdev))?;
        header.set_device_minor(rustix::fs::minor(stat.st_rdev))?;
    }
    Ok(header)
}
