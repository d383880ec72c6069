//! The node's identity and credentials.
//!
//! Owns the node's permanent key, its certificate and membership record, and the clock used to
//! validate certificates. CAs, certificates and join tokens come from `skep_ca`. It does not
//! handle connections or decide which nodes are members.
//!
//! **Invariant:** the key is the identity. A [`NodeId`] is derived from the public key, and a
//! certificate whose common name is not its key's ID is always rejected, regardless of its
//! signer. The key outlives any cluster: a node that joins again keeps its ID, unless it left
//! while it was locked.
//!
//! ```text
//!   DATA/node/key     the node key, created at first start; moved to `seal` by autolock
//!   DATA/node/seal    the Raft log's encryption key; see `vault` for both files
//!   DATA/node/member  certificate, CAs, cluster ID and managers; removed on leave
//!   DATA/node/clock   the latest time proven by a certificate
//! ```
//!
//! The first three have a copy each: see [`mirror`].

mod clock;
mod external;
mod key;
#[cfg(test)]
mod tests;
mod vault;

pub use clock::Clock;
pub use external::ExternalCaClient;
pub use key::{GossipKeys, NodeKey};
pub(crate) use skep_ca::node_id;
pub use skep_ca::{Certificate, JoinToken, RootCa, TlsInfo, digest, parse_pem_certs};
pub use vault::{Vault, wrong_key_error};

use serde::{Deserialize, Serialize};
use skep_base::error::{Error, Result};
use skep_base::{damage, disk, mirror};
use skep_control::engine::{Contact, LogKeys, NodeMembership};
use skep_control::view::LOCKED;
use skep_model::{ClusterId, Lock, NodeId, UnlockKey};
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The subdirectory of the data directory, which also holds the node's log.
const NODE_DIR: &str = "node";
const MEMBER_FILE: &str = "member";
const CLOCK_FILE: &str = "clock";
/// The remedy that is reported if the membership record is corrupt.
const MEMBER_LOST_HINT: &str = "a manager issues itself another certificate, a worker has to join \
                           the swarm again";

/// A node's stored cluster membership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    pub cluster: ClusterId,
    /// This node's certificate followed by its issuer's, as PEM.
    pub chain_pem: String,
    /// The CA certificates that are trusted for peers, as PEM.
    pub ca_certs_pem: Vec<String>,
    /// This node's advertise address.
    pub addr: SocketAddr,
    /// The managers to contact first.
    pub managers: Vec<Contact>,
    /// Cross-signed CA certificates, as PEM. They are presented after the chain during a rotation,
    /// for peers that know only an older CA.
    #[serde(default)]
    pub ca_crosses_pem: Vec<String>,
}

impl Membership {
    /// Parses this node's own certificate.
    pub fn certificate(&self) -> Result<Certificate> {
        let chain = parse_pem_certs(&self.chain_pem)?;
        let leaf = chain.first();
        Certificate::parse(leaf.ok_or_else(|| Error::internal("no certificate in the chain"))?)
    }
}

/// A validated membership that is not yet written to disk.
pub struct PendingMembership {
    path: PathBuf,
    clock: Arc<Clock>,
    member: Membership,
    signed_at: u64,
}

impl PendingMembership {
    /// Writes the membership durably. Blocks on the disk.
    pub fn write(&self) -> Result<()> {
        mirror::write(&self.path, &self.member)?;
        self.clock.observe(self.signed_at);
        Ok(())
    }
}

/// This node's keys, ID and membership.
pub struct Identity {
    dir: PathBuf,
    vault: Vault,
    pub node: NodeId,
    pub clock: Arc<Clock>,
    member: Option<Membership>,
}

impl Identity {
    /// Loads this node's identity, generating its keys if there are none. Blocks on the disk.
    ///
    /// # Errors
    /// Fails if the keys of a new node cannot be written.
    pub fn open(data_dir: &Path) -> Result<Self> {
        let dir = data_dir.join(NODE_DIR);
        fs::create_dir_all(&dir).map_err(|e| disk::io_error("mkdir", &dir, &e))?;
        let mut vault = Vault::open(&dir)?;
        let path = dir.join(MEMBER_FILE);
        let member: Option<Membership> = mirror::read_or_report(&path, MEMBER_LOST_HINT);
        if vault.node_key().is_none() && vault.loss().is_none() && !path.exists() {
            // The agent crashed while this node was leaving the swarm in the locked state.
            vault.reset()?;
        }
        let node = match (vault.node_key(), &member) {
            (Some(key), _) => node_id(key.public()),
            // `unlock` checks this ID against the key.
            (None, Some(member)) => member.certificate()?.node,
            (None, None) => NodeId::default(),
        };
        let clock = Clock::open(&dir.join(CLOCK_FILE));
        let mut identity = Self {
            dir,
            vault,
            node,
            clock: Arc::new(clock),
            member: None,
        };
        if let Some(member) = member {
            match identity.validate(&member) {
                Ok(certificate) => {
                    identity.clock.observe(certificate.signed_at());
                    identity.member = Some(member);
                }
                Err(error) => damage::report(&path, format_args!("{error}: {MEMBER_LOST_HINT}")),
            }
        }
        Ok(identity)
    }

