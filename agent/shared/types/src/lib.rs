//! Request and response bodies of the Docker Engine API, shared by the server and the client.
//!
//! Specs that the cluster stores, such as `ServiceSpec`, are in `skep_model`. The types
//! here wrap them and add what only the API has.
//!
//! The client also talks to dockerd and to other versions of skep, so every struct has
//! `#[serde(default)]` and ignores unknown fields.

pub mod address;
pub mod backup;
pub mod bundle;
pub mod condition;
pub mod container;
pub mod data_path;
pub mod history;
pub mod image;
pub mod image_copies;
pub mod local_docker;
pub mod machine;
pub mod network;
pub mod nightly;
pub mod node;
pub mod os;
pub mod overview;
pub mod replication;
pub mod routing;
pub mod secret;
pub mod service;
pub mod site;
pub mod stack;
pub mod state;
pub mod swarm;
pub mod system;
pub mod task;
pub mod timeline;
pub mod updates;
pub mod upgrade;
pub mod volume;
pub mod volume_transfer;

mod decode;
mod go_json;

pub use decode::{DecodeError, decode, from_value};
pub use go_json::is_empty;

use serde::{Deserialize, Serialize};

/// The body of a response with an error status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ErrorResponse {
    pub message: String,
}
