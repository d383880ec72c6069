//! Encrypts a bundle's secrets with a passphrase that only the users know. Backups use the same
//! key derivation and cipher.

use crate::args::command::Invocation;
use crate::files;
use crate::output::exit::{CliResult, Exit};
use crate::output::prompt::read_secret;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::pbkdf2;
use ring::rand::{SecureRandom, SystemRandom};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::num::NonZeroU32;

pub(super) const FLAGS: &str = ". passphrase-file string Read the passphrase of the secrets from here, not from standard input";

/// OWASP's recommendation for PBKDF2 with SHA-256. Takes half a second on a small node.
pub(crate) const ROUNDS: NonZeroU32 = NonZeroU32::new(600_000).unwrap();
/// Upper limit, so that a malicious bundle cannot tie up the CPU.
pub(crate) const ROUNDS_MAX: u32 = 10_000_000;
pub(crate) const SALT_BYTES: usize = 16;
const PASSPHRASE_BYTES_MAX: u64 = 4 << 10;

/// Secret contents, keyed by their names in the stack file.
pub(super) type Secrets = BTreeMap<String, Vec<u8>>;

/// The encrypted secrets as stored in a bundle. Binary fields are base64.
#[derive(Serialize, Deserialize)]
struct EncryptedSecrets {
    /// Iterations of PBKDF2 with HMAC-SHA-256.
    rounds: u32,
    salt: String,
    /// ChaCha20-Poly1305 ciphertext. The key is used once, so no nonce is stored.
    sealed: String,
}

/// A passphrase as the user gave it.
pub(crate) struct Passphrase {
    /// Seals new files.
    pub(crate) text: String,
    /// What 0.2.0 and older, which decoded no file, may have sealed with.
    undecoded: String,
}

impl Passphrase {
    pub(crate) fn new(bytes: &[u8]) -> Self {
        let text = skep_units::text::decode(bytes).trim().to_owned();
        let undecoded = match String::from_utf8_lossy(bytes).trim() {
            same if same == text => format!("\u{feff}{text}"),
            other => other.to_owned(),
        };
        Self { text, undecoded }
    }

    /// Tries `open` with both forms. Returns its result and the form that worked.
    pub(crate) fn unlock<T>(&self, open: impl Fn(&str) -> CliResult<T>) -> CliResult<(T, &str)> {
        match open(&self.text) {
            Ok(opened) => Ok((opened, &self.text)),
            Err(_) => Ok((open(&self.undecoded)?, &self.undecoded)),
        }
    }

    /// Decrypts a bundle's secrets.
    pub(super) fn decrypt(&self, encrypted: &[u8]) -> CliResult<Secrets> {
        Ok(self.unlock(|form| decrypt(encrypted, form))?.0)
    }
}

/// Reads the passphrase from `--passphrase-file`, or prompts for it.
pub(crate) fn read(inv: &Invocation, prompt: &str) -> CliResult<Passphrase> {
    read_if_given(inv, prompt)?.ok_or_else(|| Exit::failure("the passphrase is empty"))
}

/// Like [`read`], but returns `None` for an empty passphrase.
pub(super) fn read_if_given(inv: &Invocation, prompt: &str) -> CliResult<Option<Passphrase>> {
    let bytes = match inv.flags.str("passphrase-file") {
        "" => read_secret(prompt)?.into_bytes(),
        path => files::read(path, PASSPHRASE_BYTES_MAX)?,
    };
    Ok(Some(Passphrase::new(&bytes)).filter(|it| !it.text.is_empty()))
}

pub(crate) fn random_salt() -> CliResult<[u8; SALT_BYTES]> {
    let mut salt = [0; SALT_BYTES];
    let rng_error = |_| Exit::failure("failed to get random bytes from the kernel");
    SystemRandom::new().fill(&mut salt).map_err(rng_error)?;
    Ok(salt)
}

