//! Reads the start of a bundle that arrives as a stream: all its documents, and none of its layers.

use super::reader::{BundleParser, ParsedEntry};
use super::{PublicKey, SECRETS_TYPE};
use crate::compression::{self, reject_non_tar};
use crate::error::{Error, Result};
use crate::oci::digest::Digest;
use crate::oci::reference::Reference;
use crate::oci::saved::annotated_name;
use crate::tar_limits::header_error;
use skep_tree::{Kind, TarReader};
use std::io::{self, Cursor, Read};

/// The most bytes before the first layer. The documents have a lower limit of their own.
const HEAD_BYTES_MAX: u64 = 40 << 20;

/// A bundle's documents, verified against their digests and any required signature.
pub struct BundleHead {
    parser: BundleParser,
    /// All that was read of the stream.
    consumed: Vec<u8>,
}

impl BundleHead {
    /// If `keys` is not empty, one of them must have signed the bundle.
    pub fn read(reader: &mut dyn Read, keys: &[PublicKey]) -> Result<Self> {
        let mut recorder = Recorder {
            inner: reader.take(HEAD_BYTES_MAX),
            consumed: Vec::new(),
        };
        let start = crate::file_kind::read_start(&mut recorder)?;
        check_start(&start)?;
        let mut parser = BundleParser::new(keys);
        let mut tar = TarReader::new(Cursor::new(start).chain(&mut recorder));
        let mut last = None;
        while let Some(mut member) = tar
            .next_member()
            .map_err(|error| header_error(error, last.as_ref()))?
        {
            last = Some(member.entry.clone());
            if member.entry.kind == Kind::Directory {
                continue;
            }
            let path = String::from_utf8_lossy(&member.entry.path).into_owned();
            let parsed = parser.parse_entry(&path, member.entry.size, &mut member.body);
            match parsed.map_err(|error| error.within(format_args!("entry {path:?}")))? {
                ParsedEntry::Metadata | ParsedEntry::Document(..) => {}
                ParsedEntry::Layer(..) | ParsedEntry::Delta(..) => break,
            }
        }
        drop(tar);
        parser.finish()?;
        Ok(Self {
            parser,
            consumed: recorder.consumed,
        })
    }

    /// Returns the digest of `index.json`, which identifies the bundle.
    pub fn digest(&self) -> Result<Digest> {
        self.parser.index_bytes().map(Digest::of)
    }

    pub fn stack(&self) -> Result<&[u8]> {
        self.parser.stack()
    }

    pub fn secrets(&self) -> Result<Option<&[u8]>> {
        self.parser.document_of_type(SECRETS_TYPE)
    }

    /// Returns the digest that the bundle gives an image's name.
    pub fn target_of(&self, name: &Reference) -> Option<Digest> {
        let mut images = self.parser.index().ok()?.manifests.iter();
        let target = images.find(|target| match name.digest {
            Some(digest) => target.digest == digest,
            None => annotated_name(target, None)
                .ok()
                .flatten()
                .is_some_and(|own| own.repository() == name.repository() && own.tag == name.tag),
        });
        target.map(|target| target.digest)
    }

    /// Returns the blobs as which a node may store the bundle's layers: each layer, and its
    /// uncompressed content.
    pub fn layer_blobs(&self) -> Vec<Digest> {
        let mut blobs = Vec::new();
        for layer in self.parser.layers() {
            blobs.push(layer);
            blobs.extend(
                self.parser
                    .diff_id(&layer)
                    .filter(|content| *content != layer),
            );
        }
        blobs
    }

    /// Returns the whole stream again. `rest` is the reader that this head came from.
    pub fn rejoin<R: Read>(&mut self, rest: R) -> impl Read + use<R> {
        Cursor::new(std::mem::take(&mut self.consumed)).chain(rest)
    }
}

/// Says what a file is that does not begin as a bundle does.
pub(super) fn check_start(start: &[u8]) -> Result<()> {
    reject_non_tar(start)?;
    if let Some(name) = compression::format_name(start) {
        let message = format!("this bundle was compressed with {name}: decompress it first");
        return Err(Error::invalid(message));
    }
    match crate::file_kind::other_than_tar(start) {
        Some(kind) => Err(Error::invalid(format!(
            "this is {kind}, not a tar archive, and so not a bundle: `skep bundle create` makes one \
             from a Compose file"
        ))),
        None => Ok(()),
    }
}

/// Keeps a copy of what is read through it.
struct Recorder<R> {
    inner: R,
    consumed: Vec<u8>,
}

impl<R: Read> Read for Recorder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.consumed.extend(buffer.iter().take(count));
        Ok(count)
    }
}
