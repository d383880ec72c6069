//! Encrypts log payloads at rest, so that a lost disk reveals nothing.
//!
//! ```text
//! sealed = key id   nonce    ciphertext and tag
//!          8 bytes  12 bytes ChaCha20-Poly1305; the frame number is associated data
//! ```
//! The key id is derived from the key without revealing it, and distinguishes a wrong key
//! from corruption. A nonce is a random 64-bit value chosen at startup plus a counter, so it
//! does not repeat under one key. The caller stores the key.
//!
//! Invariant: a payload decrypts only with the key and frame number that it was encrypted
//! with. This does not prove that a whole file is the newest one; `consensus` handles
//! restored disks.

use chacha20poly1305::aead::{Aead, KeyInit, Payload};
use chacha20poly1305::{ChaCha20Poly1305, Nonce};
use skep_model::random::Random;
use std::fmt;

/// Key length in bytes.
pub const KEY_BYTES: usize = 32;

const KEY_ID_BYTES: usize = 8;
const NONCE_BYTES: usize = 12;
const HEADER_BYTES: usize = KEY_ID_BYTES + NONCE_BYTES;

/// The nonce reserved for deriving the key id. No payload nonce can equal it.
const KEY_ID_NONCE: [u8; NONCE_BYTES] = [0xff; NONCE_BYTES];

/// The encryption key of a log. Its `Debug` output hides it.
#[derive(Clone, PartialEq, Eq)]
pub struct LogKey {
    bytes: [u8; KEY_BYTES],
}

impl LogKey {
    /// `bytes` must come from the operating system's random source.
    pub fn new(bytes: [u8; KEY_BYTES]) -> Self {
        Self { bytes }
    }
    pub fn bytes(&self) -> &[u8; KEY_BYTES] {
        &self.bytes
    }
}

impl fmt::Debug for LogKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LogKey(…)")
    }
}

/// A log's current and previous encryption keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogKeys {
    /// The key for all writes.
    pub now: LogKey,
    /// Keys that existing data may use. Such data is rewritten with the current key.
    pub before: Vec<LogKey>,
}

impl From<LogKey> for LogKeys {
    fn from(now: LogKey) -> Self {
        let before = Vec::new();
        Self { now, before }
    }
}

/// Why a payload cannot be decrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DecryptError {
    /// It was encrypted with another key.
    WrongKey,
    /// It is corrupt, or belongs to another frame.
    Corrupt,
}

/// The cipher and nonce state for one key.
pub(crate) struct LogCipher {
    key: LogKey,
    cipher: ChaCha20Poly1305,
    key_id: [u8; KEY_ID_BYTES],
    nonce_prefix: u64,
    nonce_counter: u32,
}

impl fmt::Debug for LogCipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LogCipher(…)")
    }
}

impl LogCipher {
    pub(crate) fn new(key: &LogKey, random: &mut Random) -> Self {
        let cipher = ChaCha20Poly1305::new(&key.bytes.into());
        let empty = Payload {
            msg: &[],
            aad: b"the name of a skep log key",
        };
        // In-memory encryption fails only beyond 256 GB.
        let tag = cipher.encrypt(&Nonce::from(KEY_ID_NONCE), empty);
        let mut key_id = [0; KEY_ID_BYTES];
        for (to, from) in key_id.iter_mut().zip(tag.unwrap_or_default()) {
            *to = from;
        }
        Self {
            key: key.clone(),
            cipher,
            key_id,
            nonce_prefix: new_nonce_prefix(random),
            nonce_counter: 0,
        }
    }

    pub(crate) fn key(&self) -> &LogKey {
        &self.key
    }

