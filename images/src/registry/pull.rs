//! An image comes from a registry: the variant that is wanted, and of it what
//! is not here. Every layer that came whole stays for the next try, and of the
//! one that broke off what had come. The image appears at the end, or not.

use super::{Failure, Login, PATIENCE, SHORT_PATIENCE, Session};
use crate::{
    archive::{self, Contents},
    config::ImageConfig,
    digest::Digest,
    error::{Error, Result},
    manifest::{
        DOCUMENT_BYTES_MAX, Descriptor, Document, Index, Manifest, NAME_ANNOTATION, OCI_INDEX,
    },
    platform::Platform,
    reference::Reference,
    store::{Distribution, Lease, Store},
};
use std::{collections::BTreeMap, io::Read};

/// Indexes inside indexes: real ones have two levels.
const NESTING_MAX: usize = 4;

/// What is done with a layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Its turn comes.
    Wait,
    /// It is there already.
    Exists,
    /// Its bytes are on their way.
    Move,
    /// All of them are there.
    Moved,
    /// It becomes a folder.
    Unpack,
    /// It can be used.
    Done,
}

/// How far a layer is, for a person.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transfer {
    pub step: Step,
    /// The packed layer's digest.
    pub layer: Digest,
    /// Bytes of it so far.
    pub current: u64,
    /// All its bytes.
    pub total: u64,
}

/// What a pull came to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pulled {
    /// What the name means to the registry: a manifest, or an index.
    pub target: Digest,
    /// Something else, or nothing, had the name here before.
    pub is_new: bool,
    /// A person had brought it before, under any name.
    pub was_brought: bool,
}

/// Hears of each step; its failure ends the transfer.
pub type Progress<'a> = dyn FnMut(Transfer) -> Result<()> + 'a;

impl Store {
    /// Brings an image from its registry. Of several variants the one for
    /// `platform`, or for this machine.
    ///
    /// # Errors
    /// `Unauthorized` and `NotFound` are the registry's own; when it is not
    /// reached, or the transfer breaks off for good, `Internal`.
    pub fn pull(
        &self,
        name: &str,
        platform: Option<&Platform>,
        login: Option<&Login>,
        progress: &mut Progress<'_>,
    ) -> Result<Pulled> {
        Ok(self.try_pull(name, platform, login, progress)?)
    }

    /// As [`Store::pull`], and tells whether the registry responded.
    ///
    /// # Errors
    /// As of [`Store::pull`].
    pub fn try_pull(
        &self,
        name: &str,
        platform: Option<&Platform>,
        login: Option<&Login>,
        progress: &mut Progress<'_>,
    ) -> Result<Pulled, Failure> {
        let name = name.parse::<Reference>()?.tagged();
        let pulled = self
            .registries()
            .first(&name, "pull", login, PATIENCE, |session| {
                let mut pull = Pull {
                    store: self,
                    lease: Lease::new(&self.inner),
                    session,
                    name: &name,
                    progress: &mut *progress,
                };
                pull.run(platform)
            });
        pulled.map_err(|failure| in_words(&name, failure))
    }

    /// What a registry tells of a name. Asked when it is not here, and not for
    /// long: an answer is good to have, no more.
    ///
    /// # Errors
    /// As of [`Store::pull`].
    pub fn ask_registry(&self, name: &str, login: Option<&Login>) -> Result<Distribution> {
        Ok(self.try_ask_registry(name, login)?)
    }

