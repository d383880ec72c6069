//! Handles Raft log format versions when managers run different builds.
//!
//! The leader proposes an entry of a newer version only once every manager has announced through
//! gossip that it can read that version. The check is not repeated afterwards. A manager may still
//! meet an unreadable entry, after a downgrade or an absence. It then stops participating in Raft,
//! keeps its log for a binary that can read it, reports the problem, and runs its assignments like
//! a worker.
//!
//! Invariant: entries are applied atomically and without gaps. A log that could not be read is
//! never written, unless the node leaves the cluster.

use super::replication::Proposal;
use super::*;
use crate::refusal::upgrade;
use crate::state;

/// Decodes a log entry. `reads` is the newest version that this node supports.
///
/// # Errors
/// Returns the required version. An entry that claims a supported version but fails to decode is
/// treated as requiring `reads + 1`.
pub(super) fn read(data: &[u8], reads: u16) -> Result<Proposal, u16> {
    let (needs, bytes) = state::open(data);
    match needs <= reads {
        true => postcard::from_bytes(bytes).map_err(|_| reads.saturating_add(1)),
        false => Err(needs),
    }
}

/// Decodes a snapshot of the cluster state, with the same errors as `read`.
pub(super) fn read_tables(bytes: &[u8], reads: u16) -> Result<State, u16> {
    let (needs, _) = state::open(bytes);
    match needs <= reads {
        true => State::from_snapshot(bytes).map_err(|_| reads.saturating_add(1)),
        false => Err(needs),
    }
}

impl Engine {
    /// Stops acting as a manager because committed data requires format version `needs`.
    pub(super) fn fall_behind(&mut self, needs: u16) {
        log::error!("{}", upgrade(needs));
        self.behind = Some(needs);
        self.is_record_stale = true;
        self.refuse_all();
        self.state = State::default();
        self.consensus_disk.forget();
        let worker = &self.worker;
        self.seen.retain(|id, _| worker.seen(id).is_some());
        self.stale_routes.all = true;
    }

    /// Returns the names of the managers that have not announced support for `version`. Empty if
    /// the cluster state already requires it, because such managers have dropped out anyway.
    pub(super) fn who_cannot_read(&self, version: u16) -> Vec<String> {
        if version <= self.state.needs() {
            return Vec::new();
        }
        let others = self.state.nodes_managing();
        let others = others.filter(|node| self.node.as_ref() != Some(&node.id));
        let reads = |node: &Node| self.gossip.as_ref().map_or(0, |of| of.reads(&node.id));
        let cannot = others.filter(|node| reads(node) < version);
        let named = cannot.map(|node| match node.description.hostname.as_str() {
            "" => node.id.to_string(),
            hostname => hostname.to_owned(),
        });
        named.collect()
    }
}
