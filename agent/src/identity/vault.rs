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
//! is encrypted with it ([`Vault::rekeyed`]).
//!
//! **Invariant:** the autolock setting with the highest Raft log index wins. A log that lost
//! its tail in a power failure cannot revert the setting.
//!
//! The node key is the node's identity and is not rotated, unlike Swarm's TLS key. Its file
//! is overwritten before it is removed, but flash storage may retain old blocks. If a node
//! was created before autolock was enabled and its disk is lost, remove it from the swarm.

use super::NodeKey;
use crate::disk::{self, Durability};
use crate::error::{Error, Result};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};
use skep_control::engine::{KEY_BYTES, LogKey, LogKeys};
use skep_control::model::{Lock, UnlockKey};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The name of the secrets file in `DATA/node`.
const SEAL: &str = "seal";
/// The remedy that is reported if the `seal` file is corrupt.
const SEAL_LOST: &str = "the encryption key of this manager's log; if there are other managers, move it and \
 consensus/log away and they will replicate the log to this node again";
const KEY: &str = "key";
/// The AEAD associated data, which binds the ciphertext to this purpose.
const PURPOSE: &[u8] = b"skep seal 1";
/// Maximum number of old log keys. Each is dropped after the next log rewrite, and a disk that
/// cannot rewrite the log cannot store another key either.
const BEFORE_MAX: usize = 8;

type Key = [u8; KEY_BYTES];

/// The on-disk format. Add new variants only at the end.
#[derive(Serialize, Deserialize)]
enum Stored {
    Plain(Key),
    Open {
        log: Key,
        before: Vec<Key>,
        version: u64,
    },
    /// Encrypted [`Secrets`].
    Locked(Vec<u8>),
}

/// The plaintext of `Stored::Locked`. Add new fields only at the end.
#[derive(Serialize, Deserialize)]
struct Secrets {
    log: Key,
    before: Vec<Key>,
    /// The node key, as PEM.
    node: String,
    version: u64,
}

/// The contents of an unlocked vault.
#[derive(Clone)]
struct Open {
    log: LogKeys,
    node: Arc<NodeKey>,
    /// The autolock setting that was applied last.
    lock: Lock,
    /// The version of the setting that is stored on disk.
    stored: u64,
}

/// The node's secrets.
#[derive(Clone)]
pub(crate) struct Vault {
    folder: PathBuf,
    /// `None` while the vault is locked.
    open: Option<Open>,
}

impl Vault {
    /// Opens the vault in `folder`, which is `DATA/node`, and generates any missing keys. An
    /// encrypted vault stays locked. Blocks on the disk.
    ///
    /// # Errors
    /// Fails if a file is corrupt or cannot be read or created. A corrupt key is never replaced
    /// silently, because that would change the node's identity.
    pub(super) fn open(folder: &Path) -> Result<Self> {
        let folder = folder.to_owned();
        let stored = disk::read_record(&folder.join(SEAL)).map_err(|e| e.within(SEAL_LOST))?;
        let (log, version) = match stored {
            Some(Stored::Locked(_)) => {
                // A power failure during locking may have left the plaintext key behind.
                wipe(&folder.join(KEY))?;
                return Ok(Self { folder, open: None });
            }
            Some(Stored::Plain(log)) => (LogKey::new(log).into(), 0),
            Some(Stored::Open {
                log,
                before,
                version,
            }) => (keys(log, before), version),
            None => {
                let log = random()?;
                disk::write_record(&folder.join(SEAL), &Stored::Plain(log), Durability::Synced)?;
                (LogKey::new(log).into(), 0)
            }
        };
        let node = NodeKey::open(&folder.join(KEY)).map_err(|e| {
            e.within("this node's key; move it away to become another node of the cluster")
        })?;
        let open = Open {
            log,
            node: Arc::new(node),
            lock: Lock { key: None, version },
            stored: version,
        };
        let open = Some(open);
        Ok(Self { folder, open })
    }

