//! Tracks the addresses in use on cluster networks, and the allocation cursors. Allocation
//! continues from the cursor, so freed addresses are reused as late as possible.
//!
//! Invariant: an address is held exactly while an object in the cluster state references it.

use super::*;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// The allocation cursors for each network's addresses and for VNIs. They are replicated, so every
/// manager continues from the same position.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Cursors {
    /// The last allocated address of each family.
    pub(super) addresses: BTreeMap<NetworkId, [Option<IpAddr>; 2]>,
    pub(super) vni: u32,
}

/// Index of the addresses in use, by network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Held(BTreeMap<NetworkId, BTreeSet<IpAddr>>);

impl State {
    /// Returns true if the address is in use.
    pub(crate) fn is_held(&self, network: &NetworkId, ip: IpAddr) -> bool {
        let held = self.held.0.get(network);
        held.is_some_and(|held| held.contains(&ip))
    }

    /// Returns the last allocated address of a network and family.
    pub(crate) fn last_given(&self, network: &NetworkId, is_v6: bool) -> Option<IpAddr> {
        self.cursors.addresses.get(network)?[usize::from(is_v6)]
    }

    /// Returns the last allocated VNI, or 0 if there is none.
    pub(crate) fn last_vni(&self) -> u32 {
        self.cursors.vni
    }

    pub(super) fn attach(&mut self, attachment: Attachment) {
        let key = (attachment.container.clone(), attachment.network.clone());
        let now = attachment.addresses.clone();
        let before = self.attachments.insert(key, attachment);
        self.rehold(&before.map_or_else(Vec::new, |of| of.addresses), &now);
    }

    pub(super) fn detach(&mut self, container: ContainerId, network: NetworkId) {
        if let Some(of) = self.attachments.remove(&(container, network)) {
            self.rehold(&of.addresses, &[]);
        }
    }

    /// Removes all attachments of a node.
    pub(super) fn detach_all(&mut self, node: &NodeId) {
        let all = self.attachments.values().filter(|of| of.node == *node);
        let all = all.map(|of| (of.container.clone(), of.network.clone()));
        for (container, network) in all.collect::<Vec<AttachmentKey>>() {
            self.detach(container, network);
        }
    }

    /// Updates the index and the cursors when an object's addresses change from `before` to `now`.
    pub(super) fn rehold(&mut self, before: &[Address], now: &[Address]) {
        for address in before.iter().filter(|address| !now.contains(address)) {
            if let Some(held) = self.held.0.get_mut(&address.network) {
                held.remove(&address.ip);
                if held.is_empty() {
                    self.held.0.remove(&address.network);
                }
            }
        }
        for address in now {
            let held = self.held.0.entry(address.network.clone()).or_default();
            held.insert(address.ip);
            if !before.contains(address) && self.networks.contains_key(&address.network) {
                let of = self.cursors.addresses.entry(address.network.clone());
                of.or_default()[usize::from(address.ip.is_ipv6())] = Some(address.ip);
            }
        }
    }
}
