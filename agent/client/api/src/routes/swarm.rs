//! The routes of the swarm itself: membership, settings, tokens and keys.

use crate::document::Document;
use crate::{Client, Query, RequestBody, RequestResult, stale_version};
use hyper::Method;
use serde::de::IgnoredAny;
use skep_model::NodeRole;
use skep_templates::json::Value;
use skep_types::bundle::PASSPHRASE_PATH;
use skep_types::node::role_name;
use skep_types::swarm::{JoinAllowance, JoinRequest, Swarm, UnlockKey};

pub const DEFAULT_LISTEN_ADDR: &str = "0.0.0.0:2377";

/// A credential that an update of the swarm replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rotation {
    JoinToken(NodeRole),
    UnlockKey,
}

impl Client {
    pub fn inspect_swarm(&self) -> RequestResult<Swarm> {
        self.get_as("/swarm")
    }

    pub fn inspect_swarm_document(&self) -> RequestResult<Document<Swarm>> {
        Document::from_raw(self.get("/swarm")?)
    }

    /// Founds a swarm, and returns this node's ID.
    pub fn init_swarm(&self, request: &Value) -> RequestResult<String> {
        self.post_as("/swarm/init", request)
    }

    /// Founds a swarm with the default settings, because another command needs one.
    pub fn init_implied_swarm(&self) -> RequestResult<()> {
        let body = serde_json::json!({ "ListenAddr": DEFAULT_LISTEN_ADDR });
        self.post("/swarm/init?implied=1", Some(body)).map(drop)
    }

    pub fn join_swarm(&self, request: &JoinRequest) -> RequestResult<()> {
        self.post_as::<IgnoredAny>("/swarm/join", request).map(drop)
    }

    pub fn leave_swarm(&self, force: bool) -> RequestResult<()> {
        let path = Query::new().flag("force", force).append_to("/swarm/leave");
        self.request(Method::POST, &path, RequestBody::Empty)
            .map(drop)
    }

    /// Writes the raw spec of `swarm` back. Fails if another update has changed the spec since it was read.
    pub fn update_swarm(
        &self,
        swarm: &Document<Swarm>,
        rotation: Option<Rotation>,
    ) -> RequestResult<()> {
        let rotates = |credential| (rotation == Some(credential)).to_string();
        let mut submit = |version: u64| {
            let path = Query::new()
                .with(
                    "rotateWorkerToken",
                    rotates(Rotation::JoinToken(NodeRole::Worker)),
                )
                .with(
                    "rotateManagerToken",
                    rotates(Rotation::JoinToken(NodeRole::Manager)),
                )
                .with("rotateManagerUnlockKey", rotates(Rotation::UnlockKey))
                .with("version", version.to_string())
                .append_to("/swarm/update");
            self.post_document(&path, swarm.raw.at("Spec")).map(drop)
        };
        stale_version::retry(swarm.typed.version.index, &mut submit, &mut || {
            let current = self.inspect_swarm().ok()?;
            (current.spec == swarm.typed.spec).then_some(current.version.index)
        })
    }

    /// Returns what is left of a join token's limits.
    pub fn join_allowance(&self, role: NodeRole) -> RequestResult<JoinAllowance> {
        self.get_as(&format!("/skep/v1/swarm/join-tokens/{}", role_name(role)))
    }

    /// Returns the managers' unlock key, which is empty without autolock.
    pub fn unlock_key(&self) -> RequestResult<String> {
        Ok(self.get_as::<UnlockKey>("/swarm/unlockkey")?.unlock_key)
    }

    pub fn unlock_swarm(&self, unlock_key: String) -> RequestResult<()> {
        self.post_as::<IgnoredAny>("/swarm/unlock", &UnlockKey { unlock_key })
            .map(drop)
    }

    /// Replaces the passphrase that the swarm keeps for bundles' secrets.
    pub fn set_bundle_passphrase(&self, passphrase: &str) -> RequestResult<()> {
        self.post(PASSPHRASE_PATH, Some(passphrase.into()))
            .map(drop)
    }
}
