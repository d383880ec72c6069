//! Reads a backup that is a snapshot: its lists, and its data as the sections that a backup's file would have.

use super::journal::RepositoryFiles;
use super::{Series, Version};
use crate::produced::Produced;
use crate::sections::{Index, Section, Sections};
use crate::unpack::{LEDGERS, RecordingWriter, Totals, invalid};
use serde::{Deserialize, Serialize};
use skep_restic::{Id, Node, Repository, is_damage};
use skep_tree::{Format, Kind, TarWriter};
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::io::{self, Cursor, Read, Write};
use std::sync::{Arc, Mutex, PoisonError};

pub(super) const IMAGES_DIR: &str = "images";
pub(super) const OWN_DIR: &str = "skep";
pub(super) const LEDGERS_DIR: &str = "ledgers";
pub(super) const STATE_FILE: &str = "state";
pub(super) const MANIFEST_FILE: &str = "index.json";

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Manifest {
    pub index: Index,
    /// Those of the index that it has, by their numbers.
    pub volumes: BTreeMap<usize, StoredVolume>,
    /// The bytes of each image, by its key.
    pub images: BTreeMap<String, u64>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StoredVolume {
    pub(super) directory: String,
    /// The directory that has its ledger, if it has one.
    pub(super) ledgers: Option<String>,
    pub totals: Totals,
}

pub(super) fn names_of(path: &str) -> impl Iterator<Item = &[u8]> {
    let names = path.split('/').filter(|name| !matches!(*name, "" | "."));
    names.map(str::as_bytes)
}

/// The repository of a series, for reading.
#[derive(Clone)]
pub struct Archive {
    series: Arc<Series>,
    repository: Arc<Mutex<Repository>>,
}

#[derive(Clone)]
pub struct Snapshot {
    archive: Archive,
    root: Id,
    pub manifest: Manifest,
}

impl Archive {
    /// Reads the repository's index.
    pub fn open(series: &Series) -> io::Result<Self> {
        let stored = series.index().repository.clone().unwrap_or_default();
        let files = Arc::new(RepositoryFiles::new(series.vault.clone()));
        Ok(Self {
            series: Arc::new(series.clone()),
            repository: Arc::new(Mutex::new(Repository::open(
                files,
                stored.key,
                &stored.index_files,
            )?)),
        })
    }

    /// Any reader that meets damage has the next night repair it.
    fn read<T>(&self, read: impl FnOnce(&mut Repository) -> io::Result<T>) -> io::Result<T> {
        let mut repository = self
            .repository
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        read(&mut repository).inspect_err(|error| {
            if is_damage(error) {
                self.series.report_damage();
            }
        })
    }

    /// Returns `None` for a backup that 0.5.0 has written.
    pub fn snapshot(&self, version: &Version) -> io::Result<Option<Snapshot>> {
        let Some(root) = version.tree() else {
            return Ok(None);
        };
        let mut snapshot = Snapshot {
            archive: self.clone(),
            root,
            manifest: Manifest::default(),
        };
        snapshot.manifest = serde_json::from_slice(&snapshot.read_own(MANIFEST_FILE)?)?;
        Ok(Some(snapshot))
    }

    /// Returns what a version has at `path` in its data with this directory.
    pub fn find(&self, version: &Version, directory: &str, path: &str) -> io::Result<Option<Node>> {
        let Some(root) = version.tree().filter(|_| !directory.is_empty()) else {
            return Ok(None);
        };
        self.read(|repository| repository.find(root, names_of(directory).chain(names_of(path))))
    }

    /// Returns the entries of a directory.
    pub fn list(&self, tree: Id) -> io::Result<Vec<Node>> {
        self.read(|repository| repository.read_tree(tree))
    }
}

fn find(repository: &mut Repository, root: Id, path: &str) -> io::Result<Node> {
    let found = repository.find(root, names_of(path))?;
    found.ok_or_else(|| invalid("its snapshot lacks a directory"))
}

impl Snapshot {
    fn read_own(&self, name: &str) -> io::Result<Vec<u8>> {
        self.archive.read(|repository| {
            let node = find(repository, self.root, &format!("{OWN_DIR}/{name}"))?;
            let mut bytes = Vec::new();
            FileReader::new(repository, node.content)
                .read_to_end(&mut bytes)
                .map(|_| bytes)
        })
    }

    /// Returns the fleet's state.
    pub fn state(&self) -> io::Result<Vec<u8>> {
        self.read_own(STATE_FILE)
    }

    /// Returns true if the volume with this number has something at `path`.
    pub fn has(&self, number: usize, path: &str) -> io::Result<bool> {
        let Some(volume) = self.manifest.volumes.get(&number) else {
            return Ok(false);
        };
        let names = names_of(&volume.directory).chain(names_of(path));
        let found = self
            .archive
            .read(|repository| repository.find(self.root, names))?;
        Ok(found.is_some())
    }

    /// Returns true if a volume has the same files and metadata as one of another backup of the same repository.
    pub fn has_same_files(
        &self,
        number: usize,
        other: &Self,
        other_number: usize,
    ) -> io::Result<bool> {
        let volumes = self
            .manifest
            .volumes
            .get(&number)
            .zip(other.manifest.volumes.get(&other_number));
        let Some((own_volume, other_volume)) = volumes else {
            return Ok(false);
        };
        self.archive.read(|repository| {
            let mut open = vec![(
                find(repository, self.root, &own_volume.directory)?,
                find(repository, other.root, &other_volume.directory)?,
            )];
            while let Some((own, other)) = open.pop() {
                if own.entry != other.entry
                    || own.content != other.content
                    || own.links != other.links
                {
                    return Ok(false);
                }
                // Two trees may differ only in their stamps.
                if let Some((own, other)) = own.subtree.zip(other.subtree)
                    && own != other
                {
                    let own = repository.read_tree(own)?;
                    let other = repository.read_tree(other)?;
                    if own.len() != other.len() {
                        return Ok(false);
                    }
                    open.extend(own.into_iter().zip(other));
                }
            }
            Ok(true)
        })
    }

    /// Returns a section for each volume and for each image. A volume with `paths` has only those.
    pub fn sections(&self, paths: &BTreeMap<usize, Vec<String>>) -> Box<dyn Sections> {
        let mut queue = VecDeque::new();
        let root = self.root;
        for (number, volume) in self.manifest.volumes.clone() {
            let archive = self.archive.clone();
            let name = self
                .manifest
                .index
                .volumes
                .get(number)
                .map(|saved| saved.name.clone())
                .unwrap_or_default();
            let paths = paths
                .get(&number)
                .cloned()
                .unwrap_or_else(|| vec![String::new()]);
            let content = Produced::by(move |to| {
                archive
                    .read(|repository| write_volume(repository, root, &name, &volume, &paths, to))
            });
            queue.push_back((Section::Recording(vec![number]), content));
        }
        for key in self.manifest.images.keys() {
            let archive = self.archive.clone();
            let directory = format!("{IMAGES_DIR}/{key}");
            let content = Produced::by(move |to| {
                archive.read(|repository| write_image(repository, root, &directory, to))
            });
            queue.push_back((Section::Images, content));
        }
        Box::new(SnapshotSections {
            queue,
            current: Box::new(io::empty()),
        })
    }
}

struct SnapshotSections {
    queue: VecDeque<(Section, Produced)>,
    current: Box<dyn Read + Send>,
}

impl Read for SnapshotSections {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.current.read(buffer)
    }
}

