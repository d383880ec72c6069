//! Streams a bundle into the store in one pass, without keeping a copy of the bundle. If the stream
//! is interrupted, the layer data received so far is kept for the next attempt. The images are
//! committed atomically at the end.

use super::delta::DeltaReader;
use super::reader::{BundleParser, ParsedEntry};
use super::{PublicKey, SECRETS_TYPE, STACK_TYPE};
use crate::archive::{self, ArchiveContents};
use crate::compression::Decoder;
use crate::error::{Error, Result};
use crate::oci::digest::Digest;
use crate::oci::manifest::Descriptor;
use crate::store::{Blob, Lease, LoadProgress, LoadedImage, Store, StoreInner};
use crate::tar_limits::{TarLimits, for_each_entry};
use skep_tree::Member;
use std::{
    cell::Cell,
    io::{self, Read},
    rc::Rc,
    sync::Arc,
};

/// The phase that a progress report belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Receiving the layer from the bundle. Progress carries the blob digest, or the diff ID for a
    /// delta.
    Receive,
    /// Fetching a layer that the bundle omits from another node. Progress carries the blob digest.
    Fetch,
    /// Unpacking the layer into a directory. Progress carries the diff ID.
    Unpack,
}

/// Callback that fetches a layer from another node into the store and reports progress. It gets the
/// size in bytes according to the bundle, or `None` if the bundle has none, as with those from
/// older skep versions.
pub type FetchLayer<'a> =
    dyn FnMut(Digest, Option<u64>, &mut dyn FnMut(LoadProgress)) -> Result<()> + 'a;

/// The result of receiving a bundle.
#[derive(Clone, Debug)]
pub struct Received {
    /// Digest of the bundle's `index.json`, which identifies the bundle.
    pub bundle: Digest,
    /// The loaded images, with their names.
    pub images: Vec<LoadedImage>,
    /// Target digests of the images that had not been loaded before.
    pub new_images: Vec<Digest>,
    /// Bytes received of layers that were not already in the store.
    pub new_bytes: u64,
}

impl Store {
    /// Loads a bundle's images. If `keys` is not empty, one of them must have signed the bundle.
    /// Layers that the bundle omits must be in the store or be fetched by `fetch_layer`.
    pub fn receive(
        &self,
        reader: impl Read,
        keys: &[PublicKey],
        fetch_layer: &mut FetchLayer<'_>,
        progress: &mut dyn FnMut(Step, LoadProgress),
    ) -> Result<Received> {
        let ended = Rc::new(Cell::new(false));
        let reader = EofTracker {
            inner: reader,
            ended: Rc::clone(&ended),
        };
        let mut lease = Lease::new(&self.inner);
        lease.adopt_retry_blobs();
        let mut receiver = BundleReceiver {
            inner: &self.inner,
            lease: &mut lease,
            parser: BundleParser::new(keys),
            contents: ArchiveContents::default(),
            new_bytes: 0,
            keep_for_retry: false,
        };
        let read = receiver.read(reader, fetch_layer, progress);
        if read.is_err() && !ended.get() && !receiver.keep_for_retry {
            // The bundle was rejected, not interrupted, so keep nothing for a retry.
            receiver.clear_retry_blobs()?;
        }
        read?;
        let finished = receiver.finish(progress);
        // No retry follows, whether this succeeded or failed.
        receiver.clear_retry_blobs()?;
        // Otherwise each abandoned bundle would leave a partial layer behind.
        self.inner.remove_partial_uploads();
        finished
    }

    /// Returns those of `blobs` that are not in the store.
    #[must_use]
    pub fn missing(&self, blobs: &[Digest]) -> Vec<Digest> {
        let is_missing = |blob: &&Digest| self.inner.blobs.size(blob).is_none();
        blobs.iter().filter(is_missing).copied().collect()
    }

    /// Returns the bytes already stored of a partly received blob. A retry may skip them.
    #[must_use]
    pub fn begun(&self, blob: &Digest) -> u64 {
        self.inner.uploads.received_bytes(blob)
    }

