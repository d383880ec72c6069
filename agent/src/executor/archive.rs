//! Copies files into and out of a container: `cp`, `export`, stat, and the container's changes as
//! an image layer.
//!
//! All paths are resolved inside the container's root, so a symlink cannot escape it. Incoming
//! archives are treated as untrusted. Tar data is read and written on the blocking thread pool, a
//! few buffers ahead of the client.

use super::Executor;
use super::changes::is_opaque;
use super::container::Container;
use super::mounts::clean;
use super::rootfs::{self, Root};
use super::unpack::{self, Place, is_dir};
use crate::backend::{ArchivePut, ByteStream, PathStat, Reader};
use crate::error::{Error, Kind, Result};
use rustix::fs::{Mode, OFlags, Stat};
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
const PIECE_BYTES: usize = 64 << 10;
const PIECES_AHEAD: usize = 4;
/// Maximum bytes drained from a rejected upload, the same as in Go's HTTP server.
const REFUSED_BYTES_MAX: u64 = 256 << 10;
/// Maximum directory depth, the same as for an image layer. Each level uses some stack and a file
/// descriptor, of which a process often has only 1,024.
const DEPTH_MAX: usize = 256;
/// The overlayfs attributes that mark an entry whose content is still in a lower layer. Some
/// kernels use them for renamed directories and for files whose owner changed.
const ELSEWHERE: [&str; 2] = ["trusted.overlay.redirect", "trusted.overlay.metacopy"];

/// Which part of a file system is archived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Extent {
    /// Everything, including nested mounts.
    Seen,
    /// One file system, without the contents of nested mounts.
    OneDevice,
    /// An overlay's upper directory, converted to the image layer format.
    Layer,
}

impl Executor {
    /// Stats a path in the container's file system, without following a final symlink.
    pub(crate) async fn archive_stat(&self, wanted: &str, path: &str) -> Result<PathStat> {
        let container = self.container_with_layers(wanted).await?;
        let (executor, path, wanted) = (self.clone(), path.to_owned(), wanted.to_owned());
        crate::threads::unblock(move || {
            let place = executor.place(&container, &path)?;
            stat(&place, &path).map_err(|e| missing(&e, &path, &wanted))
        })
        .await
    }

    /// Returns a file or directory as a tar stream.
    pub(crate) async fn archive_get(
        &self,
        wanted: &str,
        path: &str,
    ) -> Result<(PathStat, ByteStream)> {
        let container = self.container_with_layers(wanted).await?;
        self.tell(&container, "archive-path", &[]);
        let (executor, path, wanted) = (self.clone(), path.to_owned(), wanted.to_owned());
        crate::threads::unblock(move || {
            let place = executor.place(&container, &path)?;
            let found = stat(&place, &path).map_err(|e| missing(&e, &path, &wanted))?;
            // Clients replace this name with the destination's name.
            let name = match path.ends_with("/.") {
                true => PathBuf::from("."),
                false => PathBuf::from(&found.name),
            };
            Ok((found, stream(place.root, place.path, name, Extent::Seen)))
        })
        .await
    }

    /// Returns the root file system as a tar stream, without the contents of nested mounts.
    pub(crate) async fn export(&self, wanted: &str) -> Result<ByteStream> {
        let container = self.container_with_layers(wanted).await?;
        let executor = self.clone();
        let of = container.clone();
        let root = crate::threads::unblock(move || executor.root_of(&of)).await?;
        self.tell(&container, "export", &[]);
        let all = PathBuf::from("/");
        Ok(stream(root, all, PathBuf::new(), Extent::OneDevice))
    }

