//! Reads a bundle file: lists its contents, verifies it, and streams the parts that a recipient
//! still needs.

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

/// The tar block size.
const BLOCK_BYTES: u64 = 512;

/// An open bundle file whose metadata has been parsed.
pub struct Bundle {
    file: Arc<File>,
    reading: Reading,
    /// All tar entries, in order.
    entries: Vec<Entry>,
}

struct Entry {
    /// The layer's digest, and whether the entry is the full layer (true) or a delta.
    layer: Option<(Digest, bool)>,
    /// Byte offsets of this entry's header and of the next entry's header.
    from: u64,
    to: u64,
    /// Offset and length of the entry's data, in bytes.
    body: (u64, u64),
}

/// One image of a bundle, for one platform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// The familiar name, or `None` if the image is referenced only by digest.
    pub name: Option<String>,
    pub platform: Platform,
    pub id: Digest,
    /// Digest and size in bytes of each layer, bottom first.
    pub layers: Vec<(Digest, u64)>,
}

impl Bundle {
    /// Opens a bundle and reads everything except the layers. If `keys` is not empty, one of them
    /// must have signed the bundle.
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
            // Without raw mode, long names and PAX records would be read into memory with no size
            // limit.
            .raw(true)
        {
            let mut entry = entry.map_err(|e| header_error(&e, &last))?;
            let size = entry.size();
            let path = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
            let within = |e: Error| e.within(format_args!("entry {path:?}"));
            let (from, start) = (entry.raw_header_position(), entry.raw_file_position());
            let to = start.saturating_add(size.next_multiple_of(BLOCK_BYTES));
            // Extension records between entries would be lost when an entry is omitted.
            let kind = entry.header().entry_type();
            if from != end || !(kind.is_file() || kind.is_dir()) {
                return Err(within(Error::invalid(
                    "a bundle may contain regular files only",
                )));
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

    /// Returns the digest of `index.json`, which identifies the bundle.
    pub fn digest(&self) -> Result<Digest> {
        self.reading.text().map(Digest::of)
    }

    /// Returns the digest of the base bundle, whose layers this one omits.
    pub fn base(&self) -> Result<Option<Digest>> {
        self.reading.index().map(super::Index::base)
    }

    /// Returns the ID of the signing key. The signature has been verified only if the bundle was
    /// opened with keys.
    #[must_use]
    pub fn signer(&self) -> Option<String> {
        self.reading
            .signature
            .as_ref()
            .map(super::sign::Signature::id)
    }

    /// Returns the stack file.
    pub fn stack(&self) -> Result<&[u8]> {
        self.part(STACK_TYPE)?
            .ok_or_else(|| Error::invalid("the bundle has no stack"))
    }

    /// Returns the passphrase-encrypted secrets, if any.
    pub fn secrets(&self) -> Result<Option<&[u8]>> {
        self.part(SECRETS_TYPE)
    }

    fn part(&self, media_type: &str) -> Result<Option<&[u8]>> {
        let link = self.reading.index()?.of_type(media_type);
        let bytes = link.and_then(|link| self.reading.documents.get(&link.digest));
        Ok(bytes.map(Vec::as_slice))
    }

    /// Lists the bundle's images, with one entry per platform.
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
        // An omitted platform has no manifest or config in the bundle.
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
                    Error::invalid(format!("the bundle is missing {}", manifest.config.digest))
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

    /// Returns the layers that the bundle contains, in full or as deltas.
    #[must_use]
    pub fn layers(&self) -> Vec<Digest> {
        self.entries
            .iter()
            .filter_map(|entry| entry.layer.map(|(layer, _)| layer))
            .collect()
    }

    /// Maps each contained layer to the blob that a recipient stores for it: the layer itself, or
    /// the uncompressed content if it was a delta.
    #[must_use]
    pub fn kept_as(&self) -> BTreeMap<Digest, Digest> {
        let layers = self.entries.iter().filter_map(|entry| entry.layer);
        let kept = layers.map(|(layer, is_whole)| match is_whole {
            true => (layer, layer),
            false => (layer, self.reading.content(&layer).unwrap_or(layer)),
        });
        kept.collect()
    }

    /// Returns the layers that the recipient must already have from the base bundle.
    #[must_use]
    pub fn left_out(&self) -> Vec<Digest> {
        self.reading.left_out().map(|link| link.digest).collect()
    }

    /// Returns all layers that a recipient has after loading this bundle.
    #[must_use]
    pub fn brings(&self) -> BTreeSet<Digest> {
        self.layers().into_iter().chain(self.left_out()).collect()
    }

    /// Returns the size in bytes of every layer that the bundle references.
    pub(super) fn sizes(&self) -> BTreeMap<Digest, u64> {
        let known = self.reading.known.values();
        let layers = known.filter(|(role, _)| *role == Role::Layer);
        layers.map(|(_, link)| (link.digest, link.size)).collect()
    }

    /// Maps every layer that the bundle references to its diff ID.
    pub(super) fn contents(&self) -> BTreeMap<Digest, Digest> {
        let layers = self.brings().into_iter();
        layers
            .filter_map(|layer| Some((layer, self.reading.content(&layer)?)))
            .collect()
    }

    /// Returns true if the bundle was created with uncompressed layers.
    pub(super) fn is_uncompressed(&self) -> bool {
        let index = self.reading.index();
        index.is_ok_and(|index| index.annotations.contains_key(UNCOMPRESSED_ANNOTATION))
    }

    /// Returns the layers that the bundle contains in full.
    pub(super) fn whole_layers(&self) -> impl Iterator<Item = (Digest, Span)> {
        self.bodies(true)
    }

    /// Returns the data of either the full layers or the deltas.
    fn bodies(&self, are_whole: bool) -> impl Iterator<Item = (Digest, Span)> {
        self.entries.iter().filter_map(move |entry| {
            let (layer, _) = entry.layer.filter(|(_, is_whole)| *is_whole == are_whole)?;
            let (at, size) = entry.body;
            Some((layer, Span::new(&self.file, at, size)))
        })
    }

    /// Verifies every full layer against its digest and reports the bytes read to `progress`. For a
    /// delta, only the gzip checksum is checked. The rebuilt layer is verified on the node that has
    /// the base.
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

    /// Returns the bundle as a stream without the `unwanted` layers, and the stream's size in
    /// bytes. `begun` gives the bytes that the recipient already has of partly transferred layers.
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

    /// Returns the remainder of a partly transferred layer. It starts at a block boundary, so that
    /// the tar padding stays valid.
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

/// A range of the file, optionally preceded by a generated tar header.
type Piece = io::Chain<io::Cursor<Vec<u8>>, Span>;

/// A reader that concatenates pieces. They are stored in reverse order.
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