    /// Returns a layer's compressed size in bytes if this node has only its uncompressed content.
    /// Other nodes may have the compressed blob.
    #[must_use]
    pub fn packed_elsewhere(&self, layer: &Digest) -> Option<u64> {
        match self.inner.blobs.size(layer) {
            Some(_) => None,
            None => self
                .inner
                .uncompressed_form(layer)
                .map(|(desc, _)| desc.size),
        }
    }

    /// Returns a reader for a blob, and its size in bytes.
    pub fn blob(&self, blob: &Digest) -> Result<(impl Read + Send + use<>, u64)> {
        // The lease protects the blob from GC, however slowly the caller reads.
        let mut lease = Lease::new(&self.inner);
        lease.pin(*blob);
        let size = self.inner.blobs.size(blob);
        let size = size.ok_or_else(|| Error::not_found(format!("No such blob: {blob}")))?;
        let blob = self.inner.blobs.reader(blob)?;
        Ok((
            LeasedBlob {
                blob,
                _lease: lease,
            },
            size,
        ))
    }
}

/// A blob reader that holds a lease on the blob.
struct LeasedBlob {
    blob: Blob,
    _lease: Lease,
}

impl Read for LeasedBlob {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.blob.read(buf)
    }
}

struct BundleReceiver<'a> {
    inner: &'a Arc<StoreInner>,
    lease: &'a mut Lease,
    parser: BundleParser,
    contents: ArchiveContents,
    new_bytes: u64,
    /// Keep the received layers on failure, because a retry may succeed. Set while resuming a
    /// layer, whose remainder may not match the stored part, and while fetching an omitted layer
    /// from a node that may be unreachable.
    keep_for_retry: bool,
}

