//! Bodies of the routes that deploy whole stacks and bundles.

use crate::secret;
use serde::{Deserialize, Serialize};
use skep_model::replication::WaysBack;
use skep_model::stack::{DeployOptions, RevisionChanges, ServiceProgress, StackHistory};
use skep_model::updates::ImageStatus;
use skep_model::{NetworkSpec, ServiceSpec};
use std::collections::BTreeMap;

/// Maximum size of a [`Deploy`] or an [`Operate`] in JSON. Its log entry must fit in one proposal.
pub const DEPLOY_BYTES_MAX: usize = 32 << 20;
/// The refusal of a change, if the board that a client reaches or its leader lacks the routes for that.
pub const NEEDS_UPGRADE: &str =
    "this command needs a newer skep on the fleet's boards: run \"skep swarm upgrade\"";
/// Takes [`SealedSecrets`], and succeeds if the swarm's passphrase decrypts them.
pub const CHECK_SECRETS_PATH: &str = "/skep/v1/bundles/secrets/check";
/// Tells any worker whether the config `name`, which records a deployed bundle, exists.
pub const MARKER_PATH: &str = "/skep/v1/bundles/marker";
/// Name prefix of those configs. Part of a digest follows it.
pub const MARKER_PREFIX: &str = "skep.bundle.";

/// The body of `POST /skep/v1/stacks/{name}/deploy`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Deploy {
    pub networks: Vec<NetworkSpec>,
    pub secrets: Vec<secret::Spec>,
    pub configs: Vec<secret::Spec>,
    pub sealed_secrets: Option<SealedSecrets>,
    /// They refer to the other objects by name.
    pub services: Vec<ServiceSpec>,
    /// The value of `X-Registry-Auth`, by service name.
    pub registry_auth: BTreeMap<String, String>,
    pub options: DeployOptions,
}

/// The body of `POST /skep/v1/stacks/{name}/VERB`, for a verb that deploys no files.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Operate {
    pub order: skep_model::project::Order,
    /// The present content of those that the starting containers mount.
    pub secrets: Vec<secret::Spec>,
    pub configs: Vec<secret::Spec>,
}

/// A bundle's secrets, for the leader to decrypt.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SealedSecrets {
    /// The document as it is in the bundle.
    pub encrypted: String,
    /// The specs without data, by their keys in that document.
    pub specs: BTreeMap<String, secret::Spec>,
}

/// The response of `GET /skep/v1/stacks/{name}`. It is empty for an unknown stack, so 404 means that
/// the daemon lacks these routes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Stack {
    pub history: StackHistory,
    pub services: BTreeMap<String, ServiceProgress>,
    /// A command or another client has changed its tasks since the current revision.
    pub is_changed_by_hand: bool,
    /// Always true. Without it, a client or a node of 0.5.0 guards the data in the leader's place.
    pub guards_data: bool,
    /// Always true. Without it, a client or a node of 0.5.0 refuses `skep compose`.
    pub knows_compose: bool,
    /// It is a Compose project, so messages advise the verbs of `compose`.
    pub is_project: bool,
    /// A service has data that a release may change.
    pub has_data: bool,
    /// The data can return to its state before the latest release that has failed.
    pub has_restore_points: bool,
    /// The images that the fleet watches for newer ones. Only with `updates=1`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub updates: Option<Vec<ImageStatus>>,
    /// What each revision has changed. Only with `changes=1`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub changes: Option<Vec<RevisionChanges>>,
    /// The project's origin or, if the fleet lacks the project, those of the others. Only with `origins=1`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub origins: Vec<skep_model::origin::ProjectOrigin>,
}

impl Stack {
    pub fn ways_back<'a>(&self, name: &'a str) -> WaysBack<'a> {
        WaysBack {
            stack: name,
            is_project: self.is_project,
        }
    }
}
