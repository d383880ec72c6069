//! Tracks the addresses in use on cluster networks, and the allocation cursors. Allocation
//! continues from the cursor, so freed addresses are reused as late as possible.
//!
//! Invariant: an address is held exactly while an object in the cluster state references it.

use super::*;
use std::net::IpAddr;

/// Index of the addresses in use, by network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct UsedAddresses {
    by_network: BTreeMap<NetworkId, BTreeSet<IpAddr>>,
}

impl State {
    /// Returns true if the address is in use.
    pub(crate) fn is_address_used(&self, network: &NetworkId, ip: IpAddr) -> bool {
        let used = self.used_addresses.by_network.get(network);
        used.is_some_and(|used| used.contains(&ip))
    }

    /// Returns the last allocated address of a network and family.
    pub(crate) fn last_allocated(&self, network: &NetworkId, is_v6: bool) -> Option<IpAddr> {
        self.cursors.addresses.get(network)?[usize::from(is_v6)]
    }

    /// Returns the last allocated VNI, or 0 if there is none.
    pub(crate) fn last_vni(&self) -> u32 {
        self.cursors.vni
    }

    pub(super) fn attach(&mut self, attachment: Attachment) {
        let key = (attachment.container.clone(), attachment.network.clone());
        let after = attachment.addresses.clone();
        let before = self.attachments.insert(key, attachment);
        self.reindex_addresses(&before.map_or_else(Vec::new, |it| it.addresses), &after);
    }

    pub(super) fn detach(&mut self, container: ContainerId, network: NetworkId) {
        if let Some(it) = self.attachments.remove(&(container, network)) {
            self.reindex_addresses(&it.addresses, &[]);
        }
    }

    /// Removes all attachments of a node.
    pub(super) fn detach_all(&mut self, node: &NodeId) {
        let all = self.attachments.values().filter(|it| it.node == *node);
        let all = all.map(|it| (it.container.clone(), it.network.clone()));
        for (container, network) in all.collect::<Vec<AttachmentKey>>() {
            self.detach(container, network);
        }
    }

    /// Updates the index and the cursors when an object's addresses change from `before` to
    /// `after`.
    pub(super) fn reindex_addresses(&mut self, before: &[Address], after: &[Address]) {
        for address in before.iter().filter(|address| !after.contains(address)) {
            if let Some(used) = self.used_addresses.by_network.get_mut(&address.network) {
                used.remove(&address.ip);
                if used.is_empty() {
                    self.used_addresses.by_network.remove(&address.network);
                }
            }
        }
        for address in after {
            let used = self
                .used_addresses
                .by_network
                .entry(address.network.clone())
                .or_default();
            used.insert(address.ip);
            if !before.contains(address) && self.networks.contains_key(&address.network) {
                let it = self.cursors.addresses.entry(address.network.clone());
                it.or_default()[usize::from(address.ip.is_ipv6())] = Some(address.ip);
            }
        }
    }
}
