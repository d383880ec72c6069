//! Incremental parser of the bundle format, used for both streams and files. It tracks which blobs
//! may come next and their roles, and verifies the signature. Only documents (all blobs except
//! layers) are kept in memory.

use super::sign::Signature;
use super::{
    BLOB_DIR, CONTENTS_ANNOTATION, DELTA_DIR, INDEX_FILE, Index, LAYOUT_FILE, PublicKey,
    REMAINDER_DIR, SECRETS_TYPE, SIGNATURE_BYTES_MAX, SIGNATURE_FILE, STACK_TYPE,
};
use crate::error::{Error, Result};
use crate::oci::config::ImageConfig;
use crate::oci::digest::Digest;
use crate::oci::manifest::{DOCUMENT_BYTES_MAX, Descriptor, Document, INDEX_ENTRIES_MAX};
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
pub(super) enum ParsedEntry {
    /// Bundle metadata: the layout marker, the index or the signature.
    Metadata,
    /// A small blob that has been read and verified against its digest.
    Document(Digest, Vec<u8>),
    /// A layer, starting at the given byte offset. The caller must read the body.
    Layer(Descriptor, u64),
    /// A delta for the given layer, with the descriptor of its output. The caller must read the
    /// body.
    Delta(Digest, Descriptor),
}

/// The parser's state after the entries read so far.
#[derive(Default)]
pub(super) struct BundleParser {
    /// `index.json`, raw and parsed.
    index: Option<(Vec<u8>, Index)>,
    pub(super) signature: Option<Signature>,
    /// The blobs that earlier entries reference.
    pub(super) referenced: BTreeMap<Digest, (Role, Descriptor)>,
    pub(super) seen: BTreeSet<Digest>,
    pub(super) documents: BTreeMap<Digest, Vec<u8>>,
    documents_bytes: u64,
    /// Maps each layer to the config of an image that uses it, and to its position in that image.
    layer_positions: BTreeMap<Digest, (Digest, usize)>,
    /// The diff IDs listed in each config.
    diff_ids: BTreeMap<Digest, Vec<Digest>>,
    /// The trusted signing keys. If empty, no signature is required.
    keys: Vec<PublicKey>,
}

impl BundleParser {
    pub(super) fn new(keys: &[PublicKey]) -> Self {
        Self {
            keys: keys.to_vec(),
            ..Self::default()
        }
    }

    /// Parses the next tar entry.
    pub(super) fn parse_entry(
        &mut self,
        path: &str,
        size: u64,
        body: &mut dyn Read,
    ) -> Result<ParsedEntry> {
        match path {
            LAYOUT_FILE => {
                read_bounded(body, size, SIGNATURE_BYTES_MAX).map(|_| ParsedEntry::Metadata)
            }
            INDEX_FILE if self.index.is_none() => {
                let text = read_bounded(body, size, DOCUMENT_BYTES_MAX)?;
                self.parse_index(text)?;
                Ok(ParsedEntry::Metadata)
            }
            SIGNATURE_FILE if self.signature.is_none() && self.seen.is_empty() => {
                let text = read_bounded(body, size, SIGNATURE_BYTES_MAX)?;
                let signature: Signature = String::from_utf8_lossy(&text).parse()?;
                if !self.keys.is_empty() {
                    signature.verify(self.index_bytes()?, &self.keys)?;
                }
                self.signature = Some(signature);
                Ok(ParsedEntry::Metadata)
            }
            _ => {
                if let Some(hex) = path.strip_prefix(BLOB_DIR) {
                    self.parse_blob(Digest::from_hex(hex)?, size, body)
                } else if let Some(hex) = path.strip_prefix(DELTA_DIR) {
                    self.parse_delta(Digest::from_hex(hex)?, size)
                } else if let Some(hex) = path.strip_prefix(REMAINDER_DIR) {
                    self.parse_resumed_layer(Digest::from_hex(hex)?, size)
                } else if self.index.is_none() {
                    Err(not_a_bundle_error())
                } else {
                    Err(Error::invalid("unknown or misplaced file in the bundle"))
                }
            }
        }
    }

    /// Checks at the end of the bundle that it had an index and any required signature. Returns the
    /// index.
    pub(super) fn finish(&self) -> Result<&Index> {
        let index = self.index()?;
        self.check_signed()?;
        Ok(index)
    }

