//! Finds what a replaced primary had and its replicas did not. It compares the files with its own
//! copy of each replica's manifest, as far as that replica has acknowledged a commit.

use crate::attributes::Attributes;
use crate::blocks::CHUNK;
use crate::disk::{self, Context, ensure, invalid};
use crate::index::Index;
use crate::manifest::{Id, Mark};
use crate::walk::{Entry, walk};
use crate::witness::Witnesses;
use crate::{Epoch, store};
use rustix::fs::FileType;
use skep_tree::Writeback;
use std::collections::{BTreeSet, HashMap};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const ACKNOWLEDGED: &str = "acknowledged";
const ACKNOWLEDGED_BYTES: usize = 20;
/// Stands for a directory that the replica lacks.
const MISSING: Id = Id::MAX;
/// With more unsent files, the whole volume is kept.
const PATHS_MAX: usize = 100_000;

/// Durably notes that the replica has committed the manifest in `state` up to `committed`. The
/// file is overwritten in place, which costs the disk one block. The mark's checksum validates it.
pub(crate) fn acknowledge(state: &Path, epoch: Epoch, committed: Mark) -> io::Result<()> {
    disk::sync(&state.join("manifest"))?;
    let path = state.join(ACKNOWLEDGED);
    let id = epoch.id.to_le_bytes();
    let offset = committed.offset.to_le_bytes();
    let file = disk::open_rw(&path)?;
    file.write_all_at(&[&id[..], &offset, &committed.checksum].concat(), 0)
        .and_then(|()| file.sync_data())
        .on("write", &path)
}

fn acknowledged(state: &Path, epoch: Epoch) -> Option<Index> {
    let bytes: [u8; ACKNOWLEDGED_BYTES] = std::fs::read(state.join(ACKNOWLEDGED))
        .ok()?
        .try_into()
        .ok()?;
    let (id, rest) = bytes.split_first_chunk()?;
    let (offset, checksum) = rest.split_first_chunk()?;
    let committed = Mark {
        offset: u32::from_le_bytes(*offset),
        checksum: checksum.try_into().ok()?,
    };
    let is_current = u64::from_le_bytes(*id) == epoch.id;
    Index::load(&state.join("manifest"), epoch.volume, committed)
        .ok()
        .filter(|_| is_current)
}

/// The files of a quiet directory that some replica never received as they are.
pub struct Unsent {
    data: PathBuf,
    /// Relative to `data`, with the directories above them.
    paths: BTreeSet<PathBuf>,
}

impl Unsent {
    /// Compares `data`, the primary of `epoch`, with the replicas whose state directories are given.
    ///
    /// # Errors
    /// Also if it is unknown what one of them had.
    pub fn find(
        data: &Path,
        epoch: Epoch,
        states: &[PathBuf],
        witnesses: &Path,
    ) -> io::Result<Self> {
        const UNKNOWN: &str = "it is unknown which files the replicas had";
        ensure(!states.is_empty(), UNKNOWN)?;
        let witnesses = Witnesses::load(witnesses, epoch)?;
        let mut paths = BTreeSet::new();
        let mut buffer = vec![0; CHUNK];
        for state in states {
            let index = acknowledged(state, epoch).ok_or_else(|| invalid(UNKNOWN))?;
            let is_complete = walk(data, &mut |entry| {
                if !was_sent(entry, &index, &witnesses, &mut buffer)? {
                    paths.extend(entry.path.ancestors().map(Path::to_owned));
                }
                ensure(paths.len() <= PATHS_MAX, "most files are new")?;
                Ok(Some(entry.id_in(&index).unwrap_or(MISSING)))
            })?;
            ensure(is_complete, "it is changing; stop what writes to it")?;
        }
        Ok(Self {
            data: data.to_owned(),
            paths,
        })
    }

    pub fn is_empty(&self) -> bool {
        self.paths.is_empty()
    }

    /// Durably creates the directory `target` with a copy of these files.
    pub fn copy_to(&self, target: &Path) -> io::Result<()> {
        let mut writeback = Writeback::default();
        let mut unfinished = Vec::new();
        let mut first_names: HashMap<u64, PathBuf> = HashMap::new();
        walk(&self.data, &mut |entry| {
            if !self.paths.contains(entry.path) {
                return Ok(None);
            }
            let to = target.join(entry.path);
            let inode = entry.pin()?.ok_or_else(|| invalid("it is changing"))?;
            let attributes = Attributes::read(&inode, &entry.stat)?;
            match (entry.file_type(), first_names.get(&entry.identity)) {
                (_, Some(first)) => std::fs::hard_link(first, &to)?,
                (FileType::Directory, _) => std::fs::create_dir(&to)?,
                (FileType::RegularFile, _) => store::copy_file(&inode.path(), &to, &mut writeback)?,
                _ => attributes.create_special(&to)?,
            }
            first_names.insert(entry.identity, to.clone());
            unfinished.push((to, attributes));
            Ok(Some(0))
        })?;
        writeback.finish()?;
        // A directory comes last, since new entries change its times and would inherit its ACL.
        for (path, attributes) in unfinished.iter().rev() {
            attributes.apply(path)?;
        }
        disk::sync_file_system(target)
    }
}

/// Only content counts: a directory, a socket or a changed mode is nothing that a user would miss.
fn was_sent(
    entry: &Entry,
    index: &Index,
    witnesses: &Witnesses,
    buffer: &mut [u8],
) -> io::Result<bool> {
    let kind = entry.file_type();
    if !matches!(kind, FileType::RegularFile | FileType::Symlink) {
        return Ok(true);
    }
    let Some(sent) = entry.id_in(index).map(|id| index.get(id)) else {
        return Ok(false);
    };
    let Some(inode) = entry.pin()? else {
        return Ok(false);
    };
    if kind == FileType::Symlink {
        let attributes = Attributes::read(&inode, &entry.stat)?;
        return Ok(index.hash_attributes(&attributes)? == sent.attributes);
    }
    if sent.state.size != entry.size() {
        return Ok(false);
    }
    let file = disk::open(&inode.path())?;
    match index
        .hasher
        .file(&file, entry.size(), buffer, &mut |_| Ok(()))
    {
        // A bad sector in a file that was sent whole costs nothing.
        Err(error) if error.raw_os_error() == Some(libc::EIO) => {
            let version = witnesses.version(&entry.stat);
            let is_same = witnesses.matches(version, sent.state.content) == Some(true);
            is_same.then_some(true).ok_or(error)
        }
        // A witness is not enough: a power cut can keep a write and lose its ctime.
        hashed => Ok(hashed? == sent.state.content),
    }
}