impl Sections for SnapshotSections {
    fn next_section(&mut self) -> io::Result<Option<Section>> {
        let Some((section, content)) = self.queue.pop_front() else {
            return Ok(None);
        };
        self.current = Box::new(content);
        Ok(Some(section))
    }

    fn skip_rest(&mut self) -> io::Result<bool> {
        io::copy(self, &mut io::sink()).map(|_| true)
    }
}

/// A directory whose entries are being recorded.
struct Recorded<'a> {
    inode: u32,
    /// The remaining components of each chosen path below it. An empty path selects everything.
    chosen: Vec<&'a [&'a [u8]]>,
}

/// Where a piece belongs.
#[derive(Clone, Copy)]
struct PieceUse {
    id: Id,
    volume: u8,
    inode: u32,
    offset: u64,
}

/// Writes a volume and its ledger as a recording. That may have the pieces in any order, so each pack is read once.
fn write_volume(
    repository: &mut Repository,
    root: Id,
    name: &str,
    volume: &StoredVolume,
    paths: &[String],
    to: &mut dyn Write,
) -> io::Result<()> {
    let paths: Vec<Vec<&[u8]>> = paths.iter().map(|path| names_of(path).collect()).collect();
    let names = [name]
        .into_iter()
        .chain(volume.ledgers.as_ref().map(|_| LEDGERS));
    let mut recording = RecordingWriter::begin(to, names)?;
    let mut uses = Vec::new();
    let top = find(repository, root, &volume.directory)?;
    record_names(
        repository,
        &top,
        0,
        paths.iter().map(Vec::as_slice).collect(),
        &mut recording,
        &mut uses,
    )?;
    if let Some(ledgers) = &volume.ledgers {
        let top = find(repository, root, ledgers)?;
        record_names(repository, &top, 1, vec![&[]], &mut recording, &mut uses)?;
    }
    uses.sort_unstable_by_key(|piece| piece.id);
    let mut ids = uses
        .chunk_by(|one, other| one.id == other.id)
        .map(|same| same[0].id);
    repository.read_all(&mut ids, &mut |id, bytes| {
        let same = uses[uses.partition_point(|piece| piece.id < id)..].iter();
        let mut same = same.take_while(|piece| piece.id == id);
        same.try_for_each(|piece| recording.write(piece.volume, piece.inode, piece.offset, bytes))
    })?;
    recording.finish()
}