impl BundleReceiver<'_> {
    fn read(
        &mut self,
        reader: impl Read,
        fetch_layer: &mut FetchLayer<'_>,
        progress: &mut dyn FnMut(Step, LoadProgress),
    ) -> Result<()> {
        let limits = self.inner.limits;
        let mut bytes = Decoder::new(reader, limits)?;
        let bounds = TarLimits::of_archive(limits);
        for_each_entry(
            &mut bytes,
            &bounds,
            &mut |Member { entry, body, .. }| {
                if entry.kind == skep_tree::Kind::Directory {
                    return Ok(());
                }
                if entry.kind != skep_tree::Kind::File || body.is_sparse() {
                    return Err(Error::invalid("a bundle may contain regular files only"));
                }
                let path = std::str::from_utf8(&entry.path)
                    .map_err(|_| Error::invalid("its name is not UTF-8"))?;
                match self.parser.parse_entry(path, entry.size, body)? {
                    ParsedEntry::Metadata => Ok(()),
                    ParsedEntry::Document(digest, bytes) => {
                        self.lease.write(&mut bytes.as_slice(), Some(digest))?;
                        Ok(())
                    }
                    ParsedEntry::Layer(desc, start) => {
                        self.store_layer(&desc, Some(start), body, progress)
                    }
                    // Apply the delta only if the layer is missing.
                    ParsedEntry::Delta(layer, content)
                        if self.pin_and_check(layer) || self.pin_and_check(content.digest) =>
                    {
                        Ok(())
                    }
                    ParsedEntry::Delta(_, content) => {
                        let mut open =
                            |layer: &Digest| self.open_base_layer(*layer, fetch_layer, progress);
                        let mut body = DeltaReader::new(body, content.size, limits, &mut open)?;
                        self.store_layer(&content, None, &mut body, progress)
                    }
                }
            },
        )?;
        self.parser.finish()?;
        let index = self.lease.write(&mut self.parser.index_bytes()?, None)?;
        self.contents.put("index.json", index);
        self.fetch_omitted_layers(fetch_layer, progress)
    }

    /// Pins a blob and returns true if it is in the store.
    fn pin_and_check(&mut self, blob: Digest) -> bool {
        self.lease.pin(blob);
        self.inner.blobs.size(&blob).is_some()
    }

    /// Stores one layer and records its arrival in the table. `body` starts at byte offset `start`,
    /// which is `None` if the layer is rebuilt from a delta.
    fn store_layer(
        &mut self,
        desc: &Descriptor,
        start: Option<u64>,
        body: &mut dyn Read,
        progress: &mut dyn FnMut(Step, LoadProgress),
    ) -> Result<()> {
        let digest = desc.digest;
        let total = desc.size;
        let mut current = start.unwrap_or_default();
        // This also pins the blob, or GC could evict the data received earlier to free space for
        // the rest.
        let is_stored = self.pin_and_check(digest);
        if is_stored && current > 0 {
            return Ok(());
        }
        if !is_stored {
            self.check_free_space(total - current, total)?;
        }
        let mut reader = ProgressReader {
            inner: body,
            on_read: &mut |count| {
                current += count;
                let layer = digest;
                progress(
                    Step::Receive,
                    LoadProgress {
                        layer,
                        current,
                        total,
                    },
                );
            },
        };
        match start {
            Some(start) if !is_stored => {
                self.keep_for_retry = start > 0;
                self.lease.receive(desc, start, &mut reader)?;
                self.keep_for_retry = false;
            }
            _ => {
                self.lease.write(&mut reader, Some(digest))?;
            }
        }
        if is_stored {
            return Ok(());
        }
        self.new_bytes += total - start.unwrap_or_default();
        // The table must refer only to data that is synced to disk.
        self.inner.sync()?;
        self.inner.commit(|table, _| {
            table.retry_blobs.insert(digest);
        })
    }

    /// Fails early if the disk is too small for the current layer and those still missing. The
    /// current layer has `total` bytes, of which `remaining` are yet to be received, and it also
    /// has to be unpacked.
    fn check_free_space(&mut self, remaining: u64, total: u64) -> Result<()> {
        let mut missing_bytes = 0_u64;
        for desc in self.parser.omitted_layers() {
            // Pin the existing layers, or GC could evict them to free space for the rest.
            let content = self.parser.diff_id(&desc.digest);
            let forms = || content.iter().chain([&desc.digest]);
            forms().for_each(|blob| self.lease.pin(*blob));
            if forms().all(|blob| self.inner.blobs.size(blob).is_none()) {
                missing_bytes = missing_bytes.saturating_add(desc.size);
            }
        }
        let incoming = remaining.saturating_add(missing_bytes);
        let compressed = total.saturating_add(missing_bytes);
        self.inner.ensure_space(incoming, compressed)
    }

    /// Ensures that every layer in the manifests is in the store, and fetches the missing ones of
    /// the base bundle from other nodes.
    fn fetch_omitted_layers(
        &mut self,
        fetch_layer: &mut FetchLayer<'_>,
        progress: &mut dyn FnMut(Step, LoadProgress),
    ) -> Result<()> {
        let base = self.parser.index()?.base();
        if base.is_some() {
            self.check_free_space(0, 0)?;
        }
        let descs: Vec<_> = self.parser.omitted_layers().cloned().collect();
        for Descriptor { digest, size, .. } in descs {
            if self.pin_and_check(digest) {
                continue;
            }
            let content = self.parser.diff_id(&digest);
            if content.is_some_and(|content| self.pin_and_check(content)) {
                continue;
            }
            let Some(base) = base else {
                return Err(Error::invalid(format!("the bundle lacks layer {digest}")));
            };
            let fetched = self.fetch(digest, Some(size), content, fetch_layer, progress);
            fetched.map_err(|error| {
                Error::invalid(format!(
                    "the bundle omits the layers of its base bundle {base}, and this node does \
                     not have layer {digest}: deploy that one here first ({error})"
                ))
            })?;
        }
        Ok(())
    }

    /// Opens the uncompressed content of a base bundle's layer, fetching it from another node if
    /// necessary.
    fn open_base_layer(
        &mut self,
        content: Digest,
        fetch_layer: &mut FetchLayer<'_>,
        progress: &mut dyn FnMut(Step, LoadProgress),
    ) -> Result<Blob> {
        let index = self.parser.index()?;
        let layer = index.base_compressed(&content).unwrap_or(content);
        let size = index.base_bytes(&layer);
        if !self.pin_and_check(content) && !self.pin_and_check(layer) {
            let fetched = self.fetch(layer, size, Some(content), fetch_layer, progress);
            fetched.map_err(|error| {
                Error::invalid(format!(
                    "it is a delta against layer {layer} of an earlier bundle, which \
                     this node does not have: deploy that one here first ({error})"
                ))
            })?;
        }
        // The layer has not been unpacked on this node: it is for another platform, or was just
        // fetched.
        if !self.pin_and_check(content) {
            let compressed = self.inner.blobs.reader(&layer)?;
            self.inner.ensure_space(0, compressed.size())?;
            let mut decoder = Decoder::new(compressed, self.inner.limits)?;
            self.lease.write(&mut decoder, Some(content))?;
        }
        self.inner.blobs.reader(&content)
    }

    /// Fetches a layer from another node. Falls back to its uncompressed content, which may be all
    /// that the other nodes have.
    fn fetch(
        &mut self,
        layer: Digest,
        size: Option<u64>,
        content: Option<Digest>,
        fetch_layer: &mut FetchLayer<'_>,
        progress: &mut dyn FnMut(Step, LoadProgress),
    ) -> Result<()> {
        self.keep_for_retry = true;
        let mut fetch_layer =
            |blob, size| fetch_layer(blob, size, &mut |update| progress(Step::Fetch, update));
        if let Err(error) = fetch_layer(layer, size) {
            let content = content.filter(|content| *content != layer);
            content
                .and_then(|content| fetch_layer(content, None).ok())
                .ok_or(error)?;
        }
        self.keep_for_retry = false;
        // The fetch recorded the blob as kept for a retry. Adopt it, so that this lease cleans it
        // up.
        self.lease.adopt_retry_blobs();
        Ok(())
    }

    fn finish(&mut self, progress: &mut dyn FnMut(Step, LoadProgress)) -> Result<Received> {
        let index = self.parser.index()?;
        let is_stack = |desc: &&crate::Descriptor| {
            [STACK_TYPE, SECRETS_TYPE].contains(&desc.media_type.as_str())
        };
        let store = Store {
            inner: Arc::clone(self.inner),
        };
        let new = index.manifests.iter().filter(|desc| desc.is_image());
        let new = new.filter(|desc| !store.was_brought(&desc.digest));
        let new_images = new.map(|desc| desc.digest).collect();
        let images = if index.manifests.iter().all(|desc| is_stack(&desc)) {
            // A stack may need no images beyond those of the base bundle.
            Vec::new()
        } else {
            archive::commit_images(self.inner, self.lease, &self.contents, &mut |update| {
                progress(Step::Unpack, update);
            })?
        };
        Ok(Received {
            bundle: Digest::of(self.parser.index_bytes()?),
            images,
            new_images,
            new_bytes: self.new_bytes,
        })
    }

    /// Clears the list of blobs kept for a retry. Dropping the lease then removes those that no
    /// image references.
    fn clear_retry_blobs(&self) -> Result<()> {
        self.inner.commit(|table, _| table.retry_blobs.clear())
    }
}

/// A reader that records whether the stream reached EOF or failed.
struct EofTracker<R> {
    inner: R,
    ended: Rc<Cell<bool>>,
}

impl<R: Read> Read for EofTracker<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(buf);
        if !buf.is_empty() && matches!(read, Ok(0) | Err(_)) {
            self.ended.set(true);
        }
        read
    }
}

/// A reader that reports the number of bytes read to a callback.
struct ProgressReader<'a> {
    inner: &'a mut dyn Read,
    on_read: &'a mut dyn FnMut(u64),
}

impl Read for ProgressReader<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buf)?;
        (self.on_read)(count as u64);
        Ok(count)
    }
}