    pub(super) fn node_key(&self) -> Option<&Arc<NodeKey>> {
        self.open.as_ref().map(|open| &open.node)
    }

    /// Returns the Raft log's encryption keys, or `None` if the vault is locked.
    pub(super) fn log_keys(&self) -> Option<&LogKeys> {
        self.open.as_ref().map(|open| &open.log)
    }

    /// Returns the current autolock setting, or `None` if the vault is locked.
    pub(crate) fn lock(&self) -> Option<&Lock> {
        self.open.as_ref().map(|open| &open.lock)
    }

    /// Decrypts the secrets into memory, without changing the disk. Blocks on the disk.
    ///
    /// # Errors
    /// Returns Docker's error message for a wrong key.
    pub(super) fn unlock(&mut self, key: &UnlockKey) -> Result<()> {
        let path = self.folder.join(SEAL);
        let Some(Stored::Locked(mut sealed)) = disk::read_record(&path)? else {
            return Err(Error::internal(format!("{}: not locked", path.display())));
        };
        let secrets: Secrets = unsealed(key, &mut sealed)?;
        self.open = Some(Open {
            log: keys(secrets.log, secrets.before),
            node: Arc::new(NodeKey::from_pem(&secrets.node)?),
            lock: Lock {
                key: Some(key.clone()),
                version: secrets.version,
            },
            stored: secrets.version,
        });
        Ok(())
    }

    /// Drops the secrets that [`Vault::unlock`] decrypted.
    pub(super) fn lock_again(&mut self) {
        self.open = None;
    }

    /// Applies an autolock setting and stores it durably. Returns the new log key, if it was
    /// rotated. Writes nothing if nothing changes. Blocks on the disk.
    pub(crate) fn obey(&mut self, lock: &Lock) -> Result<Option<LogKey>> {
        let Some(open) = &mut self.open else {
            return Ok(None);
        };
        let is_over = lock.version == 0;
        if !is_over && lock.version <= open.lock.version {
            return Ok(None);
        }
        let is_counting_anew = is_over && open.stored != 0;
        if lock.key == open.lock.key && !is_counting_anew {
            open.lock.version = lock.version;
            return Ok(None);
        }
        let mut next = Open {
            lock: lock.clone(),
            ..open.clone()
        };
        let is_other = lock.key.is_some() && next.log.before.len() < BEFORE_MAX;
        if is_other {
            let fresh = LogKey::new(random()?);
            let before = std::mem::replace(&mut next.log.now, fresh);
            next.log.before.push(before);
        }
        let now = next.log.now.clone();
        self.open = Some(next.written(&self.folder)?);
        Ok(is_other.then_some(now))
    }

    /// Drops the old log keys, now that the whole log is encrypted with `key`. Blocks on the disk.
    pub(crate) fn rekeyed(&mut self, key: &LogKey) -> Result<()> {
        let is_last = |open: &&Open| open.log.now == *key && !open.log.before.is_empty();
        let Some(open) = self.open.as_ref().filter(is_last) else {
            return Ok(());
        };
        let next = Open {
            log: key.clone().into(),
            ..open.clone()
        };
        self.open = Some(next.written(&self.folder)?);
        Ok(())
    }

    /// Discards the locked secrets and generates new keys, which gives the node a new identity.
    /// Blocks on the disk.
    pub(super) fn forget(&mut self) -> Result<()> {
        let next = Open {
            log: LogKey::new(random()?).into(),
            node: Arc::new(NodeKey::generate()?),
            lock: Lock::default(),
            stored: 0,
        };
        self.open = Some(next.written(&self.folder)?);
        Ok(())
    }
}

impl Open {
    /// Writes the vault durably, and returns it with `stored` updated.
    fn written(mut self, folder: &Path) -> Result<Self> {
        self.write(folder)?;
        self.stored = self.lock.version;
        Ok(self)
    }

