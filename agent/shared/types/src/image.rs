//! Bodies of the `/images`, `/distribution` and `/skep/v1/bundles` routes.
//!
//! Fields are declared in the byte order of their JSON names, which is the order on the wire.

use crate::container::GraphDriver;
use crate::go_json::{Object, is_default, null_if_empty, sorted};
use serde::{Deserialize, Serialize, Serializer};
use skep_images::{ContainerDefaults, Descriptor, Digest, Platform};
use skep_model::{Config, Labels, WallTime};

/// A count or size that the daemon did not compute.
pub const NOT_COMPUTED: i64 = -1;

fn not_computed() -> i64 {
    NOT_COMPUTED
}

/// One element of `GET /images/json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageSummary {
    /// How many containers use the image, or [`NOT_COMPUTED`].
    #[serde(default = "not_computed")]
    pub containers: i64,
    /// Unix seconds.
    pub created: i64,
    /// Since API 1.48. Not decoded, because dockerd allows digests other than SHA-256.
    #[serde(
        skip_deserializing,
        skip_serializing_if = "is_default",
        serialize_with = "sorted"
    )]
    pub descriptor: Option<Descriptor>,
    pub id: String,
    #[serde(serialize_with = "null_if_empty")]
    pub labels: Labels,
    pub parent_id: String,
    pub repo_digests: Vec<String>,
    pub repo_tags: Vec<String>,
    /// Bytes in layers that other images also have, or [`NOT_COMPUTED`].
    #[serde(default = "not_computed")]
    pub shared_size: i64,
    pub size: i64,
    /// The same as `size`, before API 1.44.
    #[serde(skip_serializing_if = "is_default")]
    pub virtual_size: Option<i64>,
}

/// The response to `GET /images/{name}/json`. The client prints it without decoding it.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ImageInspect {
    pub architecture: String,
    pub author: String,
    pub comment: String,
    pub config: ImageDefaults,
    /// The container that the image was committed from, before API 1.45.
    #[serde(skip_serializing_if = "is_default")]
    pub container: Option<String>,
    /// That container's configuration, before API 1.45.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container_config: Option<ImageDefaults>,
    /// RFC 3339, as written in the image config.
    pub created: String,
    /// Since API 1.48.
    #[serde(skip_serializing_if = "is_default", serialize_with = "sorted")]
    pub descriptor: Option<Descriptor>,
    pub docker_version: String,
    pub graph_driver: GraphDriver,
    pub id: Digest,
    pub metadata: ImageMetadata,
    pub os: String,
    #[serde(skip_serializing_if = "is_default")]
    pub os_version: String,
    pub parent: String,
    pub repo_digests: Vec<String>,
    pub repo_tags: Vec<String>,
    #[serde(rename = "RootFS")]
    pub root_fs: RootFs,
    pub size: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub variant: String,
    /// The same as `size`, before API 1.44.
    #[serde(skip_serializing_if = "is_default")]
    pub virtual_size: Option<u64>,
}

/// An image's defaults for its containers.
#[derive(Clone, Debug)]
pub enum ImageDefaults {
    /// Only the members that the image sets.
    Plain(ContainerDefaults),
    /// Padded with the zero values of a container's `Config`, before API 1.50.
    Padded(ContainerDefaults),
}

impl Serialize for ImageDefaults {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Plain(defaults) => sorted(defaults, serializer),
            Self::Padded(defaults) => {
                let padding = Object::of(&Config::default())
                    .omit_empty(&["ExposedPorts", "NetworkDisabled", "Shell", "StopSignal"])
                    .omit_null(&["Healthcheck", "StopTimeout"])
                    .null_empty(&["Env", "Labels", "OnBuild", "Volumes"]);
                Object::of(defaults).or(padding).serialize(serializer)
            }
        }
    }
}

/// What the node records about an image, apart from its content.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ImageMetadata {
    pub last_tag_time: WallTime,
}

/// An image's layers.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct RootFs {
    /// The digests of the uncompressed layers, lowest first.
    pub layers: Vec<Digest>,
    /// Always `layers`.
    #[serde(rename = "Type")]
    pub kind: String,
}

/// One element of `GET /images/{name}/history`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HistoryEntry {
    pub comment: String,
    /// Unix seconds.
    pub created: i64,
    pub created_by: String,
    /// An image ID, or `<missing>`.
    pub id: String,
    pub size: i64,
    #[serde(serialize_with = "null_if_empty")]
    pub tags: Vec<String>,
}

/// One element of `DELETE /images/{name}`. Exactly one field is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeleteItem {
    /// The ID of a deleted image or layer.
    #[serde(skip_serializing_if = "is_default")]
    pub deleted: String,
    /// A removed name.
    #[serde(skip_serializing_if = "is_default")]
    pub untagged: String,
}

