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
use crate::error::upgrade_message;
use crate::state;

/// Decodes a log entry. `max_version` is the newest version that this node supports.
///
/// # Errors
/// Returns the required version. An entry that claims a supported version but fails to decode is
/// treated as requiring `reads + 1`.
pub(super) fn decode_entry(data: &[u8], max_version: u16) -> Result<Proposal, u16> {
    let (required, bytes) = state::split_marker(data);
    match required <= max_version {
        true => postcard::from_bytes(bytes).map_err(|_| max_version.saturating_add(1)),
        false => Err(required),
    }
}

/// Decodes a snapshot of the cluster state, with the same errors as `decode_entry`.
pub(super) fn decode_snapshot(bytes: &[u8], max_version: u16) -> Result<State, u16> {
    let (required, _) = state::split_marker(bytes);
    match required <= max_version {
        true => State::from_snapshot(bytes).map_err(|_| max_version.saturating_add(1)),
        false => Err(required),
    }
}

impl Engine {
    /// Stops acting as a manager because committed data requires format version `required`.
    pub(super) fn suspend_for_upgrade(&mut self, required: u16) {
        log::error!("{}", upgrade_message(required));
        self.required_log_version = Some(required);
        self.is_record_stale = true;
        self.drop_manager();
        self.state = State::default();
        self.raft_log.discard();
        let worker = &self.worker;
        self.observed.retain(|id, _| worker.seen(id).is_some());
        self.stale_routes.all = true;
    }

    /// Returns the names of the managers that have not announced support for `version`. Empty if
    /// the cluster state already requires it, because such managers have dropped out anyway.
    pub(super) fn outdated_managers(&self, version: u16) -> Vec<String> {
        if version <= self.state.required_version() {
            return Vec::new();
        }
        let others = self.state.nodes_managing();
        let others = others.filter(|node| self.node.as_ref() != Some(&node.id));
        let max_version = |node: &Node| {
            self.gossip
                .as_ref()
                .map_or(0, |gossip| gossip.reads(&node.id))
        };
        let outdated = others.filter(|node| max_version(node) < version);
        let names = outdated.map(|node| match node.description.hostname.as_str() {
            "" => node.id.to_string(),
            hostname => hostname.to_owned(),
        });
        names.collect()
    }
}
