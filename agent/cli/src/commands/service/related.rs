//! The members of other API objects that the service, task and stack commands read.

use serde::Deserialize;
use skep_control::model::Version;

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Named {
    pub(crate) name: String,
}

/// A service, secret or config.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct SwarmObject {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) spec: Named,
    pub(crate) version: Version,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Network {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) scope: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Node {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) spec: Named,
    pub(crate) description: NodeDescription,
    pub(crate) status: NodeStatus,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct NodeDescription {
    pub(crate) hostname: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct NodeStatus {
    pub(crate) state: String,
}

/// The response to `GET /info`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Info {
    pub(super) swarm: SwarmInfo,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct SwarmInfo {
    #[serde(rename = "NodeID")]
    pub(super) node_id: String,
}

/// The response to `GET /distribution/{image}/json`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Distribution {
    pub(super) descriptor: Descriptor,
    pub(super) platforms: Vec<ImagePlatform>,
    pub(super) warning: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Descriptor {
    pub(super) digest: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ImagePlatform {
    pub(super) architecture: String,
    pub(super) os: String,
}
