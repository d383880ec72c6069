//! A bundle comes into the store as it streams by: read once, nothing kept but
//! what it brings, and all that came of its layers is there for the next try
//! when the stream breaks off. Images appear at the end, all or none.

use super::{
    PublicKey, SECRETS_TYPE, STACK_TYPE,
    difference::Rebuilt,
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

/// What is done with a layer at the moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// It comes in; the digest is the packed layer's, or of a difference the unpacked one's.
    Receive,
    /// It comes from elsewhere, as the bundle leaves it out; the packed one's.
    Fetch,
    /// It becomes a folder; the digest is the unpacked layer's.
    Unpack,
}

/// Brings a layer from elsewhere into the store, and tells how far it is. Its bytes
/// are what the bundle says; `None`: it does not, as an older skep made it.
pub type Bring<'a> =
    dyn FnMut(Digest, Option<u64>, &mut dyn FnMut(LoadProgress)) -> Result<()> + 'a;

/// What a bundle brought.
#[derive(Clone, Debug)]
pub struct Received {
    /// Digest of its `index.json`, which stands for the whole bundle.
    pub bundle: Digest,
    /// Its images under their names.
    pub images: Vec<Loaded>,
    /// Of its images, by what their names point to, those that nobody had brought
    /// before.
    pub new_images: Vec<Digest>,
    /// Bytes of layers that came and were not here.
    pub new_bytes: u64,
}

impl Store {
    /// Takes in a bundle's images. With `keys`, only if one of them signed it.
    /// Layers that it leaves out must be here, or `bring` has to get them.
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
            // It was refused, not cut off: nothing of it is wanted again.
            arrival.forget()?;
        }
        read?;
        let finished = arrival.finish(progress);
        // Done or refused: there is no other try.
        arrival.forget()?;
        // Else each bundle that was given up would leave a part of a layer.
        self.inner.drop_arrivals();
        finished
    }

    /// Which of these blobs are not here.
    #[must_use]
    pub fn missing(&self, blobs: &[Digest]) -> Vec<Digest> {
        let is_here = |blob: &&Digest| self.inner.blobs.size(blob).is_none();
        blobs.iter().filter(is_here).copied().collect()
    }

    /// Bytes that are here of a blob that was cut off: the next try may leave
    /// them out.
    #[must_use]
    pub fn begun(&self, blob: &Digest) -> u64 {
        self.inner.arrivals.begun(blob)
    }

    /// Bytes of a layer of which only what was packed in it came here: others may have
    /// the former.
    #[must_use]
    pub fn packed_elsewhere(&self, layer: &Digest) -> Option<u64> {
        match self.inner.blobs.size(layer) {
            Some(_) => None,
            None => self.inner.content_of(layer).map(|(told, _)| told.size),
        }
    }

    /// A blob's bytes, and how many.
    pub fn blob(&self, blob: &Digest) -> Result<(impl Read + Send + use<>, u64)> {
        // Else it could go while a slow reader takes its time.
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

/// A blob that stays while it is read.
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
    /// Another try may do better, and needs what came: the rest of a cut layer may
    /// not fit what is here, and who has what is left out may be in reach then.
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
                return Err(Error::invalid("a bundle has files only"));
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
                // Built of others only if it is not here.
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

    /// Whether a blob is here; then it stays.
    fn has(&mut self, blob: Digest) -> bool {
        self.lease.pin(blob);
        self.inner.blobs.size(&blob).is_some()
    }

    /// Keeps one layer, and remembers that it is here. It comes from its byte
    /// `start` on; `None`: it is built here.
    fn layer(
        &mut self,
        link: &Descriptor,
        start: Option<u64>,
        body: &mut dyn Read,
        progress: &mut dyn FnMut(Step, LoadProgress),
    ) -> Result<()> {
        let (digest, total) = (link.digest, link.size);
        let mut current = start.unwrap_or_default();
        // Else what came of it before could go to make room for the rest.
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
        // The table speaks only of what has reached the disk.
        self.inner.sync()?;
        self.inner.commit(|table, _| {
            table.arrived.insert(digest);
        })
    }

    /// What cannot fit is refused early: `rest` bytes are to come of a layer that
    /// has `whole` of them, and becomes a folder.
    fn check_room(&mut self, rest: u64, whole: u64) -> Result<()> {
        let mut later = 0_u64;
        for link in self.reading.left_out() {
            // Else what is here already could go to make room for the rest.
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

    /// Every layer that its documents speak of came, or was here before, or comes
    /// now from elsewhere.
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

    /// The content of a layer that another bundle brought, here or elsewhere.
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
        // It has become no folder here: it is another platform's, or has just come.
        if !self.has(content) {
            let packed = self.inner.blobs.reader(&layer)?;
            self.inner.check_room(0, packed.size())?;
            let mut plain = Decoder::new(packed, self.inner.limits)?;
            self.lease.write(&mut plain, Some(content))?;
        }
        self.inner.blobs.reader(&content)
    }

    /// Has a layer come from elsewhere, or else its content: perhaps all others have
    /// only that.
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
        // It was left as if for another try: this one clears it up.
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
            // A stack may need nothing that is not in the base.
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

    /// Nothing waits for another try any more; the lease takes away what no
    /// image came to need.
    fn forget(&self) -> Result<()> {
        self.inner.commit(|table, _| table.arrived.clear())
    }
}

/// Knows whether a stream came to its end, by itself or not.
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

/// Tells how many bytes passed.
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
