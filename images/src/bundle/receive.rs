//! Streams a bundle into the store in one pass, without keeping a copy of the bundle. If the stream
//! is interrupted, the layer data received so far is kept for the next attempt. The images are
//! committed atomically at the end.

use super::{
    PublicKey, SECRETS_TYPE, STACK_TYPE,
    delta::Rebuilt,
    reading::{Part, Reading},
};
use crate::{
    archive::{self, Contents},
    compression::Decoder,
    digest::Digest,
    error::{Error, Result},
    manifest::Descriptor,
    store::{Blob, Inner, Lease, LoadProgress, Loaded, Store},
    unpack::stream::{Bounds, each_member, skip},
};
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
pub type Bring<'a> =
    dyn FnMut(Digest, Option<u64>, &mut dyn FnMut(LoadProgress)) -> Result<()> + 'a;

/// The result of receiving a bundle.
#[derive(Clone, Debug)]
pub struct Received {
    /// Digest of the bundle's `index.json`, which identifies the bundle.
    pub bundle: Digest,
    /// The loaded images, with their names.
    pub images: Vec<Loaded>,
    /// Target digests of the images that had not been loaded before.
    pub new_images: Vec<Digest>,
    /// Bytes received of layers that were not already in the store.
    pub new_bytes: u64,
}

impl Store {
    /// Loads a bundle's images. If `keys` is not empty, one of them must have signed the bundle.
    /// Layers that the bundle omits must be in the store or be fetched by `bring`.
    pub fn receive(
        &self,
        from: impl Read,
        keys: &[PublicKey],
        bring: &mut Bring<'_>,
        progress: &mut dyn FnMut(Step, LoadProgress),
    ) -> Result<Received> {
        let ended = Rc::new(Cell::new(false));
        let from = Watched {
            from,
            ended: Rc::clone(&ended),
        };
        let mut lease = Lease::new(&self.inner);
        lease.adopt_arrived();
        let mut arrival = Arrival {
            inner: &self.inner,
            lease: &mut lease,
            reading: Reading::new(keys),
            contents: Contents::default(),
            new_bytes: 0,
            goes_on: false,
        };
        let read = arrival.read(from, bring, progress);
        if read.is_err() && !ended.get() && !arrival.goes_on {
            // The bundle was rejected, not interrupted, so keep nothing for a retry.
            arrival.forget()?;
        }
        read?;
        let finished = arrival.finish(progress);
        // No retry follows, whether this succeeded or failed.
        arrival.forget()?;
        // Otherwise each abandoned bundle would leave a partial layer behind.
        self.inner.drop_arrivals();
        finished
    }

    /// Returns those of `blobs` that are not in the store.
    #[must_use]
    pub fn missing(&self, blobs: &[Digest]) -> Vec<Digest> {
        let is_here = |blob: &&Digest| self.inner.blobs.size(blob).is_none();
        blobs.iter().filter(is_here).copied().collect()
    }

    /// Returns the bytes already stored of a partly received blob. A retry may skip them.
    #[must_use]
    pub fn begun(&self, blob: &Digest) -> u64 {
        self.inner.arrivals.begun(blob)
    }

    /// Returns a layer's compressed size in bytes if this node has only its uncompressed content.
    /// Other nodes may have the compressed blob.
    #[must_use]
    pub fn packed_elsewhere(&self, layer: &Digest) -> Option<u64> {
        match self.inner.blobs.size(layer) {
            Some(_) => None,
            None => self.inner.content_of(layer).map(|(told, _)| told.size),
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
            Leased {
                blob,
                _lease: lease,
            },
            size,
        ))
    }
}

/// A blob reader that holds a lease on the blob.
struct Leased {
    blob: Blob,
    _lease: Lease,
}

impl Read for Leased {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.blob.read(buf)
    }
}

struct Arrival<'a> {
    inner: &'a Arc<Inner>,
    lease: &'a mut Lease,
    reading: Reading,
    contents: Contents,
    new_bytes: u64,
    /// Keep the received layers on failure, because a retry may succeed. Set while resuming a
    /// layer, whose remainder may not match the stored part, and while fetching an omitted layer
    /// from a node that may be unreachable.
    goes_on: bool,
}

