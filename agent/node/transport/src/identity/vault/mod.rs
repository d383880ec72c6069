//! Stores the node's secrets: the Raft log's encryption key and the node key.
//!
//! Owns `DATA/node/seal` and `DATA/node/key`. Without autolock, both keys are readable by
//! anyone who has the disk. With autolock there is no `key` file, and `seal` holds both keys,
//! encrypted with the unlock key that the cluster's managers share. The file is replaced
//! atomically, so after a power failure it is intact under either the old or the new unlock
//! key. Swarm also uses one file: it keeps its log key in the headers of its TLS key.
//!
//! ```text
//!   seal = Plain(log key) | Open { log key, older ones, version }
//!        | Locked(nonce, ChaCha20-Poly1305 of { log key, older ones, node key, version })
//! ```
//!
//! A new unlock key also rotates the log key, because the previous log key was stored in
//! plain text or under a key that is no longer secret. The old log key is kept until no data
//! is encrypted with it ([`Vault::drop_old_log_keys`]).
//!
//! **Invariant:** the autolock setting with the highest Raft log index wins. A log that lost
//! its tail in a power failure cannot revert the setting.
//!
//! The node key is the node's identity and is not rotated, unlike Swarm's TLS key. Its file
//! is overwritten before it is removed, but flash storage may retain old blocks. If a node
//! was created before autolock was enabled and its disk is lost, remove it from the swarm.

#[cfg(test)]
mod tests;

use super::NodeKey;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};
use skep_base::error::{Error, Result};
use skep_base::{damage, disk, mirror};
use skep_control::engine::{KEY_BYTES, LogKey, LogKeys};
use skep_model::{Lock, UnlockKey};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The name of the secrets file in `DATA/node`.
const SECRETS_FILE: &str = "seal";
/// What follows from the loss of a member's key.
const KEY_LOST: &str = "this node has lost its key, so it runs its containers but cannot reach its \
    swarm: run `swarm leave --force`, join again, and remove the old node with `node rm`";
const KEY_FILE: &str = "key";
/// The AEAD associated data, which binds the ciphertext to this purpose.
const AAD: &[u8] = b"skep seal 1";
/// Maximum number of previous encryption keys kept for the Raft log. Each is dropped once the log
/// has been rewritten under the new key, so few ever accumulate.
const OLD_KEYS_MAX: usize = 8;

type Key = [u8; KEY_BYTES];

/// The on-disk format. Add new variants only at the end.
#[derive(Serialize, Deserialize)]
enum VaultRecord {
    Plain(Key),
    Open {
        log: Key,
        #[serde(rename = "before")]
        previous: Vec<Key>,
        version: u64,
    },
    /// Encrypted [`Secrets`].
    Locked(Vec<u8>),
}

/// The plaintext of `VaultRecord::Locked`. Add new fields only at the end.
#[derive(Serialize, Deserialize)]
struct Secrets {
    log: Key,
    #[serde(rename = "before")]
    previous: Vec<Key>,
    /// The node key, as PEM.
    node: String,
    version: u64,
}

/// The contents of an unlocked vault.
#[derive(Clone)]
struct UnlockedVault {
    log: LogKeys,
    node: Arc<NodeKey>,
    /// The autolock setting that was applied last.
    lock: Lock,
    /// The version of the setting that is stored on disk.
    stored_version: u64,
}

/// The node's secrets.
#[derive(Clone)]
pub struct Vault {
    dir: PathBuf,
    /// `None` while the vault is locked.
    unlocked: Option<UnlockedVault>,
    /// Why the vault stays locked whatever the unlock key: it is damaged.
    loss: Option<String>,
}

impl Vault {
    /// Opens the vault in `dir`, which is `DATA/node`, and generates any missing keys. An
    /// encrypted vault stays locked. So does that of a member whose node key is lost, because
    /// another key would make it another node. Blocks on the disk.
    ///
    /// # Errors
    /// Fails if the keys of a new node cannot be written.
    pub(super) fn open(dir: &Path) -> Result<Self> {
        let mut vault = Self {
            dir: dir.to_owned(),
            unlocked: None,
            loss: None,
        };
        let seal_path = dir.join(SECRETS_FILE);
        let key_path = dir.join(KEY_FILE);
        let is_member = dir.join(super::MEMBER_FILE).exists();
        let seal = if is_member {
            mirror::read_required(&seal_path)
        } else {
            mirror::read(&seal_path)
        };
        let mut damaged = seal.is_err().then_some(&seal_path);
        let log = match seal {
            // A power failure during locking may have left the plaintext key behind.
            Ok(Some(VaultRecord::Locked(_))) => return wipe_key(&key_path).map(|()| vault),
            Ok(Some(VaultRecord::Plain(log))) => Some((LogKey::new(log).into(), 0)),
            Ok(Some(VaultRecord::Open {
                log,
                previous,
                version,
            })) => Some((to_log_keys(log, previous), version)),
            Ok(None) => None,
            Err(error) => {
                log::error!("{error}");
                damage::report(&seal_path, "a Raft log on this node cannot be decrypted");
                // The key may still be recovered from it by hand.
                let _ = fs::hard_link(&seal_path, seal_path.with_extension("damaged"));
                None
            }
        };
        let node = NodeKey::read(&key_path, is_member).unwrap_or_else(|error| {
            log::error!("{error}");
            damage::report(&key_path, "this node has lost its key");
            damaged = Some(&key_path);
            None
        });
        if node.is_none() && is_member {
            return Ok(vault.lost(damaged.unwrap_or(&key_path), KEY_LOST));
        }
        match (UnlockedVault::complete(dir, log, node), damaged) {
            (Err(error), Some(path)) => {
                let remedy = format!("{error}: restart the agent when the disk can be written");
                return Ok(vault.lost(path, &remedy));
            }
            (unlocked, _) => vault.unlocked = Some(unlocked?),
        }
        Ok(vault)
    }