/// Records all of a directory but the content of its files, which it adds to `uses`.
fn record_names(
    repository: &mut Repository,
    top: &Node,
    volume: u8,
    chosen: Vec<&[&[u8]]>,
    recording: &mut RecordingWriter<'_>,
    uses: &mut Vec<PieceUse>,
) -> io::Result<()> {
    recording.add_inode(volume, 0, &top.entry)?;
    let mut count = 0;
    let mut linked = HashMap::new();
    let tree = top
        .subtree
        .ok_or_else(|| invalid("a volume of the snapshot is no directory"))?;
    repository.walk(
        tree,
        Recorded { inode: 0, chosen },
        |repository, directory, node| {
            let rests = directory
                .chosen
                .iter()
                .filter_map(|path| match path.split_first() {
                    Some((first, rest)) => (*first == node.name()).then_some(rest),
                    None => Some(*path),
                });
            let chosen: Vec<_> = rests.collect();
            if chosen.is_empty() {
                return Ok(None);
            }
            let inode = if node.links > 1 {
                *linked.entry(node.inode).or_insert(count + 1)
            } else {
                count + 1
            };
            if inode > count {
                count = inode;
                recording.add_inode(volume, inode, &node.entry)?;
                let mut offset = 0;
                for id in node.content.iter().copied() {
                    uses.push(PieceUse {
                        id,
                        volume,
                        inode,
                        offset,
                    });
                    // The read of a piece that is missing fails.
                    offset += u64::from(repository.length_of(id).unwrap_or(0));
                }
            }
            recording.link(volume, directory.inode, node.name(), inode)?;
            Ok(Some(Recorded { inode, chosen }))
        },
    )
}

fn write_image(
    repository: &mut Repository,
    root: Id,
    directory: &str,
    to: &mut dyn Write,
) -> io::Result<()> {
    let mut tar = TarWriter::new(to, Format::Ustar);
    let tree = find(repository, root, directory)?
        .subtree
        .unwrap_or_default();
    repository.walk(tree, Vec::new(), |repository, above, mut node| {
        node.entry.path = [above, node.name()].concat();
        if node.entry.kind == Kind::File {
            tar.append(
                &skep_tree::Entry::file(node.name(), node.entry.size),
                FileReader::new(repository, node.content),
            )?;
        }
        Ok(Some([&node.entry.path[..], b"/"].concat()))
    })?;
    tar.finish().map(drop)
}

struct FileReader<'a> {
    repository: &'a mut Repository,
    pieces: std::vec::IntoIter<Id>,
    piece: Cursor<Vec<u8>>,
}

impl<'a> FileReader<'a> {
    fn new(repository: &'a mut Repository, content: Vec<Id>) -> Self {
        Self {
            repository,
            pieces: content.into_iter(),
            piece: Cursor::default(),
        }
    }
}

impl Read for FileReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.piece.position() == self.piece.get_ref().len() as u64
            && let Some(id) = self.pieces.next()
        {
            self.piece = Cursor::new(self.repository.read_next(id)?);
        }
        self.piece.read(buffer)
    }
}