    pub fn member(&self) -> Option<&Membership> {
        self.member.as_ref()
    }

    /// Returns whether the node key is encrypted and needs the unlock key, or is lost.
    pub fn is_locked(&self) -> bool {
        self.vault.node_key().is_none()
    }

    /// Returns what is damaged and what to do, if the node key is lost.
    pub fn key_loss(&self) -> Option<&str> {
        self.vault.loss()
    }

    /// Returns the node's key.
    ///
    /// # Errors
    /// Fails if the node is locked.
    pub fn key(&self) -> Result<Arc<NodeKey>> {
        let key = self.vault.node_key().cloned();
        key.ok_or_else(|| Error::unavailable(self.key_loss().unwrap_or(LOCKED)))
    }

    /// Returns the Raft log's encryption keys, or `None` if the node is locked.
    pub fn log_keys(&self) -> Option<LogKeys> {
        self.vault.log_keys().cloned()
    }

    /// Returns the autolock setting of the stored secrets, or `None` if the node is locked.
    pub fn autolock(&self) -> Option<&Lock> {
        self.vault.autolock()
    }

    /// Decrypts the node's secrets with the unlock key. Blocks on the disk.
    ///
    /// # Errors
    /// Fails if the unlock key is wrong, or if the decrypted key belongs to another node. The node
    /// then stays locked.
    pub fn unlock(&mut self, key: &UnlockKey) -> Result<()> {
        self.vault.unlock(key)?;
        let node_key = self.key()?;
        if self.member.is_none() {
            // The membership is damaged, so only the key tells who this is.
            self.node = node_id(node_key.public());
        }
        if node_id(node_key.public()) != self.node {
            self.vault.relock();
            let node = node_id(node_key.public());
            return Err(Error::internal(format!(
                "the sealed key is node {node}'s, but this is node {}",
                self.node
            )));
        }
        Ok(())
    }

    /// Locks the node again, for when the unlocked keys could not be used.
    pub fn relock(&mut self) {
        self.vault.relock();
    }

    /// Returns a copy of the vault, so that it can be changed without blocking readers of the
    /// identity. Pass the result to [`Identity::set_vault`]. Only one change may be in progress at
    /// a time.
    pub fn vault(&self) -> Vault {
        self.vault.clone()
    }

    /// Installs a changed vault that has been written to disk.
    pub fn set_vault(&mut self, vault: Vault) {
        self.vault = vault;
    }

    /// Returns the membership as the engine's type.
    pub fn engine_member(&self) -> Result<Option<NodeMembership>> {
        let Some(member) = &self.member else {
            return Ok(None);
        };
        Ok(Some(NodeMembership {
            cluster: member.cluster.clone(),
            node: self.node.clone(),
            role: member.certificate()?.role,
            addr: member.addr,
            managers: member.managers.clone(),
        }))
    }

    /// Validates a changed membership (certificate, CAs, managers or address). Returns `None` if
    /// nothing changed. The caller writes the result and passes it to
    /// [`Identity::commit_membership`]. The steps are separate so that a slow disk does not block
    /// readers of the identity.
    ///
    /// # Errors
    /// Fails if the certificate is not for this node's key and the given cluster.
    pub fn prepare_membership(&self, member: Membership) -> Result<Option<PendingMembership>> {
        if self.member.as_ref() == Some(&member) {
            return Ok(None);
        }
        let signed_at = self.validate(&member)?.signed_at();
        Ok(Some(PendingMembership {
            path: self.dir.join(MEMBER_FILE),
            clock: self.clock.clone(),
            member,
            signed_at,
        }))
    }

    /// Installs a membership that has been written to disk.
    pub fn commit_membership(&mut self, pending: PendingMembership) {
        self.member = Some(pending.member);
    }

    /// Validates, writes and installs a membership.
    #[cfg(test)]
    fn set_membership(&mut self, member: Membership) -> Result<()> {
        if let Some(pending) = self.prepare_membership(member)? {
            pending.write()?;
            self.commit_membership(pending);
        }
        Ok(())
    }

    /// Removes the membership. The node key is kept, unless it is locked: the node then gets a new
    /// key and ID.
    pub fn leave(&mut self) -> Result<()> {
        mirror::remove(&self.dir.join(MEMBER_FILE))?;
        self.member = None;
        self.clock.forget_cluster();
        if self.is_locked() {
            self.vault.reset()?;
            self.node = node_id(self.key()?.public());
        }
        Ok(())
    }

    fn validate(&self, member: &Membership) -> Result<Certificate> {
        let certificate = member.certificate()?;
        if certificate.node != self.node {
            return Err(Error::internal(format!(
                "the certificate is node {}'s, but this is node {}",
                certificate.node, self.node
            )));
        }
        if certificate.cluster != member.cluster {
            return Err(Error::internal(format!(
                "the certificate belongs to cluster {}, not {}",
                certificate.cluster, member.cluster
            )));
        }
        Ok(certificate)
    }
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::json::<Membership>("node-member");
    }
}
