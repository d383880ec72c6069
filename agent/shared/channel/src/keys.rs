//! The keys of a channel.
//!
//! | key | is kept | does |
//! |---|---|---|
//! | recovery key | offline | signs the *grant*, which names the signing key |
//! | signing key | in the roster | signs orders |
//! | site key | in the roster, and on its site | seals that site's orders and reports |
//! | key pair | on its site, and the public half in the roster | does that too, after a rekey |
//! | shared key | in each owner's `sites.key` | seals the roster in the channel |

use crate::pairs;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use ring::rand::{SecureRandom as _, SystemRandom};
use skep_images::bundle::{PublicKey, SecretKey};
use skep_model::site::{KeyPair, Site};
use skep_site_control::{Roster, SERIALS_PER_KEY};
use std::ops::Range;

pub(crate) const KEY_BYTES: usize = 32;
/// Begins the text that the recovery key signs, so that no other signature of it is a grant.
const GRANT_START: &str = "skep-grant-1";

pub(crate) fn random_bytes<const N: usize>() -> Result<[u8; N], String> {
    let mut bytes = [0; N];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| "failed to get random bytes from the system".to_owned())?;
    Ok(bytes)
}

/// Returns a site key, a shared key, or a passphrase.
///
/// # Errors
/// The system gives no random bytes.
pub fn new_site_key() -> Result<String, String> {
    Ok(STANDARD.encode(random_bytes::<KEY_BYTES>()?))
}

/// Returns the passphrase of the nightly backups of the site with this key, until its orders are
/// sealed to its key pair. It reveals nothing of the key.
///
/// # Errors
/// The key is damaged.
pub fn backup_passphrase(site_key: &str) -> Result<String, String> {
    let secret = SiteKey::parse(site_key)?.secret;
    Ok(STANDARD.encode(hmac::sign(&secret, b"backup")))
}

/// Returns every passphrase that a site's nightly backups have had. New ones get the last.
///
/// # Errors
/// The site's key is damaged.
pub fn backup_passphrases(site: &Site) -> Result<Vec<String>, String> {
    let mut passphrases = vec![backup_passphrase(&site.enrolment.key)?];
    if let Some(seal) = &site.order.seal {
        passphrases.extend_from_slice(&seal.backup_passphrases);
    }
    Ok(passphrases)
}

pub(crate) fn decode_key(text: &str) -> Result<[u8; KEY_BYTES], String> {
    let bytes = STANDARD.decode(text).unwrap_or_default();
    bytes
        .try_into()
        .map_err(|_| "the site's key is damaged".to_owned())
}

pub(crate) struct SiteKey {
    pub(crate) secret: hmac::Key,
}

impl SiteKey {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, &decode_key(text)?);
        Ok(Self { secret })
    }

    /// Returns the cipher of the one file whose salt this is. Its nonce can therefore be fixed.
    fn cipher(&self, salt: &[u8]) -> Option<(LessSafeKey, Nonce)> {
        let key = hmac::sign(&self.secret, &[b"key", salt].concat());
        let key = UnboundKey::new(&CHACHA20_POLY1305, key.as_ref()).ok()?;
        let nonce = Nonce::assume_unique_for_key([0; NONCE_LEN]);
        Some((LessSafeKey::new(key), nonce))
    }

    /// Encrypts `content` for the file at `path`, so that it opens under no other. The salt follows
    /// from both, so the same order is the same file, and is not uploaded again.
    pub(crate) fn seal(&self, path: &str, mut content: Vec<u8>) -> Result<Vec<u8>, String> {
        let whole = [b"salt", path.as_bytes(), b"\0", &content].concat();
        let salt = hmac::sign(&self.secret, &whole);
        let sealed = self.cipher(salt.as_ref()).and_then(|(key, nonce)| {
            key.seal_in_place_append_tag(nonce, Aad::from(path), &mut content)
                .ok()
        });
        sealed.ok_or_else(|| format!("failed to encrypt {path}"))?;
        Ok([salt.as_ref(), &content].concat())
    }

    pub(crate) fn open(&self, path: &str, sealed: &[u8]) -> Option<Vec<u8>> {
        let (salt, encrypted) = sealed.split_at_checked(KEY_BYTES)?;
        let (key, nonce) = self.cipher(salt)?;
        let mut bytes = encrypted.to_vec();
        let content = key.open_in_place(nonce, Aad::from(path), &mut bytes).ok()?;
        Some(content.to_vec())
    }
}

/// Signs the orders of one roster, and opens its reports.
pub struct Signer {
    pub(crate) key: SecretKey,
    pub(crate) grant: String,
    pub(crate) pair: KeyPair,
    pub(crate) generation: u64,
}

impl Signer {
    /// # Errors
    /// The roster's key is damaged.
    pub fn of(roster: &Roster) -> Result<Self, String> {
        let mut no_password = || Ok(String::new());
        let key = SecretKey::parse(&roster.signing_key, &mut no_password);
        Ok(Self {
            key: key.map_err(|error| format!("the signing key: {error}"))?,
            grant: roster.grant.clone(),
            pair: pairs::of_owner(&roster.signing_key),
            generation: roster.generation,
        })
    }

    /// Gives a roster a new signing key, whose orders outrank all of earlier generations.
    ///
    /// # Errors
    /// `recovery` is not the roster's recovery key.
    pub fn replace(
        roster: &mut Roster,
        recovery: &SecretKey,
        generation: u64,
    ) -> Result<(), String> {
        if recovery.public().to_string() != roster.recovery_key {
            return Err(format!(
                "the key {} is not the recovery key of these sites: give the one that \"skep sites \
                 init\" wrote",
                recovery.public().id()
            ));
        }
        let (key, text) = SecretKey::generate().map_err(|error| error.message)?;
        let statement = format!("{GRANT_START} {generation} {}\n", key.public());
        roster.grant = format!(
            "{statement}{}",
            recovery.sign(statement.as_bytes(), "grant")
        );
        roster.signing_key = text;
        roster.generation = generation;
        Ok(())
    }
}

/// Returns the key that a grant names, and the serials that this key may sign.
pub(crate) fn read_grant(grant: &str, recovery: &str) -> Result<(PublicKey, Range<u64>), String> {
    let recovery = recovery
        .parse::<PublicKey>()
        .map_err(|error| error.message)?;
    let end = grant.find('\n').map_or(0, |at| at + 1);
    let (statement, signature) = grant.split_at(end);
    let verified = recovery.verify(statement.as_bytes(), signature);
    verified.map_err(|error| format!("its signing key is not this channel's: {error}"))?;
    let parsed = || {
        let (generation, key) = statement
            .strip_prefix(GRANT_START)?
            .trim()
            .split_once(' ')?;
        let first = generation
            .parse::<u64>()
            .ok()?
            .checked_mul(SERIALS_PER_KEY)?;
        Some((
            key.parse().ok()?,
            first..first.checked_add(SERIALS_PER_KEY)?,
        ))
    };
    parsed().ok_or_else(|| "its grant is invalid".to_owned())
}
