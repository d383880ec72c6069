//! Pulls one variant of an image from a registry, downloading only the missing blobs. After a
//! failure, complete and partial layers are kept for a retry. The image is committed atomically at
//! the end.

use super::source::tag_or_digest;
use super::{Login, REQUEST_TIMEOUT, RESOLVE_TIMEOUT, RegistryFailure, Session};
use crate::archive::{self, ArchiveContents};
use crate::error::{Error, Result};
use crate::oci::config::ImageConfig;
use crate::oci::digest::Digest;
use crate::oci::manifest::{
    DOCUMENT_BYTES_MAX, Descriptor, Document, Index, Manifest, NAME_ANNOTATION, OCI_INDEX,
};
use crate::oci::platform::Platform;
use crate::oci::reference::Reference;
use crate::store::{Distribution, Lease, Store};
use std::{collections::BTreeMap, io::Read};

/// Maximum nesting depth of indexes. Real images have two levels.
const NESTING_MAX: usize = 4;

/// The state of a layer in a pull or push.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Waiting to be transferred.
    Wait,
    /// Already present at the destination.
    Exists,
    /// Being transferred.
    Move,
    /// Transfer complete.
    Moved,
    /// Being unpacked.
    Unpack,
    /// Ready for use.
    Done,
}

/// A progress report for one layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transfer {
    pub step: Step,
    /// The compressed layer's digest.
    pub layer: Digest,
    /// Bytes processed so far.
    pub current: u64,
    /// Size of the layer in bytes.
    pub total: u64,
}

/// The result of a pull.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pulled {
    /// Digest of the manifest or index that the registry resolved the name to.
    pub target: Digest,
    /// The name was absent locally or referred to a different image.
    pub is_new: bool,
    /// A user had already pulled or loaded this image, under any name.
    pub was_brought: bool,
}

/// Progress callback. Returning an error aborts the transfer.
pub type Progress<'a> = dyn FnMut(Transfer) -> Result<()> + 'a;

impl Store {
    /// Pulls an image from its registry. Selects the variant for `platform`, or by default for this
    /// node.
    ///
    /// # Errors
    /// `Unauthorized` and `NotFound` come from the registry. `Internal` means that it was
    /// unreachable or that the transfer could not be resumed.
    pub fn pull(
        &self,
        name: &str,
        platform: Option<&Platform>,
        login: Option<&Login>,
        progress: &mut Progress<'_>,
    ) -> Result<Pulled> {
        Ok(self.try_pull(name, platform, login, progress)?)
    }

    /// Like [`Store::pull`], but the error also reports whether the registry responded.
    ///
    /// # Errors
    /// Same as [`Store::pull`].
    pub fn try_pull(
        &self,
        name: &str,
        platform: Option<&Platform>,
        login: Option<&Login>,
        progress: &mut Progress<'_>,
    ) -> Result<Pulled, RegistryFailure> {
        let name = name.parse::<Reference>()?.tagged();
        let pulled =
            self.registries()
                .try_endpoints(&name, "pull", login, REQUEST_TIMEOUT, |session| {
                    let mut pull = Pull {
                        store: self,
                        lease: Lease::new(&self.inner),
                        session,
                        name: &name,
                        progress: &mut *progress,
                    };
                    pull.run(platform)
                });
        pulled.map_err(|failure| to_docker_error(&name, failure))
    }

    /// Queries the registry for the descriptor and platforms of an image that is not stored
    /// locally. Uses a short timeout, because the result is optional.
    ///
    /// # Errors
    /// Same as [`Store::pull`].
    pub fn ask_registry(&self, name: &str, login: Option<&Login>) -> Result<Distribution> {
        Ok(self.try_query_registry(name, login)?)
    }

    /// Like [`Store::ask_registry`], but the error also reports whether the registry responded.
    ///
    /// # Errors
    /// Same as [`Store::pull`].
    pub fn try_query_registry(
        &self,
        name: &str,
        login: Option<&Login>,
    ) -> Result<Distribution, RegistryFailure> {
        let name = name.parse::<Reference>()?.tagged();
        let result = self.registries().try_endpoints(
            &name,
            "pull",
            login,
            RESOLVE_TIMEOUT,
            |mut session| {
                let (target, text) =
                    session.get_manifest(&name.path, &tag_or_digest(&name), &|digest| {
                        self.document(digest)
                    })?;
                let platforms = match Document::parse(&text)? {
                    Document::Index(index) => {
                        let images = index.manifests.into_iter().filter(Descriptor::is_image);
                        images.filter_map(|desc| desc.platform).collect()
                    }
                    Document::Manifest(manifest) => {
                        let config = session.get_blob(&name.path, &manifest.config.digest, 0)?;
                        vec![ImageConfig::parse(&config.read_document()?)?.platform()]
                    }
                };
                Ok(Distribution {
                    descriptor: target,
                    platforms,
                    is_cached: false,
                })
            },
        );
        result.map_err(|failure| to_docker_error(&name, failure))
    }
}

struct Pull<'a, 'b> {
    store: &'a Store,
    lease: Lease,
    session: Session,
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
            &mut |offset| {
                Ok(Box::new(session.get_blob(path, &desc.digest, offset)?) as Box<dyn Read>)
            },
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
            &mut |offset| Ok(Box::new(session.get_blob(path, &layer, offset)?) as Box<dyn Read>),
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

/// Rewords a registry error to match Docker's pull error messages.
fn to_docker_error(name: &Reference, failure: RegistryFailure) -> RegistryFailure {
    let repository = name.familiar_repository();
    let message = &failure.error.message;
    let message = match message.split(':').next() {
        Some("denied") => format!(
            "pull access denied for {repository}, repository does not exist or may require \
             'docker login': {message}"
        ),
        Some("manifest unknown") => {
            format!("manifest for {} not found: {message}", name.familiar())
        }
        Some("name unknown") => format!("repository {repository} not found: {message}"),
        _ => return failure,
    };
    Error::not_found(message).into()
}
