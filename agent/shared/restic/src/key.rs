//! restic's encryption: a random IV, the ciphertext of AES-256-CTR, and its Poly1305-AES tag.

use crate::base64_bytes;
use aes::cipher::{BlockCipherEncrypt as _, KeyInit as _, KeyIvInit as _, StreamCipher as _};
use aes::{Aes128, Aes256};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use poly1305::Poly1305;
use poly1305::universal_hash::UniversalHash as _;
use ring::rand::SystemRandom;
use serde::{Deserialize, Serialize};
use std::{fmt, io};
use subtle::ConstantTimeEq as _;

const BLOCK_BYTES: usize = 16;
/// What the IV and the tag add to a plaintext.
pub(crate) const OVERHEAD_BYTES: usize = 2 * BLOCK_BYTES;
/// With these, scrypt takes 32 MiB. restic's own take up to twice that, and OWASP's more than a small board has.
const SCRYPT_LOG_N: u8 = 15;
const SCRYPT_R: u32 = 8;
const SCRYPT_P: u32 = 3;

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Key {
    mac: MacKey,
    #[serde(with = "base64_bytes")]
    encrypt: [u8; 32],
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct MacKey {
    #[serde(with = "base64_bytes")]
    k: [u8; 16],
    #[serde(with = "base64_bytes")]
    r: [u8; 16],
}

impl fmt::Debug for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Key")
    }
}

pub fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    let filled = ring::rand::SecureRandom::fill(&SystemRandom::new(), &mut bytes);
    filled.map_err(|_| io::Error::other("the system gives no random numbers"))?;
    Ok(bytes)
}

impl Key {
    pub fn generate() -> io::Result<Self> {
        random().map(Self::from_bytes)
    }

    fn from_bytes(bytes: [u8; 64]) -> Self {
        Self {
            encrypt: std::array::from_fn(|place| bytes[place]),
            mac: MacKey {
                k: std::array::from_fn(|place| bytes[32 + place]),
                r: std::array::from_fn(|place| bytes[48 + place]),
            },
        }
    }

    /// Returns the content of a file in `keys`, which gives this key to restic for the passphrase.
    pub(crate) fn to_file(&self, passphrase: &str, created: &str) -> io::Result<Vec<u8>> {
        let salt: [u8; 64] = random()?;
        let mut derived = [0; 64];
        let parameters = scrypt::Params::new(SCRYPT_LOG_N, SCRYPT_R, SCRYPT_P);
        let parameters = parameters.map_err(|error| io::Error::other(error.to_string()))?;
        scrypt::scrypt(passphrase.as_bytes(), &salt, &parameters, &mut derived)
            .map_err(|error| io::Error::other(error.to_string()))?;
        let sealed = Self::from_bytes(derived).seal(&serde_json::to_vec(self)?)?;
        Ok(serde_json::to_vec(&serde_json::json!({
            "created": created,
            "username": "skep",
            "hostname": "",
            "kdf": "scrypt",
            "N": 1 << SCRYPT_LOG_N,
            "r": SCRYPT_R,
            "p": SCRYPT_P,
            "salt": STANDARD.encode(salt),
            "data": STANDARD.encode(sealed),
        }))?)
    }

    fn apply_keystream(&self, iv: &[u8; BLOCK_BYTES], bytes: &mut [u8]) {
        ctr::Ctr128BE::<Aes256>::new(&self.encrypt.into(), iv.into()).apply_keystream(bytes);
    }

    fn tag(&self, iv: &[u8; BLOCK_BYTES], ciphertext: &[u8]) -> [u8; BLOCK_BYTES] {
        let mut pad = (*iv).into();
        Aes128::new(&self.mac.k.into()).encrypt_block(&mut pad);
        let mut key = [0; 32];
        key[..BLOCK_BYTES].copy_from_slice(&self.mac.r);
        key[BLOCK_BYTES..].copy_from_slice(&pad);
        let mut mac = Poly1305::new(&key.into());
        // Only this method takes several blocks at once.
        let (blocks, rest) = ciphertext.as_chunks::<BLOCK_BYTES>();
        mac.update_padded(blocks.as_flattened());
        mac.compute_unpadded(rest).into()
    }

    pub(crate) fn seal_onto(&self, sealed: &mut Vec<u8>, plain: &[u8]) -> io::Result<()> {
        let iv = random()?;
        sealed.extend_from_slice(&iv);
        let start = sealed.len();
        sealed.extend_from_slice(plain);
        self.apply_keystream(&iv, &mut sealed[start..]);
        let tag = self.tag(&iv, &sealed[start..]);
        sealed.extend_from_slice(&tag);
        Ok(())
    }

    pub(crate) fn seal(&self, plain: &[u8]) -> io::Result<Vec<u8>> {
        let mut sealed = Vec::with_capacity(plain.len() + OVERHEAD_BYTES);
        self.seal_onto(&mut sealed, plain).map(|()| sealed)
    }

    /// Returns `None` unless this key has sealed exactly these bytes.
    pub(crate) fn open(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        let (iv, rest) = sealed.split_first_chunk()?;
        let (ciphertext, tag) = rest.split_last_chunk::<BLOCK_BYTES>()?;
        let is_authentic: bool = self.tag(iv, ciphertext).ct_eq(tag).into();
        let mut plain = is_authentic.then(|| ciphertext.to_vec())?;
        self.apply_keystream(iv, &mut plain);
        Some(plain)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_changed_or_missing_byte_is_noticed() {
        let key = Key::generate().unwrap();
        let sealed = key.seal(&[7; 37]).unwrap();
        assert_eq!(key.open(&sealed).unwrap(), [7; 37]);
        assert_eq!(Key::generate().unwrap().open(&sealed), None);
        for place in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[place] ^= 1;
            assert_eq!(key.open(&changed), None, "{place}");
            assert_eq!(key.open(&sealed[..place]), None, "{place}");
        }
    }
}
