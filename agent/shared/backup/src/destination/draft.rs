//! Gathers the parts of one backup, and makes the tree of its snapshot.
//!
//! ```text
//!   volumes/NAME/, paths/NAME/   the data, as `backup extract` names it
//!   images/KEY/                  one image, as an OCI layout
//!   skep/state                   the fleet's state
//!   skep/index.json              a `Manifest`
//!   skep/ledgers/NUMBER/         the ledgers in the recording whose first volume has this number
//! ```

use super::pieces::{Parent, Pieces, named};
use super::snapshot::{
    IMAGES_DIR, LEDGERS_DIR, MANIFEST_FILE, Manifest, OWN_DIR, STATE_FILE, StoredVolume, names_of,
};
use super::writer::Writer;
use super::{Data, Version};
use crate::images::{INDEX_FILE, index_file};
use crate::sections::Index;
use crate::unpack::{self, LEDGERS, Totals, Tree, invalid};
use skep_model::backup::PIECE_BYTES;
use skep_model::identity::DataCopy;
use skep_restic::{Id, Node, is_damage};
use skep_tree::Entry;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{self, Read};

pub struct Draft<'a> {
    writer: &'a mut Writer,
    manifest: Manifest,
    /// The place of each volume in the snapshot, by its number.
    directories: Vec<String>,
    /// The entries of each directory of the root.
    tops: BTreeMap<String, Vec<Node>>,
    ledgers: Vec<Node>,
}

impl<'a> Draft<'a> {
    pub fn new(writer: &'a mut Writer, index: Index) -> Self {
        Self {
            writer,
            directories: index.directories(),
            manifest: Manifest {
                index,
                ..Manifest::default()
            },
            tops: BTreeMap::new(),
            ledgers: Vec::new(),
        }
    }

    /// Returns true if an error has come from the destination, and not from the part that was added.
    pub fn has_failed(&self) -> bool {
        self.writer.has_failed
    }

    /// Returns what the latest backups have of the volumes with these numbers.
    pub fn parent_of(&mut self, numbers: &[usize]) -> io::Result<Parent> {
        let mut parent = Parent::default();
        for directory in numbers.iter().map(|number| &self.directories[*number]) {
            let has_it =
                |version: &Version| version.data.iter().any(|data| data.directory == *directory);
            self.writer
                .read_earlier(has_it, directory, |repository, tree| {
                    parent.add(repository, tree)
                })?;
        }
        Ok(parent)
    }

    /// Adds a recording of the volumes with these numbers, which a board has made on the basis of `parent`.
    pub fn add_recording(
        &mut self,
        numbers: &[usize],
        parent: &Parent,
        input: &mut dyn Read,
    ) -> io::Result<()> {
        let first = numbers.first().copied().unwrap_or_default().to_string();
        let writer = RefCell::new(&mut *self.writer);
        let trees = unpack::read_recording(input, &mut |name| {
            Ok(Pieces::new(&writer, parent, format!("{first} {name}")))
        })?;
        let built = trees
            .into_iter()
            .map(|(name, tree)| Ok((name, Built::of(tree)?)));
        let mut built: BTreeMap<String, Built> = built.collect::<io::Result<_>>()?;
        let names = numbers
            .iter()
            .map(|number| &self.manifest.index.volumes[*number].name);
        let volumes: Option<Vec<Built>> = names.map(|name| built.remove(name)).collect();
        let volumes = volumes.ok_or_else(|| invalid("the recording lacks a volume"))?;
        let mut ledgers = None;
        if let Some(built) = built.remove(LEDGERS) {
            self.ledgers.push(built.store(self.writer, &first)?);
            ledgers = Some(format!("{OWN_DIR}/{LEDGERS_DIR}/{first}"));
        }
        numbers
            .iter()
            .zip(volumes)
            .try_for_each(|(number, built)| self.add_volume(*number, built, ledgers.clone()))
    }

    /// Adds the export of the volume with this number.
    pub fn add_tar(&mut self, number: usize, input: &mut dyn Read) -> io::Result<()> {
        let built = self.read_tar(number.to_string(), input)?;
        self.add_volume(number, built, None)
    }

    fn read_tar(&mut self, name: String, input: &mut dyn Read) -> io::Result<Built> {
        let writer = RefCell::new(&mut *self.writer);
        let parent = Parent::default();
        Built::of(unpack::read_tar(
            input,
            Pieces::new(&writer, &parent, name),
        )?)
    }

    fn add_volume(
        &mut self,
        number: usize,
        built: Built,
        ledgers: Option<String>,
    ) -> io::Result<()> {
        let directory = self.directories[number].clone();
        let totals = built.totals;
        let (top, name) = directory.split_once('/').unwrap_or_default();
        self.tops
            .entry(top.to_owned())
            .or_default()
            .push(built.store(self.writer, name)?);
        self.manifest.volumes.insert(
            number,
            StoredVolume {
                directory,
                ledgers,
                totals,
            },
        );
        Ok(())
    }

