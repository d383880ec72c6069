//! Ed25519 keys and signatures in minisign's file formats (a comment line plus base64),
//! interoperable with the minisign tools. No I/O.

use crate::error::{Error, Result};
use base64::{Engine, engine::general_purpose::STANDARD};
use blake2::{Blake2b512, Digest as _};
use ring::rand::{SecureRandom as _, SystemRandom};
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use std::{fmt, str::FromStr};

/// Algorithm ID of a signature over the raw data.
const ALG_LEGACY: [u8; 2] = *b"Ed";
/// Algorithm ID of a signature over the data's BLAKE2b-512 hash. This is minisign's default.
const ALG_PREHASHED: [u8; 2] = *b"ED";
/// Maximum operations limit for deriving a key from a password. This is minisign's value, and it
/// also bounds memory use.
const OPERATIONS_MAX: u64 = 1 << 25;
const TRUSTED_PREFIX: &str = "trusted comment: ";
const UNTRUSTED_PREFIX: &str = "untrusted comment: ";

/// A public key for verifying signatures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublicKey {
    id: [u8; 8],
    key: [u8; 32],
}

/// A secret key for signing bundles.
pub struct SecretKey {
    id: [u8; 8],
    pair: Ed25519KeyPair,
}

impl PublicKey {
    /// Returns the minisign key ID.
    #[must_use]
    pub fn id(&self) -> String {
        format_key_id(&self.id)
    }

    /// Verifies `bytes` against the text of a `.minisig` file.
    pub fn verify(&self, bytes: &[u8], signature: &str) -> Result<()> {
        signature.parse::<Signature>()?.verify(bytes, &[*self])
    }
}

/// Formats the key as one line of base64 (`RW…`), as minisign accepts it on its command line.
impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = [&ALG_LEGACY[..], &self.id, &self.key].concat();
        f.write_str(&STANDARD.encode(bytes))
    }
}

impl FromStr for PublicKey {
    type Err = Error;

    /// Parses a public key file, or just its second line.
    fn from_str(text: &str) -> Result<Self> {
        let invalid =
            || Error::invalid("not a minisign public key: it is a line that begins with RW");
        let bytes: [u8; 42] = decode(payload(text)).ok_or_else(invalid)?;
        let (kind, rest) = bytes.split_first_chunk::<2>().ok_or_else(invalid)?;
        let (id, key) = rest.split_first_chunk::<8>().ok_or_else(invalid)?;
        let key = key.try_into().map_err(|_| invalid())?;
        if *kind == ALG_LEGACY {
            Ok(Self { id: *id, key })
        } else {
            Err(invalid())
        }
    }
}

impl SecretKey {
    /// Returns a new key, and its file without a password.
    pub fn generate() -> Result<(Self, String)> {
        let failed = || Error::internal("failed to get random bytes for a new key");
        let mut id = [0; 8];
        let mut seed = [0; 32];
        let random = SystemRandom::new();
        let filled = random.fill(&mut id).and(random.fill(&mut seed));
        filled.map_err(|_| failed())?;
        let pair = Ed25519KeyPair::from_seed_unchecked(&seed).map_err(|_| failed())?;
        // The salt, the limits and the checksum are for a password.
        let public = pair.public_key().as_ref();
        let bytes = [b"Ed\0\0B2", &[0; 48][..], &id, &seed, public, &[0; 32]].concat();
        let text = format!(
            "{UNTRUSTED_PREFIX}minisign secret key\n{}\n",
            STANDARD.encode(bytes)
        );
        Ok((Self { id, pair }, text))
    }

    /// Parses a minisign secret key file. Calls `password` if the key is encrypted. Decryption
    /// takes a few seconds and a gigabyte of memory.
    ///
    /// # Errors
    /// Fails if the text is not a secret key, the key is corrupt, or the password is wrong.
    pub fn parse(text: &str, password: &mut dyn FnMut() -> Result<String>) -> Result<Self> {
        let invalid = || Error::invalid("not a minisign secret key");
        let mut bytes: [u8; 158] = decode(payload(text)).ok_or_else(invalid)?;
        // The header has three algorithm IDs, the salt and two KDF limits. Then come the key and a
        // checksum, which minisign writes only for encrypted keys.
        let (head, key) = bytes.split_at_mut(54);
        let reason = match &*head {
            [b'E', b'd', 0, 0, b'B', b'2', ..] => {
                "it is damaged: its private and public keys do not match"
            }
            [b'E', b'd', b'S', b'c', b'B', b'2', derivation @ ..] => {
                let (salt, limits) = derivation.split_at(32);
                let params = scrypt_params(limits).ok_or_else(invalid)?;
                check_memory(&params)?;
                let mut stream = vec![0; key.len()];
                scrypt::scrypt(password()?.as_bytes(), salt, &params, &mut stream)
                    .map_err(|_| invalid())?;
                key.iter_mut().zip(stream).for_each(|(to, by)| *to ^= by);
                "wrong password"
            }
            _ => return Err(invalid()),
        };
        let field = |from: usize, to: usize| key.get(from..to).unwrap_or_default();
        let id = field(0, 8);
        let seed = field(8, 40);
        let public = field(40, 72);
        let pair = Ed25519KeyPair::from_seed_and_public_key(seed, public)
            .map_err(|_| Error::invalid(format!("secret key: {reason}")))?;
        let id = id.try_into().map_err(|_| invalid())?;
        Ok(Self { id, pair })
    }

    /// Returns the public key.
    #[must_use]
    pub fn public(&self) -> PublicKey {
        let mut key = [0; 32];
        key.copy_from_slice(self.pair.public_key().as_ref());
        PublicKey { id: self.id, key }
    }

