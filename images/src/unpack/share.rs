//! Files that another layer has, too, are on the card once: an image's next version
//! takes room, and writes, for what changed.
//!
//! Where the file system can share blocks, that is done (`blocks`). Elsewhere, as on
//! ext4, only whole files can be shared.
//!
//! A file becomes a hard link to the one at the same place in another layer, if owner,
//! mode, time and every byte are the same, and neither has attributes. Layers are never
//! written to, and overlayfs copies a file before a container does. Nothing counts who
//! shares what but the file system: any layer may go at any time.
//!
//! A container sees the number of links, and some tools mind: gzip leaves such a file
//! alone, cron does not read it. So only programs, libraries and what packages
//! install beside them are shared, unless somebody asks for all.

use super::{blocks::Older, root::Root, stream::Member, tree::is_wanted_xattr};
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

/// Bytes from which on a file is looked for: smaller ones are many, and take a block.
const FILE_BYTES_MIN: u64 = 4 << 10;
/// Layers that are looked into, each with a descriptor: the last few images'.
const LAYERS_MAX: usize = 64;
/// Files that one layer shares: some 2 MB of memory.
const FILES_MAX: usize = 100_000;
/// Names that a file may have and get more: ext4 allows 65,000, and an image that
/// takes nearly all of them must not keep the next from its own.
const LINKS_MAX: u64 = 10_000;
/// What programs and libraries begin with.
const ELF: [u8; 4] = *b"\x7fELF";
/// Folders of what is installed and then only read (Filesystem Hierarchy Standard,
/// chapter 4): OSTree links all of them, too. Applications' own files lie elsewhere, ...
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
/// ... but for pages, which entrypoints compress.
const PAGES: &str = "usr/share/nginx";

/// Layers whose files a new one may share.
pub(crate) struct Donors {
    layers: Vec<Root>,
    shares_all: bool,
    /// The file system does: no file needs a second name.
    shares_blocks: bool,
    /// Inodes: what are two files in the new layer does not become one.
    taken: BTreeSet<u64>,
}

/// Another layer's file that is like a member in all but, maybe, its content.
pub(super) struct Twin {
    folder: OwnedFd,
    file: File,
    /// Bytes of the member's body that were read and are the same.
    same: u64,
    /// What was read after those.
    other: Vec<u8>,
}

impl Donors {
    /// `layers`: their folders, the most likely first.
    pub(crate) fn new(layers: &[PathBuf], shares_all: bool) -> Self {
        let open = layers.iter().filter_map(|path| Root::open(path).ok());
        let beside = layers.first().and_then(|layer| layer.parent());
        Self {
            layers: open.take(LAYERS_MAX).collect(),
            shares_blocks: beside.is_some_and(super::blocks::are_shared_in),
            shares_all,
            taken: BTreeSet::new(),
        }
    }

    /// The file whose blocks a member may share that is to be `name` in the folder at
    /// `place`: one of its size, else the newest.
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

    /// The twin of a member that is to be `name` in `parent`, the folder at `place`.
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
        // A file may inherit an access list from its folder.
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

    /// Reads the body as far as it is the twin's; says whether all of it is. A twin
    /// that the card has spoilt, or cannot read, differs.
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

    /// Gives the twin its name in `parent`, too. Not if its layer went meanwhile.
    pub(super) fn link(&self, parent: BorrowedFd<'_>, name: &[u8]) -> bool {
        rustix::fs::linkat(&self.folder, name, parent, name, AtFlags::empty()).is_ok()
    }

    /// Writes what was read of the body; gives its bytes.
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
    // Before it is opened: an image may have any device under that name.
    let stat = rustix::fs::statat(folder, name, AtFlags::SYMLINK_NOFOLLOW).ok()?;
    if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile {
        return None;
    }
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NOATIME | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::openat(folder, name, flags, Mode::empty()).ok()?);
    let about = file.metadata().ok()?;
    Some((file, about))
}

/// Whether it may have any that an archive can give.
fn has_attributes(fd: BorrowedFd<'_>) -> bool {
    let mut names = [0_u8; 256];
    match rustix::fs::flistxattr(fd, &mut names[..]) {
        Ok(_) => names.split(|byte| *byte == 0).any(is_wanted_xattr),
        Err(e) => e != rustix::io::Errno::NOTSUP,
    }
}
