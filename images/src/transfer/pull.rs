//! Pulls one variant of an image from a registry, downloading only the missing blobs. After a
//! failure, complete and partial layers are kept for a retry. The image is committed atomically at
//! the end.

use super::{Progress, Pulled, Repository, Step, Transfer, tag_or_digest};
use crate::archive::{self, ArchiveContents};
use crate::error::{Error, Result};
use crate::oci::config::ImageConfig;
use crate::oci::digest::Digest;
use crate::oci::manifest::{
    DOCUMENT_BYTES_MAX, Descriptor, Document, Index, Manifest, NAME_ANNOTATION, OCI_INDEX,
};
use crate::oci::platform::Platform;
use crate::oci::reference::Reference;
use crate::store::{Lease, Store};
use std::collections::BTreeMap;

/// Maximum nesting depth of indexes. Real images have two levels.
const NESTING_MAX: usize = 4;

impl Store {
    /// Pulls the variant of `name` for `platform`, or by default for this node.
    ///
    /// # Errors
    /// The repository's errors, and `Internal` if the transfer could not be resumed.
    pub fn pull(
        &self,
        repository: &mut dyn Repository,
        name: &Reference,
        platform: Option<&Platform>,
        progress: &mut Progress<'_>,
    ) -> Result<Pulled> {
        let mut pull = Pull {
            store: self,
            lease: Lease::new(&self.inner),
            session: repository,
            name,
            progress,
        };
        pull.run(platform)
    }
}

struct Pull<'a, 'b> {
    store: &'a Store,
    lease: Lease,
    session: &'a mut dyn Repository,
    name: &'a Reference,
    progress: &'a mut Progress<'b>,
}

impl Pull<'_, '_> {
    fn run(&mut self, platform: Option<&Platform>) -> Result<Pulled> {
        let before = self.store.distribution(&self.name.to_string()).ok();
        let (mut target, text) = self.fetch_manifest(&tag_or_digest(self.name))?;
        let is_new = before.is_none_or(|before| before.descriptor.digest != target.digest);
        let was_brought = self.store.was_brought(&target.digest);
        let (manifest, is_listed) = self.resolve_manifest(target.digest, text, platform)?;
        self.lease.adopt_retry_blobs();
        // The config of a cross-built image often names the builder's platform.
        let config = self.fetch_config(&manifest, platform.filter(|_| !is_listed))?;
        self.fetch_layers(&manifest, &config)?;
        if self.name.digest.is_none() {
            let name = self.name.to_string();
            target.annotations.insert(NAME_ANNOTATION.into(), name);
        }
        let finished = self.finish(target.clone(), &manifest, &config);
        // No retry follows, whether this succeeded or failed.
        self.store.inner.commit(|table, _| {
            for layer in &manifest.layers {
                table.retry_blobs.remove(&layer.digest);
            }
            if let Some(record) = table.records.get_mut(&target.digest)
                && let Some(_) = self.name.digest
            {
                record.repositories.insert(self.name.repository());
            }
        })?;
        finished?;
        Ok(Pulled {
            target: target.digest,
            is_new,
            was_brought,
        })
    }

    fn fetch_manifest(&mut self, reference: &str) -> Result<(Descriptor, Vec<u8>)> {
        let stored = |digest: &Digest| self.store.document(digest);
        self.session
            .get_manifest(&self.name.path, reference, &stored)
    }

    /// Fetches and stores the documents down to the manifest for `platform`. Also returns whether
    /// an index named its platform.
    fn resolve_manifest(
        &mut self,
        mut digest: Digest,
        mut text: Vec<u8>,
        platform: Option<&Platform>,
    ) -> Result<(Manifest, bool)> {
        let mut is_listed = false;
        let wanted = platform.cloned().unwrap_or_else(Platform::host);
        for _ in 0..=NESTING_MAX {
            self.lease.write(&mut text.as_slice(), Some(digest))?;
            let index = match Document::parse(&text)? {
                Document::Manifest(manifest) => return Ok((manifest, is_listed)),
                Document::Index(index) => index,
            };
            let next = select_manifest(&index, &wanted).ok_or_else(|| no_match_error(&wanted))?;
            digest = next.digest;
            is_listed |= next.platform.is_some();
            text = self.fetch_manifest(&digest.to_string())?.1;
        }
        Err(Error::invalid(format!(
            "its image index nests deeper than {NESTING_MAX} levels"
        )))
    }

    fn fetch_config(
        &mut self,
        manifest: &Manifest,
        platform: Option<&Platform>,
    ) -> Result<ImageConfig> {
        let desc = &manifest.config;
        if desc.size > DOCUMENT_BYTES_MAX {
            return Err(Error::invalid(format!(
                "its config has {} bytes, at most {DOCUMENT_BYTES_MAX} are allowed",
                desc.size
            )));
        }
        let session = &mut self.session;
        let path = &self.name.path;
        self.lease.download(
            desc,
            &mut |offset| session.get_blob(path, &desc.digest, offset),
            &mut |_| Ok(()),
        )?;
        let config = ImageConfig::parse(&self.store.inner.blobs.read_document(&desc.digest)?)?;
        match platform {
            Some(wanted) if wanted.rank(&config.platform()).is_none() => {
                Err(no_match_error(wanted))
            }
            _ => Ok(config),
        }
    }

