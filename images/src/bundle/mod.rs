//! Bundles: a stack and all its images in one file, for sites without a registry.
//!
//! A bundle is a tar of an OCI layout, so other tools can read its images. Unlike in a plain
//! layout, the order of the entries matters:
//!
//! ```text
//! oci-layout
//! index.json            the named images, the stack and the base bundle
//! index.json.minisig    optional minisign signature of index.json
//! blobs/sha256/…        documents, then layers; an earlier entry references each one
//! differences/sha256/…  the other layers, as deltas against the base bundle
//! ```
//!
//! When a transfer to a node is resumed, `rests/sha256/…` holds the remainder of a partly
//! received layer. Such entries occur only in streams, never in files.
//!
//! This order lets a reader check that each entry is expected and covered by the signature
//! before storing anything. The stack file is opaque to this module.
//!
//! Invariant: each blob occurs once. All documents (indexes, manifests, configs) are present,
//! but layers that the recipient already has may be omitted.

pub mod create;
mod delta;
mod file;
mod head;
#[cfg(target_os = "linux")]
mod import;
mod project;
mod reader;
mod recipient;
mod sign;
mod source;
mod variant;

pub use create::{BundleOptions, create};
pub use create::{create_delta, create_for, exposes_port};
pub use file::{Bundle, BundleImage};
pub use head::BundleHead;
#[cfg(target_os = "linux")]
pub use import::{FetchLayer, Received, Step};
pub use project::{PROJECT_CONTENT, ProjectImages};
pub use recipient::variants_for;
pub use recipient::{ImageVariant, Recipient, variants};
pub(crate) use sign::Signature;
pub use sign::{PublicKey, SecretKey};
pub use source::{Archive, Source};

use crate::Digest;
use crate::oci::manifest::Descriptor;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::collections::BTreeMap;

/// Media type of the stack file.
const STACK_TYPE: &str = "application/vnd.skep.stack.v1+yaml";
/// Media type of the stack's passphrase-encrypted secrets.
const SECRETS_TYPE: &str = "application/vnd.skep.secrets.v1";
/// `index.json` annotation: the digest of the base bundle's `index.json`.
const BASE_ANNOTATION: &str = "dev.skep.bundle.base";
/// `index.json` annotation: a JSON object that maps each layer digest of the base bundle to its
/// size in bytes. Deltas refer to these layers, but no manifest in this bundle lists them.
const BASE_LAYERS_ANNOTATION: &str = "dev.skep.bundle.base.layers";
/// `index.json` annotation: maps the diff ID of each compressed base layer to its blob digest.
/// Deltas refer to layers by diff ID.
const BASE_COMPRESSED_ANNOTATION: &str = "dev.skep.bundle.base.packed";
/// `index.json` annotation: maps the diff ID of each delta's output to its size in bytes. Manifests
/// lack the uncompressed size of a compressed layer, and listing it here puts it under the
/// signature.
const CONTENTS_ANNOTATION: &str = "dev.skep.bundle.contents";
/// `index.json` annotation: the images have uncompressed layers. Bundles based on this one inherit
/// the setting.
const UNCOMPRESSED_ANNOTATION: &str = "dev.skep.bundle.uncompressed";

const LAYOUT_FILE: &str = "oci-layout";
const INDEX_FILE: &str = "index.json";
const SIGNATURE_FILE: &str = "index.json.minisig";
const BLOB_DIR: &str = "blobs/sha256/";
/// Directory of deltas. Each is named by the digest of the layer whose content it rebuilds.
const DELTA_DIR: &str = "differences/sha256/";
/// Directory of the remainders of partly transferred layers, named by layer digest.
const REMAINDER_DIR: &str = "rests/sha256/";

/// Maximum size of a signature including its comments. Close to minisign's own limit.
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
    /// Returns the digest of the base bundle, whose layers this one omits.
    fn base(&self) -> Option<Digest> {
        self.annotations.get(BASE_ANNOTATION)?.parse().ok()
    }

    /// Returns the size in bytes of a base bundle's layer. Older bundles do not record it.
    fn base_bytes(&self, layer: &Digest) -> Option<u64> {
        self.annotation_entry(BASE_LAYERS_ANNOTATION, layer)
    }

    /// Returns the digest of the compressed base layer whose diff ID is `diff_id`.
    fn base_compressed(&self, diff_id: &Digest) -> Option<Digest> {
        self.annotation_entry(BASE_COMPRESSED_ANNOTATION, diff_id)
    }

    fn annotation_entry<T: DeserializeOwned>(&self, annotation: &str, layer: &Digest) -> Option<T> {
        let json = self.annotations.get(annotation)?;
        let mut all: BTreeMap<Digest, T> = serde_json::from_str(json).ok()?;
        all.remove(layer)
    }

    fn find_by_type(&self, media_type: &str) -> Option<&Descriptor> {
        let mut all = self.manifests.iter();
        all.find(|descriptor| descriptor.media_type == media_type)
    }
}
