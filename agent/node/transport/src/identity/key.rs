//! The node's private key, which is generated once and kept for the node's lifetime.

use super::node_id;
use rcgen::{CertificateParams, KeyPair, PublicKeyData, SigningKey};
use ring::signature::{ED25519, UnparsedPublicKey};
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use serde::{Deserialize, Serialize};
use skep_base::error::{Error, Result};
use skep_base::mirror;
use skep_control::gossip::Keys;
use skep_model::NodeId;
use std::path::Path;
use std::sync::Arc;

/// An Ed25519 key pair.
pub struct NodeKey {
    key_pair: KeyPair,
}

/// The on-disk format.
#[derive(Serialize, Deserialize)]
struct KeyRecord {
    /// PKCS #8, PEM.
    key: String,
}

impl NodeKey {
    /// Loads the key at `path`. If it `must_exist`, a missing file is restored from its copy.
    pub(super) fn read(path: &Path, must_exist: bool) -> Result<Option<Self>> {
        let stored: Option<KeyRecord> = if must_exist {
            mirror::read_required(path)?
        } else {
            mirror::read(path)?
        };
        let key = stored.map(|stored| Self::from_pem(&stored.key));
        key.transpose().map_err(|e| e.context(path.display()))
    }

    /// Parses a PKCS #8 key from PEM.
    pub(super) fn from_pem(pem: &str) -> Result<Self> {
        let pair = KeyPair::from_pem(pem).map_err(|e| key_error("read it", &e))?;
        if !pair.is_compatible(&rcgen::PKCS_ED25519) {
            return Err(Error::internal("not an Ed25519 key"));
        }
        Ok(Self { key_pair: pair })
    }

    pub(super) fn to_pem(&self) -> String {
        self.key_pair.serialize_pem()
    }

    /// Stores the key durably, in the format that [`NodeKey::read`] reads.
    pub(super) fn write(&self, path: &Path) -> Result<()> {
        let key = self.to_pem();
        mirror::write(path, &KeyRecord { key })
    }

    /// Generates a key without storing it.
    pub(crate) fn generate() -> Result<Self> {
        KeyPair::generate_for(&rcgen::PKCS_ED25519)
            .map(|key_pair| Self { key_pair })
            .map_err(|e| key_error("make it", &e))
    }

    /// Returns the raw 32-byte public key.
    pub(crate) fn public(&self) -> &[u8] {
        self.key_pair.der_bytes()
    }

    /// Returns the 64-byte signature of `message`.
    pub(crate) fn sign(&self, message: &[u8]) -> Result<Vec<u8>> {
        self.key_pair
            .sign(message)
            .map_err(|e| key_error("sign", &e))
    }

    /// Returns whether `node` signed `message`: `public` must match the node ID and verify the
    /// signature.
    pub(crate) fn verify(node: &NodeId, public: &[u8], message: &[u8], signature: &[u8]) -> bool {
        node_id(public) == *node
            && UnparsedPublicKey::new(&ED25519, public)
                .verify(message, signature)
                .is_ok()
    }

    /// Returns a DER CSR. It contains the public key and proves possession of the private key. The
    /// CA sets all other fields of the certificate.
    pub fn csr(&self) -> Result<Vec<u8>> {
        let params = CertificateParams::default();
        let request = params.serialize_request(&self.key_pair);
        let request = request.map_err(|e| key_error("create a signing request", &e))?;
        Ok(request.der().to_vec())
    }

    /// Returns the private key, for TLS.
    pub(crate) fn private(&self) -> PrivateKeyDer<'static> {
        PrivatePkcs8KeyDer::from(self.key_pair.serialize_der()).into()
    }
}

/// Adapts the node key to the gossip module's `Keys` trait.
pub struct GossipKeys {
    pub key: Arc<NodeKey>,
}

impl Keys for GossipKeys {
    /// Returns an empty signature on failure, which peers will reject.
    fn sign(&self, bytes: &[u8]) -> Vec<u8> {
        self.key.sign(bytes).unwrap_or_else(|e| {
            log::error!("{e}");
            Vec::new()
        })
    }

    fn public(&self) -> Vec<u8> {
        self.key.public().to_vec()
    }

    fn verify(&self, node: &NodeId, public: &[u8], bytes: &[u8], signature: &[u8]) -> bool {
        NodeKey::verify(node, public, bytes, signature)
    }
}

fn key_error(action: &str, error: &rcgen::Error) -> Error {
    Error::internal(format!("node key: cannot {action}: {error}"))
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::json::<KeyRecord>("node-key");
    }
}
