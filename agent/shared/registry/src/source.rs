//! Registries as an image source for bundles.

use super::blob_cache::BlobCache;
use super::{Login, REQUEST_TIMEOUT, Registries, RegistryFailure, Session};
use skep_images::bundle::Source;
use skep_images::oci::digest::Digest;
use skep_images::oci::manifest::{Descriptor, Document};
use skep_images::oci::reference::Reference;
use skep_images::transfer::tag_or_digest;
use skep_images::{Error, Kind, Result};
use std::{
    cell::RefCell,
    collections::BTreeMap,
    io::{self, Read},
    path::PathBuf,
    time::Duration,
};

/// The longest that one request waits for a registry's rate limit, in all.
const THROTTLED_TIME_MAX: Duration = Duration::from_secs(300);

/// What a user should see of a pull.
pub enum PullEvent<'a> {
    Downloading {
        layer: Digest,
        current: u64,
        total: u64,
    },
    Warning(&'a str),
}

type Reporter<'a> = Box<dyn FnMut(PullEvent<'_>) + 'a>;

/// An image source that queries the registry in each image's name.
pub struct Remote<'a> {
    registries: Registries,
    /// Returns the credentials for a registry domain.
    login: &'a dyn Fn(&str) -> Option<Login>,
    state: RefCell<RemoteState>,
    cache: RefCell<Option<BlobCache>>,
    /// Without one, no rate limit is waited for, because nobody would see why.
    reporter: Option<RefCell<Reporter<'a>>>,
}

/// The state collected by earlier requests.
#[derive(Default)]
struct RemoteState {
    /// Open sessions, each with its repository path.
    sessions: Vec<(Session, String)>,
    locations: BTreeMap<Digest, BlobLocation>,
    /// The domain of a registry that has denied access. It answers the same for a wrong name.
    denier: Option<String>,
}

/// Where to get a blob.
#[derive(Clone)]
enum BlobLocation {
    /// A document that has already been fetched.
    Fetched(Vec<u8>),
    /// A manifest or index, available from the session with this index.
    Document(usize),
    Blob(usize, Box<Descriptor>),
}

impl<'a> Remote<'a> {
    pub fn new(registries: Registries, login: &'a dyn Fn(&str) -> Option<Login>) -> Self {
        Self {
            registries,
            login,
            state: RefCell::default(),
            cache: RefCell::default(),
            reporter: None,
        }
    }

    /// Downloads into `dir`, where a later pull finds what is complete, and resumes what is not.
    #[must_use]
    pub fn with_cache(self, dir: PathBuf, bytes_max: u64) -> Self {
        self.cache.replace(Some(BlobCache::new(dir, bytes_max)));
        self
    }

    #[must_use]
    pub fn reporting_to(mut self, reporter: Reporter<'a>) -> Self {
        self.reporter = Some(RefCell::new(reporter));
        self
    }

    fn report(&self, event: PullEvent<'_>) {
        if let Some(reporter) = &self.reporter {
            reporter.borrow_mut()(event);
        }
    }

    /// Repeats a request after each delay that its registry sets.
    fn patiently<T>(&self, mut request: impl FnMut() -> Result<T, RegistryFailure>) -> Result<T> {
        let mut waited = Duration::ZERO;
        loop {
            let failure = match request() {
                Ok(value) => return Ok(value),
                Err(failure) => failure,
            };
            let wait = failure
                .retry_after
                .map(|wait| wait.max(Duration::from_secs(1)));
            let wait = wait.filter(|wait| waited.saturating_add(*wait) <= THROTTLED_TIME_MAX);
            let Some(wait) = wait.filter(|_| self.reporter.is_some()) else {
                return Err(failure.error);
            };
            self.report(PullEvent::Warning(&format!(
                "waiting for the registry: {}",
                failure.error
            )));
            std::thread::sleep(wait);
            waited += wait;
        }
    }

    fn in_session<T>(
        &self,
        session: &mut Session,
        mut request: impl FnMut(&mut Session) -> Result<T>,
    ) -> Result<T> {
        self.patiently(|| {
            request(session).map_err(|error| RegistryFailure {
                retry_after: session.take_retry_after(),
                ..error.into()
            })
        })
    }

    fn get_manifest(
        &self,
        session: &mut Session,
        path: &str,
        reference: &str,
    ) -> Result<(Descriptor, Vec<u8>)> {
        let cache = self.cache.borrow();
        let stored = |digest: &Digest| cache.as_ref()?.document(digest);
        let (target, text) = session.get_manifest(path, reference, &stored)?;
        if let Some(cache) = &*cache {
            cache.keep_document(&target.digest, &text);
        }
        Ok((target, text))
    }

