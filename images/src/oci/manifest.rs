//! Parses OCI and Docker schema 2 manifests and indexes. No I/O. The type is detected from the
//! content, because several tools omit `mediaType`. Indexes may nest, and BuildKit lists
//! attestations as `unknown/unknown` beside the images.

use super::config::null_as_default;
use super::digest::Digest;
use super::platform::Platform;
use crate::error::{Error, Result};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub(crate) const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
pub(crate) const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
pub(crate) const OCI_CONFIG: &str = "application/vnd.oci.image.config.v1+json";
pub(crate) const OCI_LAYER: &str = "application/vnd.oci.image.layer.v1.tar";
pub(crate) const OCI_LAYER_GZIP: &str = "application/vnd.oci.image.layer.v1.tar+gzip";
pub(crate) const OCI_LAYER_ZSTD: &str = "application/vnd.oci.image.layer.v1.tar+zstd";

/// Prefix of skep's own media types.
const SKEP_MEDIA_TYPE_PREFIX: &str = "application/vnd.skep.";

/// The annotation under which containerd and Docker keep the full name.
pub(crate) const NAME_ANNOTATION: &str = "io.containerd.image.name";
/// OCI's annotation for a name or only a tag.
pub(crate) const REF_NAME_ANNOTATION: &str = "org.opencontainers.image.ref.name";

/// containerd's annotation on a referrer, such as a signature: the digest of what it describes.
const SUBJECT_ANNOTATION: &str = "io.containerd.manifest.subject";
const DOCKER_CONFIG: &str = "application/vnd.docker.container.image.v1+json";

/// Docker's limit on the number of layers. overlayfs allows 500, but fewer fit in the mount
/// options.
pub(crate) const LAYERS_MAX: usize = 127;
/// Maximum number of descriptors in an index. Real ones have two per platform.
pub(crate) const INDEX_ENTRIES_MAX: usize = 1024;
/// Maximum size of a JSON document. Registries allow 4 MiB.
pub(crate) const DOCUMENT_BYTES_MAX: u64 = 8 << 20;

/// An OCI descriptor: a blob's media type, digest and size.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    #[serde(
        default,
        deserialize_with = "null_as_default",
        skip_serializing_if = "String::is_empty"
    )]
    pub media_type: String,
    pub digest: Digest,
    /// Size in bytes.
    pub size: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<Platform>,
    #[serde(
        default,
        deserialize_with = "null_as_default",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    pub annotations: BTreeMap<String, String>,
}

impl Descriptor {
    pub fn new(media_type: &str, digest: Digest, size: u64) -> Self {
        Self {
            media_type: media_type.into(),
            digest,
            size,
            platform: None,
            annotations: BTreeMap::new(),
        }
    }

    /// Returns false for attestations and for a bundle's stack file and secrets.
    pub fn is_image(&self) -> bool {
        !self.is_attestation() && !self.media_type.starts_with(SKEP_MEDIA_TYPE_PREFIX)
    }

    /// Returns true for an attestation, such as BuildKit's provenance, or a signature.
    pub(crate) fn is_attestation(&self) -> bool {
        let unknown = |p: &Platform| p.os == "unknown" && p.architecture == "unknown";
        self.platform.as_ref().is_some_and(unknown)
            || self.annotations.contains_key(SUBJECT_ANNOTATION)
            || self
                .annotations
                .get("vnd.docker.reference.type")
                .is_some_and(|t| t.starts_with("attestation"))
    }
}

/// An image manifest, which describes one image for one platform.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    #[serde(default)]
    pub(crate) schema_version: u32,
    #[serde(
        default,
        deserialize_with = "null_as_default",
        skip_serializing_if = "String::is_empty"
    )]
    pub(crate) media_type: String,
    pub config: Descriptor,
    #[serde(default, deserialize_with = "null_as_default")]
    pub layers: Vec<Descriptor>,
}

/// An image index, which lists manifests or further indexes.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Index {
    #[serde(default)]
    pub(crate) schema_version: u32,
    #[serde(
        default,
        deserialize_with = "null_as_default",
        skip_serializing_if = "String::is_empty"
    )]
    pub(crate) media_type: String,
    #[serde(deserialize_with = "null_as_default")]
    pub manifests: Vec<Descriptor>,
}

/// A parsed manifest or index.
#[derive(Clone, Debug)]
pub enum Document {
    Manifest(Manifest),
    Index(Index),
}

