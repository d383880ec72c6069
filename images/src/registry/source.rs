//! Registries as an image source for bundles. Only manifests and indexes are cached; other blobs
//! are streamed.

use super::{Login, PATIENCE, Registries, Session, pull::which};
use crate::{
    bundle::Source,
    digest::Digest,
    error::{Kind, Result},
    manifest::{Descriptor, Document},
    reference::Reference,
};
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
    known: RefCell<Known>,
}

/// The state collected by earlier requests.
#[derive(Default)]
struct Known {
    /// Open sessions, each with its repository path.
    sessions: Vec<(Session, String)>,
    places: BTreeMap<Digest, Place>,
}

/// Where to get a blob.
#[derive(Clone)]
enum Place {
    /// A document that has already been fetched.
    Here(Vec<u8>),
    /// A manifest or index, available from the session with this index.
    Document(usize),
    Blob(usize),
}

impl<'a> Remote<'a> {
    pub fn new(registries: Registries, login: &'a dyn Fn(&str) -> Option<Login>) -> Self {
        Self {
            registries,
            login,
            known: RefCell::default(),
        }
    }
}

impl Known {
    /// Caches a document and records which session serves the blobs that it references.
    fn note(&mut self, number: usize, digest: Digest, text: Vec<u8>) -> Result<()> {
        let (links, is_index) = match Document::parse(&text)? {
            Document::Index(index) => (index.manifests, true),
            Document::Manifest(manifest) => {
                let links = manifest.layers.into_iter().chain([manifest.config]);
                (links.collect(), false)
            }
        };
        for link in links {
            let place = match is_index {
                true => Place::Document(number),
                false => Place::Blob(number),
            };
            self.places.entry(link.digest).or_insert(place);
        }
        self.places.insert(digest, Place::Here(text));
        Ok(())
    }
}

impl Source for Remote<'_> {
    fn find(&self, name: &Reference) -> Result<Option<Descriptor>> {
        let login = (self.login)(&name.domain);
        let asked = self
            .registries
            .first(name, "pull", login.as_ref(), PATIENCE, |mut session| {
                let (target, text) = session.manifest(&name.path, &which(name), &|_| None)?;
                Ok((session, target, text))
            });
        let (session, target, text) = match asked.map_err(crate::Error::from) {
            Err(error) if error.kind == Kind::NotFound => return Ok(None),
            asked => asked?,
        };
        let mut known = self.known.borrow_mut();
        let number = known.sessions.len();
        known.sessions.push((session, name.path.clone()));
        known.note(number, target.digest, text)?;
        Ok(Some(target))
    }

    fn open(&self, blob: &Digest) -> Result<Option<Box<dyn Read + '_>>> {
        let mut known = self.known.borrow_mut();
        let Some(place) = known.places.get(blob).cloned() else {
            return Ok(None);
        };
        let (Place::Document(number) | Place::Blob(number)) = place else {
            return Ok(match place {
                Place::Here(text) => Some(Box::new(io::Cursor::new(text))),
                _ => None,
            });
        };
        let Some((session, path)) = known.sessions.get_mut(number) else {
            return Ok(None);
        };
        if matches!(place, Place::Blob(_)) {
            return Ok(Some(Box::new(session.blob(path, blob, 0)?)));
        }
        let text = match session.manifest(path, &blob.to_string(), &|_| None) {
            Err(error) if error.kind == Kind::NotFound => return Ok(None),
            asked => asked?.1,
        };
        known.note(number, *blob, text.clone())?;
        Ok(Some(Box::new(io::Cursor::new(text))))
    }

    fn name(&self) -> String {
        "any registry".to_owned()
    }
}
