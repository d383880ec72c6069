//! Builds a volume as a directory. A recording may change any file until its end, so the content of files waits
//! in a *spool*: a directory beside the target, with one file for each inode.

use super::CheckRoom;
use super::metadata::{self, Created, Directory};
use super::tree::{FileState, Id, Leaf, Store};
use skep_tree::{Entry, Kind};
use std::fs::{self, File};
use std::io::{self, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The free space is looked up each time that this many bytes have been written.
const ROOM_CHECK_BYTES: u64 = 4 << 20;
/// A new file takes about this much space, whatever its size.
const FILE_BYTES_MIN: u64 = 4096;

pub(super) struct Spool<'a> {
    dir: PathBuf,
    target: PathBuf,
    open: Option<(Id, Arc<File>)>,
    check_room: CheckRoom<'a>,
    /// How many more bytes the last look at the free space has allowed.
    allowance: u64,
    #[cfg(target_os = "linux")]
    writeback: skep_tree::Writeback,
}

impl<'a> Spool<'a> {
    /// Returns `None` without a target, for a volume that is only counted.
    pub(super) fn beside(
        target: Option<&Path>,
        check_room: CheckRoom<'a>,
    ) -> io::Result<Option<Self>> {
        let Some(target) = target else {
            return Ok(None);
        };
        let dir = target.with_added_extension("spool");
        metadata::create_private_dir(&dir)?;
        Ok(Some(Self {
            dir,
            target: target.to_owned(),
            open: None,
            check_room,
            allowance: 0,
            #[cfg(target_os = "linux")]
            writeback: skep_tree::Writeback::default(),
        }))
    }

    fn path(&self, id: Id) -> PathBuf {
        self.dir.join(id.to_string())
    }

    fn reserve(&mut self, bytes: u64) -> io::Result<()> {
        if self.allowance < bytes {
            self.allowance = bytes.max(ROOM_CHECK_BYTES);
            (self.check_room)(&self.dir, self.allowance)?;
        }
        self.allowance -= bytes;
        Ok(())
    }

    fn file(&mut self, id: Id) -> io::Result<Arc<File>> {
        if let Some((_, file)) = self.open.as_ref().filter(|(open, _)| *open == id) {
            return Ok(file.clone());
        }
        self.reserve(FILE_BYTES_MIN)?;
        let mut options = File::options();
        let file = Arc::new(
            options
                .write(true)
                .create(true)
                .truncate(false)
                .open(self.path(id))?,
        );
        self.open = Some((id, file.clone()));
        Ok(file)
    }
}

impl Drop for Spool<'_> {
    fn drop(&mut self) {
        self.open = None;
        // It has only files that no name refers to, or that the target has too.
        let _ = fs::remove_dir_all(&self.dir);
    }
}

impl Store for Option<Spool<'_>> {
    type Directory = Option<Directory>;

    fn write(&mut self, id: Id, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let Some(spool) = self else {
            return Ok(());
        };
        spool.reserve(bytes.len() as u64)?;
        let file = spool.file(id)?;
        file.as_ref().seek(SeekFrom::Start(offset))?;
        file.as_ref().write_all(bytes)?;
        // Unpaced writes to a slow card would block the node's other writers.
        #[cfg(target_os = "linux")]
        spool.writeback.wrote(&file, bytes.len())?;
        Ok(())
    }

    fn set_state(&mut self, id: Id, state: FileState, length: u64) -> io::Result<()> {
        match self {
            Some(spool) if state.size != length => spool.file(id)?.set_len(state.size),
            _ => Ok(()),
        }
    }

    fn remove(&mut self, id: Id, length: u64) -> io::Result<()> {
        match self {
            Some(spool) if length > 0 => {
                spool.open = None;
                fs::remove_file(spool.path(id))
            }
            _ => Ok(()),
        }
    }

    fn enter_root(&mut self, _: &Entry) -> io::Result<Self::Directory> {
        let Some(spool) = self else {
            return Ok(None);
        };
        spool.open = None;
        #[cfg(target_os = "linux")]
        spool.writeback.finish()?;
        Directory::create(spool.target.clone()).map(Some)
    }

    fn enter(
        &mut self,
        parent: &Self::Directory,
        name: &[u8],
        _: &Entry,
    ) -> io::Result<Self::Directory> {
        let create = |parent: &Directory| Directory::create(parent.join(name)?);
        parent.as_ref().map(create).transpose()
    }

    fn add(&mut self, directory: &mut Self::Directory, leaf: &Leaf<'_>) -> io::Result<Created> {
        let Some((spool, directory)) = self.as_ref().zip(directory.as_ref()) else {
            return Ok(Created::Whole);
        };
        let created = create(&spool.path(leaf.id), &directory.join(leaf.name)?, leaf);
        created.map_err(|error| skep_tree::at(leaf.name, &error))
    }

    fn leave(
        &mut self,
        directory: Self::Directory,
        _: &[u8],
        entry: &Entry,
        _: Option<&mut Self::Directory>,
    ) -> io::Result<Created> {
        // This is last, because new entries would change its times and inherit its ACL.
        directory.map_or(Ok(Created::Whole), |directory| {
            metadata::apply(&directory.path, entry)
        })
    }
}

/// Gives an inode one of its names.
fn create(spooled: &Path, path: &Path, leaf: &Leaf<'_>) -> io::Result<Created> {
    // Two names may be one on a file system that ignores case, and a rename would replace the first.
    if path.symlink_metadata().is_ok() {
        return Err(io::ErrorKind::AlreadyExists.into());
    }
    if leaf.entry.kind != Kind::File {
        return metadata::create_special(path, leaf.entry);
    }
    if !spooled.exists() {
        File::create_new(spooled)?;
    }
    if leaf.is_last_name {
        fs::rename(spooled, path)?;
    } else if fs::hard_link(spooled, path).is_ok() {
        // The last name sets the metadata, which might forbid another link.
        return Ok(Created::Whole);
    } else {
        fs::copy(spooled, path)?;
    }
    metadata::apply(path, leaf.entry)
}