    /// Writes both files, in an order that keeps the node key recoverable after a crash between
    /// them.
    fn write(&self, folder: &Path) -> Result<()> {
        let (log, version) = (*self.log.now.bytes(), self.lock.version);
        let before: Vec<Key> = self.log.before.iter().map(|key| *key.bytes()).collect();
        let (seal, key) = (folder.join(SEAL), folder.join(KEY));
        match &self.lock.key {
            Some(unlock) => {
                let node = self.node.to_pem();
                let secrets = Secrets {
                    log,
                    before,
                    node,
                    version,
                };
                let stored = Stored::Locked(sealed(unlock, &secrets)?);
                disk::write_record(&seal, &stored, Durability::Synced)?;
                wipe(&key)
            }
            None => {
                self.node.write(&key)?;
                let stored = match (version, before.is_empty()) {
                    (0, true) => Stored::Plain(log),
                    _ => Stored::Open {
                        log,
                        before,
                        version,
                    },
                };
                disk::write_record(&seal, &stored, Durability::Synced)
            }
        }
    }
}

fn keys(now: Key, before: Vec<Key>) -> LogKeys {
    LogKeys {
        now: LogKey::new(now),
        before: before.into_iter().map(LogKey::new).collect(),
    }
}

fn cipher(key: &UnlockKey) -> Result<LessSafeKey> {
    UnboundKey::new(&CHACHA20_POLY1305, key.bytes())
        .map(LessSafeKey::new)
        .map_err(|_| Error::internal("the unlock key is no key"))
}

/// Encrypts the secrets and returns the nonce, ciphertext and tag. A random nonce is safe because a
/// key encrypts only a few records per year.
fn sealed(key: &UnlockKey, secrets: &Secrets) -> Result<Vec<u8>> {
    let mut body = postcard::to_stdvec(secrets).map_err(|e| failure(&e))?;
    let nonce: [u8; NONCE_LEN] = random()?;
    let cipher = cipher(key)?;
    let unique = Nonce::assume_unique_for_key(nonce);
    cipher
        .seal_in_place_append_tag(unique, Aad::from(PURPOSE), &mut body)
        .map_err(|e| failure(&e))?;
    Ok([&nonce[..], &body].concat())
}

fn unsealed(key: &UnlockKey, sealed: &mut [u8]) -> Result<Secrets> {
    let (nonce, body) = sealed
        .split_first_chunk_mut::<NONCE_LEN>()
        .ok_or_else(|| failure(&"it is too short"))?;
    let nonce = Nonce::assume_unique_for_key(*nonce);
    let opened = cipher(key)?.open_in_place(nonce, Aad::from(PURPOSE), body);
    let opened = opened.map_err(|_| wrong_key())?;
    postcard::from_bytes(opened).map_err(|e| failure(&e))
}

/// Returns Docker's error for a wrong unlock key.
pub(crate) fn wrong_key() -> Error {
    Error::unauthorized("swarm could not be unlocked: invalid key provided")
}

fn failure(error: &dyn std::fmt::Display) -> Error {
    Error::internal(format!("encrypted keys of this node: {error}"))
}

/// Overwrites a file with zeros and removes it. The storage device may still retain old data.
fn wipe(path: &Path) -> Result<()> {
    let failed = |e: &std::io::Error| disk::failure("wipe", path, e);
    match fs::metadata(path) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(failed(&e)),
        Ok(of) => {
            let zeros = vec![0; usize::try_from(of.len()).unwrap_or(0)];
            let file = fs::OpenOptions::new().write(true).open(path);
            let wiped = file.and_then(|mut file| {
                std::io::Write::write_all(&mut file, &zeros)?;
                file.sync_data()
            });
            wiped.map_err(|e| failed(&e))?;
        }
    }
    let folder = path.parent().unwrap_or(path);
    let gone = fs::remove_file(path).and_then(|()| disk::sync_folder(folder));
    gone.map_err(|e| failed(&e))
}

/// Returns random bytes from the operating system.
fn random<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())
        .map_err(|e| Error::internal(format!("no randomness: {e}")))?;
    Ok(bytes)
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::json::<Stored>("node-seal");
        skep_compat::postcard::<Secrets>("node-seal-secrets");
    }
}