/// The response to `POST /images/prune`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PruneResponse {
    #[serde(serialize_with = "null_if_empty")]
    pub images_deleted: Vec<DeleteItem>,
    /// Bytes.
    pub space_reclaimed: u64,
    /// skep's addition: the images that were kept for the swarm, each with the reason.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The response to `GET /distribution/{name}/json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DistributionInspect {
    /// The manifest or index that the name resolves to.
    #[serde(serialize_with = "sorted")]
    pub descriptor: Option<Descriptor>,
    #[serde(serialize_with = "sorted")]
    pub platforms: Vec<Platform>,
    /// skep extension: set if the result is the swarm's copy, which may be outdated.
    #[serde(skip_serializing_if = "is_default")]
    pub warning: Option<String>,
}

/// One line of the progress stream of a pull, push, load, import, prefetch or bundle upload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ProgressMessage {
    /// Not decoded, because dockerd sends several unrelated types here.
    #[serde(skip_deserializing, skip_serializing_if = "is_default")]
    pub aux: Option<PushResult>,
    /// The legacy form of `error_detail`.
    #[serde(skip_serializing_if = "is_default")]
    pub error: String,
    #[serde(skip_serializing_if = "is_default")]
    pub error_detail: ErrorDetail,
    /// What `status` is about: a layer, a tag or a node.
    #[serde(skip_serializing_if = "is_default")]
    pub id: String,
    /// `progress_detail` drawn as a bar.
    #[serde(skip_serializing_if = "is_default")]
    pub progress: String,
    #[serde(skip_serializing_if = "is_default")]
    pub progress_detail: Option<ProgressDetail>,
    #[serde(skip_serializing_if = "is_default")]
    pub status: String,
    /// Text to print as it is.
    #[serde(skip_serializing_if = "is_default")]
    pub stream: String,
}

impl ProgressMessage {
    /// Returns a message with only a status.
    pub fn status(status: impl Into<String>) -> Self {
        Self {
            status: status.into(),
            ..Self::default()
        }
    }

    /// Returns a message with a status of the layer, tag or node `id`.
    pub fn status_of(id: impl Into<String>, status: impl Into<String>) -> Self {
        Self {
            id: id.into(),
            ..Self::status(status)
        }
    }

    /// Returns a message with text to print as it is.
    pub fn stream(stream: String) -> Self {
        Self {
            stream,
            ..Self::default()
        }
    }

    /// Returns the last line of a stream that failed.
    pub fn error(message: String) -> Self {
        Self {
            error: message.clone(),
            error_detail: ErrorDetail { message },
            ..Self::default()
        }
    }
}

/// The error that ends a progress stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ErrorDetail {
    pub message: String,
}

/// How many bytes of a layer have been processed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProgressDetail {
    #[serde(skip_serializing_if = "is_default")]
    pub current: Option<i64>,
    /// dockerd sends -1 if the size is unknown.
    #[serde(skip_serializing_if = "is_default")]
    pub total: Option<i64>,
}

/// The manifest that a push has uploaded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct PushResult {
    pub digest: Digest,
    pub size: u64,
    pub tag: String,
}

/// Returns an image's name as Docker's client writes it into a service's spec: without the default
/// registry, and with a tag or a digest.
pub fn image_in_spec(name: &str) -> String {
    let last_part = name.rsplit('/').next().unwrap_or_default();
    let is_name = !name.is_empty() && !name.bytes().any(|byte| byte.is_ascii_uppercase());
    let lacks_tag = is_name && !name.contains('@') && !last_part.contains(':');
    let short = name.strip_prefix("docker.io/");
    let short = short.map_or(name, |rest| rest.trim_prefix("library/"));
    format!("{short}{}", if lacks_tag { ":latest" } else { "" })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn missing_counts_are_not_computed() {
        let image: ImageSummary = crate::decode(json!({"RepoTags": null})).unwrap();
        assert_eq!(
            (image.containers, image.shared_size),
            (NOT_COMPUTED, NOT_COMPUTED)
        );
    }

    #[test]
    fn padded_defaults_have_the_members_of_a_container_config() {
        assert_eq!(
            json!(ImageDefaults::Padded(ContainerDefaults::default())),
            json!({
                "Hostname": "", "Domainname": "", "User": "",
                "AttachStdin": false, "AttachStdout": false, "AttachStderr": false,
                "Tty": false, "OpenStdin": false, "StdinOnce": false,
                "Env": null, "Cmd": null, "Image": "", "Volumes": null, "WorkingDir": "",
                "Entrypoint": null, "OnBuild": null, "Labels": null,
            })
        );
    }
}
