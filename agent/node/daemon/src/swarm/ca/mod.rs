//! A manager's certificate authority: signs node certificates, and rotates the root CA.

mod rotation;
mod signer;

use crate::engine_handle::EngineHandle;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skep_base::error::{Error, Result};
use skep_base::mutex::lock;
use skep_control::engine::Contact;
use skep_model::{Cluster, TlsDescription};
use skep_transport::identity::{Identity, TlsInfo};
use std::sync::{Arc, Mutex};

/// The swarm's CA, as this node operates it. The CA's key is in the cluster state.
pub(super) struct CertificateAuthority {
    engine: EngineHandle,
    /// Provides the clock, and the key and certificate with which external CAs are called.
    identity: Arc<Mutex<Identity>>,
}

/// A copy of the parts of a manager's cluster state that signing needs.
pub(super) struct CaState {
    pub(super) cluster: Cluster,
    pub(super) known_managers: Vec<Contact>,
}

impl CertificateAuthority {
    pub(super) fn new(engine: EngineHandle, identity: Arc<Mutex<Identity>>) -> Self {
        Self { engine, identity }
    }

    /// Reads the cluster state. Returns `None` if this node is not a manager.
    async fn state(&self) -> Option<CaState> {
        let state = self.engine.view(|view| {
            Some(CaState {
                cluster: view.managed().ok()?.clone(),
                known_managers: view.managers(),
            })
        });
        state.await
    }

    /// Like `state`, but fails if this node is not a manager.
    pub(super) async fn require_state(&self) -> Result<CaState> {
        let state = self.state().await;
        state.ok_or_else(|| Error::unavailable("this node is not a swarm manager"))
    }

    /// Returns the time for signing, in seconds since 1970.
    fn now(&self) -> u64 {
        let clock = lock(&self.identity).clock.clone();
        clock.now()
    }

    /// Returns a CSR for this node's key.
    fn own_csr(&self) -> Result<Vec<u8>> {
        lock(&self.identity).key()?.csr()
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
