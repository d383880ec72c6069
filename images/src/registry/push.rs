//! Pushes an image to a registry: first the layers that it lacks, then the manifests and indexes,
//! with the tagged one last.

use super::{Login, PATIENCE, Progress, Session, Step, Transfer, http::Upload, session};
use crate::{
    archive::parts,
    digest::Digest,
    error::{Error, Kind, Result},
    manifest::{Descriptor, Document, Manifest},
    platform::Platform,
    reference::Reference,
    store::{Image, Lease, Record, Store, Variant, lock, now},
};
use std::collections::BTreeSet;

/// The result of a push.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pushed {
    pub tag: String,
    /// Digest of the manifest or index that the tag now refers to.
    pub digest: Digest,
    /// Size of that document in bytes.
    pub size: u64,
}

impl Store {
    /// Pushes an image to the registry in its name. With `platform`, pushes only that variant.
    /// Otherwise pushes all variants if all are stored locally, or else the one that this node
    /// would run. Layers whose compressed blob is neither local nor in the registry are pushed
    /// uncompressed, which changes the image's digest.
    ///
    /// # Errors
    /// Same as [`Store::pull`].
    pub fn push(
        &self,
        name: &str,
        platform: Option<&Platform>,
        login: Option<&Login>,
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
        let mut documents = documents(self, &image, platform.is_some(), &mut lease)?;
        let registries = self.registries();
        let endpoint = registries.endpoint(&name.domain);
        let scope = format!("repository:{}:pull,push", name.path);
        let client = registries.client(&endpoint, PATIENCE);
        let session = Session::open(client, registries.cache.clone(), &endpoint, &scope, login)?;
        let mut push = Push {
            store: self,
            session,
            path: &name.path,
            progress,
        };
        if !push.has_all(&documents)? {
            documents = vec![read(self, image.kept)?];
        }
        push.blobs(&documents)?;
        let pushed = push.documents(&documents, tag)?;
        if pushed.digest != image.target.digest {
            self.note_pushed(&name, &image, &documents)?;
        }
        Ok(pushed)
    }

    /// Points the local tag at the single manifest that was pushed, as in the registry. Otherwise a
    /// digest pinned from the local tag would not exist in the registry.
    fn note_pushed(&self, name: &Reference, image: &Image, documents: &[Text]) -> Result<()> {
        let Some(Text {
            digest,
            bytes,
            document: Document::Manifest(manifest),
        }) = documents.last()
        else {
            return Ok(());
        };
        let kind = session::document_type(&manifest.media_type, false);
        let mut blobs = parts(&self.inner, image)?;
        blobs.insert(*digest);
        let record = Record {
            target: Descriptor::new(kind, *digest, bytes.len() as u64),
            variants: vec![Variant {
                id: image.id,
                manifest: image.kept,
                told: (image.kept != *digest).then_some(*digest),
                platform: image.platform.clone(),
                chain: image.chain.clone(),
            }],
            blobs,
            loaded_at: now(),
            is_removed: false,
            repositories: BTreeSet::new(),
            came_by_itself: false,
        };
        self.inner.commit(|table, _| {
            table.records.entry(*digest).or_insert(record);
            table.tag(name.to_string(), *digest, now());
        })
    }
}

/// A manifest or index, raw and parsed.
struct Text {
    digest: Digest,
    bytes: Vec<u8>,
    document: Document,
}

/// Returns the manifests and indexes to push, each after those that it references.
fn documents(store: &Store, image: &Image, is_alone: bool, lease: &mut Lease) -> Result<Vec<Text>> {
    let blobs = match lock(&store.inner.state)
        .table
        .records
        .get(&image.target.digest)
    {
        Some(record) => record.blobs.clone(),
        None => BTreeSet::new(),
    };
    blobs.iter().for_each(|blob| lease.pin(*blob));
    if is_alone {
        return Ok(vec![read(store, image.manifest)?]);
    }
    let mut found = Vec::new();
    let mut ahead = vec![image.target.digest];
    while let Some(digest) = ahead.pop() {
        let text = read(store, digest)?;
        if let Document::Index(index) = &text.document {
            let children = index.manifests.iter().map(|link| link.digest);
            ahead.extend(children);
            if !ahead.iter().all(|child| blobs.contains(child)) {
                // A registry rejects an index whose manifests it lacks.
                return Ok(vec![read(store, image.manifest)?]);
            }
        }
        found.push(text);
    }
    found.reverse();
    Ok(found)
}