    /// As [`Store::ask_registry`], and tells whether the registry responded.
    ///
    /// # Errors
    /// As of [`Store::pull`].
    pub fn try_ask_registry(
        &self,
        name: &str,
        login: Option<&Login>,
    ) -> Result<Distribution, Failure> {
        let name = name.parse::<Reference>()?.tagged();
        let told = self
            .registries()
            .first(&name, "pull", login, SHORT_PATIENCE, |mut session| {
                let (target, text) =
                    session.manifest(&name.path, &which(&name), &|of| self.document(of))?;
                let platforms = match Document::parse(&text)? {
                    Document::Index(index) => {
                        let images = index.manifests.into_iter().filter(Descriptor::is_image);
                        images.filter_map(|link| link.platform).collect()
                    }
                    Document::Manifest(manifest) => {
                        let config = session.blob(&name.path, &manifest.config.digest, 0)?;
                        vec![ImageConfig::parse(&config.document()?)?.platform()]
                    }
                };
                Ok(Distribution {
                    descriptor: target,
                    platforms,
                    is_cached: false,
                })
            });
        told.map_err(|failure| in_words(&name, failure))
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
        let (mut target, text) = self.manifest(&which(self.name))?;
        let is_new = before.is_none_or(|before| before.descriptor.digest != target.digest);
        let was_brought = self.store.was_brought(&target.digest);
        let (manifest, is_listed) = self.variant(target.digest, text, platform)?;
        self.lease.adopt_arrived();
        // The config of a cross-built image often names the builder's platform.
        let config = self.config(&manifest, platform.filter(|_| !is_listed))?;
        self.layers(&manifest, &config)?;
        if self.name.digest.is_none() {
            let name = self.name.to_string();
            target.annotations.insert(NAME_ANNOTATION.into(), name);
        }
        let finished = self.finish(target.clone(), &manifest, &config);
        // Done or refused: there is no other try.
        self.store.inner.commit(|table, _| {
            for layer in &manifest.layers {
                table.arrived.remove(&layer.digest);
            }
            if let (Some(record), Some(_)) =
                (table.records.get_mut(&target.digest), self.name.digest)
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

    fn manifest(&mut self, which: &str) -> Result<(Descriptor, Vec<u8>)> {
        let stored = |digest: &Digest| self.store.document(digest);
        self.session.manifest(&self.name.path, which, &stored)
    }

    /// Stores the documents that lead to the wanted manifest. Also returns whether an
    /// index named its platform.
    fn variant(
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
            let next = choose(&index, &wanted).ok_or_else(|| no_variant(&wanted))?;
            digest = next.digest;
            is_listed |= next.platform.is_some();
            text = self.manifest(&digest.to_string())?.1;
        }
        Err(Error::invalid(format!(
            "its image index nests deeper than {NESTING_MAX} levels"
        )))
    }

    fn config(&mut self, manifest: &Manifest, platform: Option<&Platform>) -> Result<ImageConfig> {
        let link = &manifest.config;
        if link.size > DOCUMENT_BYTES_MAX {
            return Err(Error::invalid(format!(
                "its config has {} bytes, at most {DOCUMENT_BYTES_MAX} are allowed",
                link.size
            )));
        }
        let (session, path) = (&mut self.session, &self.name.path);
        self.lease.bring(
            link,
            &mut |from| Ok(Box::new(session.blob(path, &link.digest, from)?) as Box<dyn Read>),
            &mut |_| Ok(()),
        )?;
        let config = ImageConfig::parse(&self.store.inner.blobs.document(&link.digest)?)?;
        match platform {
            Some(wanted) if wanted.rank(&config.platform()).is_none() => Err(no_variant(wanted)),
            _ => Ok(config),
        }
    }

    fn layers(&mut self, manifest: &Manifest, config: &ImageConfig) -> Result<()> {
        // Else what is here already could go to make room for the rest.
        for link in &manifest.layers {
            self.lease.pin(link.digest);
        }
        let inner = &self.store.inner;
        let absent = |link: &&Descriptor| inner.blobs.size(&link.digest).is_none();
        let absent: Vec<&Descriptor> = manifest.layers.iter().filter(absent).collect();
        let needed = absent
            .iter()
            .fold(0, |sum: u64, link| sum.saturating_add(link.size));
        let packed = inner.packed(&manifest.layers, &config.rootfs.diff_ids);
        inner.check_room(needed, packed)?;
        for link in &manifest.layers {
            let step = match absent.contains(&link) {
                true => Step::Wait,
                false => Step::Exists,
            };
            self.tell(step, link, 0)?;
        }
        for link in absent {
            self.layer(link)?;
            self.tell(Step::Moved, link, link.size)?;
        }
        Ok(())
    }

    /// Brings one layer, and remembers that it is here.
    fn layer(&mut self, link: &Descriptor) -> Result<()> {
        let (layer, total) = (link.digest, link.size);
        let (lease, session) = (&mut self.lease, &mut self.session);
        let path = &self.name.path;
        let is_new = lease.bring(
            link,
            &mut |from| Ok(Box::new(session.blob(path, &layer, from)?) as Box<dyn Read>),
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
        // The table speaks only of what has reached the disk.
        self.store.inner.sync()?;
        self.store.inner.commit(|table, _| {
            table.arrived.insert(layer);
        })
    }

    fn tell(&mut self, step: Step, link: &Descriptor, current: u64) -> Result<()> {
        (self.progress)(Transfer {
            step,
            layer: link.digest,
            current,
            total: link.size,
        })
    }

    /// Makes an image of what has come, as if it were an archive's.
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
        let mut contents = Contents::default();
        contents.put("index.json", index);
        let packed = config.rootfs.diff_ids.iter().zip(&manifest.layers);
        let packed: BTreeMap<&Digest, &Descriptor> = packed.collect();
        let progress = &mut *self.progress;
        let unpacked = &mut |at: crate::LoadProgress| {
            if let Some(link) = packed.get(&at.layer) {
                // Who went away by now gets the image all the same.
                let _ = progress(Transfer {
                    step: Step::Unpack,
                    layer: link.digest,
                    current: at.current,
                    total: at.total,
                });
            }
        };
        archive::finish(&self.store.inner, &mut self.lease, &contents, unpacked)?;
        for link in &manifest.layers {
            let _ = self.tell(Step::Done, link, link.size);
        }
        Ok(())
    }
}

/// The entry for a platform, or the only one that does not say for which it is.
fn choose<'a>(index: &'a Index, wanted: &Platform) -> Option<&'a Descriptor> {
    let images = || index.manifests.iter().filter(|link| link.is_image());
    let ranked = images().filter_map(|link| Some((wanted.rank(link.platform.as_ref()?)?, link)));
    let best = ranked.min_by_key(|(rank, _)| *rank).map(|(_, link)| link);
    best.or_else(|| images().find(|link| link.platform.is_none()))
}

fn no_variant(wanted: &Platform) -> Error {
    Error::not_found(format!(
        "no matching manifest for {wanted} in the manifest list entries"
    ))
}

/// The tag or digest by which a registry is asked.
pub(super) fn which(name: &Reference) -> String {
    match (&name.digest, &name.tag) {
        (Some(digest), _) => digest.to_string(),
        (None, tag) => tag.clone().unwrap_or_default(),
    }
}

/// A registry's refusal as Docker tells it to who pulls.
fn in_words(name: &Reference, failure: Failure) -> Failure {
    let (repository, message) = (name.familiar_repository(), &failure.error.message);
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
