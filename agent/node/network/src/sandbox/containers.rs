//! The containers that are attached on this node. Most desired state is derived from them.

use super::{AttachRequest, Sandbox, endpoint, setup};
use skep_base::error::{Error, Result};
use skep_model::{EndpointSettings, Network as NetworkRecord};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;

/// What a container requested, and what it got.
pub(crate) struct AttachedContainer {
    pub(crate) request: AttachRequest,
    pub(crate) sandbox: Sandbox,
}

impl AttachedContainer {
    /// Routes each IP family through the container's preferred endpoint that has a gateway.
    pub(crate) fn set_default_routes(&self) -> Result<()> {
        let Some(netns) = &self.sandbox.netns else {
            return Ok(());
        };
        let ordered = endpoint::by_priority(&self.sandbox.endpoints, &self.request.mode);
        let ordered: Vec<_> = ordered.into_iter().map(|(_, endpoint)| endpoint).collect();
        setup::set_default_routes(netns, &ordered)
    }
}

/// The attached containers by full ID.
#[derive(Default)]
pub(crate) struct Containers {
    by_id: BTreeMap<String, AttachedContainer>,
}

impl Containers {
    /// Adds a container, or replaces its record.
    pub(crate) fn insert(&mut self, request: AttachRequest, sandbox: Sandbox) {
        let id = request.container.clone();
        self.by_id
            .insert(id, AttachedContainer { request, sandbox });
    }

    pub(crate) fn remove(&mut self, container: &str) -> Option<AttachedContainer> {
        self.by_id.remove(container)
    }

    pub(crate) fn contains(&self, container: &str) -> bool {
        self.by_id.contains_key(container)
    }

    pub(crate) fn get(&self, container: &str) -> Option<&AttachedContainer> {
        self.by_id.get(container)
    }

    pub(crate) fn get_mut(&mut self, container: &str) -> Option<&mut AttachedContainer> {
        self.by_id.get_mut(container)
    }

    /// Returns the IDs and containers, ordered by ID.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&String, &AttachedContainer)> {
        self.by_id.iter()
    }

    pub(crate) fn ids(&self) -> Vec<String> {
        self.by_id.keys().cloned().collect()
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &AttachedContainer> {
        self.by_id.values()
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut AttachedContainer> {
        self.by_id.values_mut()
    }

    /// Returns the endpoints of all containers.
    pub(crate) fn endpoints(&self) -> impl Iterator<Item = &EndpointSettings> {
        self.values()
            .flat_map(|attached| attached.sandbox.endpoints.values())
    }

    /// Returns the addresses of all containers.
    pub(crate) fn addresses(&self) -> BTreeSet<IpAddr> {
        let prefixes = self.endpoints().flat_map(endpoint::addresses);
        prefixes.map(|prefix| prefix.addr()).collect()
    }

    /// Returns whether a container is in that network namespace.
    pub(crate) fn is_in_use(&self, netns: &Path) -> bool {
        self.values()
            .any(|attached| attached.sandbox.netns.as_deref() == Some(netns))
    }

    /// Follows `container:` network modes to the container that owns the namespace.
    pub(crate) fn namespace_owner(&self, container: &str) -> Option<&AttachedContainer> {
        let mut owner = self.get(container)?;
        // A chain of `container:` modes cannot be longer than the number of containers.
        for _ in 0..self.by_id.len() {
            match owner.request.mode.strip_prefix("container:") {
                Some(other) => owner = self.get(other)?,
                None => break,
            }
        }
        Some(owner)
    }

    /// Rejects a fixed address that a running container uses. The error names that container.
    pub(crate) fn check_address_free(
        &self,
        network: &NetworkRecord,
        settings: &EndpointSettings,
    ) -> Result<()> {
        for address in endpoint::static_addresses(settings) {
            let has_address = |other: &EndpointSettings| {
                other.network_id == network.id.0
                    && endpoint::addresses(other)
                        .iter()
                        .any(|prefix| prefix.addr() == address)
            };
            let mut all = self.values();
            if let Some(holder) =
                all.find(|other| other.sandbox.endpoints.values().any(has_address))
            {
                return Err(Error::forbidden(format!(
                    "Address already in use: container {} has {address} on network {}: restart it, or choose another address",
                    holder.request.name, network.spec.name
                )));
            }
        }
        Ok(())
    }
}