    /// Extracts a tar stream into a directory of the container.
    pub(crate) async fn archive_put(
        &self,
        wanted: &str,
        path: &str,
        options: ArchivePut,
        body: Reader,
    ) -> Result<()> {
        let container = self.container_with_layers(wanted).await?;
        self.tell(&container, "extract-to-dir", &[]);
        let (executor, path, wanted) = (self.clone(), path.to_owned(), wanted.to_owned());
        let put = move |body: &mut dyn io::Read| {
            let place = executor.place(&container, &path)?;
            if !place.writable {
                return Err(Error::forbidden("container rootfs is marked read-only"));
            }
            // Follow symlinks: a link to a directory is a valid destination.
            let folder = place
                .root
                .open(&place.path, OFlags::PATH)
                .map_err(|e| missing(&e.into(), &path, &wanted))?;
            let is_folder = rustix::fs::fstat(&folder).is_ok_and(|stat| is_dir(&stat));
            if !is_folder {
                return Err(Error::invalid("extraction point is not a directory"));
            }
            let body =
                skep_images::plain(body).map_err(|e| Error::invalid(format!("archive: {e}")))?;
            unpack::into(&place, options, body)
        };
        crate::threads::unblock(move || {
            let mut body = smol::io::BlockOn::new(body);
            let done = put(&mut body);
            if done.is_err() {
                // Drain the body, or a client that is still sending would not get the error.
                let mut rest = io::Read::take(body, REFUSED_BYTES_MAX);
                let _ = io::copy(&mut rest, &mut io::sink());
            }
            done
        })
        .await
    }

    async fn container_with_layers(&self, wanted: &str) -> Result<Arc<Container>> {
        let container = self.find(wanted)?;
        self.know_layers(&container).await?;
        Ok(container)
    }

    /// Resolves `path` to a root and a path inside it. A running container's root includes its
    /// mounts. For a stopped container, a path inside a mount is resolved in the mount's source.
    fn place(&self, container: &Container, path: &str) -> Result<Place> {
        let target = PathBuf::from(clean(path));
        let (runs, mounts, read_only) = {
            let life = container.life();
            let record = &life.record;
            (
                life.state.is_running(),
                record.mounts.clone(),
                record.create.host.readonly_rootfs,
            )
        };
        let below = mounts
            .iter()
            .filter(|mount| mount.kind != "tmpfs" && target.starts_with(&mount.destination))
            .max_by_key(|mount| mount.destination.len());
        let Some(mount) = below else {
            return Ok(Place {
                root: self.root_of(container)?,
                path: target,
                writable: !read_only,
            });
        };
        if runs {
            let root = self.root_of(container)?;
            return Ok(Place {
                root,
                path: target,
                writable: mount.writable,
            });
        }
        let rest = target.strip_prefix(&mount.destination).unwrap_or(&target);
        Ok(Place {
            root: rootfs::inside(Path::new(&mount.source), Path::new(&mount.subpath))?,
            path: Path::new("/").join(rest),
            writable: mount.writable,
        })
    }
}

