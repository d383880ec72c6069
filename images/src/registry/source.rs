//! Registries as an image source for bundles. Only manifests and indexes are cached; other blobs
//! are streamed.

use super::{Login, REQUEST_TIMEOUT, Registries, Session};
use crate::bundle::Source;
use crate::error::{Kind, Result};
use crate::oci::digest::Digest;
use crate::oci::manifest::{Descriptor, Document};
use crate::oci::reference::Reference;
use std::{
    cell::RefCell,
    collections::BTreeMap,
    io::{self, Read},
};

/// An image source that queries the registry in each image's name.
pub struct Remote<'a> {
    registries: Registries,
    /// Returns the credentials for a registry domain.
    login: &'a dyn Fn(&str) -> Option<Login>,
    state: RefCell<RemoteState>,
}

/// The state collected by earlier requests.
#[derive(Default)]
struct RemoteState {
    /// Open sessions, each with its repository path.
    sessions: Vec<(Session, String)>,
    locations: BTreeMap<Digest, BlobLocation>,
}

/// Where to get a blob.
#[derive(Clone)]
enum BlobLocation {
    /// A document that has already been fetched.
    Cached(Vec<u8>),
    /// A manifest or index, available from the session with this index.
    Document(usize),
    Blob(usize),
}

impl<'a> Remote<'a> {
    pub fn new(registries: Registries, login: &'a dyn Fn(&str) -> Option<Login>) -> Self {
        Self {
            registries,
            login,
            state: RefCell::default(),
        }
    }
}

impl RemoteState {
    /// Caches a document and records which session serves the blobs that it references.
    fn record_document(
        &mut self,
        session_index: usize,
        digest: Digest,
        text: Vec<u8>,
    ) -> Result<()> {
        let (descs, is_index) = match Document::parse(&text)? {
            Document::Index(index) => (index.manifests, true),
            Document::Manifest(manifest) => {
                let descs = manifest.layers.into_iter().chain([manifest.config]);
                (descs.collect(), false)
            }
        };
        for desc in descs {
            let location = if is_index {
                BlobLocation::Document(session_index)
            } else {
                BlobLocation::Blob(session_index)
            };
            self.locations.entry(desc.digest).or_insert(location);
        }
        self.locations.insert(digest, BlobLocation::Cached(text));
        Ok(())
    }
}

impl Source for Remote<'_> {
    fn find(&self, name: &Reference) -> Result<Option<Descriptor>> {
        let login = (self.login)(&name.domain);
        let result = self.registries.try_endpoints(
            name,
            "pull",
            login.as_ref(),
            REQUEST_TIMEOUT,
            |mut session| {
                let (target, text) =
                    session.get_manifest(&name.path, &tag_or_digest(name), &|_| None)?;
                Ok((session, target, text))
            },
        );
        let (session, target, text) = match result.map_err(crate::Error::from) {
            Err(error) if error.kind == Kind::NotFound => return Ok(None),
            result => result?,
        };
        let mut state = self.state.borrow_mut();
        let session_index = state.sessions.len();
        state.sessions.push((session, name.path.clone()));
        state.record_document(session_index, target.digest, text)?;
        Ok(Some(target))
    }

    fn open(&self, blob: &Digest) -> Result<Option<Box<dyn Read + '_>>> {
        let mut state = self.state.borrow_mut();
        let Some(location) = state.locations.get(blob).cloned() else {
            return Ok(None);
        };
        let (BlobLocation::Document(session_index) | BlobLocation::Blob(session_index)) = location
        else {
            return Ok(match location {
                BlobLocation::Cached(text) => Some(Box::new(io::Cursor::new(text))),
                _ => None,
            });
        };
        let Some((session, path)) = state.sessions.get_mut(session_index) else {
            return Ok(None);
        };
        if matches!(location, BlobLocation::Blob(_)) {
            return Ok(Some(Box::new(session.get_blob(path, blob, 0)?)));
        }
        let text = match session.get_manifest(path, &blob.to_string(), &|_| None) {
            Err(error) if error.kind == Kind::NotFound => return Ok(None),
            result => result?.1,
        };
        state.record_document(session_index, *blob, text.clone())?;
        Ok(Some(Box::new(io::Cursor::new(text))))
    }

    fn name(&self) -> String {
        "any registry".to_owned()
    }
}

/// Returns the digest or tag to request from the registry.
pub(super) fn tag_or_digest(name: &Reference) -> String {
    match (&name.digest, &name.tag) {
        (Some(digest), _) => digest.to_string(),
        (None, tag) => tag.clone().unwrap_or_default(),
    }
}
