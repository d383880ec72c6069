//! Pushes an image to a registry: first the layers that it lacks, then the manifests and indexes,
//! with the tagged one last.

use super::{Progress, Pushed, Repository, Step, Transfer, document_type};
use crate::archive::variant_blobs;
use crate::error::{Error, Kind, Result};
use crate::oci::digest::Digest;
use crate::oci::manifest::{Descriptor, Document, Manifest};
use crate::oci::platform::Platform;
use crate::oci::reference::Reference;
use crate::store::{Image, ImageRecord, Lease, Store, Variant, lock, now};
use std::collections::BTreeSet;

impl Store {
    /// Pushes an image to the registry in its name. With `platform`, pushes only that variant.
    /// Otherwise pushes all variants if all are stored locally, or else the one that this node
    /// would run. Layers whose compressed blob is neither local nor in the registry are pushed
    /// uncompressed, which changes the image's digest.
    ///
    /// # Errors
    /// Same as [`Store::pull`]. `open` is called only if the image can be pushed.
    pub fn push<R: Repository>(
        &self,
        open: impl FnOnce(&Reference) -> Result<R>,
        name: &str,
        platform: Option<&Platform>,
        progress: &mut Progress<'_>,
    ) -> Result<Pushed> {
        let name = name.parse::<Reference>()?.tagged();
        let Some(tag) = name.tag.clone().filter(|_| name.digest.is_none()) else {
            return Err(Error::invalid("cannot push a digest reference"));
        };
        let image = self.resolve(&name.to_string(), platform).map_err(|e| {
            let repository = name.familiar_repository();
            match e.kind {
                Kind::NotFound => Error::not_found(format!(
                    "An image does not exist locally with the tag: {repository}"
                )),
                _ => e,
            }
        })?;
        // The lease protects the blobs from GC, however slow the registry is.
        let mut lease = Lease::new(&self.inner);
        let mut documents = collect_documents(self, &image, platform.is_some(), &mut lease)?;
        let session = &mut open(&name)?;
        let mut push = Push {
            store: self,
            session,
            path: &name.path,
            progress,
        };
        if !push.has_all_layers(&documents)? {
            documents = vec![read_document(self, image.stored_manifest)?];
        }
        push.push_blobs(&documents)?;
        let pushed = push.push_documents(&documents, tag)?;
        if pushed.digest != image.target.digest {
            self.retag_pushed(&name, &image, &documents)?;
        }
        Ok(pushed)
    }

    /// Points the local tag at the single manifest that was pushed, as in the registry. Otherwise a
    /// digest pinned from the local tag would not exist in the registry.
    fn retag_pushed(
        &self,
        name: &Reference,
        image: &Image,
        documents: &[RawDocument],
    ) -> Result<()> {
        let Some(RawDocument {
            digest,
            bytes,
            document: Document::Manifest(manifest),
        }) = documents.last()
        else {
            return Ok(());
        };
        let media_type = document_type(&manifest.media_type, false);
        let mut blobs = variant_blobs(&self.inner, image)?;
        blobs.insert(*digest);
        let record = ImageRecord {
            target: Descriptor::new(media_type, *digest, bytes.len() as u64),
            variants: vec![Variant {
                id: image.id,
                manifest: image.stored_manifest,
                published_manifest: (image.stored_manifest != *digest).then_some(*digest),
                platform: image.platform.clone(),
                chain: image.chain.clone(),
            }],
            blobs,
            loaded_at: now(),
            is_removed: false,
            repositories: BTreeSet::new(),
            auto_fetched: false,
        };
        self.inner.commit(|table, _| {
            table.records.entry(*digest).or_insert(record);
            table.tag(name.to_string(), *digest, now());
        })
    }
}

/// A manifest or index, raw and parsed.
struct RawDocument {
    digest: Digest,
    bytes: Vec<u8>,
    document: Document,
}