/// Converts an I/O error, using Docker's message for a missing file.
fn missing(error: &io::Error, path: &str, container: &str) -> Error {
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

fn stat(place: &Place, asked: &str) -> io::Result<PathStat> {
    // A trailing slash means that a symlink to a directory is followed.
    let follow = match asked.ends_with('/') || asked.ends_with("/.") {
        true => OFlags::DIRECTORY,
        false => OFlags::NOFOLLOW,
    };
    let fd = place.root.open(&place.path, OFlags::PATH | follow)?;
    let stat = rustix::fs::fstat(&fd)?;
    let link_target = match is_link(&stat) {
        true => {
            let link = rustix::fs::readlinkat(&fd, c"", Vec::new())?;
            let link = PathBuf::from(OsStr::from_bytes(link.as_bytes()));
            let parent = Path::new(asked).parent().unwrap_or(Path::new("/"));
            clean(&parent.join(link).to_string_lossy())
        }
        false => String::new(),
    };
    let cleaned = clean(asked);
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
pub(super) fn stream(root: Root, path: PathBuf, name: PathBuf, extent: Extent) -> ByteStream {
    let (to, from) = bounded(PIECES_AHEAD);
    crate::threads::unblock(move || {
        let out = Pieces {
            to: to.clone(),
            piece: Vec::with_capacity(PIECE_BYTES),
        };
        if let Err(error) = pack(&root, &path, &name, extent, out)
            // There is no need to report an error to a client that has disconnected.
            && error.kind() != io::ErrorKind::BrokenPipe
        {
            let message = format!("{}: {error}", path.display());
            let _ = to.send_blocking(Err(Error::internal(message)));
        }
    })
    .detach();
    Box::pin(from)
}

/// A writer that sends fixed-size buffers to a channel.
struct Pieces {
    to: Sender<Result<Vec<u8>>>,
    piece: Vec<u8>,
}

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let room = PIECE_BYTES.saturating_sub(self.piece.len()).max(1);
        let taken = bytes.get(..room.min(bytes.len())).unwrap_or(bytes);
        self.piece.extend_from_slice(taken);
        if self.piece.len() >= PIECE_BYTES {
            self.flush()?;
        }
        Ok(taken.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.piece.is_empty() {
            return Ok(());
        }
        let piece = std::mem::replace(&mut self.piece, Vec::with_capacity(PIECE_BYTES));
        self.to
            .send_blocking(Ok(piece))
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

struct Packer {
    tar: tar::Builder<Pieces>,
    /// The first archive name of each hard-linked file, by device and inode.
    links: HashMap<(u64, u64), PathBuf>,
    /// If set, directories on other devices are not descended into.
    device: Option<u64>,
    is_layer: bool,
}

fn pack(root: &Root, path: &Path, name: &Path, extent: Extent, out: Pieces) -> io::Result<()> {
    let parent = path.parent().unwrap_or(Path::new("/"));
    let mut packer = Packer {
        tar: tar::Builder::new(out),
        links: HashMap::new(),
        device: None,
        is_layer: extent == Extent::Layer,
    };
    match path.file_name() {
        Some(last) => {
            let folder = root.open(parent, OFlags::RDONLY | OFlags::DIRECTORY)?;
            let last = CString::new(last.as_bytes())?;
            packer.entry(folder.as_fd(), &last, name, 0)?;
        }
        None => {
            let folder = root.open(Path::new("/"), OFlags::RDONLY | OFlags::DIRECTORY)?;
            let stat = rustix::fs::fstat(&folder)?;
            packer.device = (extent != Extent::Seen).then_some(device(&stat));
            packer.folder(folder, &stat, name, 0)?;
        }
    }
    packer.tar.into_inner()?.flush()
}

impl Packer {
    fn entry(
        &mut self,
        folder: BorrowedFd<'_>,
        name: &CStr,
        as_name: &Path,
        depth: usize,
    ) -> io::Result<()> {
        // Look the name up only once. A running container could swap the file for a device or FIFO,
        // and opening that could have side effects or block forever.
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let found = rustix::fs::openat(folder, name, flags, Mode::empty())?;
        let stat = rustix::fs::fstat(&found)?;
        let open = |flags: OFlags| {
            let found = format!("/proc/self/fd/{}", found.as_raw_fd());
            rustix::fs::open(found, flags | OFlags::CLOEXEC, Mode::empty())
        };
        if is_dir(&stat) {
            let inner = open(OFlags::RDONLY | OFlags::DIRECTORY)?;
            drop(found);
            return self.folder(inner, &stat, as_name, depth);
        }
        if self.is_layer && is_whiteout(&stat) {
            let gone = [&b".wh."[..], name.to_bytes()].concat();
            return self.mark(&stat, &as_name.with_file_name(OsStr::from_bytes(&gone)));
        }
        let mut header = header(&stat)?;
        let key = (device(&stat), stat.st_ino as u64);
        if stat.st_nlink > 1
            && let Some(first) = self.links.get(&key).cloned()
        {
            header.set_entry_type(tar::EntryType::Link);
            header.set_size(0);
            return self.put(header, as_name, Some(&first), Vec::new(), io::empty());
        }
        if stat.st_nlink > 1 {
            self.links.insert(key, as_name.to_owned());
        }
        match rustix::fs::FileType::from_raw_mode(stat.st_mode) {
            rustix::fs::FileType::RegularFile => {
                let fd = open(OFlags::RDONLY)?;
                let attributes = attributes(fd.as_fd(), self.is_layer)?;
                let size = u64::try_from(stat.st_size).unwrap_or(0);
                // The header has the size already, so pad a file that shrinks and truncate one that
                // grows.
                let bytes = io::Read::take(
                    io::Read::chain(std::fs::File::from(fd), io::repeat(0)),
                    size,
                );
                self.put(header, as_name, None, attributes, bytes)
            }
            rustix::fs::FileType::Symlink => {
                let target = rustix::fs::readlinkat(&found, c"", Vec::new())?;
                let target = Path::new(OsStr::from_bytes(target.as_bytes()));
                self.put(header, as_name, Some(target), Vec::new(), io::empty())
            }
            // Tar cannot represent sockets, and they are useless outside the container.
            rustix::fs::FileType::Socket => Ok(()),
            _ => self.put(header, as_name, None, Vec::new(), io::empty()),
        }
    }

    /// Appends a whiteout: an empty file whose name hides content of lower layers.
    fn mark(&mut self, stat: &Stat, name: &Path) -> io::Result<()> {
        let mut header = header(stat)?;
        header.set_entry_type(tar::EntryType::Regular);
        self.put(header, name, None, Vec::new(), io::empty())
    }

    /// Appends one entry with its name unchanged. Clients match entries by prefix, so `./` and `/`
    /// must be kept. Names too long for the header go into the same PAX record as the attributes,
    /// because readers accept only one such record per entry.
    fn put(
        &mut self,
        mut header: tar::Header,
        name: &Path,
        link: Option<&Path>,
        mut records: Vec<(String, Vec<u8>)>,
        data: impl io::Read,
    ) -> io::Result<()> {
        let fields = header.as_gnu_mut().ok_or(io::ErrorKind::InvalidData)?;
        let name = name.as_os_str().as_bytes();
        if !fill(&mut fields.name, name) {
            records.push(("path".to_owned(), name.to_vec()));
        }
        let link = link.map_or(&b""[..], |link| link.as_os_str().as_bytes());
        if !fill(&mut fields.linkname, link) {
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

    fn folder(
        &mut self,
        folder: OwnedFd,
        stat: &Stat,
        as_name: &Path,
        depth: usize,
    ) -> io::Result<()> {
        if depth > DEPTH_MAX {
            return Err(io::Error::other("directory tree is too deep"));
        }
        // The root of an export has no name.
        if !as_name.as_os_str().is_empty() {
            let attributes = attributes(folder.as_fd(), self.is_layer)?;
            self.put(
                header(stat)?,
                &as_name.join(""),
                None,
                attributes,
                io::empty(),
            )?;
        }
        if self.device.is_some_and(|start| start != device(stat)) {
            return Ok(());
        }
        let opened = folder.as_raw_fd();
        if self.is_layer && is_opaque(Path::new(&format!("/proc/self/fd/{opened}/"))) {
            self.mark(stat, &as_name.join(".wh..wh..opq"))?;
        }
        let mut names = Vec::new();
        for entry in rustix::fs::Dir::read_from(&folder)? {
            let name = entry?.file_name().to_owned();
            if !matches!(name.to_bytes(), b"." | b"..") {
                names.push(name);
            }
        }
        // Sort, so that the archive is deterministic.
        names.sort();
        for name in names {
            let inner = as_name.join(OsStr::from_bytes(name.to_bytes()));
            match self.entry(folder.as_fd(), &name, &inner, depth + 1) {
                // The file was deleted in the meantime, as is common in /proc and /tmp.
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                other => other?,
            }
        }
        Ok(())
    }
}

/// Copies as much of `bytes` as fits into a header field. Returns whether all of it fit.
fn fill(field: &mut [u8], bytes: &[u8]) -> bool {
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
fn attributes(fd: BorrowedFd<'_>, is_layer: bool) -> io::Result<Vec<(String, Vec<u8>)>> {
    let mut names = vec![0; 4096];
    let length = rustix::fs::flistxattr(fd, &mut names[..]).unwrap_or(0);
    let mut records = Vec::new();
    for name in names.get(..length).unwrap_or_default().split(|b| *b == 0) {
        let Ok(name) = std::str::from_utf8(name) else {
            continue;
        };
        if is_layer && ELSEWHERE.contains(&name) {
            return Err(io::Error::other(
                "this kernel's overlayfs leaves a part of what changed in the image: use export",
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
