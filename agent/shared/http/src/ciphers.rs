//! Chooses the cipher of TLS and QUIC connections by what the CPU is fast at. The agent uses the
//! same choice for its own connections.

use rustls::crypto::CryptoProvider;
use rustls::{CipherSuite, ServerConfig};
use std::sync::Arc;

const CHACHA20_SUITES: [CipherSuite; 3] = [
    CipherSuite::TLS13_CHACHA20_POLY1305_SHA256,
    CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
];

/// The cipher that is fastest on a CPU. A connection uses AES only if both ends prefer it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CipherPreference {
    AesGcm,
    /// Several times faster without AES instructions, which a Raspberry Pi has only from model 5.
    ChaCha20,
}

impl CipherPreference {
    /// Returns the preference of this CPU. AES-GCM also needs carry-less multiplication.
    pub fn detect() -> Self {
        #[cfg(target_arch = "x86_64")]
        let has_aes = is_x86_feature_detected!("aes") && is_x86_feature_detected!("pclmulqdq");
        // This feature includes PMULL.
        #[cfg(target_arch = "aarch64")]
        let has_aes = std::arch::is_aarch64_feature_detected!("aes");
        // On 32-bit ARM, ring does not use AES instructions even if the CPU has them.
        #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
        let has_aes = false;
        if has_aes {
            Self::AesGcm
        } else {
            Self::ChaCha20
        }
    }

    /// Returns the cryptography for a connection, with the preferred cipher first.
    pub fn provider(self) -> Arc<CryptoProvider> {
        // rustls deprecates ring for its lack of post-quantum key exchange. skep also signs and
        // hashes with ring, so the other provider would be a second library of the same kind.
        #[allow(deprecated)]
        let mut provider = rustls::crypto::ring::default_provider();
        if self == Self::ChaCha20 {
            let suites = &mut provider.cipher_suites;
            suites.sort_by_key(|suite| !CHACHA20_SUITES.contains(&suite.suite()));
        }
        Arc::new(provider)
    }

    /// Makes a server follow the client's preference, unless the server is slow at AES.
    pub fn apply_to(self, server: &mut ServerConfig) {
        server.ignore_client_order = self == Self::ChaCha20;
    }
}
