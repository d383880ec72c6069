//! A bundle's file, for whoever has it: what is in it, whether it is sound, and
//! as much of it as somebody else still needs.

use super::{
    PublicKey, REST_FOLDER, SECRETS_TYPE, STACK_TYPE, UNCOMPRESSED_ANNOTATION,
    create::header,
    reading::{Part, Reading, Role},
    source::Span,
};
use crate::{
    archive::name_of,
    compression::{self, plain},
    config::ImageConfig,
    digest::{Digest, HashingReader},
    error::{Error, Result},
    manifest::{Descriptor, Document, INDEX_ENTRIES_MAX},
    platform::Platform,
    unpack::stream::header_error,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::{self, Read, Seek as _},
    path::Path,
    sync::Arc,
};

/// Bytes that a tar counts in.
const BLOCK_BYTES: u64 = 512;

/// A bundle whose documents were read.
pub struct Bundle {
    file: Arc<File>,
    reading: Reading,
    /// Every file of it, in order.
    entries: Vec<Entry>,
}

struct Entry {
    /// A layer's digest, and whether it is here rather than its difference.
    layer: Option<(Digest, bool)>,
    /// Where its header begins, and where the next one's does.
    from: u64,
    to: u64,
    /// Where its bytes begin, and how many.
    body: (u64, u64),
}

/// One image of a bundle, for one platform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// As people write it; `None`: it is known by its digest only.
    pub name: Option<String>,
    pub platform: Platform,
    /// The image's id.
    pub id: Digest,
    /// Its layers, bottom first: digest and bytes.
    pub layers: Vec<(Digest, u64)>,
}

impl Bundle {
    /// Reads all but the layers. With `keys`, one of them must have signed it.
    pub fn open(path: &Path, keys: &[PublicKey]) -> Result<Self> {
        let within = |e: Error| e.within(path.display());
        let file = File::open(path).map_err(|e| within(e.into()))?;
        Self::read(file, keys).map_err(within)
    }

    fn read(mut file: File, keys: &[PublicKey]) -> Result<Self> {
        let head = compression::read_head(&mut file)?;
        compression::refuse_foreign(&head)?;
        if let Some(name) = compression::name_of(&head) {
            let message = format!("this bundle was compressed with {name}: decompress it first");
            return Err(Error::invalid(message));
        }
        file.rewind()?;
        let file = Arc::new(file);
        let whole = file.metadata()?.len();
        let mut reading = Reading::new(keys);
        let (mut entries, mut end, mut last) = (Vec::new(), 0, String::new());
        let mut tar = tar::Archive::new(file.as_ref());
        for entry in tar
            .entries_with_seek()
            .map_err(|e| header_error(&e, &last))?
            // Else long names and PAX records are read whole, however long.
            .raw(true)
        {
            let mut entry = entry.map_err(|e| header_error(&e, &last))?;
            let size = entry.size();
            let path = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
            let within = |e: Error| e.within(format_args!("entry {path:?}"));
            let (from, start) = (entry.raw_header_position(), entry.raw_file_position());
            let to = start.saturating_add(size.next_multiple_of(BLOCK_BYTES));
            // Records between two files would be lost when one is left out.
            let kind = entry.header().entry_type();
            if from != end || !(kind.is_file() || kind.is_dir()) {
                return Err(within(Error::invalid("a bundle has plain files only")));
            }
            if to > whole {
                return Err(within(Error::invalid("unexpected EOF")));
            }
            let layer = match kind.is_dir() {
                true => None,
                false => match reading.file(&path, size, &mut entry).map_err(within)? {
                    Part::Layer(link, 0) => Some((link.digest, true)),
                    Part::Layer(..) => {
                        return Err(within(Error::invalid("a bundle has whole layers only")));
                    }
                    Part::Difference(layer, _) => Some((layer, false)),
                    Part::Said | Part::Small(..) => None,
                },
            };
            (end, last) = (to, format!("{path:?}"));
            entries.push(Entry {
                layer,
                from,
                to,
                body: (start, size),
            });
        }
        reading.finish()?;
        Ok(Self {
            file,
            reading,
            entries,
        })
    }

    /// Digest of its `index.json`, which stands for the whole bundle.
    pub fn digest(&self) -> Result<Digest> {
        self.reading.text().map(Digest::of)
    }

