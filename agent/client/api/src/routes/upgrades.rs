//! The routes of an upgrade of the agents, and those that an OS update shares with it.

use crate::{Client, Query, RequestBody, RequestResult};
use hyper::Method;
use skep_model::UpgradeSpec;
use skep_types::os::UPDATE_PATH;
use skep_types::upgrade::UpgradeStatus;
use std::io::Read;

const UPGRADE_PATH: &str = "/skep/v1/upgrade";

/// What the leader gives to one node after the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeRollout {
    Upgrade,
    OsUpdate,
}

impl NodeRollout {
    fn path(self) -> &'static str {
        match self {
            Self::Upgrade => UPGRADE_PATH,
            Self::OsUpdate => UPDATE_PATH,
        }
    }
}

impl Client {
    /// Has the leader check a release before its archives are sent.
    pub fn verify_upgrade(&self, spec: &UpgradeSpec) -> RequestResult<()> {
        let path = format!("{UPGRADE_PATH}/verify");
        self.request(Method::POST, &path, RequestBody::json(spec)?)
            .map(drop)
    }

    pub fn upload_release_archive(
        &self,
        digest: &str,
        archive: Box<dyn Read + Send>,
    ) -> RequestResult<()> {
        let path = format!("{UPGRADE_PATH}/archives/{digest}");
        self.request(Method::POST, &path, RequestBody::Tar(archive))
            .map(drop)
    }

    pub fn start_upgrade(&self, spec: &UpgradeSpec) -> RequestResult<()> {
        self.request(Method::POST, UPGRADE_PATH, RequestBody::json(spec)?)
            .map(drop)
    }

    pub fn inspect_node_rollout(&self, rollout: NodeRollout) -> RequestResult<UpgradeStatus> {
        self.get_as(rollout.path())
    }

    /// Like [`Self::inspect_node_rollout`], and tells the node whether the request has crossed a network.
    pub fn poll_node_rollout(&self, rollout: NodeRollout) -> RequestResult<UpgradeStatus> {
        let query = Query::new().flag("remote", self.host().crosses_network());
        self.get_as(&query.append_to(rollout.path()))
    }

    pub fn cancel_node_rollout(&self, rollout: NodeRollout) -> RequestResult<()> {
        let path = format!("{}/cancel", rollout.path());
        self.request(Method::POST, &path, RequestBody::Empty)
            .map(drop)
    }

    pub fn resume_node_rollout(
        &self,
        rollout: NodeRollout,
        skips_failed: bool,
    ) -> RequestResult<()> {
        let query = Query::new().flag("skip-failed", skips_failed);
        let path = query.append_to(&format!("{}/resume", rollout.path()));
        self.request(Method::POST, &path, RequestBody::Empty)
            .map(drop)
    }
}
