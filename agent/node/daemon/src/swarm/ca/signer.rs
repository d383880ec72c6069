//! Signs node certificates. Uses the external CA servers that the spec lists for the current CA, or
//! else the CA key in this manager's cluster state.
//!
//! Invariant: if external servers are configured, certificates for other nodes come only from
//! them, even if the swarm has the CA key.

use super::CertificateAuthority;
use skep_base::error::Result;
use skep_base::mutex::lock;
use skep_base::threads::unblock;
use skep_model::{Cluster, ExternalCa, NodeRole};
use skep_transport::identity::{ExternalCaClient, Membership, RootCa};
use std::net::SocketAddr;
use std::time::Duration;

/// Loads the cluster's current signing CA.
pub(super) fn load_ca(cluster: &Cluster) -> Result<RootCa> {
    RootCa::load(&cluster.ca_cert_pem, &cluster.ca_key_pem)
}

impl CertificateAuthority {
    /// Issues a certificate for the CSR `request`. Returns it and its issuer's certificate as PEM.
    /// An external CA chooses the validity period itself.
    pub(crate) async fn issue(
        &self,
        cluster: &Cluster,
        request: &[u8],
        role: NodeRole,
        validity_nanos: i64,
    ) -> Result<String> {
        let servers = &cluster.spec.ca_config.external_cas;
        let Some(external) = self.external_ca(&load_ca(cluster)?, servers)? else {
            return self.issue_locally(cluster, request, role, validity_nanos);
        };
        let request = request.to_vec();
        let id = cluster.id.clone();
        let issued = unblock(move || external.issue(&request, role, &id)).await?;
        Ok(issued.chain_pem)
    }

    /// Issues this manager's certificate from its own copy of the cluster state.
    pub(crate) async fn issue_own(&self, addr: SocketAddr) -> Result<Membership> {
        let state = self.require_state().await?;
        Ok(Membership {
            managers: state.known_managers,
            ..self.issue_own_in(state.cluster, addr).await?
        })
    }

    /// Issues this node's certificate as the only manager of `cluster`.
    pub(crate) async fn issue_own_in(
        &self,
        cluster: Cluster,
        addr: SocketAddr,
    ) -> Result<Membership> {
        let role = NodeRole::Manager;
        let request = self.own_csr()?;
        let validity = cluster.spec.ca_config.node_cert_expiry;
        // Sign locally if possible, so that an external CA outage cannot keep managers apart.
        let chain_pem = if cluster.ca_key_pem.is_empty() {
            self.issue(&cluster, &request, role, validity).await?
        } else {
            self.issue_locally(&cluster, &request, role, validity)?
        };
        Ok(Membership {
            chain_pem,
            ca_certs_pem: cluster.ca_certs_pem(),
            ca_crosses_pem: cluster.ca_crosses_pem,
            cluster: cluster.id,
            addr,
            managers: Vec::new(),
        })
    }

    /// Like `issue`, but always signs with the swarm's own CA key.
    fn issue_locally(
        &self,
        cluster: &Cluster,
        request: &[u8],
        role: NodeRole,
        validity_nanos: i64,
    ) -> Result<String> {
        let validity = u64::try_from(validity_nanos).unwrap_or(0);
        let now = self.now();
        let validity = Duration::from_nanos(validity);
        let issued = load_ca(cluster)?.issue(request, role, &cluster.id, now, validity)?;
        Ok(issued.chain_pem)
    }

    /// Returns a client for those servers in `servers` that sign for `ca`, if there are any.
    pub(super) fn external_ca(
        &self,
        ca: &RootCa,
        servers: &[ExternalCa],
    ) -> Result<Option<ExternalCaClient>> {
        let identity = lock(&self.identity);
        let key = identity.key()?;
        let clock = identity.clock.clone();
        ExternalCaClient::new(ca, servers, identity.member(), &key, clock)
    }
}
