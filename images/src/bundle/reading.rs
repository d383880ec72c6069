//! Incremental parser of the bundle format, used for both streams and files. It tracks which blobs
//! may come next and their roles, and verifies the signature. Only documents (all blobs except
//! layers) are kept in memory.

use super::{
    BLOB_FOLDER, CONTENTS_ANNOTATION, DIFFERENCE_FOLDER, INDEX_FILE, Index, LAYOUT_FILE, PublicKey,
    REST_FOLDER, SECRETS_TYPE, SIGNATURE_BYTES_MAX, SIGNATURE_FILE, STACK_TYPE, sign::Signature,
};
use crate::{
    config::ImageConfig,
    digest::Digest,
    error::{Error, Result},
    manifest::{DOCUMENT_BYTES_MAX, Descriptor, Document, INDEX_ENTRIES_MAX},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    io::Read,
};

/// Maximum total size of a bundle's documents, which stay in memory until the end of the bundle.
const DOCUMENTS_BYTES_MAX: u64 = 16 << 20;
/// Maximum number of blobs in a bundle. Enough for `INDEX_ENTRIES_MAX` images.
const BLOBS_MAX: usize = 16 << 10;

/// The role of a blob in the bundle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// A manifest or an index.
    Document,
    Config,
    Layer,
    /// The stack file or its secrets. Not part of any image.
    Stack,
}

/// One parsed entry of a bundle.
pub(super) enum Part {
    /// Bundle metadata: the layout marker, the index or the signature.
    Said,
    /// A small blob that has been read and verified against its digest.
    Small(Digest, Vec<u8>),
    /// A layer, starting at the given byte offset. The caller must read the body.
    Layer(Descriptor, u64),
    /// A delta for the given layer, with the descriptor of its output. The caller must read the
    /// body.
    Difference(Digest, Descriptor),
}

/// The parser's state after the entries read so far.
#[derive(Default)]
pub(super) struct Reading {
    /// `index.json`, raw and parsed.
    index: Option<(Vec<u8>, Index)>,
    pub(super) signature: Option<Signature>,
    /// The blobs that earlier entries reference.
    pub(super) known: BTreeMap<Digest, (Role, Descriptor)>,
    pub(super) seen: BTreeSet<Digest>,
    pub(super) documents: BTreeMap<Digest, Vec<u8>>,
    documents_bytes: u64,
    /// Maps each layer to the config of an image that uses it, and to its position in that image.
    places: BTreeMap<Digest, (Digest, usize)>,
    /// The diff IDs listed in each config.
    diff_ids: BTreeMap<Digest, Vec<Digest>>,
    /// The trusted signing keys. If empty, no signature is required.
    keys: Vec<PublicKey>,
}

impl Reading {
    pub(super) fn new(keys: &[PublicKey]) -> Self {
        Self {
            keys: keys.to_vec(),
            ..Self::default()
        }
    }

    /// Parses the next tar entry.
    pub(super) fn file(&mut self, path: &str, size: u64, body: &mut dyn Read) -> Result<Part> {
        match path {
            LAYOUT_FILE => bounded(body, size, SIGNATURE_BYTES_MAX).map(|_| Part::Said),
            INDEX_FILE if self.index.is_none() => {
                let text = bounded(body, size, DOCUMENT_BYTES_MAX)?;
                self.take_index(text)?;
                Ok(Part::Said)
            }
            SIGNATURE_FILE if self.signature.is_none() && self.seen.is_empty() => {
                let text = bounded(body, size, SIGNATURE_BYTES_MAX)?;
                let signature: Signature = String::from_utf8_lossy(&text).parse()?;
                if !self.keys.is_empty() {
                    signature.check(self.text()?, &self.keys)?;
                }
                self.signature = Some(signature);
                Ok(Part::Said)
            }
            _ => {
                if let Some(hex) = path.strip_prefix(BLOB_FOLDER) {
                    self.blob(Digest::from_hex(hex)?, size, body)
                } else if let Some(hex) = path.strip_prefix(DIFFERENCE_FOLDER) {
                    self.difference(Digest::from_hex(hex)?, size)
                } else if let Some(hex) = path.strip_prefix(REST_FOLDER) {
                    self.rest(Digest::from_hex(hex)?, size)
                } else if self.index.is_none() {
                    Err(no_bundle())
                } else {
                    Err(Error::invalid("a bundle has no such file, or not here"))
                }
            }
        }
    }

