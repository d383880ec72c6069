//! The key that only one card and the present owners share.
//!
//! As in NaCl's `box`, it comes from X25519 between two lasting key pairs: the site's, and the
//! owner's. So a file that opens is from one of the two, and the same order is the same file. The
//! owner's pair follows from the signing key, and changes with it.
//!
//! HKDF-SHA-256 turns the result into the key. Its salt is the key of the enrolment, so a stranger
//! cannot even claim to be the site, and its context has both public keys.

use crate::keys::{KEY_BYTES, SiteKey, decode_key, random_bytes};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::{hkdf, hmac};
use skep_model::site::KeyPair;
use x25519_dalek::{X25519_BASEPOINT_BYTES, x25519};

fn pair_of(private: [u8; KEY_BYTES]) -> KeyPair {
    KeyPair {
        private: STANDARD.encode(private),
        public: STANDARD.encode(x25519(private, X25519_BASEPOINT_BYTES)),
    }
}

/// # Errors
/// The system gives no random bytes.
pub fn new_key_pair() -> Result<KeyPair, String> {
    Ok(pair_of(random_bytes()?))
}

pub(crate) fn of_owner(signing_key: &str) -> KeyPair {
    pair_of(blake3::derive_key(
        "skep sites owner's key pair 1",
        signing_key.as_bytes(),
    ))
}

/// Returns the key that `own` shares with the holder of the public key `other`.
pub(crate) fn agree(own: &KeyPair, other: &str, enrolment_key: &str) -> Result<SiteKey, String> {
    let agreed = x25519(decode_key(&own.private)?, decode_key(other)?);
    let salt = hkdf::Salt::new(hkdf::HKDF_SHA256, &decode_key(enrolment_key)?);
    let lower = other.min(own.public.as_str());
    let higher = other.max(own.public.as_str());
    let context = ["skep-pair-1", lower, higher].map(str::as_bytes);
    let extracted = salt.extract(&agreed);
    let expanded = extracted.expand(&context, hmac::HMAC_SHA256);
    let secret = expanded
        .map_err(|_| "failed to derive the site's key")?
        .into();
    Ok(SiteKey { secret })
}
