//! Which nodes' cards hold the keys that the swarm still uses.

use super::*;
use crate::state::key_holders::{self, KeyHolder};

/// A node that was a manager, and is no longer in the swarm.
pub(crate) struct RemovedHolder<'a> {
    pub(crate) id: &'a str,
    pub(crate) hostname: String,
    pub(crate) has_ca_key: bool,
    pub(crate) has_passphrase: bool,
}

impl<'a> View<'a> {
    pub(crate) fn has_held_ca_key(&self, node: &Node) -> bool {
        key_holders::has_held_ca_key(self.state, node)
    }

    pub(crate) fn removed_holders(&self) -> impl Iterator<Item = RemovedHolder<'a>> {
        let state = self.state;
        let holders = state.records::<KeyHolder>();
        let removed = holders.filter(move |(id, _)| state.node(&(*id).into()).is_none());
        removed.map(move |(id, holder)| RemovedHolder {
            id,
            has_ca_key: holder.has_ca_key(state),
            has_passphrase: holder.has_passphrase(state),
            hostname: holder.hostname,
        })
    }
}