    fn get_blob(
        &self,
        session: &mut Session,
        path: &str,
        desc: &Descriptor,
    ) -> Result<Box<dyn Read>> {
        let mut open = |offset: u64| -> Result<Box<dyn Read>> {
            let response = self.in_session(session, |session| {
                session.get_blob(path, &desc.digest, offset)
            });
            Ok(Box::new(response?))
        };
        let mut cache = self.cache.borrow_mut();
        let Some(blobs) = cache.as_mut() else {
            return open(0);
        };
        let is_layer = desc.media_type.contains("tar");
        let mut on_progress = |current| {
            if is_layer {
                self.report(PullEvent::Downloading {
                    layer: desc.digest,
                    current,
                    total: desc.size,
                });
            }
            Ok(())
        };
        match blobs.fetch(desc, &mut open, &mut on_progress) {
            // A full or read-only home directory must not fail what can do without the cache.
            Err(error) if error.kind == Kind::Conflict => {
                self.report(PullEvent::Warning(&format!(
                    "downloads are not kept: {error}"
                )));
                *cache = None;
                open(0)
            }
            file => Ok(Box::new(file?)),
        }
    }
}

impl RemoteState {
    /// Keeps a document and records which session serves the blobs that it references.
    fn record_document(
        &mut self,
        session_index: usize,
        digest: Digest,
        text: Vec<u8>,
    ) -> Result<()> {
        match Document::parse(&text)? {
            Document::Index(index) => {
                for desc in index.manifests {
                    self.locations
                        .entry(desc.digest)
                        .or_insert(BlobLocation::Document(session_index));
                }
            }
            Document::Manifest(manifest) => {
                for desc in manifest.layers.into_iter().chain([manifest.config]) {
                    self.locations
                        .entry(desc.digest)
                        .or_insert(BlobLocation::Blob(session_index, Box::new(desc)));
                }
            }
        }
        self.locations.insert(digest, BlobLocation::Fetched(text));
        Ok(())
    }
}

impl Source for Remote<'_> {
    fn find(&self, name: &Reference) -> Result<Option<Descriptor>> {
        let login = (self.login)(&name.domain);
        let result = self.patiently(|| {
            self.registries.try_endpoints(
                name,
                "pull",
                login.as_ref(),
                REQUEST_TIMEOUT,
                |mut session| {
                    let (target, text) =
                        self.get_manifest(&mut session, &name.path, &tag_or_digest(name))?;
                    Ok((session, target, text))
                },
            )
        });
        let mut state = self.state.borrow_mut();
        let (session, target, text) = match result {
            Err(error) if error.kind == Kind::NotFound => {
                if error.message.starts_with("denied") {
                    state.denier = Some(name.domain.clone());
                }
                return Ok(None);
            }
            Err(error) if error.kind == Kind::Unauthorized => {
                let domain = &name.domain;
                return Err(Error::unauthorized(format!(
                    "{error}: run \"docker login {domain}\""
                )));
            }
            result => result?,
        };
        let session_index = state.sessions.len();
        state.sessions.push((session, name.path.clone()));
        state.record_document(session_index, target.digest, text)?;
        Ok(Some(target))
    }

    fn open(&self, blob: &Digest) -> Result<Option<Box<dyn Read + '_>>> {
        let mut state = self.state.borrow_mut();
        let (session_index, desc) = match state.locations.get(blob).cloned() {
            None => return Ok(None),
            Some(BlobLocation::Fetched(text)) => return Ok(Some(Box::new(io::Cursor::new(text)))),
            Some(BlobLocation::Document(session_index)) => (session_index, None),
            Some(BlobLocation::Blob(session_index, desc)) => (session_index, Some(desc)),
        };
        let Some((session, path)) = state.sessions.get_mut(session_index) else {
            return Ok(None);
        };
        if let Some(desc) = desc {
            return Ok(Some(self.get_blob(session, path, &desc)?));
        }
        let fetched = self.in_session(session, |session| {
            self.get_manifest(session, path, &blob.to_string())
        });
        let (_, text) = match fetched {
            Err(error) if error.kind == Kind::NotFound => return Ok(None),
            result => result?,
        };
        state.record_document(session_index, *blob, text.clone())?;
        Ok(Some(Box::new(io::Cursor::new(text))))
    }

    fn counts_pulls(&self) -> bool {
        true
    }

    fn name(&self) -> String {
        match &self.state.borrow().denier {
            Some(domain) => format!(
                "any registry ({domain} denies access: check the name, or run \"docker login {domain}\")"
            ),
            None => "any registry".to_owned(),
        }
    }
}