    /// Checks at the end of the bundle that it had an index and any required signature. Returns the
    /// index.
    pub(super) fn finish(&self) -> Result<&Index> {
        let index = self.index()?;
        self.is_allowed()?;
        Ok(index)
    }

    pub(super) fn index(&self) -> Result<&Index> {
        let index = self.index.as_ref().map(|(_, index)| index);
        index.ok_or_else(no_bundle)
    }

    /// Returns the raw bytes of `index.json`.
    pub(super) fn text(&self) -> Result<&[u8]> {
        let text = self.index.as_ref().map(|(text, _)| text.as_slice());
        text.ok_or_else(no_bundle)
    }

    /// Returns the descriptors of the layers that the bundle references but does not contain.
    pub(super) fn left_out(&self) -> impl Iterator<Item = &Descriptor> {
        let known = self.known.values();
        known
            .filter(|(role, link)| *role == Role::Layer && !self.seen.contains(&link.digest))
            .map(|(_, link)| link)
    }

    /// Returns a layer's diff ID according to its image's config.
    pub(super) fn content(&self, layer: &Digest) -> Option<Digest> {
        let (config, depth) = self.places.get(layer)?;
        self.diff_ids.get(config)?.get(*depth).copied()
    }

    fn take_index(&mut self, text: Vec<u8>) -> Result<()> {
        let index: Index = serde_json::from_slice(&text)
            .map_err(|e| Error::invalid(format!("not an image index: {e}")))?;
        if index.manifests.len() > INDEX_ENTRIES_MAX {
            return Err(Error::invalid(format!(
                "it has {} entries, at most {INDEX_ENTRIES_MAX} are allowed",
                index.manifests.len()
            )));
        }
        for link in &index.manifests {
            let role = match link.media_type.as_str() {
                STACK_TYPE | SECRETS_TYPE => Role::Stack,
                _ => Role::Document,
            };
            self.expect(role, link)?;
        }
        self.index = Some((text, index));
        Ok(())
    }

    fn is_allowed(&self) -> Result<()> {
        if self.keys.is_empty() || self.signature.is_some() {
            return Ok(());
        }
        let known: Vec<String> = self.keys.iter().map(PublicKey::id).collect();
        Err(Error::invalid(format!(
            "the bundle is not signed, and only bundles signed by {} are taken: \
             make it with --sign",
            known.join(" or ")
        )))
    }

    fn difference(&mut self, digest: Digest, size: u64) -> Result<Part> {
        let (role, link) = self.meet(digest)?;
        let content = self
            .content(&digest)
            .filter(|_| role == Role::Layer && size <= link.size);
        let content = content.ok_or_else(|| {
            Error::invalid("only of a layer, and smaller than it, is there a difference")
        })?;
        let bytes = match content == digest {
            true => Some(link.size),
            false => self.index()?.said_of(CONTENTS_ANNOTATION, &content),
        };
        let bytes = bytes.ok_or_else(|| {
            Error::invalid("the index does not say how much it makes: create the bundle again")
        })?;
        Ok(Part::Difference(
            digest,
            Descriptor::new("", content, bytes),
        ))
    }

    fn rest(&mut self, digest: Digest, size: u64) -> Result<Part> {
        match self.meet(digest)? {
            (Role::Layer, link) if size <= link.size => {
                let start = link.size - size;
                Ok(Part::Layer(link, start))
            }
            _ => Err(Error::invalid(
                "only of a layer, and no larger than it, is there a rest",
            )),
        }
    }