    fn lost(mut self, path: &Path, remedy: &str) -> Self {
        damage::report(path, remedy);
        self.loss = Some(format!("{} is damaged: {remedy}", path.display()));
        self
    }

    /// Returns why no unlock key opens this vault, if it is damaged.
    pub(super) fn loss(&self) -> Option<&str> {
        self.loss.as_deref()
    }

    pub(super) fn node_key(&self) -> Option<&Arc<NodeKey>> {
        self.unlocked.as_ref().map(|unlocked| &unlocked.node)
    }

    /// Returns the Raft log's encryption keys, or `None` if the vault is locked.
    pub(super) fn log_keys(&self) -> Option<&LogKeys> {
        self.unlocked.as_ref().map(|unlocked| &unlocked.log)
    }

    /// Returns the current autolock setting, or `None` if the vault is locked.
    pub fn autolock(&self) -> Option<&Lock> {
        self.unlocked.as_ref().map(|unlocked| &unlocked.lock)
    }

    /// Decrypts the secrets into memory, without changing the disk. Blocks on the disk.
    ///
    /// # Errors
    /// Returns Docker's error message for a wrong key.
    pub(super) fn unlock(&mut self, key: &UnlockKey) -> Result<()> {
        let path = self.dir.join(SECRETS_FILE);
        let Some(VaultRecord::Locked(mut ciphertext)) = mirror::read(&path)? else {
            return Err(Error::internal(format!("{}: not locked", path.display())));
        };
        let secrets: Secrets = decrypt(key, &mut ciphertext)?;
        self.unlocked = Some(UnlockedVault {
            log: to_log_keys(secrets.log, secrets.previous),
            node: Arc::new(NodeKey::from_pem(&secrets.node)?),
            lock: Lock {
                key: Some(key.clone()),
                version: secrets.version,
            },
            stored_version: secrets.version,
        });
        Ok(())
    }

    /// Drops the secrets that [`Vault::unlock`] decrypted.
    pub(super) fn relock(&mut self) {
        self.unlocked = None;
    }

    /// Applies an autolock setting and stores it durably. Returns the new log key, if it was
    /// rotated. Writes nothing if nothing changes. Blocks on the disk.
    pub fn apply_autolock(&mut self, lock: &Lock) -> Result<Option<LogKey>> {
        let Some(unlocked) = &mut self.unlocked else {
            return Ok(None);
        };
        let is_reset = lock.version == 0;
        if !is_reset && lock.version <= unlocked.lock.version {
            return Ok(None);
        }
        let restarts_versions = is_reset && unlocked.stored_version != 0;
        if lock.key == unlocked.lock.key && !restarts_versions {
            unlocked.lock.version = lock.version;
            return Ok(None);
        }
        let mut next = UnlockedVault {
            lock: lock.clone(),
            ..unlocked.clone()
        };
        let rotates_key = lock.key.is_some() && next.log.before.len() < OLD_KEYS_MAX;
        if rotates_key {
            let fresh = LogKey::new(random()?);
            let previous = std::mem::replace(&mut next.log.now, fresh);
            next.log.before.push(previous);
        }
        let current = next.log.now.clone();
        self.unlocked = Some(next.persist(&self.dir)?);
        Ok(rotates_key.then_some(current))
    }

    /// Drops the old log keys, now that the whole log is encrypted with `key`. Blocks on the disk.
    pub fn drop_old_log_keys(&mut self, key: &LogKey) -> Result<()> {
        let is_last =
            |unlocked: &&UnlockedVault| unlocked.log.now == *key && !unlocked.log.before.is_empty();
        let Some(unlocked) = self.unlocked.as_ref().filter(is_last) else {
            return Ok(());
        };
        let next = UnlockedVault {
            log: key.clone().into(),
            ..unlocked.clone()
        };
        self.unlocked = Some(next.persist(&self.dir)?);
        Ok(())
    }