impl Document {
    /// Parses a manifest or index. Detects the type from its fields, because the media type may be
    /// missing or wrong.
    pub fn parse(bytes: &[u8]) -> Result<Self> {
        #[derive(Deserialize)]
        struct DocumentProbe {
            manifests: Option<serde::de::IgnoredAny>,
            config: Option<serde::de::IgnoredAny>,
            #[serde(rename = "fsLayers")]
            fs_layers: Option<serde::de::IgnoredAny>,
        }
        let invalid = |e: serde_json::Error| Error::invalid(format!("not a manifest: {e}"));
        let probe: DocumentProbe = serde_json::from_slice(bytes).map_err(invalid)?;
        match probe {
            // A document with both fields could be interpreted as two different images.
            DocumentProbe {
                manifests: Some(_),
                config: Some(_),
                ..
            } => Err(Error::invalid(
                "not a manifest: it has both \"manifests\" and \"config\"",
            )),
            DocumentProbe {
                manifests: Some(_), ..
            } => Index::parse(bytes).map(Self::Index),
            DocumentProbe {
                config: Some(_), ..
            } => Manifest::parse(bytes).map(Self::Manifest),
            DocumentProbe {
                fs_layers: Some(_), ..
            } => Err(Error::invalid(
                "manifest of schema version 1 is not supported",
            )),
            _ => Err(Error::invalid(
                "not a manifest: neither \"config\" nor \"manifests\" is in it",
            )),
        }
    }
}

impl Manifest {
    /// Returns true if this describes no file system. Some signatures and attestations have an
    /// image's config, and differ only in their layers.
    pub(crate) fn is_artifact(&self) -> bool {
        let config = self.config.media_type.as_str();
        let is_foreign = config.starts_with("application/vnd.")
            && ![OCI_CONFIG, DOCKER_CONFIG].contains(&config);
        let is_empty = self.config.digest == Digest::of(b"{}");
        is_foreign
            || self
                .layers
                .iter()
                .any(|layer| is_empty || layer.media_type.ends_with("json"))
    }

    fn parse(bytes: &[u8]) -> Result<Self> {
        let manifest: Self = serde_json::from_slice(bytes)
            .map_err(|e| Error::invalid(format!("not a manifest: {e}")))?;
        if manifest.layers.len() > LAYERS_MAX {
            return Err(Error::invalid(format!(
                "manifest has {} layers, at most {LAYERS_MAX} are allowed",
                manifest.layers.len()
            )));
        }
        Ok(manifest)
    }
}

impl Index {
    pub fn parse(bytes: &[u8]) -> Result<Self> {
        let index: Self = serde_json::from_slice(bytes)
            .map_err(|e| Error::invalid(format!("not an image index: {e}")))?;
        if index.manifests.len() > INDEX_ENTRIES_MAX {
            return Err(Error::invalid(format!(
                "image index has {} entries, at most {INDEX_ENTRIES_MAX} are allowed",
                index.manifests.len()
            )));
        }
        Ok(index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_manifests_and_indexes_by_content() {
        let digest = Digest::of(b"x");
        let manifest = format!(
            r#"{{"schemaVersion":2,"config":{{"digest":"{digest}","size":1}},"layers":null}}"#
        );
        assert!(matches!(
            Document::parse(manifest.as_bytes()),
            Ok(Document::Manifest(_))
        ));
        let index = format!(
            r#"{{"manifests":[{{"mediaType":null,"digest":"{digest}","size":1,"platform":{{"os":"unknown","architecture":"unknown"}}}}]}}"#
        );
        match Document::parse(index.as_bytes()) {
            Ok(Document::Index(index)) => assert!(index.manifests[0].is_attestation()),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn invalid_documents_give_specific_errors() {
        for (bytes, part) in [
            ("", "EOF"),
            ("{}", "neither"),
            (r#"{"manifests":[],"config":{}}"#, "both"),
            (r#"{"fsLayers":[]}"#, "schema version 1"),
            (
                r#"{"config":{"digest":"sha256:../../x","size":1}}"#,
                "checksum digest",
            ),
            (
                r#"{"config":{"digest":"sha256:../../x","size":-1}}"#,
                "digest",
            ),
        ] {
            let error = Document::parse(bytes.as_bytes()).expect_err(bytes);
            assert!(error.message.contains(part), "{error}");
        }
    }
}
