//! Moves images between the store and a registry's repository. The caller provides the
//! [`Repository`], and with it the network.

#[cfg(target_os = "linux")]
mod pull;
#[cfg(target_os = "linux")]
mod push;

use crate::error::Result;
use crate::oci::digest::Digest;
use crate::oci::manifest::{Descriptor, OCI_INDEX, OCI_MANIFEST};
use crate::oci::reference::Reference;
use crate::resume::OnProgress;
use std::io::Read;

/// The requests of the OCI distribution protocol. `path` is a repository's name without its domain.
/// The store verifies the blobs that it gets.
pub trait Repository {
    /// Returns the manifest or index with this tag or digest. `stored` finds those that need no download.
    fn get_manifest(
        &mut self,
        path: &str,
        reference: &str,
        stored: &dyn Fn(&Digest) -> Option<Vec<u8>>,
    ) -> Result<(Descriptor, Vec<u8>)>;

    /// Opens a blob at the byte `offset`.
    fn get_blob(&mut self, path: &str, digest: &Digest, offset: u64) -> Result<Box<dyn Read>>;

    fn has_blob(&mut self, path: &str, digest: &Digest) -> Result<bool>;

    /// Uploads a blob. `on_progress` receives the number of bytes sent so far.
    fn put_blob(
        &mut self,
        path: &str,
        blob: &Descriptor,
        content: Box<dyn Read + Send>,
        on_progress: &mut OnProgress<'_>,
    ) -> Result<()>;

    /// Uploads a manifest or index under a tag or its digest.
    fn put_manifest(
        &mut self,
        path: &str,
        reference: &str,
        text: Vec<u8>,
        media_type: &str,
    ) -> Result<()>;
}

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

/// The result of a push.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pushed {
    pub tag: String,
    /// Digest of the manifest or index that the tag now refers to.
    pub digest: Digest,
    /// Size of that document in bytes.
    pub size: u64,
}

/// Returns the digest or tag to request from the registry.
pub fn tag_or_digest(name: &Reference) -> String {
    match (&name.digest, &name.tag) {
        (Some(digest), _) => digest.to_string(),
        (None, tag) => tag.clone().unwrap_or_default(),
    }
}

/// Returns the document's declared media type, or the OCI default for its kind if it declares none.
pub fn document_type(declared: &str, is_index: bool) -> &str {
    match (declared, is_index) {
        ("", true) => OCI_INDEX,
        ("", false) => OCI_MANIFEST,
        (declared, _) => declared,
    }
}