    /// Signs `bytes` and returns the contents of a `.minisig` file. `comment` must be one line and
    /// is signed too.
    #[must_use]
    pub fn sign(&self, bytes: &[u8], comment: &str) -> String {
        let signature = self.pair.sign(&Blake2b512::digest(bytes));
        let global_message = [signature.as_ref(), comment.as_bytes()].concat();
        let global_signature = self.pair.sign(&global_message);
        let line = [&ALG_PREHASHED[..], &self.id, signature.as_ref()].concat();
        format!(
            "{UNTRUSTED_PREFIX}signature from skep\n{}\n{TRUSTED_PREFIX}{comment}\n{}\n",
            STANDARD.encode(line),
            STANDARD.encode(global_signature)
        )
    }
}

/// Fails if scrypt would not get its memory, in which case it aborts the process.
fn check_memory(params: &scrypt::Params) -> Result<()> {
    let bytes = (128 * u64::from(params.r())) << params.log_n();
    let mut probe = Vec::<u8>::new();
    let reserved = probe.try_reserve_exact(usize::try_from(bytes).unwrap_or(usize::MAX));
    // The compiler may otherwise assume that an unused allocation succeeds.
    std::hint::black_box(&probe);
    reserved.map_err(|_| {
        Error::invalid(format!(
            "unlocking this key needs {} MiB of memory: sign on a larger machine, or remove the \
             key's password there with \"minisign -C -W\"",
            bytes >> 20
        ))
    })
}

/// A parsed but unverified `.minisig` file.
#[derive(Clone, Debug)]
pub(crate) struct Signature {
    id: [u8; 8],
    is_hashed: bool,
    signature: [u8; 64],
    comment: String,
    global_signature: [u8; 64],
}

impl FromStr for Signature {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let invalid = || Error::invalid("not a minisign signature");
        let mut lines = text.lines();
        let mut next = || lines.next().ok_or_else(invalid);
        if !next()?.starts_with(UNTRUSTED_PREFIX) {
            return Err(invalid());
        }
        let line: [u8; 74] = decode(next()?).ok_or_else(invalid)?;
        let comment = next()?
            .strip_prefix(TRUSTED_PREFIX)
            .ok_or_else(invalid)?
            .to_owned();
        let global_signature = decode(next()?).ok_or_else(invalid)?;
        let (kind, rest) = line.split_first_chunk::<2>().ok_or_else(invalid)?;
        let (id, signature) = rest.split_first_chunk::<8>().ok_or_else(invalid)?;
        if ![ALG_LEGACY, ALG_PREHASHED].contains(kind) {
            return Err(invalid());
        }
        Ok(Self {
            id: *id,
            is_hashed: *kind == ALG_PREHASHED,
            signature: signature.try_into().map_err(|_| invalid())?,
            comment,
            global_signature,
        })
    }
}

impl Signature {
    /// Returns the key ID that the signature claims.
    pub(super) fn id(&self) -> String {
        format_key_id(&self.id)
    }

    /// Verifies the signature of `bytes` with the key in `keys` that has the signature's key ID.
    pub(crate) fn verify(&self, bytes: &[u8], keys: &[PublicKey]) -> Result<()> {
        let Some(key) = keys.iter().find(|key| key.id == self.id) else {
            let key_ids: Vec<String> = keys.iter().map(PublicKey::id).collect();
            return Err(Error::invalid(format!(
                "it is signed by the key {}, and only {} may sign here",
                self.id(),
                key_ids.join(", ")
            )));
        };
        let hash = Blake2b512::digest(bytes);
        let signed = if self.is_hashed { &hash[..] } else { bytes };
        let global_message = [&self.signature, self.comment.as_bytes()].concat();
        let key = UnparsedPublicKey::new(&ED25519, key.key);
        let is_valid = key.verify(signed, &self.signature).is_ok()
            && key.verify(&global_message, &self.global_signature).is_ok();
        if is_valid {
            Ok(())
        } else {
            Err(Error::invalid(format!(
                "its signature by the key {} is invalid: it was changed after it was signed",
                self.id()
            )))
        }
    }
}

/// Derives scrypt parameters (RFC 7914) from an operations limit and a memory limit in bytes, as
/// libsodium does. Returns `None` if they exceed any that minisign uses.
fn scrypt_params(limits: &[u8]) -> Option<scrypt::Params> {
    /// scrypt's block size `r`, in units of 128 bytes.
    const BLOCK_SIZE: u32 = 8;
    let (operations, memory) = limits.split_first_chunk()?;
    let operations = u64::from_le_bytes(*operations).max(1 << 15);
    let memory = u64::from_le_bytes(memory.try_into().ok()?);
    if operations > OPERATIONS_MAX {
        return None;
    }
    let steps = operations / 4 / u64::from(BLOCK_SIZE);
    let log_n = steps
        .min(memory / 128 / u64::from(BLOCK_SIZE))
        .max(2)
        .ilog2();
    let parallelism = u32::try_from(steps >> log_n).ok()?;
    scrypt::Params::new(u8::try_from(log_n).ok()?, BLOCK_SIZE, parallelism).ok()
}

/// Formats a key ID as minisign does: a little-endian number in hex.
fn format_key_id(id: &[u8; 8]) -> String {
    format!("{:016X}", u64::from_le_bytes(*id))
}

/// Returns the first line that is not an untrusted comment.
fn payload(text: &str) -> &str {
    let mut lines = text
        .lines()
        .filter(|line| !line.starts_with(UNTRUSTED_PREFIX));
    lines.next().unwrap_or_default()
}

fn decode<const LENGTH: usize>(line: &str) -> Option<[u8; LENGTH]> {
    STANDARD.decode(line.trim()).ok()?.try_into().ok()
}
