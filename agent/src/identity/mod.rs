//! Who this node is, and how it proves it.
//!
//! Owns: the node's one key for life, its certificate and what came with it,
//! the making of authorities and certificates, join tokens, and the time that
//! certificates are held against.
//!
//! **Invariant:** the key is the identity. A [`NodeId`] is computed from the
//! public key, and a certificate whose common name is not its key's id is
//! refused everywhere, whoever signed it. The key outlives every cluster: a
//! node that joins again is the same node, unless it left while it was locked.
//!
//! ```text
//!   DATA/node/key     the key; made at the first start; sealed under autolock
//!   DATA/node/seal    the key to the consensus log; for both see `vault`
//!   DATA/node/member  certificate, authorities, cluster, managers; gone at leave
//!   DATA/node/clock   latest time that a certificate proved
//! ```
//!
//! Does not know: connections, who is a member, what the leader wants.

mod authority;
mod base36;
mod certificate;
mod clock;
mod external;
mod key;
mod pkcs8;
mod token;
mod vault;

pub(crate) use authority::Authority;
pub(crate) use certificate::{Certificate, TlsInfo, certificates, digest};
pub(crate) use clock::Clock;
pub(crate) use external::External;
pub(crate) use key::{GossipKeys, NodeKey, node_id};
pub(crate) use token::JoinToken;
pub(crate) use vault::{Vault, wrong_key};

use crate::disk::{self, Durability};
use crate::error::{Error, Result};
use serde::{Deserialize, Serialize};
use skep_control::engine::{Contact, LogKeys, Member};
use skep_control::model::{ClusterId, Lock, NodeId, UnlockKey};
use skep_control::view::LOCKED;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Beside the node's log.
const FOLDER: &str = "node";
const MEMBER: &str = "member";
const CLOCK: &str = "clock";
/// The way out when that record is damaged.
const MEMBER_LOST: &str = "a manager issues itself another certificate, a worker has to join \
                           the swarm again";

/// What a node keeps of its place in a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Membership {
    pub(crate) cluster: ClusterId,
    /// PEM: this node's certificate, then its issuer's.
    pub(crate) chain_pem: String,
    /// PEM: the authorities that others may be of.
    pub(crate) ca_certs_pem: Vec<String>,
    /// Where others reach this node.
    pub(crate) addr: SocketAddr,
    /// Whom to ask first.
    pub(crate) managers: Vec<Contact>,
    /// PEM: shown behind the chain while authorities are rotated, for those
    /// that know an older one only.
    #[serde(default)]
    pub(crate) ca_crosses_pem: Vec<String>,
}

impl Membership {
    /// This node's own certificate.
    pub(crate) fn certificate(&self) -> Result<Certificate> {
        let chain = certificates(&self.chain_pem)?;
        let leaf = chain.first();
        Certificate::parse(leaf.ok_or_else(|| Error::internal("no certificate in the chain"))?)
    }
}

/// A membership that was found good, and is not on the disk yet.
pub(crate) struct Entry {
    path: PathBuf,
    clock: Arc<Clock>,
    member: Membership,
    signed_at: u64,
}

impl Entry {
    /// Durable when it returns. Blocks on the disk.
    pub(crate) fn write(&self) -> Result<()> {
        disk::write_record(&self.path, &self.member, Durability::Synced)?;
        self.clock.saw(self.signed_at);
        Ok(())
    }
}

/// This node.
pub(crate) struct Identity {
    folder: PathBuf,
    vault: Vault,
    pub(crate) node: NodeId,
    pub(crate) clock: Arc<Clock>,
    member: Option<Membership>,
}

impl Identity {
    /// Reads who this node is, and makes its keys when there are none yet.
    /// Blocks on the disk.
    ///
    /// # Errors
    /// When a file cannot be read or is damaged.
    pub(crate) fn open(data_dir: &Path) -> Result<Self> {
        let folder = data_dir.join(FOLDER);
        fs::create_dir_all(&folder).map_err(|e| disk::failure("mkdir", &folder, &e))?;
        let mut vault = Vault::open(&folder)?;
        let path = folder.join(MEMBER);
        let member: Option<Membership> = match vault.node_key() {
            Some(_) => disk::read_or_put_aside(&path, MEMBER_LOST)?,
            // Without it, what is sealed would be given up.
            None => disk::read_record(&path)?,
        };
        if vault.node_key().is_none() && member.is_none() {
            // It went down while it left without being unlocked.
            vault.forget()?;
        }
        let node = match (vault.node_key(), &member) {
            (Some(key), _) => node_id(key.public()),
            // Held against the key when there is one.
            (None, Some(member)) => member.certificate()?.node,
            (None, None) => NodeId::default(),
        };
        let clock = Clock::open(&folder.join(CLOCK));
        let mut identity = Self {
            folder,
            vault,
            node,
            clock: Arc::new(clock),
            member: None,
        };
        if let Some(member) = member {
            let certificate = identity
                .check(&member)
                .map_err(|e| e.within(path.display()))?;
            identity.clock.saw(certificate.signed_at());
            identity.member = Some(member);
        }
        Ok(identity)
    }

