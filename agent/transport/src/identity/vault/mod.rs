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
use skep_base::disk::{self, Durability};
use skep_base::error::{Error, Result};
use skep_control::engine::{KEY_BYTES, LogKey, LogKeys};
use skep_control::model::{Lock, UnlockKey};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The name of the secrets file in `DATA/node`.
const SECRETS_FILE: &str = "seal";
/// The remedy that is reported if the `seal` file is corrupt.
const SECRETS_LOST_HINT: &str = "the encryption key of this manager's log; if there are other managers, move it and \
 consensus/log away and they will replicate the log to this node again";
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
}

impl Vault {
    /// Opens the vault in `dir`, which is `DATA/node`, and generates any missing keys. An
    /// encrypted vault stays locked. Blocks on the disk.
    ///
    /// # Errors
    /// Fails if a file is corrupt or cannot be read or created. A corrupt key is never replaced
    /// silently, because that would change the node's identity.
    pub(super) fn open(dir: &Path) -> Result<Self> {
        let dir = dir.to_owned();
        let stored =
            disk::read_record(&dir.join(SECRETS_FILE)).map_err(|e| e.context(SECRETS_LOST_HINT))?;
        let (log, version) = match stored {
            Some(VaultRecord::Locked(_)) => {
                // A power failure during locking may have left the plaintext key behind.
                wipe(&dir.join(KEY_FILE))?;
                return Ok(Self {
                    dir,
                    unlocked: None,
                });
            }
            Some(VaultRecord::Plain(log)) => (LogKey::new(log).into(), 0),
            Some(VaultRecord::Open {
                log,
                previous,
                version,
            }) => (to_log_keys(log, previous), version),
            None => {
                let log = random()?;
                disk::write_record(
                    &dir.join(SECRETS_FILE),
                    &VaultRecord::Plain(log),
                    Durability::Synced,
                )?;
                (LogKey::new(log).into(), 0)
            }
        };
        let node = NodeKey::open(&dir.join(KEY_FILE)).map_err(|e| {
            e.context("this node's key; move it away to become another node of the cluster")
        })?;
        let unlocked = UnlockedVault {
            log,
            node: Arc::new(node),
            lock: Lock { key: None, version },
            stored_version: version,
        };
        let unlocked = Some(unlocked);
        Ok(Self { dir, unlocked })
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
        let Some(VaultRecord::Locked(mut ciphertext)) = disk::read_record(&path)? else {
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
        let next = UnlockedVault {
            log: LogKey::new(random()?).into(),
            node: Arc::new(NodeKey::generate()?),
            lock: Lock::default(),
            stored_version: 0,
        };
        self.unlocked = Some(next.persist(&self.dir)?);
        Ok(())
    }
}

impl UnlockedVault {
    /// Writes the vault durably, and returns it with `stored_version` updated.
    fn persist(mut self, dir: &Path) -> Result<Self> {
        self.write(dir)?;
        self.stored_version = self.lock.version;
        Ok(self)
    }

    /// Writes both files, in an order that keeps the node key recoverable after a crash between
    /// them.
    fn write(&self, dir: &Path) -> Result<()> {
        let (log, version) = (*self.log.now.bytes(), self.lock.version);
        let previous: Vec<Key> = self.log.before.iter().map(|key| *key.bytes()).collect();
        let (secrets_path, key) = (dir.join(SECRETS_FILE), dir.join(KEY_FILE));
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
                disk::write_record(&secrets_path, &stored, Durability::Synced)?;
                wipe(&key)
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
                disk::write_record(&secrets_path, &stored, Durability::Synced)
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
    let mut body = postcard::to_stdvec(secrets).map_err(|e| crypto_error(&e))?;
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

/// Overwrites a file with zeros and removes it. The storage device may still retain old data.
fn wipe(path: &Path) -> Result<()> {
    let failed = |e: &std::io::Error| disk::io_error("wipe", path, e);
    match fs::metadata(path) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(failed(&e)),
        Ok(metadata) => {
            let zeros = vec![0; usize::try_from(metadata.len()).unwrap_or(0)];
            let file = fs::OpenOptions::new().write(true).open(path);
            let wiped = file.and_then(|mut file| {
                std::io::Write::write_all(&mut file, &zeros)?;
                file.sync_data()
            });
            wiped.map_err(|e| failed(&e))?;
        }
    }
    let dir = path.parent().unwrap_or(path);
    let removed = fs::remove_file(path).and_then(|()| disk::sync_dir(dir));
    removed.map_err(|e| failed(&e))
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
