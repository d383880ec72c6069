//! `swarm ca --rotate`: replaces the root CA without interrupting the swarm.
//!
//! `skep_control::membership::rotation` decides when the old CA is dropped. A node that went down
//! before it learned of the new CA still trusts it on return: as in Swarm, the old CA first
//! cross-signs the new CA's key, and every node presents that certificate.

use super::signer::load_ca;
use super::{CaState, CertificateAuthority, tls_description};
use skep_base::error::{Error, Result};
use skep_control::engine::{CaRotate, Request};
use skep_control::membership::rotation::{self, RotationProgress};
use skep_model::{CaConfig, Cluster, ExternalCa, NodeRole};
use skep_transport::identity::RootCa;

impl CertificateAuthority {
    /// Returns the CA change that the spec requests, if any. Removes the signing key from the spec,
    /// which is widely readable.
    pub(crate) async fn requested_rotation(
        &self,
        config: &mut CaConfig,
    ) -> Result<Option<CaRotate>> {
        let certificate = std::mem::take(&mut config.signing_ca_cert);
        let key = std::mem::take(&mut config.signing_ca_key);
        let Some(CaState { mut cluster, .. }) = self.state().await else {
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
            "" if config.force_rotate != before.force_rotate => RootCa::create(self.now())?,
            "" if config.external_cas == before.external_cas => return Ok(None),
            "" => return self.check_signer(&cluster).await.map(|()| None),
            pem => RootCa::load(pem, &key)?,
        };
        let mut after = Cluster {
            ca_key_pem: next.key_pem().to_owned(),
            ..cluster.clone()
        };
        let is_same = next.matches_pem(&cluster.ca_cert_pem);
        let ca_digest = next.digest();
        if !is_same {
            next.certificate_pem().clone_into(&mut after.ca_cert_pem);
        }
        self.check_signer(&after).await?;
        let cross = if is_same {
            // The certificate is unchanged. Only its key is added or removed.
            Ok(String::new())
        } else {
            self.cross_sign(&cluster, &before.external_cas, next).await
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
        let request = self.own_csr()?;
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
            _ => old.cross_sign(&next, self.now()),
        }
    }

    /// Retires the old CA if the rotation is complete. Returns whether a rotation was in progress.
    pub(crate) async fn advance_rotation(&self) -> Result<bool> {
        let progress = self.engine.view(|view| {
            rotation::progress(view, |cluster| {
                tls_description(&cluster.ca_certs_pem(), &cluster.ca_cert_pem)
            })
        });
        let progress = progress.await?;
        if progress == RotationProgress::Complete {
            self.engine.request(Request::CaRetire).await?;
            log::info!("every node has a certificate of the new root");
        }
        Ok(progress != RotationProgress::Idle)
    }
}
