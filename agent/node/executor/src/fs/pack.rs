//! Writes a part of a container's file system as a tar stream, for `cp`, `export` and `commit`.
//!
//! Invariant: equal trees give equal bytes, in every version, because a layer is named by its digest.

use super::diff::is_opaque;
use super::rootfs::Root;
use rustix::fs::OFlags;
use skep_backend::ByteStream;
use skep_base::error::{Error, Result};
use skep_tree::{Device, Entry, Format, Found, HardLinks, Inode, Kind, Order, TarWriter, Xattr};
use smol::channel::{Sender, bounded};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The number of chunks produced ahead of a slow client.
const CHUNKS_AHEAD: usize = 2;
/// Maximum directory depth, the same as for an image layer.
const DEPTH_MAX: usize = 256;
/// Maximum memory for the files whose other hard links are still to come. Files that layers share
/// count too, so this allows for half a million.
const LINKS_BYTES_MAX: usize = 96 << 20;
/// Maximum size of one file's extended attributes. Go reads no larger PAX header.
const XATTRS_BYTES_MAX: usize = 1 << 20;
/// The overlayfs attributes that mark an entry whose content is still in a lower layer. Some
/// kernels use them for renamed directories and for files whose owner changed.
const INDIRECT_XATTRS: [&[u8]; 2] = [b"trusted.overlay.redirect", b"trusted.overlay.metacopy"];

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

/// Streams `path` under `name`, as a tar that a blocking thread builds. An error is the stream's last
/// item.
pub(crate) fn tar_stream(
    root: Root,
    path: PathBuf,
    name: PathBuf,
    scope: ArchiveScope,
) -> ByteStream {
    let (chunks, stream) = bounded(CHUNKS_AHEAD);
    skep_base::threads::unblock(move || {
        if let Err(error) = write_archive(&root, &path, &name, scope, &chunks)
            // There is no need to report an error to a client that has disconnected.
            && error.kind() != io::ErrorKind::BrokenPipe
        {
            let message = format!("{}: {error}", path.display());
            let _ = chunks.send_blocking(Err(Error::internal(message)));
        }
    })
    .detach();
    Box::pin(stream)
}

/// A writer that hands each write to a function, as one chunk of a stream.
pub(crate) struct ChunkWriter<'a> {
    pub(crate) send: &'a dyn Fn(&[u8]) -> io::Result<()>,
}

impl Write for ChunkWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (self.send)(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_archive(
    root: &Root,
    path: &Path,
    name: &Path,
    scope: ArchiveScope,
    chunks: &Sender<Result<Vec<u8>>>,
) -> io::Result<()> {
    let send = |chunk: &[u8]| {
        let sent = chunks.send_blocking(Ok(chunk.to_vec()));
        sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
    };
    let parent = path.parent().unwrap_or(Path::new("/"));
    let parent = File::from(root.open(parent, OFlags::RDONLY | OFlags::DIRECTORY)?);
    let mut packer = Packer {
        tar: TarWriter::new(ChunkWriter { send: &send }, Format::Layer),
        links: HardLinks::new(LINKS_BYTES_MAX),
        name,
        scope,
        device: parent.metadata()?.dev(),
    };
    let top = path.file_name().map_or(Path::new("."), Path::new);
    skep_tree::walk(&parent, top, Order::Sorted, &mut |found| {
        packer.visit(found)
    })?;
    packer.tar.finish().map(drop)
}

struct Packer<'a> {
    tar: TarWriter<ChunkWriter<'a>>,
    links: HardLinks,
    /// The name of the top in the archive.
    name: &'a Path,
    scope: ArchiveScope,
    /// The device of the root.
    device: u64,
}