    /// The bundle whose layers it leaves out.
    pub fn base(&self) -> Result<Option<Digest>> {
        self.reading.index().map(super::Index::base)
    }

    /// The number of the key that signed it; whether that holds is known only
    /// when it was opened with keys.
    #[must_use]
    pub fn signer(&self) -> Option<String> {
        self.reading
            .signature
            .as_ref()
            .map(super::sign::Signature::id)
    }

    /// The stack's file.
    pub fn stack(&self) -> Result<&[u8]> {
        self.part(STACK_TYPE)?
            .ok_or_else(|| Error::invalid("the bundle has no stack"))
    }

    /// What was sealed to a passphrase.
    pub fn secrets(&self) -> Result<Option<&[u8]>> {
        self.part(SECRETS_TYPE)
    }

    fn part(&self, media_type: &str) -> Result<Option<&[u8]>> {
        let link = self.reading.index()?.of_type(media_type);
        let bytes = link.and_then(|link| self.reading.documents.get(&link.digest));
        Ok(bytes.map(Vec::as_slice))
    }

    /// Its images, a line for each platform.
    pub fn images(&self) -> Result<Vec<Listed>> {
        let (mut all, mut visited) = (Vec::new(), 0);
        for link in &self.reading.index()?.manifests {
            if link.is_image() {
                let name = name_of(link, None)?.map(|name| name.familiar());
                self.list(link, name.as_deref(), &mut visited, &mut all)?;
            }
        }
        Ok(all)
    }

    fn list(
        &self,
        link: &Descriptor,
        name: Option<&str>,
        visited: &mut usize,
        all: &mut Vec<Listed>,
    ) -> Result<()> {
        *visited += 1;
        if *visited > INDEX_ENTRIES_MAX {
            return Err(Error::invalid(
                "the bundle's indexes nest too deep or are too long",
            ));
        }
        // A platform that was left out has no documents either.
        let Some(text) = self.reading.documents.get(&link.digest) else {
            return Ok(());
        };
        match Document::parse(text)? {
            Document::Index(index) => index
                .manifests
                .iter()
                .filter(|link| link.is_image())
                .try_for_each(|link| self.list(link, name, visited, all)),
            Document::Manifest(manifest) => {
                let config = self.reading.documents.get(&manifest.config.digest);
                let config = config.ok_or_else(|| {
                    Error::invalid(format!("the bundle lacks {}", manifest.config.digest))
                })?;
                all.push(Listed {
                    name: name.map(str::to_owned),
                    platform: ImageConfig::parse(config)?.platform_under(link),
                    id: manifest.config.digest,
                    layers: manifest.layers.iter().map(|l| (l.digest, l.size)).collect(),
                });
                Ok(())
            }
        }
    }

    /// Layers that are in it.
    #[must_use]
    pub fn layers(&self) -> Vec<Digest> {
        self.entries
            .iter()
            .filter_map(|entry| entry.layer.map(|(layer, _)| layer))
            .collect()
    }

    /// For each of these, the blob that whoever got it has: the layer, or of a
    /// difference its content.
    #[must_use]
    pub fn kept_as(&self) -> BTreeMap<Digest, Digest> {
        let layers = self.entries.iter().filter_map(|entry| entry.layer);
        let kept = layers.map(|(layer, is_whole)| match is_whole {
            true => (layer, layer),
            false => (layer, self.reading.content(&layer).unwrap_or(layer)),
        });
        kept.collect()
    }

    /// Layers that whoever gets it must have: it builds on another bundle.
    #[must_use]
    pub fn left_out(&self) -> Vec<Digest> {
        self.reading.left_out().map(|link| link.digest).collect()
    }

    /// Every layer that somebody has who was given this bundle.
    #[must_use]
    pub fn brings(&self) -> BTreeSet<Digest> {
        self.layers().into_iter().chain(self.left_out()).collect()
    }

    /// The bytes of each of these.
    pub(super) fn sizes(&self) -> BTreeMap<Digest, u64> {
        let known = self.reading.known.values();
        let layers = known.filter(|(role, _)| *role == Role::Layer);
        layers.map(|(_, link)| (link.digest, link.size)).collect()
    }

    /// The digest of what is in each of these.
    pub(super) fn contents(&self) -> BTreeMap<Digest, Digest> {
        let layers = self.brings().into_iter();
        layers
            .filter_map(|layer| Some((layer, self.reading.content(&layer)?)))
            .collect()
    }