fn read(store: &Store, digest: Digest) -> Result<Text> {
    let bytes = store.inner.blobs.document(&digest)?;
    let document = Document::parse(&bytes)?;
    Ok(Text {
        digest,
        bytes,
        document,
    })
}

fn manifests(documents: &[Text]) -> impl Iterator<Item = &Manifest> {
    documents.iter().filter_map(|text| match &text.document {
        Document::Manifest(manifest) => Some(manifest),
        Document::Index(_) => None,
    })
}

struct Push<'a, 'b> {
    store: &'a Store,
    session: Session,
    path: &'a str,
    progress: &'a mut Progress<'b>,
}

impl Push<'_, '_> {
    /// Returns true if every layer is either stored locally or already in the registry.
    fn has_all(&mut self, documents: &[Text]) -> Result<bool> {
        for layer in manifests(documents).flat_map(|manifest| &manifest.layers) {
            let is_here = self.store.inner.blobs.size(&layer.digest).is_some();
            if !is_here && !self.session.has_blob(self.path, &layer.digest)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn blobs(&mut self, documents: &[Text]) -> Result<()> {
        let manifests: Vec<_> = manifests(documents).collect();
        let layers = manifests.iter().flat_map(|manifest| &manifest.layers);
        for layer in layers.clone() {
            self.tell(Step::Wait, layer, 0)?;
        }
        for layer in layers {
            let step = match self.blob(layer, true)? {
                true => Step::Moved,
                false => Step::Exists,
            };
            self.tell(step, layer, layer.size)?;
        }
        for manifest in manifests {
            self.blob(&manifest.config, false)?;
        }
        Ok(())
    }

    /// Uploads a blob unless the registry has it. Returns true if it was uploaded.
    fn blob(&mut self, link: &Descriptor, is_shown: bool) -> Result<bool> {
        if self.session.has_blob(self.path, &link.digest)? {
            return Ok(false);
        }
        let file = self.store.inner.blobs.reader(&link.digest)?;
        let body = Upload::new(Box::new(file), link.size);
        let sent = &mut |current| match is_shown {
            true => (self.progress)(Transfer {
                step: Step::Move,
                layer: link.digest,
                current,
                total: link.size,
            }),
            false => Ok(()),
        };
        self.session.put_blob(self.path, &link.digest, body, sent)?;
        Ok(true)
    }

    fn documents(&mut self, documents: &[Text], tag: String) -> Result<Pushed> {
        let mut pushed = Pushed {
            tag,
            digest: Digest::of(b""),
            size: 0,
        };
        for (number, text) in documents.iter().enumerate() {
            let is_last = number + 1 == documents.len();
            let which = match is_last {
                true => pushed.tag.clone(),
                false => text.digest.to_string(),
            };
            let kind = match &text.document {
                Document::Index(index) => session::document_type(&index.media_type, true),
                Document::Manifest(of) => session::document_type(&of.media_type, false),
            };
            let bytes = text.bytes.clone();
            self.session.put_manifest(self.path, &which, bytes, kind)?;
            (pushed.digest, pushed.size) = (text.digest, text.bytes.len() as u64);
        }
        Ok(pushed)
    }

    fn tell(&mut self, step: Step, link: &Descriptor, current: u64) -> Result<()> {
        (self.progress)(Transfer {
            step,
            layer: link.digest,
            current,
            total: link.size,
        })
    }
}
