//! `swarm ca --rotate`: replaces the root CA without interrupting the swarm.
//!
//! Both CAs are trusted until every node has reported a certificate from the new one. The old CA is
//! then dropped. As in Swarm, a node that is down blocks this until it returns or is removed. A
//! node that went down before it learned of the new CA still trusts it on return: as in Swarm, the
//! old CA first cross-signs the new CA's key, and every node presents that certificate.

use super::renewal::{CaState, read_ca_state};
use super::signer::load_ca;
use crate::daemon::host::labels;
use crate::daemon::swarm::{Swarm, lock};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skep_base::error::{Error, Result};
use skep_control::engine::{CaRotate, Input, Request, RequestReply};
use skep_control::model::{
    CaConfig, Cluster, DEVICES_LABEL, ExternalCa, NodeDescription, NodeRole, TlsDescription,
};
use skep_transport::identity::{RootCa, TlsInfo};

impl Swarm {
    /// Handles `swarm update`, and starts a CA rotation if the spec requests one.
    pub(crate) async fn update_swarm(&self, mut request: Request) -> Result<RequestReply> {
        let next = match &mut request {
            Request::SwarmUpdate { spec, .. } => {
                self.requested_rotation(&mut spec.ca_config).await?
            }
            _ => None,
        };
        let answer = self.0.engine.request(request).await?;
        if let Some(rotate) = next {
            let request = Request::CaRotate(Box::new(rotate));
            self.0.engine.request(request).await?;
            log::info!("rotating the swarm's root certificate");
            self.wake_renewal();
        }
        self.wait_for_keys().await?;
        Ok(answer)
    }

    /// Returns the CA change that the spec requests, if any. Removes the signing key from the spec,
    /// which is widely readable.
    async fn requested_rotation(&self, config: &mut CaConfig) -> Result<Option<CaRotate>> {
        let certificate = std::mem::take(&mut config.signing_ca_cert);
        let key = std::mem::take(&mut config.signing_ca_key);
        let Some(CaState { mut cluster, .. }) = read_ca_state(&self.0.engine).await else {
            return Ok(None);
        };
        for server in &mut config.external_cas {
            // Bind the server to the current CA, so that it is not used for the next one.
            if server.ca_cert.is_empty() {
                server.ca_cert.clone_from(&cluster.ca_cert_pem);
            }
        }
        let before = std::mem::replace(&mut cluster.spec.ca_config, config.clone());
        let next = match certificate.as_str() {
            "" if config.force_rotate != before.force_rotate => RootCa::create(self.clock().now())?,
            "" if config.external_cas == before.external_cas => return Ok(None),
            "" => return self.check_signer(&cluster).await.map(|()| None),
            pem => RootCa::load(pem, &key)?,
        };
        let mut after = Cluster {
            ca_key_pem: next.key_pem().to_owned(),
            ..cluster.clone()
        };
        let (is_same, ca_digest) = (next.matches_pem(&cluster.ca_cert_pem), next.digest());
        if !is_same {
            next.certificate_pem().clone_into(&mut after.ca_cert_pem);
        }
        self.check_signer(&after).await?;
        let cross = match is_same {
            // The certificate is unchanged. Only its key is added or removed.
            true => Ok(String::new()),
            false => self.cross_sign(&cluster, &before.external_cas, next).await,
        };
        // It must be possible to replace a CA that can no longer sign.
        let ca_cross_pem = cross.unwrap_or_else(|error| {
            log::warn!("{error}: nodes that are currently offline must join again");
            String::new()
        });
        Ok(Some(CaRotate {
            ca_cert_pem: after.ca_cert_pem,
            ca_key_pem: after.ca_key_pem,
            ca_digest,
            ca_cross_pem,
        }))
    }

    /// If the cluster has no CA key, checks that an external CA can issue a valid certificate now.
    async fn check_signer(&self, cluster: &Cluster) -> Result<()> {
        if !cluster.ca_key_pem.is_empty() {
            return Ok(());
        }
        let request = lock(&self.0.identity).key()?.csr()?;
        let validity = cluster.spec.ca_config.node_cert_expiry;
        let issued = self
            .issue(cluster, &request, NodeRole::Manager, validity)
            .await;
        issued.map(drop).map_err(|error| {
            Error::invalid(format!(
                "there must be at least one valid, reachable external CA for the CA certificate: {error}"
            ))
        })
    }

    /// Cross-signs the `next` CA with the current one, using its key or its external servers.
    async fn cross_sign(
        &self,
        cluster: &Cluster,
        servers: &[ExternalCa],
        next: RootCa,
    ) -> Result<String> {
        let old = load_ca(cluster)?;
        match self.external_ca(&old, servers)? {
            Some(external) if old.key_pem().is_empty() => {
                skep_base::threads::unblock(move || external.cross_sign(&next)).await
            }
            _ => old.cross_sign(&next, self.clock().now()),
        }
    }

    /// Retires the old CA once every node has a certificate from the new one. Returns whether a
    /// rotation was in progress.
    pub(super) async fn advance_rotation(&self) -> Result<bool> {
        let Some(state) = read_ca_state(&self.0.engine).await else {
            return Ok(false);
        };
        if !state.cluster.is_rotating_ca() {
            return Ok(false);
        }
        let desired = tls_description(&state.cluster.ca_certs_pem(), &state.cluster.ca_cert_pem)?;
        let is_rotated = |node: &TlsDescription| {
            node.cert_issuer_public_key == desired.cert_issuer_public_key
                && node.cert_issuer_subject == desired.cert_issuer_subject
        };
        if state.is_leader && state.node_tls.iter().all(is_rotated) {
            self.0.engine.request(Request::CaRetire).await?;
            log::info!("every node has a certificate of the new root");
        }
        Ok(true)
    }

    /// Returns this node's current description.
    pub(crate) fn description(&self) -> NodeDescription {
        let mut description = self.0.description.clone();
        for (key, value) in lock(&self.0.labels).clone() {
            // The user's labels override measured ones, except for the devices label.
            if key == DEVICES_LABEL || !description.engine.labels.contains_key(&key) {
                description.engine.labels.insert(key, value);
            }
        }
        if let Some(member) = lock(&self.0.identity).member() {
            match tls_description(&member.ca_certs_pem, &member.chain_pem) {
                Ok(tls) => description.tls = tls,
                Err(error) => log::error!("failed to read this node's certificate: {error}"),
            }
        }
        description
    }

    /// Measures the node's labels again, and reports a change.
    pub(crate) async fn measure_labels(&self) {
        let (run_dir, memory) = (
            self.0.flags.run_dir.clone(),
            self.0.description.resources.memory_bytes,
        );
        let current = skep_base::threads::unblock(move || labels::measure(&run_dir, memory)).await;
        let before = std::mem::replace(&mut *lock(&self.0.labels), current.clone());
        if before != current {
            self.send_description().await;
        }
    }

    /// Sends this node's current description to the engine.
    pub(crate) async fn send_description(&self) {
        self.send_input(Input::Describe(self.description())).await;
    }
}

/// Builds the TLS information that Docker reports. `chain` is any PEM chain that ends with the
/// issuer.
pub(crate) fn tls_description(ca_certs_pem: &[String], chain: &str) -> Result<TlsDescription> {
    let info = TlsInfo::new(ca_certs_pem, chain)?;
    Ok(TlsDescription {
        trust_root: info.trust_root,
        cert_issuer_subject: STANDARD.encode(info.issuer_subject),
        cert_issuer_public_key: STANDARD.encode(info.issuer_public_key),
    })
}