    /// Its images got plain layers.
    pub(super) fn is_uncompressed(&self) -> bool {
        let index = self.reading.index();
        index.is_ok_and(|index| index.annotations.contains_key(UNCOMPRESSED_ANNOTATION))
    }

    /// Layers that are in it as they are.
    pub(super) fn whole_layers(&self) -> impl Iterator<Item = (Digest, Span)> {
        self.bodies(true)
    }

    /// The bytes of whole layers, or of differences.
    fn bodies(&self, are_whole: bool) -> impl Iterator<Item = (Digest, Span)> {
        self.entries.iter().filter_map(move |entry| {
            let (layer, _) = entry.layer.filter(|(_, is_whole)| *is_whole == are_whole)?;
            let (at, size) = entry.body;
            Some((layer, Span::new(&self.file, at, size)))
        })
    }

    /// Holds every layer against its digest; tells the bytes that were read. Of a
    /// difference to an earlier bundle only its checksum is known here: what it makes
    /// is checked where that one is.
    pub fn verify(&self, progress: &mut dyn FnMut(u64)) -> Result<()> {
        for (layer, difference) in self.bodies(false) {
            let size = difference.size();
            let read = plain(difference).and_then(|mut all| io::copy(&mut all, &mut io::sink()));
            read.map_err(|e| Error::from(e).within(format_args!("layer {layer}")))?;
            progress(size);
        }
        for (expected, layer) in self.whole_layers() {
            let mut bytes = HashingReader::new(layer);
            io::copy(&mut bytes, &mut io::sink())?;
            let (found, size) = bytes.finish();
            if found != expected {
                return Err(Error::invalid(format!(
                    "layer {expected}: its content has the digest {found}"
                )));
            }
            progress(size);
        }
        Ok(())
    }

    /// The bundle as a stream, without the layers that are not wanted, and the
    /// bytes of that. Of layers in `begun` whoever gets it has so many bytes.
    #[must_use]
    pub fn without(
        &self,
        unwanted: &BTreeSet<Digest>,
        begun: &BTreeMap<Digest, u64>,
    ) -> (impl Read + Send + use<>, u64) {
        let is_wanted = |entry: &&Entry| {
            entry
                .layer
                .is_none_or(|(layer, _)| !unwanted.contains(&layer))
        };
        let wanted = self.entries.iter().filter(is_wanted);
        let whole = |entry: &Entry| {
            let span = Span::new(&self.file, entry.from, entry.to - entry.from);
            io::Cursor::new(Vec::<u8>::new()).chain(span)
        };
        let mut pieces: Vec<Piece> = wanted
            .map(|entry| self.rest(entry, begun).unwrap_or_else(|| whole(entry)))
            .collect();
        let sizes = pieces.iter().map(|piece| {
            let (header, span) = piece.get_ref();
            header.get_ref().len() as u64 + span.size()
        });
        let size = sizes.sum::<u64>() + 2 * BLOCK_BYTES;
        pieces.reverse();
        let end = io::repeat(0).take(2 * BLOCK_BYTES);
        (Pieces(pieces).chain(end), size)
    }

    /// What is left of a layer that was begun, from a whole block on: so its
    /// padding stays right.
    fn rest(&self, entry: &Entry, begun: &BTreeMap<Digest, u64>) -> Option<Piece> {
        let (layer, _) = entry.layer.filter(|(_, is_whole)| *is_whole)?;
        let (body, size) = entry.body;
        let there = size.min(*begun.get(&layer)?) / BLOCK_BYTES * BLOCK_BYTES;
        let mut header = header(size - there);
        let path = format!("{REST_FOLDER}{}", layer.hex());
        header.set_path(path).ok()?;
        header.set_cksum();
        let from = body + there;
        let span = Span::new(&self.file, from, entry.to - from);
        Some(io::Cursor::new(header.as_bytes().to_vec()).chain(span))
    }
}

/// A part of the file, perhaps behind a header of its own.
type Piece = io::Chain<io::Cursor<Vec<u8>>, Span>;

/// Several of them one after the other, the last one first in the list.
struct Pieces(Vec<Piece>);

impl Read for Pieces {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        while let Some(piece) = self.0.last_mut() {
            let count = piece.read(buf)?;
            if count > 0 || buf.is_empty() {
                return Ok(count);
            }
            self.0.pop();
        }
        Ok(0)
    }
}
