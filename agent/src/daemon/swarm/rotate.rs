//! `swarm ca --rotate`: replaces the root CA without interrupting the swarm.
//!
//! Both CAs are trusted until every node has reported a certificate from the new one. The old CA is
//! then dropped. As in Swarm, a node that is down blocks this until it returns or is removed. A
//! node that went down before it learned of the new CA still trusts it on return: as in Swarm, the
//! old CA first cross-signs the new CA's key, and every node presents that certificate.

use super::super::labels;
use super::renewal::{Tables, tables};
use super::sign::authority;
use super::{Swarm, lock};
use crate::error::{Error, Result};
use crate::identity::{Authority, TlsInfo};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skep_control::engine::{Answer, CaRotate, Input, Request};
use skep_control::model::{
    CaConfig, Cluster, DEVICES_LABEL, ExternalCa, NodeDescription, NodeRole, TlsDescription,
};

impl Swarm {
    /// Handles `swarm update`, and starts a CA rotation if the spec requests one.
    pub(in super::super) async fn update(&self, mut request: Request) -> Result<Answer> {
        let next = match &mut request {
            Request::SwarmUpdate { spec, .. } => self.next_authority(&mut spec.ca_config).await?,
            _ => None,
        };
        let answer = self.0.spine.request(request).await?;
        if let Some(rotate) = next {
            let request = Request::CaRotate(Box::new(rotate));
            self.0.spine.request(request).await?;
            log::info!("rotating the swarm's root certificate");
            self.ring();
        }
        self.sealed().await?;
        Ok(answer)
    }

    /// Returns the CA change that the spec requests, if any. Removes the signing key from the spec,
    /// which is widely readable.
    async fn next_authority(&self, wish: &mut CaConfig) -> Result<Option<CaRotate>> {
        let certificate = std::mem::take(&mut wish.signing_ca_cert);
        let key = std::mem::take(&mut wish.signing_ca_key);
        let Some(Tables { mut cluster, .. }) = tables(&self.0.spine).await else {
            return Ok(None);
        };
        for server in &mut wish.external_cas {
            // Bind the server to the current CA, so that it is not used for the next one.
            if server.ca_cert.is_empty() {
                server.ca_cert.clone_from(&cluster.ca_cert_pem);
            }
        }
        let before = std::mem::replace(&mut cluster.spec.ca_config, wish.clone());
        let next = match certificate.as_str() {
            "" if wish.force_rotate != before.force_rotate => {
                Authority::create(self.clock().now())?
            }
            "" if wish.external_cas == before.external_cas => return Ok(None),
            "" => return self.check_signer(&cluster).await.map(|()| None),
            named => Authority::load(named, &key)?,
        };
        let mut after = Cluster {
            ca_key_pem: next.key_pem().to_owned(),
            ..cluster.clone()
        };
        let (is_same, ca_digest) = (next.is(&cluster.ca_cert_pem), next.digest());
        if !is_same {
            next.certificate_pem().clone_into(&mut after.ca_cert_pem);
        }
        self.check_signer(&after).await?;
        let cross = match is_same {
            // The certificate is unchanged. Only its key is added or removed.
            true => Ok(String::new()),
            false => self.cross(&cluster, &before.external_cas, next).await,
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
        let request = lock(&self.0.identity).key()?.request()?;
        let life = cluster.spec.ca_config.node_cert_expiry;
        let issued = self.issue(cluster, &request, NodeRole::Manager, life).await;
        issued.map(drop).map_err(|error| {
            Error::invalid(format!(
                "there must be at least one valid, reachable external CA for the CA certificate: {error}"
            ))
        })
    }

    /// Cross-signs the `next` CA with the current one, using its key or its external servers.
    async fn cross(
        &self,
        cluster: &Cluster,
        named: &[ExternalCa],
        next: Authority,
    ) -> Result<String> {
        let old = authority(cluster)?;
        match self.external(&old, named)? {
            Some(external) if old.key_pem().is_empty() => {
                crate::threads::unblock(move || external.cross(&next)).await
            }
            _ => old.cross(&next, self.clock().now()),
        }
    }

    /// Retires the old CA once every node has a certificate from the new one. Returns whether a
    /// rotation was in progress.
    pub(super) async fn go_on_rotating(&self) -> Result<bool> {
        let Some(tables) = tables(&self.0.spine).await else {
            return Ok(false);
        };
        if !tables.cluster.is_rotating_ca() {
            return Ok(false);
        }
        let wanted = tls(&tables.cluster.ca_certs_pem(), &tables.cluster.ca_cert_pem)?;
        let has_it = |of: &TlsDescription| {
            of.cert_issuer_public_key == wanted.cert_issuer_public_key
                && of.cert_issuer_subject == wanted.cert_issuer_subject
        };
        if tables.leads && tables.certified.iter().all(has_it) {
            self.0.spine.request(Request::CaRetire).await?;
            log::info!("every node has a certificate of the new root");
        }
        Ok(true)
    }

    /// Returns this node's current description.
    pub(in super::super) fn about(&self) -> NodeDescription {
        let mut about = self.0.about.clone();
        for (key, value) in lock(&self.0.labels).clone() {
            // The user's labels override measured ones, except for the devices label.
            if key == DEVICES_LABEL || !about.engine.labels.contains_key(&key) {
                about.engine.labels.insert(key, value);
            }
        }
        if let Some(member) = lock(&self.0.identity).member() {
            match tls(&member.ca_certs_pem, &member.chain_pem) {
                Ok(tls) => about.tls = tls,
                Err(error) => log::error!("failed to read this node's certificate: {error}"),
            }
        }
        about
    }

    /// Measures the node's labels again, and reports a change.
    pub(in super::super) async fn measure_labels(&self) {
        let (run_dir, memory) = (
            self.0.flags.run_dir.clone(),
            self.0.about.resources.memory_bytes,
        );
        let now = crate::threads::unblock(move || labels::measure(&run_dir, memory)).await;
        let before = std::mem::replace(&mut *lock(&self.0.labels), now.clone());
        if before != now {
            self.describe().await;
        }
    }

    /// Sends this node's current description to the engine.
    pub(super) async fn describe(&self) {
        self.tell(Input::Describe(self.about())).await;
    }
}

/// Builds the TLS information that Docker reports. `chain` is any PEM chain that ends with the
/// issuer.
pub(in super::super) fn tls(ca_certs_pem: &[String], chain: &str) -> Result<TlsDescription> {
    let info = TlsInfo::of(ca_certs_pem, chain)?;
    Ok(TlsDescription {
        trust_root: info.trust_root,
        cert_issuer_subject: STANDARD.encode(info.issuer_subject),
        cert_issuer_public_key: STANDARD.encode(info.issuer_public_key),
    })
}