    /// Discards the locked secrets and generates new keys, which gives the node a new identity.
    /// Blocks on the disk.
    pub(super) fn reset(&mut self) -> Result<()> {
        self.unlocked = Some(UnlockedVault::complete(&self.dir, None, None)?);
        self.loss = None;
        Ok(())
    }
}

impl UnlockedVault {
    /// Returns a vault without autolock. Generates and stores the keys that are not given.
    fn complete(dir: &Path, log: Option<(LogKeys, u64)>, node: Option<NodeKey>) -> Result<Self> {
        let is_stored = log.is_some() && node.is_some();
        let (log, version) = match log {
            Some(log) => log,
            None => (LogKey::new(random()?).into(), 0),
        };
        let vault = Self {
            log,
            node: Arc::new(node.map_or_else(NodeKey::generate, Ok)?),
            lock: Lock { key: None, version },
            stored_version: version,
        };
        if is_stored {
            Ok(vault)
        } else {
            vault.persist(dir)
        }
    }

    /// Writes the vault durably, and returns it with `stored_version` updated.
    fn persist(mut self, dir: &Path) -> Result<Self> {
        self.write(dir)?;
        self.stored_version = self.lock.version;
        Ok(self)
    }

    /// Writes both files, in an order that keeps the node key recoverable after a crash between
    /// them.
    fn write(&self, dir: &Path) -> Result<()> {
        let log = *self.log.now.bytes();
        let version = self.lock.version;
        let previous: Vec<Key> = self.log.before.iter().map(|key| *key.bytes()).collect();
        let secrets_path = dir.join(SECRETS_FILE);
        let key = dir.join(KEY_FILE);
        match &self.lock.key {
            Some(unlock) => {
                let node = self.node.to_pem();
                let secrets = Secrets {
                    log,
                    previous,
                    node,
                    version,
                };
                let stored = VaultRecord::Locked(encrypt(unlock, &secrets)?);
                mirror::write(&secrets_path, &stored)?;
                wipe_key(&key)
            }
            None => {
                self.node.write(&key)?;
                let stored = match (version, previous.is_empty()) {
                    (0, true) => VaultRecord::Plain(log),
                    _ => VaultRecord::Open {
                        log,
                        previous,
                        version,
                    },
                };
                mirror::write(&secrets_path, &stored)
            }
        }
    }
}

fn to_log_keys(current: Key, previous: Vec<Key>) -> LogKeys {
    LogKeys {
        now: LogKey::new(current),
        before: previous.into_iter().map(LogKey::new).collect(),
    }
}

fn cipher(key: &UnlockKey) -> Result<LessSafeKey> {
    UnboundKey::new(&CHACHA20_POLY1305, key.bytes())
        .map(LessSafeKey::new)
        .map_err(|_| Error::internal("the unlock key is not a valid cipher key"))
}

/// Encrypts the secrets and returns the nonce, ciphertext and tag. A random nonce is safe because a
/// key encrypts only a few records per year.
fn encrypt(key: &UnlockKey, secrets: &Secrets) -> Result<Vec<u8>> {
    let mut body = postcard::to_vec(secrets).map_err(|e| crypto_error(&e))?;
    let nonce: [u8; NONCE_LEN] = random()?;
    let cipher = cipher(key)?;
    let unique = Nonce::assume_unique_for_key(nonce);
    cipher
        .seal_in_place_append_tag(unique, Aad::from(AAD), &mut body)
        .map_err(|e| crypto_error(&e))?;
    Ok([&nonce[..], &body].concat())
}

fn decrypt(key: &UnlockKey, ciphertext: &mut [u8]) -> Result<Secrets> {
    let (nonce, body) = ciphertext
        .split_first_chunk_mut::<NONCE_LEN>()
        .ok_or_else(|| crypto_error(&"it is too short"))?;
    let nonce = Nonce::assume_unique_for_key(*nonce);
    let plaintext = cipher(key)?.open_in_place(nonce, Aad::from(AAD), body);
    let plaintext = plaintext.map_err(|_| wrong_key_error())?;
    postcard::from_bytes(plaintext).map_err(|e| crypto_error(&e))
}

/// Returns Docker's error for a wrong unlock key.
pub fn wrong_key_error() -> Error {
    Error::unauthorized("swarm could not be unlocked: invalid key provided")
}

fn crypto_error(error: &dyn std::fmt::Display) -> Error {
    Error::internal(format!("encrypted keys of this node: {error}"))
}

fn wipe_key(path: &Path) -> Result<()> {
    disk::wipe(&mirror::copy_path(path))?;
    disk::wipe(path)
}

/// Returns random bytes from the operating system.
fn random<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())
        .map_err(|e| Error::internal(format!("no randomness: {e}")))?;
    Ok(bytes)
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::json::<VaultRecord>("node-seal");
        skep_compat::postcard::<Secrets>("node-seal-secrets");
    }
}
