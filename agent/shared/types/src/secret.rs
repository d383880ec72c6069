//! Bodies of the `/secrets` and `/configs` routes, which have the same format.

use serde::{Deserialize, Serialize};
use skep_model::{Driver, Labels, Version, WallTime};

/// A secret or a config: the response of `GET /secrets/{id}` and `GET /configs/{id}`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Secret {
    pub created_at: WallTime,
    #[serde(rename = "ID")]
    pub id: String,
    pub spec: Spec,
    pub updated_at: WallTime,
    pub version: Version,
}

/// Docker's `SecretSpec` and `ConfigSpec`: the body of a create or update request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Spec {
    /// Base64. Responses include it only for a config.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data: Option<String>,
    /// The external store that holds a secret. skep supports none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub driver: Option<Driver>,
    pub labels: Labels,
    pub name: String,
    /// The template engine that expands the data for each task.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub templating: Option<Driver>,
}

/// The response of `POST /secrets/create` and `POST /configs/create`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CreateResponse {
    #[serde(rename = "ID")]
    pub id: String,
}