    /// Encrypts `payload` for frame number `seq`.
    pub(crate) fn encrypt(&mut self, seq: u64, payload: &[u8], random: &mut Random) -> Vec<u8> {
        let mut nonce = [0; NONCE_BYTES];
        nonce[..8].copy_from_slice(&self.nonce_prefix.to_le_bytes());
        nonce[8..].copy_from_slice(&self.nonce_counter.to_le_bytes());
        self.nonce_counter = self.nonce_counter.wrapping_add(1);
        if self.nonce_counter == 0 {
            self.nonce_prefix = new_nonce_prefix(random);
        }
        let aad = seq.to_le_bytes();
        let payload = Payload {
            msg: payload,
            aad: &aad,
        };
        let encrypted = self.cipher.encrypt(&Nonce::from(nonce), payload);
        let mut bytes = self.key_id.to_vec();
        bytes.extend_from_slice(&nonce);
        bytes.extend(encrypted.unwrap_or_default());
        bytes
    }

    /// Decrypts the payload of frame number `seq`.
    pub(crate) fn decrypt(&self, seq: u64, encrypted: &[u8]) -> Result<Vec<u8>, DecryptError> {
        let (header, body) = encrypted
            .split_at_checked(HEADER_BYTES)
            .ok_or(DecryptError::Corrupt)?;
        let (key_id, nonce) = header.split_at(KEY_ID_BYTES);
        if key_id != self.key_id {
            return Err(DecryptError::WrongKey);
        }
        let nonce: [u8; NONCE_BYTES] = nonce.try_into().map_err(|_| DecryptError::Corrupt)?;
        let aad = seq.to_le_bytes();
        let payload = Payload {
            msg: body,
            aad: &aad,
        };
        let decrypted = self.cipher.decrypt(&Nonce::from(nonce), payload);
        decrypted.map_err(|_| DecryptError::Corrupt)
    }
}

fn new_nonce_prefix(random: &mut Random) -> u64 {
    // Clear the lowest bit, so that the nonce can never equal `KEY_ID_NONCE`.
    random.next_u64() & !1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_cipher(key: u8) -> (LogCipher, Random) {
        let mut random = Random::new([key; 32]);
        let cipher = LogCipher::new(&LogKey::new([key; KEY_BYTES]), &mut random);
        (cipher, random)
    }

    #[test]
    fn a_payload_decrypts_only_intact_and_at_its_frame_number() {
        let (mut cipher, mut random) = new_cipher(1);
        let encrypted = cipher.encrypt(7, b"tables", &mut random);
        assert!(!encrypted.windows(6).any(|window| window == b"tables"));
        assert_eq!(cipher.decrypt(7, &encrypted).unwrap(), b"tables");
        assert_eq!(cipher.decrypt(8, &encrypted), Err(DecryptError::Corrupt));
        for at in KEY_ID_BYTES..encrypted.len() {
            let mut corrupt = encrypted.clone();
            corrupt[at] ^= 1;
            assert_eq!(cipher.decrypt(7, &corrupt), Err(DecryptError::Corrupt));
        }
        for len in 0..encrypted.len() {
            assert!(cipher.decrypt(7, &encrypted[..len]).is_err());
        }
    }

    #[test]
    fn a_wrong_key_is_not_reported_as_corruption() {
        let (mut cipher, mut random) = new_cipher(1);
        let encrypted = cipher.encrypt(7, b"tables", &mut random);
        assert_eq!(
            new_cipher(2).0.decrypt(7, &encrypted),
            Err(DecryptError::WrongKey)
        );
    }

    #[test]
    fn nonces_never_repeat() {
        let (mut cipher, mut random) = new_cipher(1);
        let mut seen = std::collections::BTreeSet::new();
        for _ in 0..3 {
            for _ in 0..100 {
                let encrypted = cipher.encrypt(1, b"", &mut random);
                assert!(seen.insert(encrypted[KEY_ID_BYTES..HEADER_BYTES].to_vec()));
            }
            // Make the counter wrap around.
            cipher.nonce_counter = u32::MAX - 20;
            cipher.nonce_prefix = new_nonce_prefix(&mut random);
        }
        assert_eq!(format!("{:?}", LogKey::new([1; 32])), "LogKey(…)");
    }
}
