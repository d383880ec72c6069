//! What nobody who finds the card may read: the key to the consensus log, and
//! the node's own.
//!
//! Owns `DATA/node/seal` and `DATA/node/key`. Open, they say both keys to who
//! has the disk. Under autolock there is no `key` file, and `seal` is one
//! sealed record of both, under the unlock key that the cluster's managers
//! share: whole under the older one or whole under the newer, whenever the
//! power goes. It is the file that Swarm has, too, which keeps the key to its
//! log in the headers of its TLS key.
//!
//! ```text
//!   seal = Plain(log key) | Open { log key, older ones, version }
//!        | Locked(nonce, ChaCha20-Poly1305 of { log key, older ones, node key, version })
//! ```
//! Another unlock key comes with another key to the log, for the one of before
//! lay open, or under a key that is no secret any more. The older one stays
//! here until nothing under it is left ([`Vault::rekeyed`]).
//!
//! **Invariant:** of what managers were told to do, the latest is done, by the
//! log index that it carries: a log that lost its tail in a power cut does not
//! turn the lock back.
//!
//! The node's own key is its identity and stays what it is (Swarm gets itself
//! another TLS key here). It is written over before its file goes, but a flash
//! card may keep older cells: to who digs in those, a node that was made
//! before autolock is a node to be removed when its card is lost.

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

/// Beside the node's log.
const SEAL: &str = "seal";
/// The way out when that is damaged.
const SEAL_LOST: &str = "the key to this manager's log; move it and consensus/log away if there \
                         are other managers, who tell this one again what was in it";
const KEY: &str = "key";
/// Bound into what is sealed: it is nothing else.
const PURPOSE: &[u8] = b"skep seal 1";
/// Keys of before that are kept: each is gone a write of the log later, and a
/// disk that takes none takes no further key either.
const BEFORE_MAX: usize = 8;

type Key = [u8; KEY_BYTES];

/// What is on disk. Variants are only ever added at the end.
#[derive(Serialize, Deserialize)]
enum Stored {
    Plain(Key),
    Open {
        log: Key,
        before: Vec<Key>,
        version: u64,
    },
    /// [`Secrets`], sealed.
    Locked(Vec<u8>),
}

/// What is sealed. Fields are only ever added at the end.
#[derive(Serialize, Deserialize)]
struct Secrets {
    log: Key,
    before: Vec<Key>,
    /// PEM.
    node: String,
    version: u64,
}

/// What an open vault holds.
#[derive(Clone)]
struct Open {
    log: LogKeys,
    node: Arc<NodeKey>,
    /// What was obeyed last.
    lock: Lock,
    /// The version that the disk has.
    stored: u64,
}

/// The node's secrets.
#[derive(Clone)]
pub(crate) struct Vault {
    folder: PathBuf,
    /// `None`: locked.
    open: Option<Open>,
}

impl Vault {
    /// Opens what is not locked, and makes keys where there are none yet.
    /// `folder` is `DATA/node`. Blocks on the disk.
    ///
    /// # Errors
    /// When a file cannot be read, made or is damaged. A damaged key is never
    /// replaced silently: that would be another node.
    pub(super) fn open(folder: &Path) -> Result<Self> {
        let folder = folder.to_owned();
        let stored = disk::read_record(&folder.join(SEAL)).map_err(|e| e.within(SEAL_LOST))?;
        let (log, version) = match stored {
            Some(Stored::Locked(_)) => {
                // Left by a power cut just when it was locked.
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

    /// The keys to the consensus log; `None`: it is locked.
    pub(super) fn log_keys(&self) -> Option<&LogKeys> {
        self.open.as_ref().map(|open| &open.log)
    }

    /// What it is under now; `None`: it is locked.
    pub(crate) fn lock(&self) -> Option<&Lock> {
        self.open.as_ref().map(|open| &open.lock)
    }

    /// Opens it in memory; the disk stays as it is. Blocks on the disk.
    ///
    /// # Errors
    /// Docker's words for a wrong key.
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

    /// Forgets what [`Vault::unlock`] has opened.
    pub(super) fn lock_again(&mut self) {
        self.open = None;
    }

    /// Makes the disk what it is to be; durable when it returns. Returns what
    /// the log is to be sealed with from now on, if that is another key.
    /// Nothing is written when nothing changes. Blocks on the disk.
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

    /// The whole log is sealed with `key`: older ones go. Blocks on the disk.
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

    /// Gives up what nobody can open: this is another node from now on.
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
    /// The same, durable.
    fn written(mut self, folder: &Path) -> Result<Self> {
        self.write(folder)?;
        self.stored = self.lock.version;
        Ok(self)
    }

    /// What is to be read without the other file is written first.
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

/// Nonce, ciphertext and tag. The nonce is of chance: a key seals a few
/// records a year.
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

/// Docker's words.
pub(crate) fn wrong_key() -> Error {
    Error::unauthorized("swarm could not be unlocked: invalid key provided")
}

fn failure(error: &dyn std::fmt::Display) -> Error {
    Error::internal(format!("sealed keys of this node: {error}"))
}

/// Removes a file, and what it says as far as the medium lets one.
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

/// From the operating system's source.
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