    pub(super) fn index(&self) -> Result<&Index> {
        let index = self.index.as_ref().map(|(_, index)| index);
        index.ok_or_else(not_a_bundle_error)
    }

    /// Returns the raw bytes of `index.json`.
    pub(super) fn index_bytes(&self) -> Result<&[u8]> {
        let text = self.index.as_ref().map(|(text, _)| text.as_slice());
        text.ok_or_else(not_a_bundle_error)
    }

    /// Returns the stack file, which every bundle must have.
    pub(super) fn stack(&self) -> Result<&[u8]> {
        let stack = self.document_of_type(STACK_TYPE)?;
        stack.ok_or_else(|| Error::invalid("the bundle has no stack"))
    }

    /// Returns the stack or its secrets.
    pub(super) fn document_of_type(&self, media_type: &str) -> Result<Option<&[u8]>> {
        let desc = self.index()?.find_by_type(media_type);
        let bytes = desc.and_then(|desc| self.documents.get(&desc.digest));
        Ok(bytes.map(Vec::as_slice))
    }

    /// Returns every layer that the bundle references.
    pub(super) fn layers(&self) -> impl Iterator<Item = Digest> {
        let referenced = self.referenced.iter();
        referenced
            .filter(|(_, (role, _))| *role == Role::Layer)
            .map(|(digest, _)| *digest)
    }

    /// Returns the descriptors of the layers that the bundle references but does not contain.
    pub(super) fn omitted_layers(&self) -> impl Iterator<Item = &Descriptor> {
        let referenced = self.referenced.values();
        referenced
            .filter(|(role, desc)| *role == Role::Layer && !self.seen.contains(&desc.digest))
            .map(|(_, desc)| desc)
    }

    /// Returns a layer's diff ID according to its image's config.
    pub(super) fn diff_id(&self, layer: &Digest) -> Option<Digest> {
        let (config, depth) = self.layer_positions.get(layer)?;
        self.diff_ids.get(config)?.get(*depth).copied()
    }

    fn parse_index(&mut self, text: Vec<u8>) -> Result<()> {
        let index: Index = serde_json::from_slice(&text)
            .map_err(|e| Error::invalid(format!("not an image index: {e}")))?;
        if index.manifests.len() > INDEX_ENTRIES_MAX {
            return Err(Error::invalid(format!(
                "it has {} entries, at most {INDEX_ENTRIES_MAX} are allowed",
                index.manifests.len()
            )));
        }
        for desc in &index.manifests {
            let role = match desc.media_type.as_str() {
                STACK_TYPE | SECRETS_TYPE => Role::Stack,
                _ => Role::Document,
            };
            self.register_blob(role, desc)?;
        }
        self.index = Some((text, index));
        Ok(())
    }

    fn check_signed(&self) -> Result<()> {
        if self.keys.is_empty() || self.signature.is_some() {
            return Ok(());
        }
        let key_ids: Vec<String> = self.keys.iter().map(PublicKey::id).collect();
        Err(Error::invalid(format!(
            "the bundle is not signed, and only bundles signed by {} are accepted: \
             make it with --sign",
            key_ids.join(" or ")
        )))
    }

    fn parse_delta(&mut self, digest: Digest, size: u64) -> Result<ParsedEntry> {
        let (role, desc) = self.mark_seen(digest)?;
        let diff_id = self
            .diff_id(&digest)
            .filter(|_| role == Role::Layer && size <= desc.size);
        let diff_id = diff_id.ok_or_else(|| {
            Error::invalid("a delta must belong to a layer and must not be larger than it")
        })?;
        let bytes = if diff_id == digest {
            Some(desc.size)
        } else {
            self.index()?
                .annotation_entry(CONTENTS_ANNOTATION, &diff_id)
        };
        let bytes = bytes.ok_or_else(|| {
            Error::invalid(
                "the index does not give the delta's output size: create the bundle again",
            )
        })?;
        Ok(ParsedEntry::Delta(
            digest,
            Descriptor::new("", diff_id, bytes),
        ))
    }

    fn parse_resumed_layer(&mut self, digest: Digest, size: u64) -> Result<ParsedEntry> {
        match self.mark_seen(digest)? {
            (Role::Layer, desc) if size <= desc.size => {
                let start = desc.size - size;
                Ok(ParsedEntry::Layer(desc, start))
            }
            _ => Err(Error::invalid(
                "a resumed entry must belong to a layer and must not be larger than it",
            )),
        }
    }