impl Packer<'_> {
    /// Returns `Some` for a directory whose content belongs in the archive.
    fn visit(&mut self, found: &Found<'_, ()>) -> io::Result<Option<()>> {
        // Files come and go, above all in /proc and /tmp.
        let Some(inode) = found.open()? else {
            return Ok(None);
        };
        let name = match found.depth {
            0 => self.name.to_owned(),
            _ => self.name.join(found.path),
        };
        match inode.kind() {
            Kind::Directory if found.depth > DEPTH_MAX => {
                Err(io::Error::other("directory tree is too deep"))
            }
            Kind::Directory => self.append_dir(&inode, &name),
            // Tar cannot represent sockets, and they are useless outside the container.
            Kind::Socket => Ok(None),
            _ => self.append_other(&inode, &name).map(|()| None),
        }
    }

    fn append_dir(&mut self, dir: &Inode, name: &Path) -> io::Result<Option<()>> {
        let mut entry = dir.entry(name.join("").into_os_string().into_vec())?;
        // The root of an export has no name.
        if !entry.path.is_empty() {
            entry.xattrs = self.xattrs(dir)?;
            self.tar.append(&entry, io::empty())?;
        }
        if self.scope != ArchiveScope::WithMounts && dir.metadata.dev() != self.device {
            return Ok(None);
        }
        if self.scope == ArchiveScope::Layer && is_opaque(&dir.path().join("")) {
            self.append_whiteout(entry, &name.join(".wh..wh..opq"))?;
        }
        Ok(Some(()))
    }

    fn append_other(&mut self, inode: &Inode, name: &Path) -> io::Result<()> {
        let mut entry = inode.entry(name.as_os_str().as_bytes())?;
        // overlayfs marks a deleted file with a character device 0/0.
        let is_whiteout = entry.kind == Kind::CharDevice && entry.device == Some(Device::default());
        if self.scope == ArchiveScope::Layer && is_whiteout {
            let mut whiteout = std::ffi::OsString::from(".wh.");
            whiteout.push(name.file_name().unwrap_or_default());
            return self.append_whiteout(entry, &name.with_file_name(whiteout));
        }
        // It is opened first, so that no later name links to a file that was left out.
        let file = match (entry.kind == Kind::File).then(|| inode.read()).transpose() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            opened => opened?,
        };
        self.links.apply(&mut entry, inode)?;
        match file.filter(|_| entry.kind == Kind::File) {
            Some(file) => {
                entry.xattrs = self.xattrs(inode)?;
                // The header has the size already, so a file that shrinks is padded.
                self.tar.append(&entry, file.chain(io::repeat(0)))
            }
            None => self.tar.append(&entry, io::empty()),
        }
    }

    /// Appends a whiteout: an empty file whose name hides content of lower layers.
    fn append_whiteout(&mut self, like: Entry, name: &Path) -> io::Result<()> {
        let whiteout = Entry {
            path: name.as_os_str().as_bytes().to_vec(),
            kind: Kind::File,
            xattrs: Vec::new(),
            ..like
        };
        self.tar.append(&whiteout, io::empty())
    }

    /// Returns the capabilities and the `user.*` extended attributes.
    fn xattrs(&self, inode: &Inode) -> io::Result<Vec<Xattr>> {
        let mut xattrs = match inode.xattrs(XATTRS_BYTES_MAX) {
            // A mounted file system may refuse them, and its files are still wanted.
            Err(error) if error.raw_os_error().is_some() && self.scope != ArchiveScope::Layer => {
                Vec::new()
            }
            read => read?,
        };
        let is_indirect = |xattr: &Xattr| INDIRECT_XATTRS.contains(&xattr.name.as_slice());
        if self.scope == ArchiveScope::Layer && xattrs.iter().any(is_indirect) {
            return Err(io::Error::other(
                "this kernel's overlayfs keeps some changed files in the image's layers: use export",
            ));
        }
        xattrs.retain(|Xattr { name, .. }| {
            let is_wanted = name == b"security.capability" || name.starts_with(b"user.");
            // The key of a PAX record is UTF-8.
            is_wanted && str::from_utf8(name).is_ok()
        });
        Ok(xattrs)
    }
}
