//! Deduplicates files across layers, so that a new version of an image needs space and writes only
//! for what changed.
//!
//! On file systems with reflinks, blocks are shared (see `reflink`). Others, such as ext4, can
//! share only entire files.
//!
//! A file becomes a hard link to the file at the same path in another layer if owner, mode, mtime
//! and content are identical and neither has extended attributes. This is safe because layers are
//! never modified, and overlayfs copies a file up before a container writes to it. Only the file
//! system counts the references, so any layer can be deleted at any time.
//!
//! Containers see the link count, and some tools check it: gzip skips such a file, and cron ignores
//! it. By default, therefore, only programs, libraries and other files installed by packages are
//! shared.

use super::apply::is_allowed_xattr;
use super::reflink::ReflinkSource;
use super::safe_root::RootDir;
use crate::error::Result;
use crate::limits::COPY_BUFFER_BYTES;
use crate::staging::StagedFile;
use rustix::fs::{AtFlags, FileType, Mode, OFlags};
use skep_tree::Entry;
use std::{
    collections::BTreeSet,
    fs::{File, Metadata},
    io::{self, Read, Write},
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::fs::{FileExt, MetadataExt},
    },
    path::PathBuf,
    sync::Arc,
};

/// Minimum size of a shared file. Smaller files are numerous and take only one block.
const FILE_BYTES_MIN: u64 = 4 << 10;
/// Maximum number of layers searched, each needing a file descriptor. This covers the last few
/// images.
const LAYERS_MAX: usize = 64;
/// Maximum number of shared files per layer. Tracking them takes about 2 MB of memory.
const FILES_MAX: usize = 100_000;
/// Link count from which a file is no longer shared. ext4 allows 65,000 links, and one image that
/// uses nearly all of them must not stop the next from creating its own hard links.
const LINKS_MAX: u64 = 10_000;
/// The magic number of programs and shared libraries.
const ELF_MAGIC: [u8; 4] = *b"\x7fELF";
/// Directories whose files are installed once and then only read (Filesystem Hierarchy Standard,
/// chapter 4). OSTree hard-links all of them too. Applications keep their own files elsewhere,
/// except in `WEB_ROOT`.
const PACKAGE_DIRS: [&str; 11] = [
    "bin",
    "sbin",
    "lib",
    "usr/bin",
    "usr/sbin",
    "usr/lib",
    "usr/lib64",
    "usr/libexec",
    "usr/include",
    "usr/local/lib",
    "usr/share",
];
/// Exception to `PACKAGE_DIRS`: web pages, which entrypoint scripts compress.
const WEB_ROOT: &str = "usr/share/nginx";

/// The existing layers whose files a new layer may share.
pub(crate) struct DedupSources {
    layers: Vec<RootDir>,
    /// The tar that is being unpacked, if its files are on the disk already.
    pub(crate) staged: Option<Arc<StagedFile>>,
    dedup_all_files: bool,
    /// The file system supports reflinks, so hard links are not needed.
    supports_reflinks: bool,
    /// Inodes already linked, so that two distinct files of the new layer never become one.
    linked_inodes: BTreeSet<u64>,
}

/// A file in another layer whose metadata matches an entry's. Its content may still differ.
pub(super) struct DedupCandidate {
    dir: OwnedFd,
    file: File,
    /// Number of body bytes read so far that matched.
    matched_bytes: u64,
    /// The body bytes that were read after those and did not match.
    mismatch: Vec<u8>,
}

impl DedupSources {
    /// Opens the layer directories in `layers`, which are ordered by most likely match first.
    pub(crate) fn new(layers: &[PathBuf], dedup_all_files: bool) -> Self {
        let open = layers.iter().filter_map(|path| RootDir::open(path).ok());
        let layers_dir = layers.first().and_then(|layer| layer.parent());
        Self {
            layers: open.take(LAYERS_MAX).collect(),
            supports_reflinks: layers_dir.is_some_and(super::reflink::is_supported),
            staged: None,
            dedup_all_files,
            linked_inodes: BTreeSet::new(),
        }
    }

    /// Links the staged file for the entry whose content is at `offset` in the tar, and opens it.
    pub(super) fn link_staged(
        &self,
        parent: BorrowedFd<'_>,
        name: &[u8],
        entry: &Entry,
        offset: u64,
    ) -> Option<File> {
        let staged = self.staged.as_ref()?;
        // A new file may inherit an ACL from its directory.
        if entry.size < FILE_BYTES_MIN || has_xattrs(parent) {
            return None;
        }
        staged.link(offset, entry.size, parent, name)
    }

    /// Finds a file to share blocks with, for the entry `name` in the directory `dir_path`. Prefers
    /// one of the same size, and otherwise takes the newest.
    pub(super) fn find_reflink_source(
        &self,
        dir_path: &[Vec<u8>],
        name: &[u8],
        entry: &Entry,
    ) -> Option<ReflinkSource> {
        if !self.supports_reflinks || entry.size < FILE_BYTES_MIN {
            return None;
        }
        let dirs = self.layers.iter();
        let dirs = dirs.filter_map(|layer| layer.open_dir_nofollow(dir_path).ok());
        let files = dirs.filter_map(|dir| open_regular(&dir, name));
        let (file, _) = files.min_by_key(|(_, metadata)| metadata.len() != entry.size)?;
        Some(ReflinkSource { file })
    }

