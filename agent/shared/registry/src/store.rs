//! Connects a node's image store to the registries.

use crate::repository::Session;
use crate::{Login, REQUEST_TIMEOUT, RESOLVE_TIMEOUT, Registries, RegistryFailure};
use skep_http::UploadBody;
use skep_images::oci::manifest::Document;
use skep_images::resume::OnProgress;
use skep_images::transfer::{Progress, Pulled, Pushed, Repository, tag_or_digest};
use skep_images::{
    Descriptor, Digest, Distribution, Error, ImageConfig, Platform, Reference, Result, Store,
};
use std::io::Read;

impl Registries {
    /// Pulls an image into `store`, from a mirror or from its registry.
    ///
    /// # Errors
    /// `Unauthorized` and `NotFound` come from the registry. `Internal` means that it was
    /// unreachable or that the transfer could not be resumed.
    pub fn pull(
        &self,
        store: &Store,
        name: &str,
        platform: Option<&Platform>,
        login: Option<&Login>,
        progress: &mut Progress<'_>,
    ) -> Result<Pulled, RegistryFailure> {
        let name = name.parse::<Reference>()?.tagged();
        let pulled = self.try_endpoints(&name, "pull", login, REQUEST_TIMEOUT, |mut session| {
            store.pull(&mut session, &name, platform, progress)
        });
        pulled.map_err(|failure| to_docker_error(&name, failure))
    }

    /// Asks for the descriptor and platforms of an image. Uses a short timeout, because the result is
    /// optional.
    ///
    /// # Errors
    /// Same as [`Self::pull`].
    pub fn query(
        &self,
        store: &Store,
        name: &str,
        login: Option<&Login>,
    ) -> Result<Distribution, RegistryFailure> {
        let name = name.parse::<Reference>()?.tagged();
        let result = self.try_endpoints(&name, "pull", login, RESOLVE_TIMEOUT, |mut session| {
            let (target, text) =
                session.get_manifest(&name.path, &tag_or_digest(&name), &|digest| {
                    store.document(digest)
                })?;
            let platforms = match Document::parse(&text)? {
                Document::Index(index) => {
                    let images = index.manifests.into_iter().filter(Descriptor::is_image);
                    images.filter_map(|desc| desc.platform).collect()
                }
                Document::Manifest(manifest) => {
                    let config = session.get_blob(&name.path, &manifest.config.digest, 0)?;
                    vec![
                        ImageConfig::parse(&config.read_document().map_err(crate::http_error)?)?
                            .platform(),
                    ]
                }
            };
            Ok(Distribution {
                descriptor: target,
                platforms,
                is_cached: false,
                exposes_port: None,
            })
        });
        result.map_err(|failure| to_docker_error(&name, failure))
    }

    /// Pushes an image of `store` to the registry in its name, as [`Store::push`] describes.
    ///
    /// # Errors
    /// Same as [`Self::pull`].
    pub fn push(
        &self,
        store: &Store,
        name: &str,
        platform: Option<&Platform>,
        login: Option<&Login>,
        progress: &mut Progress<'_>,
    ) -> Result<Pushed> {
        let open = |name: &Reference| {
            let endpoint = self.endpoint(&name.domain);
            let scope = format!("repository:{}:pull,push", name.path);
            let client = self.client(&endpoint, REQUEST_TIMEOUT);
            Session::open(client, self.cache.clone(), &endpoint, &scope, login)
        };
        store.push(open, name, platform, progress)
    }
}

impl Repository for Session {
    fn get_manifest(
        &mut self,
        path: &str,
        reference: &str,
        stored: &dyn Fn(&Digest) -> Option<Vec<u8>>,
    ) -> Result<(Descriptor, Vec<u8>)> {
        Self::get_manifest(self, path, reference, stored)
    }

    fn get_blob(&mut self, path: &str, digest: &Digest, offset: u64) -> Result<Box<dyn Read>> {
        Ok(Box::new(Self::get_blob(self, path, digest, offset)?))
    }

    fn has_blob(&mut self, path: &str, digest: &Digest) -> Result<bool> {
        Self::has_blob(self, path, digest)
    }

    fn put_blob(
        &mut self,
        path: &str,
        blob: &Descriptor,
        content: Box<dyn Read + Send>,
        on_progress: &mut OnProgress<'_>,
    ) -> Result<()> {
        let body = UploadBody::new(content, blob.size);
        Self::put_blob(self, path, &blob.digest, body, on_progress)
    }

    fn put_manifest(
        &mut self,
        path: &str,
        reference: &str,
        text: Vec<u8>,
        media_type: &str,
    ) -> Result<()> {
        Self::put_manifest(self, path, reference, text, media_type)
    }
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