pub(super) fn encrypt(secrets: &Secrets, passphrase: &str) -> CliResult<Vec<u8>> {
    let salt = random_salt()?;
    let encoded: BTreeMap<&String, String> = secrets
        .iter()
        .map(|(name, content)| (name, STANDARD.encode(content)))
        .collect();
    let mut bytes = to_json(&encoded)?;
    let key = derive_key(passphrase, &salt, ROUNDS)?;
    key.seal_in_place_append_tag(nonce(), Aad::empty(), &mut bytes)
        .map_err(|_| Exit::failure("the secrets are too large to encrypt"))?;
    to_json(&EncryptedSecrets {
        rounds: ROUNDS.get(),
        salt: STANDARD.encode(salt),
        sealed: STANDARD.encode(bytes),
    })
}

pub(super) fn decrypt(encrypted: &[u8], passphrase: &str) -> CliResult<Secrets> {
    let damaged = || Exit::failure("the bundle's secrets are damaged");
    let decode = |text: &str| STANDARD.decode(text).map_err(|_| damaged());
    let encrypted: EncryptedSecrets = serde_json::from_slice(encrypted).map_err(|_| damaged())?;
    let rounds = NonZeroU32::new(encrypted.rounds).filter(|rounds| rounds.get() <= ROUNDS_MAX);
    let key = derive_key(
        passphrase,
        &decode(&encrypted.salt)?,
        rounds.ok_or_else(damaged)?,
    )?;
    let mut bytes = decode(&encrypted.sealed)?;
    let plaintext = key
        .open_in_place(nonce(), Aad::empty(), &mut bytes)
        .map_err(|_| Exit::failure("failed to decrypt the bundle's secrets: wrong passphrase"))?;
    let encoded: BTreeMap<String, String> =
        serde_json::from_slice(plaintext).map_err(|_| damaged())?;
    let decoded = encoded.into_iter();
    decoded
        .map(|(name, text)| Ok((name, decode(&text)?)))
        .collect()
}

fn to_json(value: &impl Serialize) -> CliResult<Vec<u8>> {
    serde_json::to_vec(value).map_err(|e| Exit::failure(e.to_string()))
}

pub(crate) fn derive_key(
    passphrase: &str,
    salt: &[u8],
    rounds: NonZeroU32,
) -> CliResult<LessSafeKey> {
    let mut key = [0; 32];
    let algorithm = pbkdf2::PBKDF2_HMAC_SHA256;
    pbkdf2::derive(algorithm, rounds, salt, passphrase.as_bytes(), &mut key);
    let key = UnboundKey::new(&CHACHA20_POLY1305, &key);
    key.map(LessSafeKey::new)
        .map_err(|_| Exit::failure("failed to derive a key from the passphrase"))
}

/// Returns a fixed nonce. This is safe because every file has its own salt and thus its own key.
pub(crate) fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_sealed_with_an_undecoded_file_still_opens() {
        let opens = |given: &[u8], sealed_with: &[u8]| {
            let old = String::from_utf8_lossy(sealed_with);
            let open = |form: &str| (form == old.trim()).then_some(()).ok_or(Exit::quiet(1));
            Passphrase::new(given).unlock(open).is_ok()
        };
        for file in [
            &b"\xef\xbb\xbfa\r\n"[..],
            b"\xff\xfea\0\r\0\n\0",
            b"a\r\nb",
            b"K\xfcche",
        ] {
            assert!(opens(file, file) && !opens(b"b", file), "{file:?}");
        }
        assert!(opens(b"a", b"\xef\xbb\xbfa\r\n"));
    }

    #[test]
    fn decryption_needs_the_right_passphrase_and_valid_parameters() {
        let secrets = Secrets::from([("password".to_owned(), vec![0, 255, 7])]);
        let encrypted = encrypt(&secrets, "open sesame").unwrap();
        assert_eq!(decrypt(&encrypted, "open sesame").unwrap(), secrets);
        let error = decrypt(&encrypted, "open says me").unwrap_err();
        assert!(error.message.contains("passphrase"), "{error:?}");
        let too_many_rounds = String::from_utf8(encrypted)
            .unwrap()
            .replace("600000", "4000000000");
        assert!(decrypt(too_many_rounds.as_bytes(), "open sesame").is_err());
        assert!(decrypt(b"{}", "x").is_err());
    }
}
