//! What a client and a manager say to each other.
//!
//! 1. In the QUIC handshake, each side proves that it holds the key of its certificate.
//! 2. The manager looks the client's key up, and sends a [`Greeting`] as JSON on a stream of its own.
//! 3. With that, the client checks the manager's certificate.
//! 4. Each HTTP connection is a stream. The client first sends [`OPEN`] and waits for one byte, so
//!    that no request goes to a dead manager. The byte is 1 if the manager has a leader.

use quinn::{Connection, TransportConfig, VarInt};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, Error, SignatureScheme};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::time::Duration;

pub const ALPN: &[u8] = b"skep-access/1";
/// How a client's first connection ID starts. A manager must choose its configuration before it
/// can decrypt anything.
pub const CID_PREFIX: &[u8] = b"access";
pub const OPEN: u8 = 1;
/// The reason with which a manager closes the connections of a removed key.
pub const REVOKED: &str = "the access key was revoked";
/// A silence of this many milliseconds ends a connection. Wi-Fi may stall for half as long.
const IDLE_TIMEOUT_MS: u32 = 8_000;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Greeting {
    /// Why the manager does not admit the key.
    pub refusal: Option<String>,
    pub has_leader: bool,
    /// The cross-signed certificates of past CA rotations, in PEM and oldest first.
    pub crosses: Vec<String>,
    /// Other managers may still have certificates of an earlier CA.
    pub is_rotating: bool,
    /// This and the following fields are sent only with an admission.
    pub managers: Vec<SocketAddr>,
    pub hostname: String,
    pub nodes: usize,
}

impl Greeting {
    /// Parses what a peer has sent that is not authenticated yet.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }
}

/// Returns the ID of the key in a client's certificate, of which nothing else counts.
pub fn key_id(leaf: &CertificateDer<'_>) -> Option<String> {
    let certificate = skep_ca::certificate::parse_x509(leaf).ok()?;
    let key = &certificate.public_key().subject_public_key.data;
    Some(skep_ca::node_id(key).as_str().to_owned())
}

/// Returns the settings that both sides have. They let the peer open no stream.
pub fn transport_config() -> TransportConfig {
    let mut config = TransportConfig::default();
    config
        .max_idle_timeout(Some(VarInt::from_u32(IDLE_TIMEOUT_MS).into()))
        .initial_rtt(Duration::from_millis(100))
        .datagram_receive_buffer_size(None)
        .max_concurrent_uni_streams(0_u8.into())
        .max_concurrent_bidi_streams(0_u8.into());
    config
}

/// Returns the certificate whose key the peer holds.
pub fn peer_certificate(connection: &Connection) -> Option<CertificateDer<'static>> {
    let chain = connection.peer_identity()?;
    let chain = chain.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    chain.into_iter().next()
}

/// Verifies only that the peer holds its certificate's Ed25519 key. Whose key that is, is checked
/// after the handshake.
#[derive(Debug)]
pub struct KeyPossession;

macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(rustls::PeerIncompatible::Tls13RequiredForQuic.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            if signature.scheme != SignatureScheme::ED25519 {
                return Err(rustls::CertificateError::BadSignature.into());
            }
            let algorithms = skep_base::tls::provider().signature_verification_algorithms;
            rustls::crypto::verify_tls13_signature(message, certificate, signature, &algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }
    };
}

impl ServerCertVerifier for KeyPossession {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

impl ClientCertVerifier for KeyPossession {
    fn root_hint_subjects(&self) -> &[rustls::DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}

#[cfg(test)]
mod compat {
    #[test]
    fn reads_version_1() {
        skep_compat::json::<super::Greeting>("access-greeting");
    }
}