    pub(crate) fn member(&self) -> Option<&Membership> {
        self.member.as_ref()
    }

    /// The operator's key is needed before this node can prove who it is.
    pub(crate) fn is_locked(&self) -> bool {
        self.vault.node_key().is_none()
    }

    /// The node's key.
    ///
    /// # Errors
    /// When it is locked.
    pub(crate) fn key(&self) -> Result<Arc<NodeKey>> {
        let key = self.vault.node_key().cloned();
        key.ok_or_else(|| Error::unavailable(LOCKED))
    }

    /// The keys to the consensus log; `None`: it is locked.
    pub(crate) fn log_keys(&self) -> Option<LogKeys> {
        self.vault.log_keys().cloned()
    }

    /// How this node's secrets lie on its disk; `None`: it is locked.
    pub(crate) fn lock(&self) -> Option<&Lock> {
        self.vault.lock()
    }

    /// Takes the operator's key. Blocks on the disk.
    ///
    /// # Errors
    /// When it is a wrong one, or the sealed key is another node's; then it is
    /// as locked as before.
    pub(crate) fn unlock(&mut self, key: &UnlockKey) -> Result<()> {
        self.vault.unlock(key)?;
        let found = self.key()?;
        if node_id(found.public()) != self.node {
            self.vault.lock_again();
            let node = node_id(found.public());
            return Err(Error::internal(format!(
                "the sealed key is node {node}'s, but this is node {}",
                self.node
            )));
        }
        Ok(())
    }

    /// What it opened was of no use: it is locked again.
    pub(crate) fn lock_again(&mut self) {
        self.vault.lock_again();
    }

    /// The node's secrets, to be changed without holding up who asks about the
    /// node; then to [`Identity::keep`]. One at a time.
    pub(crate) fn vault(&self) -> Vault {
        self.vault.clone()
    }

    /// Takes the secrets as they are on the disk now.
    pub(crate) fn keep(&mut self, vault: Vault) {
        self.vault = vault;
    }

    /// The same in the engine's words.
    pub(crate) fn engine_member(&self) -> Result<Option<Member>> {
        let Some(member) = &self.member else {
            return Ok(None);
        };
        Ok(Some(Member {
            cluster: member.cluster.clone(),
            node: self.node.clone(),
            role: member.certificate()?.role,
            addr: member.addr,
            managers: member.managers.clone(),
        }))
    }

    /// A certificate, or other authorities, managers or address, on the way to
    /// the disk; then to [`Identity::entered`]. `None`: nothing changes. In two
    /// steps, so that nobody who asks who this node is waits for a slow card.
    ///
    /// # Errors
    /// When the certificate is not for this node's key and that cluster.
    pub(crate) fn entry(&self, member: Membership) -> Result<Option<Entry>> {
        if self.member.as_ref() == Some(&member) {
            return Ok(None);
        }
        let signed_at = self.check(&member)?.signed_at();
        Ok(Some(Entry {
            path: self.folder.join(MEMBER),
            clock: self.clock.clone(),
            member,
            signed_at,
        }))
    }

    /// Takes what is on the disk now.
    pub(crate) fn entered(&mut self, entry: Entry) {
        self.member = Some(entry.member);
    }

    /// Both steps.
    #[cfg(test)]
    fn enter(&mut self, member: Membership) -> Result<()> {
        if let Some(entry) = self.entry(member)? {
            entry.write()?;
            self.entered(entry);
        }
        Ok(())
    }

    /// Forgets the cluster, and keeps the key unless that is locked: then it
    /// is another node.
    pub(crate) fn leave(&mut self) -> Result<()> {
        let path = self.folder.join(MEMBER);
        match fs::remove_file(&path) {
            Ok(()) => disk::sync_folder(&self.folder)
                .map_err(|e| disk::failure("sync", &self.folder, &e))?,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => {}
            Err(e) => return Err(disk::failure("remove", &path, &e)),
        }
        self.member = None;
        if self.is_locked() {
            self.vault.forget()?;
            self.node = node_id(self.key()?.public());
        }
        Ok(())
    }

    fn check(&self, member: &Membership) -> Result<Certificate> {
        let certificate = member.certificate()?;
        if certificate.node != self.node {
            return Err(Error::internal(format!(
                "the certificate is node {}'s, but this is node {}",
                certificate.node, self.node
            )));
        }
        if certificate.cluster != member.cluster {
            return Err(Error::internal(format!(
                "the certificate is of cluster {}, not of {}",
                certificate.cluster, member.cluster
            )));
        }
        Ok(certificate)
    }
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::json::<Membership>("node-member");
    }
}
