//! Bundles: a stack and every image it needs in one file, for places without a
//! registry.
//!
//! A bundle is an OCI layout in a tar, so that other tools find the images in
//! it. Beside what the layout asks for, the order of its files has a meaning:
//!
//! ```text
//! oci-layout
//! index.json            the images by name, the stack, the bundle it builds on
//! index.json.minisig    perhaps: minisign's signature of it
//! blobs/sha256/…        documents first, then layers: each said by one before
//! differences/sha256/…  other layers, as what is new in them since the base
//! ```
//!
//! On its way to a node that has begun with a layer, `rests/sha256/…` is what
//! is left of that one; no file has it.
//!
//! Whoever reads it thus knows at every byte whether it is wanted, and whose it
//! is, before anything is kept. Invariant: each blob is in it once; all its
//! documents are, while layers may be left out that whoever gets it has. Does
//! not know what a stack is: it is bytes here.

mod create;
mod difference;
mod file;
mod reading;
mod receive;
mod sign;
mod source;
mod variant;

pub use create::{Recipe, create};
pub use file::{Bundle, Listed};
pub use receive::{Bring, Received, Step};
pub use sign::{PublicKey, SecretKey};
pub use source::{Archive, Source};

use crate::{Digest, manifest::Descriptor};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::collections::BTreeMap;

/// Of the file that describes the stack.
const STACK_TYPE: &str = "application/vnd.skep.stack.v1+yaml";
/// Of what is more than the stack and sealed to a passphrase.
const SECRETS_TYPE: &str = "application/vnd.skep.secrets.v1";
/// In `index.json`: the digest of the `index.json` that this one builds on.
const BASE_ANNOTATION: &str = "dev.skep.bundle.base";
/// There, too: the bytes of each layer that the base brings, as a JSON object by
/// digest. Differences refer to these layers, and no manifest here speaks of them.
const BASE_LAYERS_ANNOTATION: &str = "dev.skep.bundle.base.layers";
/// There, too: for each of these that is compressed, by the digest of its content, its
/// own. Differences refer to contents.
const BASE_PACKED_ANNOTATION: &str = "dev.skep.bundle.base.packed";
/// There, too: the bytes of each content that a difference makes, by its digest. No
/// manifest says those of a compressed layer's, and so they are signed.
const CONTENTS_ANNOTATION: &str = "dev.skep.bundle.contents";
/// There, too: images got plain layers, and bundles that build on this one
/// do the same.
const UNCOMPRESSED_ANNOTATION: &str = "dev.skep.bundle.uncompressed";

const LAYOUT_FILE: &str = "oci-layout";
const INDEX_FILE: &str = "index.json";
const SIGNATURE_FILE: &str = "index.json.minisig";
const BLOB_FOLDER: &str = "blobs/sha256/";
/// Named by the layer whose content comes out.
const DIFFERENCE_FOLDER: &str = "differences/sha256/";
/// The same.
const REST_FOLDER: &str = "rests/sha256/";

/// Bytes of a signature with its comments; minisign's own limit is near it.
const SIGNATURE_BYTES_MAX: u64 = 16 << 10;

/// A bundle's `index.json`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Index {
    schema_version: u32,
    #[serde(default)]
    media_type: String,
    manifests: Vec<Descriptor>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    annotations: BTreeMap<String, String>,
}

impl Index {
    /// The bundle whose layers this one leaves out.
    fn base(&self) -> Option<Digest> {
        self.annotations.get(BASE_ANNOTATION)?.parse().ok()
    }

    /// Bytes of a layer that the base brought; older bundles do not say it.
    fn base_bytes(&self, layer: &Digest) -> Option<u64> {
        self.said_of(BASE_LAYERS_ANNOTATION, layer)
    }

    /// The compressed layer in which the base brought that content.
    fn base_packed(&self, content: &Digest) -> Option<Digest> {
        self.said_of(BASE_PACKED_ANNOTATION, content)
    }

    fn said_of<T: DeserializeOwned>(&self, annotation: &str, layer: &Digest) -> Option<T> {
        let said = self.annotations.get(annotation)?;
        let mut all: BTreeMap<Digest, T> = serde_json::from_str(said).ok()?;
        all.remove(layer)
    }

    fn of_type(&self, media_type: &str) -> Option<&Descriptor> {
        let mut all = self.manifests.iter();
        all.find(|link| link.media_type == media_type)
    }
}
