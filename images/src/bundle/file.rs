//! Reads a bundle file: lists its contents, verifies it, and streams the parts that a recipient
//! still needs.

use super::create::tar_entry;
use super::reader::{BundleParser, ParsedEntry, Role};
use super::source::FileRange;
use super::{PublicKey, REMAINDER_DIR, SECRETS_TYPE, UNCOMPRESSED_ANNOTATION};
use crate::compression::decompress;
use crate::error::{Error, Result};
use crate::oci::config::ImageConfig;
use crate::oci::digest::{Digest, HashingReader};
use crate::oci::manifest::{Descriptor, Document, INDEX_ENTRIES_MAX};
use crate::oci::platform::Platform;
use crate::oci::saved::annotated_name;
use crate::tar_limits::header_error;
use skep_tree::{BLOCK_BYTES, Format, Kind, TarReader};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::{self, Read, Seek as _},
    path::Path,
    sync::Arc,
};

/// An open bundle file whose metadata has been parsed.
pub struct Bundle {
    file: Arc<File>,
    parser: BundleParser,
    /// All tar entries, in order.
    entries: Vec<Entry>,
}

struct Entry {
    /// The layer's digest, and whether the entry is the full layer (true) or a delta.
    layer: Option<(Digest, bool)>,
    /// Byte offsets of this entry's header and of the next entry's header.
    start: u64,
    end: u64,
    /// Offset and length of the entry's data, in bytes.
    body: (u64, u64),
}