    /// Finds a hard-link candidate for the entry `name` in `parent`, which is the directory at
    /// `dir_path`.
    pub(super) fn find_link_candidate(
        &mut self,
        dir_path: &[Vec<u8>],
        parent: BorrowedFd<'_>,
        name: &[u8],
        entry: &Entry,
    ) -> Option<DedupCandidate> {
        let is_plain = entry.xattrs.is_empty();
        let is_worthwhile = entry.size >= FILE_BYTES_MIN && !self.supports_reflinks;
        if !is_plain || !is_worthwhile || self.linked_inodes.len() >= FILES_MAX {
            return None;
        }
        let mut layers = self.layers.iter();
        let candidate = layers.find_map(|layer| {
            DedupCandidate::open(layer.open_dir_nofollow(dir_path).ok()?, name, entry)
        })?;
        let mut magic = [0; ELF_MAGIC.len()];
        candidate.file.read_exact_at(&mut magic, 0).ok()?;
        let is_read_only = magic == ELF_MAGIC || is_package_dir(dir_path);
        // A new file may inherit an ACL from its directory.
        let may_link = (self.dedup_all_files || is_read_only) && !has_xattrs(parent);
        (may_link
            && self
                .linked_inodes
                .insert(candidate.file.metadata().ok()?.ino()))
        .then_some(candidate)
    }
}

impl DedupCandidate {
    fn open(dir: OwnedFd, name: &[u8], entry: &Entry) -> Option<Self> {
        let (file, metadata) = open_regular(&dir, name)?;
        let is_match = metadata.len() == entry.size
            && metadata.nlink() < LINKS_MAX
            && (metadata.uid(), metadata.gid()) == (entry.uid, entry.gid)
            && metadata.mode() & 0o7777 == entry.mode
            && (metadata.mtime(), metadata.mtime_nsec())
                == (entry.mtime.seconds, entry.mtime.nanos.into())
            && !has_xattrs(file.as_fd());
        is_match.then_some(Self {
            dir,
            file,
            matched_bytes: 0,
            mismatch: Vec::new(),
        })
    }

    /// Reads the body while it matches the candidate, and returns true if all of it does. A corrupt
    /// or unreadable candidate counts as different.
    pub(super) fn matches(&mut self, body: &mut dyn Read) -> Result<bool> {
        let mut ours = vec![0; COPY_BUFFER_BYTES];
        let mut theirs = Vec::new();
        loop {
            let count = body.read(&mut ours)?;
            if count == 0 {
                return Ok(true);
            }
            theirs.resize(count, 0);
            if self
                .file
                .read_exact_at(&mut theirs, self.matched_bytes)
                .is_err()
                || !ours.starts_with(&theirs)
            {
                ours.truncate(count);
                self.mismatch = ours;
                return Ok(false);
            }
            self.matched_bytes += count as u64;
        }
    }

    /// Hard-links the candidate into `parent`. Returns false on failure, for example if its layer
    /// was deleted meanwhile.
    pub(super) fn link(&self, parent: BorrowedFd<'_>, name: &[u8]) -> bool {
        rustix::fs::linkat(&self.dir, name, parent, name, AtFlags::empty()).is_ok()
    }

    /// Writes the part of the body that `matches` consumed. Returns its length in bytes.
    pub(super) fn write_consumed(self, writer: &mut dyn Write) -> Result<u64> {
        let prefix: &mut dyn Read = &mut self.file.take(self.matched_bytes);
        if io::copy(prefix, writer)? < self.matched_bytes {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        writer.write_all(&self.mismatch)?;
        Ok(self.matched_bytes + self.mismatch.len() as u64)
    }
}

fn is_package_dir(dir_path: &[Vec<u8>]) -> bool {
    let is_in = |dir: &str| {
        let mut names = dir_path.iter();
        let mut wanted = dir.split('/');
        wanted.all(|name| {
            names
                .next()
                .is_some_and(|component| component == name.as_bytes())
        })
    };
    PACKAGE_DIRS.into_iter().any(is_in) && !is_in(WEB_ROOT)
}

fn open_regular(dir: &OwnedFd, name: &[u8]) -> Option<(File, Metadata)> {
    // Check the type before opening, because an image may have any device node under that name.
    let stat = rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW).ok()?;
    if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile {
        return None;
    }
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NOATIME | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::openat(dir, name, flags, Mode::empty()).ok()?);
    let metadata = file.metadata().ok()?;
    Some((file, metadata))
}

/// Returns true if the file may have any extended attribute that an archive can set.
fn has_xattrs(fd: BorrowedFd<'_>) -> bool {
    let mut names = [0_u8; 256];
    match rustix::fs::flistxattr(fd, &mut names[..]) {
        Ok(_) => names.split(|byte| *byte == 0).any(is_allowed_xattr),
        Err(e) => e != rustix::io::Errno::NOTSUP,
    }
}