impl Arrival<'_> {
    fn read(
        &mut self,
        from: impl Read,
        bring: &mut Bring<'_>,
        progress: &mut dyn FnMut(Step, LoadProgress),
    ) -> Result<()> {
        let limits = self.inner.limits;
        let mut bytes = Decoder::new(from, limits)?;
        let bounds = Bounds {
            entries_max: limits.archive_entries_max,
            bytes_max: limits.archive_bytes_max,
            holes_max: limits.expansion_free_bytes,
        };
        each_member(&mut bytes, &bounds, &mut |member, body| {
            if member.kind.is_dir() {
                return Ok(());
            }
            if !member.kind.is_file() {
                return Err(Error::invalid("a bundle may contain regular files only"));
            }
            let path = std::str::from_utf8(&member.name)
                .map_err(|_| Error::invalid("its name is not UTF-8"))?;
            match self.reading.file(path, member.size, body)? {
                Part::Said => Ok(()),
                Part::Small(digest, bytes) => {
                    self.lease.write(&mut bytes.as_slice(), Some(digest))?;
                    Ok(())
                }
                Part::Layer(link, start) => self.layer(&link, Some(start), body, progress),
                // Apply the delta only if the layer is missing.
                Part::Difference(layer, content) if self.has(layer) || self.has(content.digest) => {
                    Ok(())
                }
                Part::Difference(_, content) => {
                    let mut open = |layer: &Digest| self.base_layer(*layer, bring, progress);
                    let mut body = Rebuilt::new(body, content.size, limits, &mut open)?;
                    self.layer(&content, None, &mut body, progress)
                }
            }
        })?;
        skip(&mut bytes)?;
        self.reading.finish()?;
        let index = self.lease.write(&mut self.reading.text()?, None)?;
        self.contents.put("index.json", index);
        self.check_whole(bring, progress)
    }

    /// Pins a blob and returns true if it is in the store.
    fn has(&mut self, blob: Digest) -> bool {
        self.lease.pin(blob);
        self.inner.blobs.size(&blob).is_some()
    }

    /// Stores one layer and records its arrival in the table. `body` starts at byte offset `start`,
    /// which is `None` if the layer is rebuilt from a delta.
    fn layer(
        &mut self,
        link: &Descriptor,
        start: Option<u64>,
        body: &mut dyn Read,
        progress: &mut dyn FnMut(Step, LoadProgress),
    ) -> Result<()> {
        let (digest, total) = (link.digest, link.size);
        let mut current = start.unwrap_or_default();
        // This also pins the blob, or GC could evict the data received earlier to free space for
        // the rest.
        let is_here = self.has(digest);
        if is_here && current > 0 {
            return Ok(());
        }
        if !is_here {
            self.check_room(total - current, total)?;
        }
        let mut told = Told {
            from: body,
            tell: &mut |count| {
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
            Some(start) if !is_here => {
                self.goes_on = start > 0;
                self.lease.receive(link, start, &mut told)?;
                self.goes_on = false;
            }
            _ => {
                self.lease.write(&mut told, Some(digest))?;
            }
        }
        if is_here {
            return Ok(());
        }
        self.new_bytes += total - start.unwrap_or_default();
        // The table must refer only to data that is synced to disk.
        self.inner.sync()?;
        self.inner.commit(|table, _| {
            table.arrived.insert(digest);
        })
    }

    /// Fails early if the disk is too small for the current layer and those still missing. The
    /// current layer has `whole` bytes, of which `rest` are yet to be received, and it also has to
    /// be unpacked.
    fn check_room(&mut self, rest: u64, whole: u64) -> Result<()> {
        let mut later = 0_u64;
        for link in self.reading.left_out() {
            // Pin the existing layers, or GC could evict them to free space for the rest.
            let content = self.reading.content(&link.digest);
            let ways = || content.iter().chain([&link.digest]);
            ways().for_each(|blob| self.lease.pin(*blob));
            if ways().all(|blob| self.inner.blobs.size(blob).is_none()) {
                later = later.saturating_add(link.size);
            }
        }
        let (coming, packed) = (rest.saturating_add(later), whole.saturating_add(later));
        self.inner.check_room(coming, packed)
    }

    /// Ensures that every layer in the manifests is in the store, and fetches the missing ones of
    /// the base bundle from other nodes.
    fn check_whole(
        &mut self,
        bring: &mut Bring<'_>,
        progress: &mut dyn FnMut(Step, LoadProgress),
    ) -> Result<()> {
        let base = self.reading.index()?.base();
        if base.is_some() {
            self.check_room(0, 0)?;
        }
        let links: Vec<_> = self.reading.left_out().cloned().collect();
        for Descriptor { digest, size, .. } in links {
            if self.has(digest) {
                continue;
            }
            let content = self.reading.content(&digest);
            if content.is_some_and(|content| self.has(content)) {
                continue;
            }
            let Some(base) = base else {
                return Err(Error::invalid(format!("the bundle lacks layer {digest}")));
            };
            let fetched = self.fetch(digest, Some(size), content, bring, progress);
            fetched.map_err(|why| {
                Error::invalid(format!(
                    "the bundle leaves out what the bundle {base} brought, and this node has \
                     not got layer {digest}: deploy that one here first ({why})"
                ))
            })?;
        }
        Ok(())
    }

    /// Opens the uncompressed content of a base bundle's layer, fetching it from another node if
    /// necessary.
    fn base_layer(
        &mut self,
        content: Digest,
        bring: &mut Bring<'_>,
        progress: &mut dyn FnMut(Step, LoadProgress),
    ) -> Result<Blob> {
        let index = self.reading.index()?;
        let layer = index.base_packed(&content).unwrap_or(content);
        let size = index.base_bytes(&layer);
        if !self.has(content) && !self.has(layer) {
            let fetched = self.fetch(layer, size, Some(content), bring, progress);
            fetched.map_err(|why| {
                Error::invalid(format!(
                    "it is told as a difference to layer {layer} of an earlier bundle, which \
                     this node has not got: deploy that one here first ({why})"
                ))
            })?;
        }
        // The layer has not been unpacked on this node: it is for another platform, or was just
        // fetched.
        if !self.has(content) {
            let packed = self.inner.blobs.reader(&layer)?;
            self.inner.check_room(0, packed.size())?;
            let mut plain = Decoder::new(packed, self.inner.limits)?;
            self.lease.write(&mut plain, Some(content))?;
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
        bring: &mut Bring<'_>,
        progress: &mut dyn FnMut(Step, LoadProgress),
    ) -> Result<()> {
        self.goes_on = true;
        let mut bring = |blob, size| bring(blob, size, &mut |at| progress(Step::Fetch, at));
        if let Err(why) = bring(layer, size) {
            let content = content.filter(|content| *content != layer);
            content
                .and_then(|content| bring(content, None).ok())
                .ok_or(why)?;
        }
        self.goes_on = false;
        // The fetch recorded the blob as kept for a retry. Adopt it, so that this lease cleans it
        // up.
        self.lease.adopt_arrived();
        Ok(())
    }

    fn finish(&mut self, progress: &mut dyn FnMut(Step, LoadProgress)) -> Result<Received> {
        let index = self.reading.index()?;
        let is_stack = |link: &&crate::Descriptor| {
            [STACK_TYPE, SECRETS_TYPE].contains(&link.media_type.as_str())
        };
        let store = Store {
            inner: Arc::clone(self.inner),
        };
        let new = index.manifests.iter().filter(|link| link.is_image());
        let new = new.filter(|link| !store.was_brought(&link.digest));
        let new_images = new.map(|link| link.digest).collect();
        let images = match index.manifests.iter().all(|link| is_stack(&link)) {
            // A stack may need no images beyond those of the base bundle.
            true => Vec::new(),
            false => archive::finish(self.inner, self.lease, &self.contents, &mut |at| {
                progress(Step::Unpack, at);
            })?,
        };
        Ok(Received {
            bundle: Digest::of(self.reading.text()?),
            images,
            new_images,
            new_bytes: self.new_bytes,
        })
    }

    /// Clears the list of blobs kept for a retry. Dropping the lease then removes those that no
    /// image references.
    fn forget(&self) -> Result<()> {
        self.inner.commit(|table, _| table.arrived.clear())
    }
}

/// A reader that records whether the stream reached EOF or failed.
struct Watched<R> {
    from: R,
    ended: Rc<Cell<bool>>,
}

impl<R: Read> Read for Watched<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let read = self.from.read(buf);
        if !buf.is_empty() && matches!(read, Ok(0) | Err(_)) {
            self.ended.set(true);
        }
        read
    }
}

/// A reader that reports the number of bytes read to a callback.
struct Told<'a> {
    from: &'a mut dyn Read,
    tell: &'a mut dyn FnMut(u64),
}

impl Read for Told<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let count = self.from.read(buf)?;
        (self.tell)(count as u64);
        Ok(count)
    }
}