    /// Adds the image with these `blobs`. It reads the `archive` only if no earlier backup has all of the image.
    pub fn add_image(
        &mut self,
        blobs: &str,
        manifests: &[serde_json::Value],
        archive: &dyn Fn() -> io::Result<Box<dyn Read>>,
    ) -> io::Result<()> {
        let key = blake3::hash(blobs.as_bytes()).to_hex()[..32].to_owned();
        if self.manifest.images.contains_key(&key) {
            return Ok(());
        }
        let mut earlier = None;
        let has_it = |version: &Version| version.images.contains(&key);
        self.writer.read_earlier(
            has_it,
            &format!("{IMAGES_DIR}/{key}"),
            |repository, tree| {
                let mut bytes = 0;
                let mut is_whole = true;
                repository.walk(tree, (), |repository, (), node| {
                    let mut pieces = node.content.iter();
                    is_whole &= pieces.all(|id| repository.length_of(*id).is_some());
                    bytes += node.entry.size;
                    Ok(Some(()))
                })?;
                if is_whole {
                    earlier = Some((bytes, repository.read_tree(tree)?));
                }
                Ok(())
            },
        )?;
        let (bytes, mut nodes) = match earlier {
            Some(earlier) => earlier,
            None => self
                .read_tar(key.clone(), &mut archive()?)
                .map(|built| (built.totals.bytes, built.nodes))?,
        };
        // A tag moves while its image stays the same.
        nodes.retain(|node| node.name() != INDEX_FILE.as_bytes());
        nodes.push(self.store_file(INDEX_FILE, &index_file(manifests)?)?);
        let image = Node::directory(key.as_str(), self.writer.store_tree(nodes)?);
        self.tops
            .entry(IMAGES_DIR.to_owned())
            .or_default()
            .push(image);
        self.manifest.images.insert(key, bytes);
        Ok(())
    }

    /// Names something that the backup should have, and lacks.
    pub fn add_gap(&mut self, gap: String) {
        self.manifest.index.gaps.push(gap);
    }

    fn store_file(&mut self, name: &str, bytes: &[u8]) -> io::Result<Node> {
        let pieces = bytes
            .chunks(PIECE_BYTES)
            .map(|piece| self.writer.store_piece(piece.into()));
        Ok(Node {
            entry: Entry::file(name, bytes.len() as u64),
            content: pieces.collect::<io::Result<_>>()?,
            ..Node::default()
        })
    }

    /// Makes it the newest backup, and returns its name. `version` need not have its volumes and images.
    pub fn commit(mut self, state: &[u8], mut version: Version) -> io::Result<String> {
        let index = &self.manifest.index;
        let unknown = DataCopy {
            has_files: true,
            identity: None,
        };
        let volumes = self.manifest.volumes.iter().map(|(number, stored)| {
            let saved = &index.volumes[*number];
            let board = (!saved.is_replicated).then(|| saved.hostname.clone());
            Data {
                title: saved.title().to_owned(),
                board: board.unwrap_or_default(),
                copy: index.copies.get(number).unwrap_or(&unknown).clone(),
                bytes: Some(stored.totals.bytes),
                directory: stored.directory.clone(),
                was_continued: false,
            }
        });
        version.data = volumes.chain(version.data).collect();
        version.images = self.manifest.images.keys().cloned().collect();
        let manifest = serde_json::to_vec(&self.manifest)?;
        let own = vec![
            self.store_file(STATE_FILE, state)?,
            self.store_file(MANIFEST_FILE, &manifest)?,
            Node::directory(LEDGERS_DIR, self.writer.store_tree(self.ledgers)?),
        ];
        self.tops.insert(OWN_DIR.to_owned(), own);
        let tops = self
            .tops
            .into_iter()
            .map(|(name, nodes)| Ok(Node::directory(name, self.writer.store_tree(nodes)?)));
        let tops = tops.collect::<io::Result<_>>()?;
        let tree = self.writer.store_tree(tops)?;
        self.writer.commit(tree, version)
    }
}

/// A volume of which all but the root is stored.
struct Built {
    root: Entry,
    nodes: Vec<Node>,
    totals: Totals,
}

impl Built {
    fn of(tree: Tree<Pieces<'_, '_>>) -> io::Result<Self> {
        let (totals, pieces) = tree.build()?;
        Ok(Self {
            root: pieces.root,
            nodes: pieces.nodes,
            totals,
        })
    }

    fn store(self, writer: &mut Writer, name: &str) -> io::Result<Node> {
        Ok(Node {
            subtree: Some(writer.store_tree(self.nodes)?),
            ..named(name.as_bytes(), &self.root)
        })
    }
}

impl Writer {
    /// Calls `read` with a directory of the newest backup that `has_it`. The new backup can do without that directory.
    fn read_earlier(
        &mut self,
        has_it: impl Fn(&Version) -> bool,
        directory: &str,
        read: impl FnOnce(&mut skep_restic::Repository, Id) -> io::Result<()>,
    ) -> io::Result<()> {
        let versions = self.series.index().versions.iter().rev();
        let Some(root) = versions
            .filter(|version| has_it(version))
            .find_map(Version::tree)
        else {
            return Ok(());
        };
        let found = self.repository.find(root, names_of(directory));
        let result = found.and_then(|found| match found.and_then(|node| node.subtree) {
            Some(tree) => read(&mut self.repository, tree),
            None => Ok(()),
        });
        let result = match result {
            // Until all packs are checked, the new backup might refer to other damaged blobs.
            Err(error) if is_damage(&error) && self.has_checked_all => Ok(()),
            result => result,
        };
        self.watch(result)
    }
}
