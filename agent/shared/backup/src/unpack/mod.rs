//! Turns the sections of a backup into directories, on a node or on any laptop.
//!
//! | module | job |
//! |---|---|
//! | `recording` | reads the stream of a replication round |
//! | `recording_writer` | writes one, for a volume that is stored in another form |
//! | `tree` | gathers one volume's inodes and names |
//! | `spool` | builds its directory |
//! | `archive` | writes it as a tar archive instead |
//! | `metadata` | gives a file as much of its metadata as this system and user allow |
//!
//! Invariant: a name is created only in a directory that this code has just made, and replaces
//! nothing. So no link in a backup leads a write elsewhere.

mod archive;
mod metadata;
mod recording;
mod recording_writer;
mod spool;
#[cfg(test)]
mod tests;
mod tree;

pub use archive::recording_to_tar;
pub(crate) use metadata::Created;
pub(crate) use recording::read as read_recording;
pub(crate) use recording_writer::RecordingWriter;
pub(crate) use tree::{FileState, Leaf, Store, Tree};

use serde::{Deserialize, Serialize};
use skep_tree::{Kind, TarReader};
use spool::Spool;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// In a recording, the name of the directory that has the ledger of each volume with a project's
/// files, under the volume's name. Without its ledger, no later release would update those files.
pub const LEDGERS: &str = "+ledgers";

/// Fails unless the disk of a directory can take that many more bytes.
pub type CheckRoom<'a> = &'a dyn Fn(&Path, u64) -> io::Result<()>;

/// What one volume holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Totals {
    /// Its regular files, and the sum of their sizes.
    pub files: u64,
    pub bytes: u64,
    /// The devices, pipes and links that this system or user cannot create.
    #[serde(skip)]
    pub skipped: u64,
    /// The entries with extended attributes that the target's file system cannot store.
    #[serde(skip)]
    pub without_attributes: u64,
}

impl Totals {
    fn count(&mut self, created: Created) {
        self.skipped += u64::from(created == Created::Nothing);
        self.without_attributes += u64::from(created == Created::WithoutAttributes);
    }
}

/// What tells one state of a volume from another, without its content.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// A hash of each regular file's inode. It outlasts a reboot. A tar archive has none.
    pub files: BTreeSet<u64>,
    pub bytes: u64,
}

/// Returns the summary of each volume in a recording.
pub fn summarize_recording(input: &mut dyn Read) -> io::Result<BTreeMap<String, Summary>> {
    let trees = recording::read(input, &mut |_| Ok(None::<Spool<'_>>))?;
    Ok(trees
        .into_iter()
        .map(|(name, tree)| (name, tree.summarize()))
        .collect())
}

pub fn summarize_tar(input: &mut dyn Read) -> io::Result<Summary> {
    read_tar(input, None::<Spool<'_>>).map(Tree::summarize)
}

/// Builds the volumes of a recording that `targets` names as those new directories. Returns the
/// totals of all its volumes, so without targets it checks the recording.
pub fn recording(
    input: &mut dyn Read,
    targets: &BTreeMap<String, PathBuf>,
    check_room: CheckRoom<'_>,
) -> io::Result<BTreeMap<String, Totals>> {
    let spool =
        &mut |name: &str| Spool::beside(targets.get(name).map(PathBuf::as_path), check_room);
    let trees = recording::read(input, spool)?;
    let is_recorded =
        |wanted: &String| wanted == LEDGERS || trees.iter().any(|(name, _)| name == wanted);
    if !targets.keys().all(is_recorded) {
        return Err(invalid(
            "the recording lacks a volume that the backup lists",
        ));
    }
    let mut all = BTreeMap::new();
    for (name, tree) in trees {
        let (totals, _) = tree.build()?;
        all.insert(name, totals);
    }
    Ok(all)
}

/// Like [`recording`], for a volume's tar archive.
pub fn tar(
    input: &mut dyn Read,
    target: Option<&Path>,
    check_room: CheckRoom<'_>,
) -> io::Result<Totals> {
    let (totals, _) = read_tar(input, Spool::beside(target, check_room)?)?.build()?;
    Ok(totals)
}

pub(crate) fn read_tar<S: Store>(input: &mut dyn Read, store: S) -> io::Result<Tree<S>> {
    let mut tree = Tree::new(0, store);
    tree.add_root();
    let mut archive = TarReader::strict(&mut *input);
    while let Some(mut member) = archive.next_member()? {
        member.resolve_acls()?;
        let entry = member.entry.clone();
        let id = tree.add_entry(&entry)?;
        if entry.kind == Kind::File {
            member
                .body
                .for_each_data(|offset, bytes| tree.write(id, offset, bytes))?;
            tree.set_state(
                id,
                FileState {
                    size: entry.size,
                    stamp: 0,
                },
            )?;
        }
    }
    io::copy(input, &mut io::sink())?;
    Ok(tree)
}

pub(crate) fn invalid(problem: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem)
}