/// One image of a bundle, for one platform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BundleImage {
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
        let add_context = |e: Error| e.within(path.display());
        let file = File::open(path).map_err(|e| add_context(e.into()))?;
        Self::read(file, keys).map_err(add_context)
    }

    fn read(mut file: File, keys: &[PublicKey]) -> Result<Self> {
        let head = crate::file_kind::read_start(&mut file)?;
        super::head::check_start(&head)?;
        file.rewind()?;
        let file = Arc::new(file);
        let file_size = file.metadata()?.len();
        let mut parser = BundleParser::new(keys);
        let mut entries = Vec::new();
        let mut end = 0;
        let mut last = None;
        let mut tar = TarReader::seeking(file.as_ref());
        while let Some(mut member) = tar
            .next_member()
            .map_err(|error| header_error(error, last.as_ref()))?
        {
            let size = member.entry.size;
            let path = String::from_utf8_lossy(&member.entry.path).into_owned();
            let add_context = |e: Error| e.within(format_args!("entry {path:?}"));
            let start = member.data_offset;
            let to = start.saturating_add(size.next_multiple_of(BLOCK_BYTES));
            // Extension records between entries would be lost when an entry is omitted.
            let has_one_header = start == end + BLOCK_BYTES && !member.body.is_sparse();
            let kind = member.entry.kind;
            if !has_one_header || !matches!(kind, Kind::File | Kind::Directory) {
                return Err(add_context(Error::invalid(
                    "a bundle may contain regular files only",
                )));
            }
            if to > file_size {
                return Err(add_context(Error::invalid("unexpected EOF")));
            }
            let layer = if kind == Kind::Directory {
                None
            } else {
                match parser
                    .parse_entry(&path, size, &mut member.body)
                    .map_err(add_context)?
                {
                    ParsedEntry::Layer(desc, 0) => Some((desc.digest, true)),
                    ParsedEntry::Layer(..) => {
                        return Err(add_context(Error::invalid(
                            "a bundle has whole layers only",
                        )));
                    }
                    ParsedEntry::Delta(layer, _) => Some((layer, false)),
                    ParsedEntry::Metadata | ParsedEntry::Document(..) => None,
                }
            };
            entries.push(Entry {
                layer,
                start: end,
                end: to,
                body: (start, size),
            });
            end = to;
            last = Some(member.entry);
        }
        parser.finish()?;
        Ok(Self {
            file,
            parser,
            entries,
        })
    }

    /// Returns the digest of `index.json`, which identifies the bundle.
    pub fn digest(&self) -> Result<Digest> {
        self.parser.index_bytes().map(Digest::of)
    }

    /// Returns the digest of the base bundle, whose layers this one omits.
    pub fn base(&self) -> Result<Option<Digest>> {
        self.parser.index().map(super::Index::base)
    }

    /// Returns the ID of the signing key. The signature has been verified only if the bundle was
    /// opened with keys.
    #[must_use]
    pub fn signer(&self) -> Option<String> {
        self.parser
            .signature
            .as_ref()
            .map(super::sign::Signature::id)
    }

    /// Returns the stack file.
    pub fn stack(&self) -> Result<&[u8]> {
        self.parser.stack()
    }

    /// Returns the passphrase-encrypted secrets, if any.
    pub fn secrets(&self) -> Result<Option<&[u8]>> {
        self.parser.document_of_type(SECRETS_TYPE)
    }

    /// Returns the entries of the index that are images.
    pub(super) fn image_targets(&self) -> Result<impl Iterator<Item = &Descriptor>> {
        let entries = self.parser.index()?.manifests.iter();
        Ok(entries.filter(|entry| entry.is_image()))
    }

    /// Lists the bundle's images, with one entry per platform.
    pub fn images(&self) -> Result<Vec<BundleImage>> {
        let mut images = Vec::new();
        let mut visited = 0;
        for desc in &self.parser.index()?.manifests {
            if desc.is_image() {
                let name = annotated_name(desc, None)?.map(|name| name.familiar());
                self.collect_images(desc, name.as_deref(), &mut visited, &mut images)?;
            }
        }
        Ok(images)
    }

    fn collect_images(
        &self,
        desc: &Descriptor,
        name: Option<&str>,
        visited: &mut usize,
        images: &mut Vec<BundleImage>,
    ) -> Result<()> {
        *visited += 1;
        if *visited > INDEX_ENTRIES_MAX {
            return Err(Error::invalid(
                "the bundle's indexes nest too deep or are too long",
            ));
        }
        // An omitted platform has no manifest or config in the bundle.
        let Some(text) = self.parser.documents.get(&desc.digest) else {
            return Ok(());
        };
        match Document::parse(text)? {
            Document::Index(index) => index
                .manifests
                .iter()
                .filter(|desc| desc.is_image())
                .try_for_each(|desc| self.collect_images(desc, name, visited, images)),
            Document::Manifest(manifest) => {
                let config = self.parser.documents.get(&manifest.config.digest);
                let config = config.ok_or_else(|| {
                    Error::invalid(format!("the bundle is missing {}", manifest.config.digest))
                })?;
                images.push(BundleImage {
                    name: name.map(str::to_owned),
                    platform: ImageConfig::parse(config)?.resolve_platform(desc),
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
        let kept = layers.map(|(layer, is_full)| {
            if is_full {
                (layer, layer)
            } else {
                (layer, self.parser.diff_id(&layer).unwrap_or(layer))
            }
        });
        kept.collect()
    }

    /// Returns true if the bundle holds any layer as a delta.
    #[must_use]
    pub fn has_deltas(&self) -> bool {
        let mut layers = self.entries.iter().filter_map(|entry| entry.layer);
        layers.any(|(_, is_full)| !is_full)
    }

    /// Returns the layers that the recipient must already have from the base bundle.
    #[must_use]
    pub fn left_out(&self) -> Vec<Digest> {
        self.parser
            .omitted_layers()
            .map(|desc| desc.digest)
            .collect()
    }

    /// Returns all layers that a recipient has after loading this bundle.
    #[must_use]
    pub fn brings(&self) -> BTreeSet<Digest> {
        self.layers().into_iter().chain(self.left_out()).collect()
    }

    /// Returns the size in bytes of every layer that the bundle references.
    pub(super) fn sizes(&self) -> BTreeMap<Digest, u64> {
        let known = self.parser.referenced.values();
        let layers = known.filter(|(role, _)| *role == Role::Layer);
        layers.map(|(_, desc)| (desc.digest, desc.size)).collect()
    }

    /// Maps every layer that the bundle references to its diff ID.
    pub(super) fn diff_ids(&self) -> BTreeMap<Digest, Digest> {
        let layers = self.brings().into_iter();
        layers
            .filter_map(|layer| Some((layer, self.parser.diff_id(&layer)?)))
            .collect()
    }

    /// Returns true if the bundle was created with uncompressed layers.
    pub(super) fn is_uncompressed(&self) -> bool {
        let index = self.parser.index();
        index.is_ok_and(|index| index.annotations.contains_key(UNCOMPRESSED_ANNOTATION))
    }

    /// Returns the layers that the bundle contains in full.
    pub(super) fn full_layers(&self) -> impl Iterator<Item = (Digest, FileRange)> {
        self.layer_spans(true)
    }

    /// Returns the data of either the full layers or the deltas.
    fn layer_spans(&self, want_full: bool) -> impl Iterator<Item = (Digest, FileRange)> {
        self.entries.iter().filter_map(move |entry| {
            let (layer, _) = entry.layer.filter(|(_, is_full)| *is_full == want_full)?;
            let (offset, size) = entry.body;
            Some((layer, FileRange::new(&self.file, offset, size)))
        })
    }

    /// Returns a full layer as the bundle stores it.
    #[must_use]
    pub fn open_layer(&self, digest: &Digest) -> Option<impl Read + Send + use<>> {
        let mut layers = self.full_layers();
        layers.find_map(|(own, layer)| (own == *digest).then_some(layer))
    }

    /// Passes the uncompressed content of each full layer to `visit`.
    pub fn read_layers(
        &self,
        visit: &mut dyn FnMut(Digest, &mut dyn io::Read) -> io::Result<()>,
    ) -> Result<()> {
        for (digest, layer) in self.full_layers() {
            let read = decompress(layer).and_then(|mut content| visit(digest, &mut content));
            read.map_err(|error| Error::from(error).within(format_args!("layer {digest}")))?;
        }
        Ok(())
    }

    /// Verifies every full layer against its digest and reports the bytes read to `progress`. For a
    /// delta, only the gzip checksum is checked. The rebuilt layer is verified on the node that has
    /// the base.
    pub fn verify(&self, progress: &mut dyn FnMut(u64)) -> Result<()> {
        for (layer, delta) in self.layer_spans(false) {
            let size = delta.size();
            let read = decompress(delta).and_then(|mut all| io::copy(&mut all, &mut io::sink()));
            read.map_err(|e| Error::from(e).within(format_args!("layer {layer}")))?;
            progress(size);
        }
        for (expected, layer) in self.full_layers() {
            let mut bytes = HashingReader::new(layer);
            io::copy(&mut bytes, &mut io::sink())?;
            let (actual, size) = bytes.finish();
            if actual != expected {
                return Err(Error::invalid(format!(
                    "layer {expected}: its content has the digest {actual}"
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
        let full_segment = |entry: &Entry| {
            let span = FileRange::new(&self.file, entry.start, entry.end - entry.start);
            io::Cursor::new(Vec::<u8>::new()).chain(span)
        };
        let mut segments: Vec<Segment> = wanted
            .map(|entry| {
                self.resumed_segment(entry, begun)
                    .unwrap_or_else(|| full_segment(entry))
            })
            .collect();
        let sizes = segments.iter().map(|segment| {
            let (header, span) = segment.get_ref();
            header.get_ref().len() as u64 + span.size()
        });
        let size = sizes.sum::<u64>() + 2 * BLOCK_BYTES;
        segments.reverse();
        let end = io::repeat(0).take(2 * BLOCK_BYTES);
        (SegmentReader { segments }.chain(end), size)
    }

    /// Returns the remainder of a partly transferred layer. It starts at a block boundary, so that
    /// the tar padding stays valid.
    fn resumed_segment(&self, entry: &Entry, begun: &BTreeMap<Digest, u64>) -> Option<Segment> {
        let (layer, _) = entry.layer.filter(|(_, is_full)| *is_full)?;
        let (body, size) = entry.body;
        let received = size.min(*begun.get(&layer)?) / BLOCK_BYTES * BLOCK_BYTES;
        let path = format!("{REMAINDER_DIR}{}", layer.hex());
        let header = Format::Ustar
            .headers(&tar_entry(&path, size - received))
            .ok()?;
        let from = body + received;
        let span = FileRange::new(&self.file, from, entry.end - from);
        Some(io::Cursor::new(header).chain(span))
    }
}

/// A range of the file, optionally preceded by a generated tar header.
type Segment = io::Chain<io::Cursor<Vec<u8>>, FileRange>;

/// A reader that concatenates pieces. They are stored in reverse order.
struct SegmentReader {
    segments: Vec<Segment>,
}

impl Read for SegmentReader {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        while let Some(segment) = self.segments.last_mut() {
            let count = segment.read(buf)?;
            if count > 0 || buf.is_empty() {
                return Ok(count);
            }
            self.segments.pop();
        }
        Ok(0)
    }
}
