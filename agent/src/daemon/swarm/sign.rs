//! Who signs for a swarm: the servers outside that its spec names for its
//! authority, else this manager with the key in its tables.
//!
//! **Invariant:** where servers are named, no other node gets a certificate past
//! them, whether or not the swarm has the key.

use super::{Swarm, lock};
use crate::error::Result;
use crate::identity::{Authority, External};
use crate::threads::unblock;
use skep_control::model::{Cluster, ExternalCa, NodeRole};
use std::time::Duration;

/// The one who signs now.
pub(super) fn authority(cluster: &Cluster) -> Result<Authority> {
    Authority::load(&cluster.ca_cert_pem, &cluster.ca_key_pem)
}

impl Swarm {
    /// A certificate for whoever made the request, then its issuer's; PEM. A server
    /// outside says for itself how long it holds.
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

    /// The same by the swarm's own key.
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

    /// Those of `named` that sign for an authority.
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
