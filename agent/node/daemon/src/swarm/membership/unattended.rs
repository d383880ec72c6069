//! Membership changes for provisioning, where no user picks an address or retries a command.

use super::join::resolve;
use super::join_request::ca_digests;
use crate::swarm::peer::advertise_addr::NodeAddrs;
use crate::swarm::{Swarm, lock};
use skep_backend::JoinRequest;
use skep_base::error::{Kind, Result};
use skep_control::engine::{Request, SwarmInit};
use skep_model::access_key::{AccessKey, AccessRequest, Role};
use skep_model::{ClusterId, NodeRole};
use skep_transport::identity::JoinToken;
use skep_transport::{VerifiedAddr, verify_managers};
use std::net::SocketAddr;

/// Maximum number of addresses that are tried for one manager's name.
const ADDRS_PER_NAME_MAX: usize = 4;

/// This node's place in a swarm.
pub(crate) struct Enrolment {
    pub(crate) cluster: ClusterId,
    pub(crate) is_manager: bool,
    /// The digests of the CAs that this node trusts.
    pub(crate) ca_digests: Vec<String>,
}

impl Swarm {
    /// Returns `None` if this node is in no swarm.
    pub(crate) fn enrolment(&self) -> Option<Enrolment> {
        let member = self.membership()?;
        let certificate = member.certificate();
        Some(Enrolment {
            is_manager: certificate.is_ok_and(|it| it.role == NodeRole::Manager),
            ca_digests: ca_digests(&member.ca_certs_pem).unwrap_or_default(),
            cluster: member.cluster,
        })
    }

    /// Resolves `HOST[:PORT]` names. A name that does not resolve yields no address.
    pub(crate) async fn resolve_managers(&self, names: &[String]) -> Vec<SocketAddr> {
        let mut addrs = Vec::new();
        for name in names {
            match resolve(name, self.shared.flags.listen.port()).await {
                Ok(found) => addrs.extend(found.into_iter().take(ADDRS_PER_NAME_MAX)),
                Err(error) => log::debug!("{error}"),
            }
        }
        addrs
    }

    /// Returns those of `addrs` that belong to managers with the CA that has this digest.
    pub(crate) async fn verify_managers(
        &self,
        addrs: &[SocketAddr],
        digest: &str,
    ) -> Result<Vec<VerifiedAddr>> {
        let key = lock(&self.shared.identity).key()?;
        verify_managers(addrs, digest, &key, &self.clock()).await
    }

    /// Registers a new fleet's admin key, unless an interrupted attempt has done so.
    pub(crate) async fn register_admin_key(&self, id: &str) -> Result<()> {
        let request = AccessRequest::Create(AccessKey::new(id, "admin", Role::Admin));
        match self.shared.engine.request(Request::Access(request)).await {
            Err(error) if error.kind != Kind::Conflict => {
                Err(error.context("failed to register the admin key"))
            }
            _ => Ok(()),
        }
    }

    /// Creates a swarm, or completes one whose creation was interrupted.
    pub(crate) async fn found(&self, init: SwarmInit) -> Result<()> {
        if self.shared.engine.view(|view| view.is_manager()).await {
            return self.resume_init().await;
        }
        // After a power cut, `resume_init` needs them before the network is up again.
        let addrs = NodeAddrs::resolve("", "", &self.shared.flags, None)?;
        self.store_addrs(addrs).await?;
        self.init(Box::new(init)).await.map(drop)
    }

    /// Like `join`, but leaves no attempt running in the background: the manager may be gone for
    /// good, and the caller can look for another.
    pub(crate) async fn join_once(&self, addr: SocketAddr, token: &JoinToken) -> Result<()> {
        let is_users_attempt = lock(&self.shared.joining).is_pending();
        let request = JoinRequest {
            remote_addrs: vec![addr.to_string()],
            join_token: token.text.clone(),
            ..JoinRequest::default()
        };
        let joined = self.join(request).await;
        // The lock keeps the cancellation out of the middle of a successful join.
        let _guard = self.shared.membership_lock.lock().await;
        let is_pending = lock(&self.shared.joining).is_pending();
        if is_pending && !is_users_attempt && self.membership().is_none() {
            self.cancel_join().await;
        }
        joined
    }
}
