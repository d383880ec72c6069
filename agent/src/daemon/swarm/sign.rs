//! Signs node certificates. Uses the external CA servers that the spec lists for the current CA, or
//! else the CA key in this manager's cluster state.
//!
//! **Invariant:** if external servers are configured, certificates for other nodes come only from
//! them, even if the swarm has the CA key.

use super::{Swarm, lock};
use crate::error::Result;
use crate::identity::{Authority, External};
use crate::threads::unblock;
use skep_control::model::{Cluster, ExternalCa, NodeRole};
use std::time::Duration;

/// Loads the cluster's current signing CA.
pub(super) fn authority(cluster: &Cluster) -> Result<Authority> {
    Authority::load(&cluster.ca_cert_pem, &cluster.ca_key_pem)
}

impl Swarm {
    /// Issues a certificate for the CSR `request`. Returns it and its issuer's certificate as PEM.
    /// An external CA chooses the validity period itself.
    pub(super) async fn issue(
        &self,
        cluster: &Cluster,
        request: &[u8],
        role: NodeRole,
        life_nanos: i64,
    ) -> Result<String> {
        let named = &cluster.spec.ca_config.external_cas;
        let Some(external) = self.external(&authority(cluster)?, named)? else {
            return self.issue_here(cluster, request, role, life_nanos);
        };
        let (request, id) = (request.to_vec(), cluster.id.clone());
        let issued = unblock(move || external.issue(&request, role, &id)).await?;
        Ok(issued.chain_pem)
    }

    /// Like `issue`, but always signs with the swarm's own CA key.
    pub(super) fn issue_here(
        &self,
        cluster: &Cluster,
        request: &[u8],
        role: NodeRole,
        life_nanos: i64,
    ) -> Result<String> {
        let life = u64::try_from(life_nanos).unwrap_or(0);
        let (now, life) = (self.clock().now(), Duration::from_nanos(life));
        let issued = authority(cluster)?.issue(request, role, &cluster.id, now, life)?;
        Ok(issued.chain_pem)
    }

    /// Returns a client for those servers in `named` that sign for `authority`, if there are any.
    pub(super) fn external(
        &self,
        authority: &Authority,
        named: &[ExternalCa],
    ) -> Result<Option<External>> {
        let identity = lock(&self.0.identity);
        let (key, clock) = (identity.key()?, identity.clock.clone());
        External::of(authority, named, identity.member(), &key, clock)
    }
}
