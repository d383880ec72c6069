//! Argument and result types of the store's API.

use crate::oci::config::ImageConfig;
use crate::oci::digest::Digest;
use crate::oci::manifest::Descriptor;
use crate::oci::platform::Platform;
use serde::{Deserialize, Serialize};

/// A complete image for one platform.
#[derive(Clone, Debug)]
pub struct Image {
    /// The image ID, which is the digest of the config.
    pub id: Digest,
    /// Digest of the manifest.
    pub manifest: Digest,
    /// Digest of the manifest that lists the layers as stored. It is a locally generated manifest
    /// if some layers are stored only uncompressed, and otherwise equals `manifest`.
    pub(crate) stored_manifest: Digest,
    /// What tags point to: the manifest, or the index it was chosen from.
    pub target: Descriptor,
    pub platform: Platform,
    pub config: ImageConfig,
    /// Familiar names, sorted.
    pub repo_tags: Vec<String>,
    /// `name@sha256:…`, sorted.
    pub repo_digests: Vec<String>,
    /// Total size in bytes of the unpacked layers' files and links, as Docker counts it.
    pub size: u64,
    /// Chain ids of the layers, bottom first.
    pub chain: Vec<Digest>,
    /// When the image was last tagged, in Unix seconds.
    pub tagged_at: i64,
}

/// One row of `docker images`.
#[derive(Clone, Debug)]
pub struct ImageSummary {
    pub image: Image,
    /// Bytes of its layers that other images use too.
    pub shared_size: u64,
}

/// A container's use of an image, as reported by the caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageUse {
    /// Image id.
    pub image: Digest,
    /// Container id, for messages.
    pub container: String,
    /// A running container's image cannot be removed even by force.
    pub running: bool,
}

/// An image added by a load.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadedImage {
    /// The familiar name, or `None` for an untagged image.
    pub name: Option<String>,
    /// Image id.
    pub id: Digest,
    /// ID of the image that previously had this name.
    pub replaced: Option<Digest>,
}

/// A progress report for one layer of a load.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadProgress {
    /// Diff ID of the layer being unpacked.
    pub layer: Digest,
    /// Bytes of the layer's blob read so far.
    pub current: u64,
    /// Size of the layer's blob in bytes.
    pub total: u64,
}

/// One action performed by an image removal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Removed {
    /// A familiar name or `name@digest`.
    Untagged(String),
    /// An image or layer, `sha256:…`.
    Deleted(String),
}

/// The result of a prune.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PruneReport {
    pub removed: Vec<Removed>,
    /// Bytes freed.
    pub reclaimed: u64,
}

/// One line of `docker history`, newest first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LayerStep {
    /// The image id for the newest line, else `None` (`<missing>`).
    pub id: Option<Digest>,
    /// RFC 3339 timestamp from the image's config.
    pub created: Option<String>,
    pub created_by: String,
    pub comment: String,
    pub tags: Vec<String>,
    /// Size of the unpacked layer in bytes, or 0 if the step created no layer.
    pub size: u64,
}

/// Options of `docker import` and `docker commit`.
#[derive(Clone, Debug, Default)]
pub struct ImportOptions {
    /// Name of the new image. `None` leaves it untagged.
    pub name: Option<String>,
    /// Dockerfile lines (`CMD …`).
    pub changes: Vec<String>,
    /// Comment for the image's history.
    pub message: Option<String>,
    /// Author of a commit.
    pub author: String,
    /// Platform of an imported image. Defaults to this node's.
    pub platform: Option<Platform>,
}

/// The response of `/distribution/{name}/json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Distribution {
    pub descriptor: Descriptor,
    pub platforms: Vec<Platform>,
    /// The name is known locally only because the image was pulled for a task. The tag in the
    /// registry may have moved since.
    #[serde(default)]
    pub is_cached: bool,
    /// Whether its config exposes a port. `None` if that was not read.
    #[serde(default)]
    pub exposes_port: Option<bool>,
}

/// The store's disk usage, for `system df`.
#[derive(Clone, Debug, Default)]
pub struct DiskUsage {
    /// Total bytes of the unpacked layers, counting shared ones once.
    pub layers_size: u64,
    /// Bytes of all blobs.
    pub blobs_size: u64,
    pub images: Vec<ImageSummary>,
}