/// Returns the manifests and indexes to push, each after those that it references.
fn collect_documents(
    store: &Store,
    image: &Image,
    single_platform: bool,
    lease: &mut Lease,
) -> Result<Vec<RawDocument>> {
    let blobs = match lock(&store.inner.state)
        .table
        .records
        .get(&image.target.digest)
    {
        Some(record) => record.blobs.clone(),
        None => BTreeSet::new(),
    };
    blobs.iter().for_each(|blob| lease.pin(*blob));
    if single_platform {
        return Ok(vec![read_document(store, image.manifest)?]);
    }
    let mut found = Vec::new();
    let mut pending = vec![image.target.digest];
    while let Some(digest) = pending.pop() {
        let doc = read_document(store, digest)?;
        if let Document::Index(index) = &doc.document {
            let children = index.manifests.iter().map(|desc| desc.digest);
            pending.extend(children);
            if !pending.iter().all(|child| blobs.contains(child)) {
                // A registry rejects an index whose manifests it lacks.
                return Ok(vec![read_document(store, image.manifest)?]);
            }
        }
        found.push(doc);
    }
    found.reverse();
    Ok(found)
}

fn read_document(store: &Store, digest: Digest) -> Result<RawDocument> {
    let bytes = store.inner.blobs.read_document(&digest)?;
    let document = Document::parse(&bytes)?;
    Ok(RawDocument {
        digest,
        bytes,
        document,
    })
}

fn manifests(documents: &[RawDocument]) -> impl Iterator<Item = &Manifest> {
    documents.iter().filter_map(|doc| match &doc.document {
        Document::Manifest(manifest) => Some(manifest),
        Document::Index(_) => None,
    })
}

struct Push<'a, 'b> {
    store: &'a Store,
    session: &'a mut dyn Repository,
    path: &'a str,
    progress: &'a mut Progress<'b>,
}

impl Push<'_, '_> {
    /// Returns true if every layer is either stored locally or already in the registry.
    fn has_all_layers(&mut self, documents: &[RawDocument]) -> Result<bool> {
        for layer in manifests(documents).flat_map(|manifest| &manifest.layers) {
            let is_local = self.store.inner.blobs.size(&layer.digest).is_some();
            if !is_local && !self.session.has_blob(self.path, &layer.digest)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn push_blobs(&mut self, documents: &[RawDocument]) -> Result<()> {
        let manifests: Vec<_> = manifests(documents).collect();
        let layers = manifests.iter().flat_map(|manifest| &manifest.layers);
        for layer in layers.clone() {
            self.report(Step::Wait, layer, 0)?;
        }
        for layer in layers {
            let step = if self.push_blob(layer, true)? {
                Step::Moved
            } else {
                Step::Exists
            };
            self.report(step, layer, layer.size)?;
        }
        for manifest in manifests {
            self.push_blob(&manifest.config, false)?;
        }
        Ok(())
    }

    /// Uploads a blob unless the registry has it. Returns true if it was uploaded.
    fn push_blob(&mut self, desc: &Descriptor, report_progress: bool) -> Result<bool> {
        if self.session.has_blob(self.path, &desc.digest)? {
            return Ok(false);
        }
        let file = self.store.inner.blobs.reader(&desc.digest)?;
        let on_progress = &mut |current| {
            if report_progress {
                (self.progress)(Transfer {
                    step: Step::Move,
                    layer: desc.digest,
                    current,
                    total: desc.size,
                })
            } else {
                Ok(())
            }
        };
        self.session
            .put_blob(self.path, desc, Box::new(file), on_progress)?;
        Ok(true)
    }

    fn push_documents(&mut self, documents: &[RawDocument], tag: String) -> Result<Pushed> {
        let mut pushed = Pushed {
            tag,
            digest: Digest::of(b""),
            size: 0,
        };
        for (position, doc) in documents.iter().enumerate() {
            let is_last = position + 1 == documents.len();
            let reference = if is_last {
                pushed.tag.clone()
            } else {
                doc.digest.to_string()
            };
            let media_type = match &doc.document {
                Document::Index(index) => document_type(&index.media_type, true),
                Document::Manifest(manifest) => document_type(&manifest.media_type, false),
            };
            let bytes = doc.bytes.clone();
            self.session
                .put_manifest(self.path, &reference, bytes, media_type)?;
            pushed.digest = doc.digest;
            pushed.size = doc.bytes.len() as u64;
        }
        Ok(pushed)
    }

    fn report(&mut self, step: Step, desc: &Descriptor, current: u64) -> Result<()> {
        (self.progress)(Transfer {
            step,
            layer: desc.digest,
            current,
            total: desc.size,
        })
    }
}