    /// Marks a blob as seen and returns its role and descriptor. Fails if it is unreferenced or a
    /// duplicate, or if a required signature is missing.
    fn mark_seen(&mut self, digest: Digest) -> Result<(Role, Descriptor)> {
        self.index()?;
        self.check_signed()?;
        let referenced = self.referenced.get(&digest).cloned();
        let referenced = referenced
            .ok_or_else(|| Error::invalid("no earlier entry of the bundle references it"))?;
        if self.seen.insert(digest) {
            Ok(referenced)
        } else {
            Err(Error::invalid("the bundle has it twice"))
        }
    }

    fn parse_blob(
        &mut self,
        digest: Digest,
        size: u64,
        body: &mut dyn Read,
    ) -> Result<ParsedEntry> {
        let (role, desc) = self.mark_seen(digest)?;
        if size != desc.size {
            return Err(Error::invalid(format!(
                "it has {size} bytes, its descriptor says {}",
                desc.size
            )));
        }
        if role == Role::Layer {
            return Ok(ParsedEntry::Layer(desc, 0));
        }
        let bytes = read_bounded(body, size, DOCUMENT_BYTES_MAX)?;
        let actual = Digest::of(&bytes);
        if actual != digest {
            return Err(Error::invalid(format!(
                "its content has the digest {actual}, its name says {digest}"
            )));
        }
        self.documents_bytes += size;
        if self.documents_bytes > DOCUMENTS_BYTES_MAX {
            return Err(Error::invalid(format!(
                "the bundle's JSON documents total more than {DOCUMENTS_BYTES_MAX} bytes"
            )));
        }
        if role == Role::Document {
            self.register_children(&Document::parse(&bytes)?)?;
        } else if let Role::Config = role
            && let Ok(config) = ImageConfig::parse(&bytes)
        {
            self.diff_ids.insert(digest, config.rootfs.diff_ids);
        }
        self.documents.insert(digest, bytes.clone());
        Ok(ParsedEntry::Document(digest, bytes))
    }

    fn register_children(&mut self, document: &Document) -> Result<()> {
        match document {
            Document::Index(index) => {
                let images = index.manifests.iter().filter(|desc| !desc.is_attestation());
                images
                    .into_iter()
                    .try_for_each(|desc| self.register_blob(Role::Document, desc))
            }
            Document::Manifest(manifest) => {
                self.register_blob(Role::Config, &manifest.config)?;
                for (depth, desc) in manifest.layers.iter().enumerate() {
                    self.register_blob(Role::Layer, desc)?;
                    let position = (manifest.config.digest, depth);
                    self.layer_positions.entry(desc.digest).or_insert(position);
                }
                Ok(())
            }
        }
    }

    fn register_blob(&mut self, role: Role, desc: &Descriptor) -> Result<()> {
        let referenced = self
            .referenced
            .entry(desc.digest)
            .or_insert_with(|| (role, desc.clone()));
        // Only a crafted bundle lists one blob with two sizes or roles.
        if referenced.0 != role || referenced.1.size != desc.size {
            return Err(Error::invalid(format!(
                "it lists {} with a different size or role than an earlier entry",
                desc.digest
            )));
        }
        if self.referenced.len() > BLOBS_MAX {
            Err(Error::invalid(format!(
                "it references more than {BLOBS_MAX} blobs"
            )))
        } else {
            Ok(())
        }
    }
}

fn not_a_bundle_error() -> Error {
    Error::invalid(
        "not a bundle: it does not begin with an index.json. `skep bundle create` makes a bundle, \
         and `skep load` takes the file of `docker save`",
    )
}

/// Reads a complete entry of at most `max_bytes` bytes.
fn read_bounded(body: &mut dyn Read, size: u64, max_bytes: u64) -> Result<Vec<u8>> {
    if size > max_bytes {
        return Err(Error::invalid(format!(
            "it has {size} bytes, at most {max_bytes} are allowed"
        )));
    }
    let mut bytes = Vec::new();
    body.take(size).read_to_end(&mut bytes)?;
    if bytes.len() as u64 == size {
        Ok(bytes)
    } else {
        Err(Error::invalid("unexpected EOF"))
    }
}
