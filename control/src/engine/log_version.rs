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

use super::*;
use crate::codec::{Entry, split_marker};
use crate::state::Change;
use skep_model::error::upgrade_message;

/// Decodes a log entry. `max_version` is the newest version that this node supports.
///
/// # Errors
/// Returns the required version. An entry that claims a supported version but fails to decode is
/// treated as requiring `reads + 1`.
pub(super) fn decode_entry(data: &[u8], max_version: u16) -> Result<Entry<'_, Change>, u16> {
    let (required, _) = split_marker(data);
    if required > max_version {
        return Err(required);
    }
    Entry::read(data).map_err(|_| max_version.saturating_add(1))
}

/// Decodes a snapshot of the cluster state, with the same errors as `decode_entry`.
pub(super) fn decode_snapshot(bytes: &[u8], max_version: u16) -> Result<State, u16> {
    let (required, _) = split_marker(bytes);
    if required <= max_version {
        State::from_snapshot(bytes).map_err(|_| max_version.saturating_add(1))
    } else {
        Err(required)
    }
}

impl Engine {
    /// Keeps the log readable for the binary that this node may fall back to, which reads up to
    /// version `fallback`. Call it before the first step. It lasts until the agent restarts.
    pub fn begin_trial(&mut self, fallback: u16) {
        self.fallback_log_version = Some(fallback);
    }

    /// Returns the newest version that may be written as far as this node is concerned.
    pub(super) fn announced_log_version(&self) -> u16 {
        let fallback = self.fallback_log_version.unwrap_or(u16::MAX);
        self.max_log_version.min(fallback)
    }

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
        let max_version = |node: &Node| match &self.gossip {
            _ if self.node.as_ref() == Some(&node.id) => {
                self.fallback_log_version.unwrap_or(u16::MAX)
            }
            Some(gossip) => gossip.reads(&node.id),
            None => 0,
        };
        let managers = self.state.nodes_managing();
        let outdated = managers.filter(|node| max_version(node) < version);
        outdated
            .map(|node| node.display_name().to_owned())
            .collect()
    }
}