    fn fetch_layers(&mut self, manifest: &Manifest, config: &ImageConfig) -> Result<()> {
        // Pin the existing layers, or GC could evict them to free space for the rest.
        for desc in &manifest.layers {
            self.lease.pin(desc.digest);
            self.store.inner.blobs.discard_if_damaged(&desc.digest);
        }
        let inner = &self.store.inner;
        // A manifest may list a layer twice, but its blob is downloaded once.
        let mut missing_digests = std::collections::BTreeSet::new();
        let missing: Vec<&Descriptor> = (manifest.layers.iter())
            .filter(|desc| inner.blobs.size(&desc.digest).is_none())
            .filter(|desc| missing_digests.insert(desc.digest))
            .collect();
        let needed = missing
            .iter()
            .fold(0, |sum: u64, desc| sum.saturating_add(desc.size));
        let unpack_bytes = inner.estimate_unpack_bytes(&manifest.layers, &config.rootfs.diff_ids);
        inner.ensure_space(needed, unpack_bytes)?;
        for desc in &manifest.layers {
            let step = if missing_digests.contains(&desc.digest) {
                Step::Wait
            } else {
                Step::Exists
            };
            self.report(step, desc, 0)?;
        }
        for desc in missing {
            self.fetch_layer(desc)?;
            self.report(Step::Moved, desc, desc.size)?;
        }
        Ok(())
    }

    /// Downloads one layer and records its arrival in the table.
    fn fetch_layer(&mut self, desc: &Descriptor) -> Result<()> {
        let layer = desc.digest;
        let total = desc.size;
        let lease = &mut self.lease;
        let session = &mut self.session;
        let path = &self.name.path;
        let is_new = lease.download(
            desc,
            &mut |offset| session.get_blob(path, &layer, offset),
            &mut |current| {
                (self.progress)(Transfer {
                    step: Step::Move,
                    layer,
                    current,
                    total,
                })
            },
        )?;
        if !is_new {
            return Ok(());
        }
        // The table must refer only to data that is synced to disk.
        self.store.inner.sync()?;
        self.store.inner.commit(|table, _| {
            table.retry_blobs.insert(layer);
        })
    }

    fn report(&mut self, step: Step, desc: &Descriptor, current: u64) -> Result<()> {
        (self.progress)(Transfer {
            step,
            layer: desc.digest,
            current,
            total: desc.size,
        })
    }

    /// Creates the image from the downloaded blobs, in the same way as for an archive.
    fn finish(
        &mut self,
        target: Descriptor,
        manifest: &Manifest,
        config: &ImageConfig,
    ) -> Result<()> {
        let index = Index {
            schema_version: 2,
            media_type: OCI_INDEX.into(),
            manifests: vec![target],
        };
        let text = serde_json::to_vec(&index).map_err(|e| Error::internal(e.to_string()))?;
        let index = self.lease.write(&mut text.as_slice(), None)?;
        let mut contents = ArchiveContents::default();
        contents.put("index.json", index);
        let by_diff_id = config.rootfs.diff_ids.iter().zip(&manifest.layers);
        let by_diff_id: BTreeMap<&Digest, &Descriptor> = by_diff_id.collect();
        let progress = &mut *self.progress;
        let on_unpack = &mut |update: crate::LoadProgress| {
            if let Some(desc) = by_diff_id.get(&update.layer) {
                // Finish the image even if the client has disconnected by now.
                let _ = progress(Transfer {
                    step: Step::Unpack,
                    layer: desc.digest,
                    current: update.current,
                    total: update.total,
                });
            }
        };
        archive::commit_images(&self.store.inner, &mut self.lease, &contents, on_unpack)?;
        for desc in &manifest.layers {
            let _ = self.report(Step::Done, desc, desc.size);
        }
        Ok(())
    }
}

/// Returns the best entry for `wanted`, or else the first entry without a platform.
fn select_manifest<'a>(index: &'a Index, wanted: &Platform) -> Option<&'a Descriptor> {
    let images = || index.manifests.iter().filter(|desc| desc.is_image());
    let ranked = images().filter_map(|desc| Some((wanted.rank(desc.platform.as_ref()?)?, desc)));
    let best = ranked.min_by_key(|(rank, _)| *rank).map(|(_, desc)| desc);
    best.or_else(|| images().find(|desc| desc.platform.is_none()))
}

fn no_match_error(wanted: &Platform) -> Error {
    Error::not_found(format!(
        "no matching manifest for {wanted} in the manifest list entries"
    ))
}