    /// Marks a blob as seen and returns its role and descriptor. Fails if it is unreferenced or a
    /// duplicate, or if a required signature is missing.
    fn meet(&mut self, digest: Digest) -> Result<(Role, Descriptor)> {
        self.index()?;
        self.is_allowed()?;
        let known = self.known.get(&digest).cloned();
        let known =
            known.ok_or_else(|| Error::invalid("nothing before it in the bundle speaks of it"))?;
        match self.seen.insert(digest) {
            true => Ok(known),
            false => Err(Error::invalid("the bundle has it twice")),
        }
    }

    fn blob(&mut self, digest: Digest, size: u64, body: &mut dyn Read) -> Result<Part> {
        let (role, link) = self.meet(digest)?;
        if size != link.size {
            return Err(Error::invalid(format!(
                "it has {size} bytes, its descriptor says {}",
                link.size
            )));
        }
        if role == Role::Layer {
            return Ok(Part::Layer(link, 0));
        }
        let bytes = bounded(body, size, DOCUMENT_BYTES_MAX)?;
        let found = Digest::of(&bytes);
        if found != digest {
            return Err(Error::invalid(format!(
                "its content has the digest {found}, its name says {digest}"
            )));
        }
        self.documents_bytes += size;
        if self.documents_bytes > DOCUMENTS_BYTES_MAX {
            return Err(Error::invalid(format!(
                "the bundle's JSON documents total more than {DOCUMENTS_BYTES_MAX} bytes"
            )));
        }
        if role == Role::Document {
            self.follow(&Document::parse(&bytes)?)?;
        } else if let (Role::Config, Ok(config)) = (role, ImageConfig::parse(&bytes)) {
            self.diff_ids.insert(digest, config.rootfs.diff_ids);
        }
        self.documents.insert(digest, bytes.clone());
        Ok(Part::Small(digest, bytes))
    }

    fn follow(&mut self, document: &Document) -> Result<()> {
        match document {
            Document::Index(index) => {
                let images = index.manifests.iter().filter(|link| !link.is_attestation());
                images
                    .into_iter()
                    .try_for_each(|link| self.expect(Role::Document, link))
            }
            Document::Manifest(manifest) => {
                self.expect(Role::Config, &manifest.config)?;
                for (depth, link) in manifest.layers.iter().enumerate() {
                    self.expect(Role::Layer, link)?;
                    let place = (manifest.config.digest, depth);
                    self.places.entry(link.digest).or_insert(place);
                }
                Ok(())
            }
        }
    }

    fn expect(&mut self, role: Role, link: &Descriptor) -> Result<()> {
        let known = self
            .known
            .entry(link.digest)
            .or_insert_with(|| (role, link.clone()));
        // Only a crafted bundle lists one blob with two sizes or roles.
        if known.0 != role || known.1.size != link.size {
            return Err(Error::invalid(format!(
                "it says of {} what contradicts what was said before",
                link.digest
            )));
        }
        match self.known.len() > BLOBS_MAX {
            true => Err(Error::invalid(format!(
                "it references more than {BLOBS_MAX} blobs"
            ))),
            false => Ok(()),
        }
    }
}

fn no_bundle() -> Error {
    Error::invalid("not a bundle: it does not begin with an index.json")
}

/// Reads a complete entry of at most `most` bytes.
fn bounded(body: &mut dyn Read, size: u64, most: u64) -> Result<Vec<u8>> {
    if size > most {
        return Err(Error::invalid(format!(
            "it has {size} bytes, at most {most} are allowed"
        )));
    }
    let mut bytes = Vec::new();
    body.take(size).read_to_end(&mut bytes)?;
    match bytes.len() as u64 == size {
        true => Ok(bytes),
        false => Err(Error::invalid("unexpected EOF")),
    }
}
