//! Deduplicates files across layers, so that a new version of an image needs space and writes only
//! for what changed.
//!
//! On file systems with reflinks, blocks are shared (see `blocks`). Others, such as ext4, can share
//! only entire files.
//!
//! A file becomes a hard link to the file at the same path in another layer if owner, mode, mtime
//! and content are identical and neither has extended attributes. This is safe because layers are
//! never modified, and overlayfs copies a file up before a container writes to it. Only the file
//! system counts the references, so any layer can be deleted at any time.
//!
//! Containers see the link count, and some tools check it: gzip skips such a file, and cron ignores
//! it. By default, therefore, only programs, libraries and other files installed by packages are
//! shared.

use super::{reflink::Older, root::Root, stream::Member, tree::is_wanted_xattr};
use crate::{error::Result, limits::COPY_BYTES};
use rustix::fs::{AtFlags, FileType, Mode, OFlags};
use std::{
    collections::BTreeSet,
    fs::{File, Metadata},
    io::{self, Read, Write},
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::fs::{FileExt, MetadataExt},
    },
    path::PathBuf,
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
const ELF: [u8; 4] = *b"\x7fELF";
/// Directories whose files are installed once and then only read (Filesystem Hierarchy Standard,
/// chapter 4). OSTree hard-links all of them too. Applications keep their own files elsewhere,
/// except in `PAGES`.
const INSTALLED: [&str; 11] = [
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
/// Exception to `INSTALLED`: web pages, which entrypoint scripts compress.
const PAGES: &str = "usr/share/nginx";

/// The existing layers whose files a new layer may share.
pub(crate) struct Donors {
    layers: Vec<Root>,
    shares_all: bool,
    /// The file system supports reflinks, so hard links are not needed.
    shares_blocks: bool,
    /// Inodes already linked, so that two distinct files of the new layer never become one.
    taken: BTreeSet<u64>,
}

/// A file in another layer whose metadata matches an entry's. Its content may still differ.
pub(super) struct Twin {
    folder: OwnedFd,
    file: File,
    /// Number of body bytes read so far that matched.
    same: u64,
    /// The body bytes that were read after those and did not match.
    other: Vec<u8>,
}

impl Donors {
    /// Opens the layer directories in `layers`, which are ordered by most likely match first.
    pub(crate) fn new(layers: &[PathBuf], shares_all: bool) -> Self {
        let open = layers.iter().filter_map(|path| Root::open(path).ok());
        let beside = layers.first().and_then(|layer| layer.parent());
        Self {
            layers: open.take(LAYERS_MAX).collect(),
            shares_blocks: beside.is_some_and(super::reflink::are_shared_in),
            shares_all,
            taken: BTreeSet::new(),
        }
    }

    /// Finds a file to share blocks with, for the entry `name` in the directory `place`. Prefers
    /// one of the same size, and otherwise takes the newest.
    pub(super) fn older(&self, place: &[Vec<u8>], name: &[u8], member: &Member) -> Option<Older> {
        if !self.shares_blocks || member.size < FILE_BYTES_MIN {
            return None;
        }
        let folders = self.layers.iter();
        let folders = folders.filter_map(|layer| layer.folder_without_links(place).ok());
        let files = folders.filter_map(|folder| open_regular(&folder, name));
        let (file, _) = files.min_by_key(|(_, about)| about.len() != member.size)?;
        Some(Older(file))
    }

    /// Finds a hard-link candidate for the entry `name` in `parent`, which is the directory at
    /// `place`.
    pub(super) fn find(
        &mut self,
        place: &[Vec<u8>],
        parent: BorrowedFd<'_>,
        name: &[u8],
        member: &Member,
    ) -> Option<Twin> {
        let is_plain = member.kind.is_file() && member.xattrs.is_empty();
        let is_worth_it = member.size >= FILE_BYTES_MIN && !self.shares_blocks;
        if !is_plain || !is_worth_it || self.taken.len() >= FILES_MAX {
            return None;
        }
        let mut layers = self.layers.iter();
        let twin = layers
            .find_map(|layer| Twin::open(layer.folder_without_links(place).ok()?, name, member))?;
        let mut begin = [0; ELF.len()];
        twin.file.read_exact_at(&mut begin, 0).ok()?;
        let is_only_read = begin == ELF || is_installed(place);
        // A new file may inherit an ACL from its directory.
        let may = (self.shares_all || is_only_read) && !has_attributes(parent);
        (may && self.taken.insert(twin.file.metadata().ok()?.ino())).then_some(twin)
    }
}

impl Twin {
    fn open(folder: OwnedFd, name: &[u8], member: &Member) -> Option<Self> {
        let (file, about) = open_regular(&folder, name)?;
        let is_alike = about.len() == member.size
            && about.nlink() < LINKS_MAX
            && (about.uid(), about.gid()) == (member.uid, member.gid)
            && about.mode() & 0o7777 == member.mode
            && (about.mtime(), about.mtime_nsec()) == member.modified
            && !has_attributes(file.as_fd());
        is_alike.then_some(Self {
            folder,
            file,
            same: 0,
            other: Vec::new(),
        })
    }

    /// Reads the body while it matches the candidate, and returns true if all of it does. A corrupt
    /// or unreadable candidate counts as different.
    pub(super) fn matches(&mut self, body: &mut dyn Read) -> Result<bool> {
        let (mut ours, mut theirs) = (vec![0; COPY_BYTES], Vec::new());
        loop {
            let count = body.read(&mut ours)?;
            if count == 0 {
                return Ok(true);
            }
            theirs.resize(count, 0);
            if self.file.read_exact_at(&mut theirs, self.same).is_err()
                || !ours.starts_with(&theirs)
            {
                ours.truncate(count);
                self.other = ours;
                return Ok(false);
            }
            self.same += count as u64;
        }
    }

    /// Hard-links the candidate into `parent`. Returns false on failure, for example if its layer
    /// was deleted meanwhile.
    pub(super) fn link(&self, parent: BorrowedFd<'_>, name: &[u8]) -> bool {
        rustix::fs::linkat(&self.folder, name, parent, name, AtFlags::empty()).is_ok()
    }

    /// Writes the part of the body that `matches` consumed. Returns its length in bytes.
    pub(super) fn give_back(self, to: &mut dyn Write) -> Result<u64> {
        let same: &mut dyn Read = &mut self.file.take(self.same);
        if io::copy(same, to)? < self.same {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        to.write_all(&self.other)?;
        Ok(self.same + self.other.len() as u64)
    }
}

fn is_installed(place: &[Vec<u8>]) -> bool {
    let is_in = |folder: &str| {
        let mut names = place.iter();
        let mut wanted = folder.split('/');
        wanted.all(|name| names.next().is_some_and(|own| own == name.as_bytes()))
    };
    INSTALLED.into_iter().any(is_in) && !is_in(PAGES)
}

fn open_regular(folder: &OwnedFd, name: &[u8]) -> Option<(File, Metadata)> {
    // Check the type before opening, because an image may have any device node under that name.
    let stat = rustix::fs::statat(folder, name, AtFlags::SYMLINK_NOFOLLOW).ok()?;
    if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile {
        return None;
    }
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NOATIME | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::openat(folder, name, flags, Mode::empty()).ok()?);
    let about = file.metadata().ok()?;
    Some((file, about))
}

/// Returns true if the file may have any extended attribute that an archive can set.
fn has_attributes(fd: BorrowedFd<'_>) -> bool {
    let mut names = [0_u8; 256];
    match rustix::fs::flistxattr(fd, &mut names[..]) {
        Ok(_) => names.split(|byte| *byte == 0).any(is_wanted_xattr),
        Err(e) => e != rustix::io::Errno::NOTSUP,
    }
}
