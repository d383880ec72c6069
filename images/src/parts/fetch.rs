//! An image that is coming from elsewhere: which documents lack, then which
//! layers, and at last its name.

use super::{
    chunks::{Chunks, PART_BYTES},
    partial::{Offer, Partial, bytes_on_disk, list_path},
    sample::{LARGER_MAX, Sample},
};
use crate::{
    archive::{self, Contents},
    compression::Decoder,
    config::ImageConfig,
    digest::Digest,
    error::{Error, Result},
    manifest::{Descriptor, Document, Index, Manifest, NAME_ANNOTATION, OCI_INDEX},
    platform::Platform,
    reference::Reference,
    store::{Inner, Lease, LoadProgress, Loaded, Store, Variant, lock},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Indexes inside indexes: real ones have two levels.
const NESTING_MAX: usize = 4;
/// How many times as many bytes as a packed layer has what was packed in it, at most:
/// a guess, until its list is here.
pub const UNPACKED_MAX: u64 = 4;
/// Other layers that one is compared with: each is read as a whole.
const SIMILAR_MAX: usize = 3;
/// Bytes of a layer that is there sooner than the lists of all others are read.
const SOUGHT_BYTES_MIN: u64 = 64 << 10;

/// An image that is coming. What it has brought stays only when it ends well,
/// but for layers, which are there for another try.
pub struct Fetch {
    inner: Arc<Inner>,
    lease: Lease,
    target: Digest,
    name: Option<Reference>,
    platform: Platform,
    /// The documents that are here, from the target down.
    path: Vec<Digest>,
    /// The image's, each with the digest of what was packed in it.
    layers: Vec<(Descriptor, Digest)>,
    /// Those that have come, each with its chunks.
    came: Vec<(Digest, Chunks)>,
}

impl Store {
    /// Begins to bring an image: the manifest or index `target`, which is to
    /// have that name here, for this machine or another platform. A layer that is
    /// to come alone is the target itself, and only opened and closed.
    #[must_use]
    pub fn fetch(
        &self,
        target: Digest,
        name: Option<Reference>,
        platform: Option<Platform>,
    ) -> Fetch {
        let mut lease = Lease::new(&self.inner);
        lease.pin(target);
        Fetch {
            inner: Arc::clone(&self.inner),
            lease,
            target,
            name,
            platform: platform.unwrap_or_else(Platform::host),
            path: Vec::new(),
            layers: Vec::new(),
            came: Vec::new(),
        }
    }

    /// What is here of a layer, for somebody else who wants it.
    #[must_use]
    pub fn offer(&self, blob: &Digest) -> Option<Offer> {
        Offer::of(&self.inner.blobs, &self.inner.partials, blob)
    }

    /// A manifest, index or config, if it is here.
    #[must_use]
    pub fn document(&self, digest: &Digest) -> Option<Vec<u8>> {
        self.inner.blobs.document(digest).ok()
    }

    /// The list of a layer's chunks, for [`Fetch::open`] elsewhere. Reads all
    /// of the layer.
    pub fn chunks(&self, blob: &Digest) -> Result<Vec<u8>> {
        let mut lease = Lease::new(&self.inner);
        lease.pin(*blob);
        Ok(Chunks::of(blob, self.inner.blobs.reader(blob)?)?.to_bytes())
    }

    /// Some of what is in a layer that is unpacked here, for [`Fetch::content`]
    /// elsewhere: little, and read at once.
    #[must_use]
    pub fn sample(&self, content: &Digest) -> Option<Vec<u8>> {
        let sample = self.inner.blobs.husks.sample(content);
        sample.map(|sample| sample.to_bytes())
    }

    /// Digests of all manifests and indexes whose images are here. Where only what was
    /// in a layer is, it is the image's id and its [`unpacked`] digest: others go by the
    /// former when they let their packed layers go, and by all when they look for an image.
    #[must_use]
    pub fn manifests(&self) -> Vec<Digest> {
        let state = lock(&self.inner.state);
        let live = state.table.records.values();
        let live = live.filter(|record| !record.is_removed);
        let all = live.flat_map(|record| {
            let is_packed = record.variants.iter().all(|variant| variant.told.is_none());
            let variants = record.variants.iter().map(|variant| match variant.told {
                None => variant.manifest,
                Some(_) => variant.id,
            });
            variants.chain([match is_packed {
                true => record.target.digest,
                false => unpacked(&record.target.digest),
            }])
        });
        all.collect()
    }

    /// What the images here that have a blob are known by: digests and canonical tags.
    /// The content of a layer is its image's, too.
    #[must_use]
    pub fn names_with(&self, blob: &Digest) -> Vec<String> {
        let husks = self.inner.blobs.husks.layers_of(blob);
        let state = lock(&self.inner.state);
        let records = state.table.records.iter().filter(|(_, record)| {
            let mut chains = record.variants.iter().flat_map(|variant| &variant.chain);
            record.blobs.contains(blob) || chains.any(|chain| husks.contains(chain))
        });
        let names = records.flat_map(|(target, record)| {
            let variants = record.variants.iter();
            let digests = variants.flat_map(|variant| [variant.told(), variant.id]);
            let digests = digests.chain([*target]).map(|digest| digest.to_string());
            digests.chain(state.table.names_of(target).cloned())
        });
        names.collect()
    }

    /// Of an image, by what its tags point to, the id that [`Store::manifests`] tells
    /// instead.
    #[must_use]
    pub fn id_instead(&self, target: &Digest) -> Option<Digest> {
        let state = lock(&self.inner.state);
        let mut variants = state.table.records.get(target)?.variants.iter();
        let unpacked = variants.find(|variant| variant.told.is_some());
        unpacked.map(|variant| variant.id)
    }
}

/// What stands for a manifest or index where of some layers only the content is.
#[must_use]
pub fn unpacked(target: &Digest) -> Digest {
    Digest::of(format!("unpacked {target}").as_bytes())
}

/// The digests that an index, a manifest or a config says: of manifests, of a config and
/// layers, of layers' contents.
#[must_use]
pub fn named_in(document: &[u8]) -> Vec<Digest> {
    let links = match Document::parse(document) {
        Ok(Document::Index(index)) => index.manifests,
        Ok(Document::Manifest(manifest)) => [vec![manifest.config], manifest.layers].concat(),
        Err(_) => {
            let config = ImageConfig::parse(document);
            return config
                .map(|config| config.rootfs.diff_ids)
                .unwrap_or_default();
        }
    };
    links.into_iter().map(|link| link.digest).collect()
}

/// How far the documents lead.
enum Walk {
    Lacks(Digest),
    Whole(Box<Manifest>),
}

impl Fetch {
    /// The next document that lacks; `None` when all are here.
    pub fn next_document(&mut self) -> Result<Option<Digest>> {
        Ok(match self.walk()? {
            Walk::Lacks(digest) => Some(digest),
            Walk::Whole(_) => None,
        })
    }

    /// Those that are here, from the target down, as [`Fetch::next_document`] found them.
    #[must_use]
    pub fn documents(&self) -> &[Digest] {
        &self.path
    }

    /// The image's id, once all documents are here.
    pub fn id(&mut self) -> Result<Digest> {
        Ok(self.manifest()?.config.digest)
    }

    /// Takes a document in; refuses one with another digest.
    pub fn keep_document(&mut self, digest: Digest, bytes: &[u8]) -> Result<()> {
        let mut bytes = bytes;
        self.lease.write(&mut bytes, Some(digest)).map(drop)
    }

    /// The layers that lack, lowest first, with their sizes. Refuses an image
    /// that the card has no room for.
    pub fn layers(&mut self) -> Result<Vec<(Digest, u64)>> {
        let Manifest { config, layers, .. } = self.manifest()?;
        let config = ImageConfig::parse(&self.inner.blobs.document(&config.digest)?)?;
        let both = layers.into_iter().zip(config.rootfs.diff_ids);
        self.layers = both.collect();
        for (layer, _) in &self.layers {
            self.lease.pin(layer.digest);
        }
        // What was packed in one is not held yet: if it came in an earlier try, and
        // leaves no room for its folder, it goes, and the layer comes packed.
        let (coming, packed) = self.needs(None);
        self.inner.check_room(coming, packed)?;
        for (_, content) in &self.layers {
            self.lease.pin(*content);
        }
        let is_absent = |digest: &Digest| self.inner.blobs.size(digest).is_none();
        let absent = self.layers.iter();
        let absent = absent.filter(|(layer, of)| is_absent(&layer.digest) && is_absent(of));
        let mut absent: Vec<_> = absent.map(|(of, _)| (of.digest, of.size)).collect();
        let mut seen = BTreeSet::new();
        absent.retain(|(digest, _)| seen.insert(*digest));
        Ok(absent)
    }

    /// Its layers and their contents, once [`Fetch::layers`] has said which lack.
    #[must_use]
    pub fn blobs(&self) -> BTreeSet<Digest> {
        let layers = self.layers.iter();
        layers
            .flat_map(|(of, content)| [of.digest, *content])
            .collect()
    }

    /// Bytes that are to come, and those that layers need beside them to become folders.
    /// `plain`: what was packed in one, if it is to come in its place, and its bytes.
    fn needs(&self, plain: Option<(Digest, u64)>) -> (u64, u64) {
        let blobs = &self.inner.blobs;
        let (mut coming, mut links) = (BTreeMap::new(), Vec::new());
        for (layer, content) in &self.layers {
            let (digest, size) = match plain {
                Some(plain) if plain.0 == *content => plain,
                _ => (layer.digest, layer.size),
            };
            let own = blobs.size(&digest).map(|size| (digest, size));
            let here = own.or_else(|| Some((*content, blobs.size(content)?)));
            if here.is_none() {
                let kept = bytes_on_disk(blobs, &digest);
                coming.insert(digest, size.saturating_sub(kept));
            }
            let (digest, bytes) = here.unwrap_or((digest, size));
            links.push(Descriptor::new("", digest, size.max(bytes)));
        }
        let diff_ids: Vec<Digest> = self.layers.iter().map(|(_, content)| *content).collect();
        let coming = coming.into_values().fold(0, u64::saturating_add);
        (coming, self.inner.packed(&links, &diff_ids))
    }

    /// What was packed in one of [`Fetch::layers`]: it can come in its place, under
    /// this digest. Also how many bytes of it are fewer than the packed ones: 0 if
    /// layers here have too little of it, or if there is little room on the card, where it
    /// is twice for a time. Layers of images with other names are known to have some by
    /// what another [`Store`] told as its `sample`, which may be empty.
    #[must_use]
    pub fn content(&self, layer: &Digest, sample: &[u8]) -> Option<(Digest, u64)> {
        let mut packed = self.layers.iter().filter(|(of, own)| of.digest != *own);
        let (link, content) = packed.find(|(of, _)| of.digest == *layer)?;
        let mut rest = Sample::read(sample);
        // The packed bytes may be fewer than what is new.
        let is_alike = !self.alike(&mut rest).is_empty() && rest.bytes() < link.size;
        // A small one is here at once.
        let is_worth_it = link.size > PART_BYTES && (is_alike || !self.similar(link).is_empty());
        let size = link.size.saturating_mul(UNPACKED_MAX);
        let (coming, packed) = self.needs(Some((*content, size)));
        let needed = coming.saturating_add(packed);
        let fewer = match is_worth_it && self.inner.has_room(needed) {
            true => link.size,
            false => 0,
        };
        let came = bytes_on_disk(&self.inner.blobs, layer);
        Some((*content, fewer.saturating_sub(came)))
    }

    /// Goes on with a layer, or with what was packed in one, or begins it. `list` is
    /// what another [`Store`] told of its chunks. What layers here have of it is taken
    /// from there.
    pub fn open(&self, layer: Digest, size: u64, list: &[u8]) -> Result<Arc<Partial>> {
        let mut layers = self.layers.iter();
        match layers.find(|(of, content)| of.digest == layer || *content == layer) {
            // No manifest says its bytes: nobody has looked for room yet.
            Some((of, _)) if of.digest != layer => {
                let (coming, packed) = self.needs(Some((layer, size)));
                if self.inner.check_room(coming, packed).is_err() {
                    // What came of the packed one may be in the way.
                    self.drop_rests(&BTreeSet::from([of.digest]));
                    self.inner.check_room(coming, packed)?;
                }
            }
            // It comes packed after all, and has to fit where some of its content is.
            Some((_, content)) if *content != layer => {
                self.drop_rests(&BTreeSet::from([*content]));
            }
            Some(_) => {}
            None => {
                let kept = bytes_on_disk(&self.inner.blobs, &layer);
                self.inner.check_room(size.saturating_sub(kept), 0)?;
            }
        }
        let partial = Partial::open(&self.inner.blobs, layer, size, list)?;
        let partial = Arc::new(partial);
        // First, as what nobody is bringing may be pruned.
        self.inner.partials.insert(&partial);
        if size > SOUGHT_BYTES_MIN && !partial.lacking().is_empty() {
            self.reuse(&partial, size);
        }
        Ok(partial)
    }

    /// Takes every chunk of a layer that some other one here has. What these do not
    /// give comes from elsewhere.
    fn reuse(&self, partial: &Partial, size: u64) {
        let blobs = &self.inner.blobs;
        let warn = |other: &Digest, taken: Result<()>| {
            if let Err(error) = taken {
                log::warn!("layer {other}: {error}");
            }
        };
        let (mut sought, mut listed) = (partial.seek(), BTreeSet::new());
        for (other, chunks) in blobs.husks.listed().chain(self.came.iter().cloned()) {
            warn(&other, sought.take_listed(&chunks, || blobs.reader(&other)));
            listed.insert(other);
        }
        // What is packed differs from the first change on.
        let mut layers = self.layers.iter();
        let plain = layers.find(|(_, content)| *content == partial.digest());
        let similar = plain.map(|(link, _)| self.similar(link));
        for (other, content) in similar.into_iter().flatten() {
            // Older agents kept no lists, and another platform's layer has no husk.
            let lack = size.saturating_sub(partial.kept_bytes());
            if !listed.contains(&content) && lack >= size / LARGER_MAX as u64 {
                let read = blobs.reader(&other);
                let read = read.and_then(|blob| Ok(Decoder::new(blob, self.inner.limits)?));
                warn(&other, read.and_then(|plain| sought.take_cut(plain)));
            }
        }
    }

    /// Throws away what came of blobs that are not needed any more, but for what
    /// somebody else is bringing.
    fn drop_rests(&self, blobs: &BTreeSet<Digest>) {
        let partials = &self.inner.partials;
        let is_used = |blob: &Digest| !blobs.contains(blob) || partials.find(blob).is_some();
        self.inner.blobs.drop_partial(&is_used);
    }

    /// Throws away what is here of a layer: it comes otherwise.
    pub fn forget(&self, layer: &Partial) -> Result<()> {
        std::fs::remove_file(layer.path())?;
        let _ = std::fs::remove_file(list_path(layer.path()));
        Ok(())
    }

    /// A layer of which nothing lacks becomes a blob. `false`: it is not what
    /// its digest says, so its list was wrong; nothing is kept of it.
    pub fn close(&mut self, layer: &Partial) -> Result<bool> {
        if !layer.is_whole()? {
            self.forget(layer)?;
            return Ok(false);
        }
        self.lease.adopt(layer.path(), layer.digest())?;
        // For another try, should this one end here. The table speaks only
        // of what has reached the disk.
        self.inner.sync()?;
        let digest = layer.digest();
        self.inner.commit(|table, _| table.arrived.insert(digest))?;
        let _ = std::fs::remove_file(list_path(layer.path()));
        self.came.push((digest, layer.chunks().clone()));
        Ok(true)
    }

    /// Makes an image of what came.
    pub fn finish(&mut self, progress: &mut dyn FnMut(LoadProgress)) -> Result<Vec<Loaded>> {
        let manifest = self.manifest()?;
        let config = self.inner.blobs.document(&manifest.config.digest)?;
        let diff_ids = ImageConfig::parse(&config)?.rootfs.diff_ids;
        let size = self.inner.blobs.size(&self.target).unwrap_or_default();
        let mut target = Descriptor::new("", self.target, size);
        // A name with a digest alone is none that could lead somewhere else.
        let name = self.name.as_ref().filter(|name| name.tag.is_some());
        if let Some(name) = name.filter(|name| !self.is_outdated(name, &manifest)) {
            let key = NAME_ANNOTATION.to_owned();
            target.annotations.insert(key, name.to_string());
        }
        let index = Index {
            schema_version: 2,
            media_type: OCI_INDEX.into(),
            manifests: vec![target],
        };
        let index = serde_json::to_vec(&index).map_err(|e| Error::internal(e.to_string()))?;
        let mut contents = Contents::default();
        let index = self.lease.write(&mut index.as_slice(), None)?;
        contents.put("index.json", index);
        let loaded = archive::finish(&self.inner, &mut self.lease, &contents, progress)?;
        let layers = manifest.layers.iter().map(|layer| layer.digest);
        let layers: BTreeSet<Digest> = layers.chain(diff_ids).collect();
        self.inner
            .commit(|table, _| table.arrived.retain(|layer| !layers.contains(layer)))?;
        // Each came in one way, and perhaps some of it in the other.
        self.drop_rests(&layers);
        Ok(loaded)
    }

    /// The name's digest says what is wanted, and a person has given its tag to a
    /// newer image meanwhile: there the tag stays.
    fn is_outdated(&self, name: &Reference, manifest: &Manifest) -> bool {
        let store = Store {
            inner: Arc::clone(&self.inner),
        };
        let tag = Reference {
            digest: None,
            ..name.clone()
        };
        let (Some(_), Ok(tagged)) = (name.digest, store.resolve(&tag.to_string(), None)) else {
            return false;
        };
        let other = tagged.target.digest;
        if other == self.target || !store.was_brought(&other) {
            return false;
        }
        let config = self.inner.blobs.document(&manifest.config.digest);
        let config = config.and_then(|text| ImageConfig::parse(&text));
        config.is_ok_and(|config| config.created < tagged.config.created)
    }

    fn manifest(&mut self) -> Result<Manifest> {
        match self.walk()? {
            Walk::Whole(manifest) => Ok(*manifest),
            Walk::Lacks(digest) => Err(Error::internal(format!("document {digest} lacks"))),
        }
    }

    /// From the target to this platform's manifest and config.
    fn walk(&mut self) -> Result<Walk> {
        let mut next = self.target;
        self.path.clear();
        for _ in 0..=NESTING_MAX {
            self.lease.pin(next);
            if self.inner.blobs.size(&next).is_none() {
                return Ok(Walk::Lacks(next));
            }
            self.path.push(next);
            match Document::parse(&self.inner.blobs.document(&next)?)? {
                Document::Index(index) => next = self.choose(&index)?,
                Document::Manifest(manifest) => {
                    let config = manifest.config.digest;
                    self.lease.pin(config);
                    if self.inner.blobs.size(&config).is_none() {
                        return Ok(Walk::Lacks(config));
                    }
                    self.path.push(config);
                    return Ok(Walk::Whole(Box::new(manifest)));
                }
            }
        }
        Err(Error::invalid(format!(
            "index {} nests too deep",
            self.target
        )))
    }

    fn choose(&self, index: &Index) -> Result<Digest> {
        let images = index.manifests.iter().filter(|link| link.is_image());
        let ranked = images.filter_map(|link| {
            let rank = match &link.platform {
                Some(platform) => self.platform.rank(platform)?,
                // An index inside, or a tool that says nothing.
                None => usize::MAX,
            };
            Some((rank, link.digest))
        });
        let best = ranked.min_by_key(|(rank, _)| *rank);
        best.map(|(_, digest)| digest).ok_or_else(|| {
            Error::not_found(format!(
                "no matching manifest for {} in the manifest list entries",
                self.platform
            ))
        })
    }

    /// Layers that have much of what a sample is of: this image's, as a `chmod` of some
    /// files packs them anew, and any other's. What none of them has stays in it.
    fn alike(&self, sample: &mut Sample) -> Vec<Digest> {
        let mut others = self.inner.blobs.husks.alike(sample);
        let came = self.came.iter();
        others.extend(came.map(|(blob, chunks)| (*blob, chunks.sample())));
        // Layers that older agents unpacked have no sample, and may have all of it.
        sample.choose(others.iter(), SIMILAR_MAX - 1)
    }

    /// Layers of images in the same repository, those of about the same size first,
    /// each with the digest of its content.
    fn similar(&self, layer: &Descriptor) -> Vec<(Digest, Digest)> {
        let Some(name) = &self.name else {
            return Vec::new();
        };
        let variants: Vec<Variant> = {
            let state = lock(&self.inner.state);
            let tags = state.table.tags.iter().filter(|(tag, _)| {
                let tag = tag.parse::<Reference>();
                tag.is_ok_and(|tag| tag.repository() == name.repository())
            });
            let records = tags.filter_map(|(_, tagged)| state.table.records.get(&tagged.target));
            let variants = records.flat_map(|record| &record.variants);
            variants.cloned().collect()
        };
        let layers = variants.iter().flat_map(|of| {
            let config = self.inner.blobs.document(&of.id);
            let config = config.and_then(|text| ImageConfig::parse(&text));
            let contents = config.map(|config| config.rootfs.diff_ids);
            let layers = self.inner.layers_of(of).into_iter();
            layers.zip(contents.unwrap_or_default())
        });
        let others = layers.filter(|((told, _), _)| told.digest != layer.digest);
        // Their manifests' words, as how much a layer packs down to is in both.
        let sizes = others.map(|((told, kept), content)| {
            (told.size.abs_diff(layer.size), (kept.digest, content))
        });
        let mut layers: Vec<_> = sizes.collect();
        layers.sort_unstable();
        layers.dedup();
        let layers = layers.into_iter().map(|(_, digests)| digests);
        let here = layers.filter(|(digest, _)| self.inner.blobs.size(digest).is_some());
        here.take(SIMILAR_MAX).collect()
    }
}
