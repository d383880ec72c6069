//! Turns a replica into a plain directory, and back.
//!
//! Invariant: a peer's names are used only here, as single components, to create an entry in a
//! directory that this code has just made. No link is followed.

use super::data;
use super::replica::{Head, Replica};
use crate::blocks::{HOLE, UNKNOWN};
use crate::disk::{self, Context, ensure, invalid};
use crate::index::{IdSet, Index};
use crate::manifest::{self, Appender, Id, Mark, Origin, ROOT, Record, State};
use crate::{Epoch, Position, attributes::Attributes, walk::walk};
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, linkat};
use rustix::io::Errno;
use skep_tree::Writeback;
use std::path::{Path, PathBuf};
use std::{collections::HashMap, ffi::OsStr, fs::File, io, os::unix::ffi::OsStrExt};

struct Builder<'b, 'a> {
    replica: &'b mut Replica<'a>,
    index: Index,
    manifest: File,
    /// Holds the inodes that cannot be linked from the replica, by ID.
    scratch: PathBuf,
    built: IdSet,
    in_scratch: IdSet,
    writeback: Writeback,
}

pub(super) fn build(replica: &mut Replica, target: &Path) -> io::Result<()> {
    ensure(
        replica.head.position.is_some(),
        "this node has no complete copy; choose another node",
    )?;
    let index = replica.index()?;
    let path = replica.manifest();
    let links = index.sorted_links(&path, replica.head.committed)?;
    disk::remove_tree(target)?;
    let scratch = target.join(format!(".skep-{:016x}", disk::random()?));
    disk::create_dir(&scratch)?;
    let (built, in_scratch, writeback) = Default::default();
    let manifest = disk::open(&path)?;
    Builder {
        replica,
        index,
        manifest,
        scratch,
        built,
        in_scratch,
        writeback,
    }
    .run(target, &links)?;
    disk::sync_file_system(target)
}

impl Builder<'_, '_> {
    /// `links` has the parent and the record's offset of each name, sorted.
    fn run(&mut self, target: &Path, links: &[(Id, u32)]) -> io::Result<()> {
        let enter = |dir: &File, name: &Path| {
            disk::open_at(dir, name, OFlags::DIRECTORY | OFlags::NOFOLLOW)
        };
        let mut dir = disk::open(target)?;
        let mut levels = vec![(ROOT, 0)];
        let mut count = 0;
        self.built.insert(ROOT);
        while let Some((id, next)) = levels.pop() {
            let Some((_, offset)) = links.get(next).filter(|(parent, _)| *parent == id) else {
                if id == ROOT {
                    disk::remove_tree(&self.scratch)?;
                }
                // Last, since new entries change its times and would inherit its ACL.
                let above = enter(&dir, Path::new(".."))?;
                self.attributes(id)?.apply(&disk::path_of(&dir).join("."))?;
                dir = above;
                continue;
            };
            levels.push((id, next + 1));
            count += 1;
            let Record::Link { name, child, .. } = manifest::read_at(&self.manifest, *offset)?
            else {
                return Err(invalid("the manifest is damaged"));
            };
            let name = Path::new(OsStr::from_bytes(&name));
            if self.index.get(child).is_dir() {
                ensure(self.built.insert(child), "a directory has two names")?;
                rustix::fs::mkdirat(&dir, name, Mode::RWXU).on("create", name)?;
                dir = enter(&dir, name).on("open", name)?;
                levels.push((child, links.partition_point(|(parent, _)| *parent < child)));
            } else {
                self.link(child, &dir, name).on("create", name)?;
            }
        }
        ensure(
            count == self.index.links.len(),
            "the manifest has files outside its tree",
        )?;
        self.writeback.finish()
    }

    fn attributes(&self, id: Id) -> io::Result<Attributes> {
        self.index.attributes(&self.manifest, id)
    }

    fn link(&mut self, id: Id, dir: &File, name: &Path) -> io::Result<()> {
        let inode = self.index.get(id);
        let attributes = self.attributes(id)?;
        let file = self.replica.file(id);
        let made = self.scratch.join(id.to_string());
        let link = |from: &Path| linkat(CWD, from, dir, name, AtFlags::empty());
        if !self.built.insert(id) {
            return Ok(link(if self.in_scratch.contains(id) {
                &made
            } else {
                &file
            })?);
        }
        if !inode.is_file() {
            attributes.create_special(&made)?;
        } else if disk::size_of(&file)? != Some(inode.state.size) {
            return Err(self.replica.damaged(&file));
        } else {
            match link(&file) {
                Err(Errno::XDEV) => data::copy(&file, &made, &mut self.writeback)?,
                Err(error) => return Err(error.into()),
                Ok(()) => return attributes.apply(&file),
            }
        }
        self.in_scratch.insert(id);
        link(&made)?;
        attributes.apply(&made)
    }
}

/// Reads no data: the first round has it hashed.
pub(super) fn take(replica: &mut Replica, data: &Path, epoch: Epoch) -> io::Result<()> {
    const IN_USE: &str = "it is changing; stop what writes to it";
    // The old replica stays if there is nothing to replace it with.
    disk::open(data)?;
    replica.reset(epoch.volume)?;
    let mut manifest = Appender::open(replica.manifest(), Mark::default())?;
    let mut ids = HashMap::new();
    let mut writeback = Writeback::default();
    let is_complete = walk(data, &mut |entry| {
        let new = ids.len() as Id;
        let id = *ids.entry(entry.identity).or_insert(new);
        if id == new {
            let inode = entry.pin()?.ok_or_else(|| invalid(IN_USE))?;
            let mut content = HOLE;
            if entry.file_type() == FileType::RegularFile {
                let from = inode.path();
                let to = replica.file(id);
                match linkat(CWD, &from, CWD, &to, AtFlags::SYMLINK_FOLLOW) {
                    // An immutable file cannot be linked.
                    Err(Errno::XDEV | Errno::PERM | Errno::MLINK) => {
                        data::copy(&from, &to, &mut writeback)?
                    }
                    other => other.on("create", &to)?,
                }
                content = UNKNOWN;
            }
            manifest.append(&Record::Attributes(
                id,
                Attributes::read(&inode, &entry.stat)?,
            ))?;
            let state = State {
                size: entry.size(),
                content,
                ..State::default()
            };
            manifest.append(&Record::State(id, state, Origin::Replica))?;
        }
        if let Some(parent) = entry.parent {
            let name = entry.name.as_os_str().as_bytes().to_vec();
            manifest.append(&Record::Link {
                parent,
                name,
                child: id,
            })?;
        }
        Ok(Some(id))
    })?;
    ensure(is_complete, IN_USE).on("keep a replica of", data)?;
    manifest.flush()?;
    disk::sync_file_system(&replica.dir)?;
    let position = Some(Position {
        epoch,
        round: 0,
        wall_nanos: disk::wall_nanos(),
    });
    replica.set_head(Head {
        position,
        committed: manifest.end,
        ..replica.head
    })
}
