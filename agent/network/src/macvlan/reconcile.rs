//! Reconciles containers' macvlan interfaces and their parent links.
//!
//! Level-triggered: missing links and interfaces are created, and unused ones are removed.
//!
//! Invariant: a failure for one network or container is reported and does not affect the others.

use super::{Parent, created_for, parent};
use crate::controller::NetworkController;
use crate::kernel::links::{LinkOp, LinkSnapshot, Links, set_alias};
use crate::kernel::netns::run_in_netns;
use crate::plan::veth_alias;
use crate::sandbox::{Sandbox, setup};
use crate::store::config::{format_mac, parse_mac};
use skep_base::error::{Error, Result};
use skep_control::model::{EndpointSettings, Network as NetworkRecord};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

#[derive(Default)]
pub(crate) struct MacvlanState {
    /// A netlink socket in each container's namespace, so that checking its interfaces needs no
    /// extra thread.
    sockets: BTreeMap<String, Links>,
    /// The last setup error of each network or container.
    errors: BTreeMap<String, Error>,
}

/// A macvlan interface that a container should have.
struct DesiredMacvlan {
    endpoint: EndpointSettings,
    parent: Parent,
}

impl MacvlanState {
    /// Removes an exiting container's state. Returns its netlink socket, for deleting its
    /// interfaces.
    pub(crate) fn remove_container(&mut self, container: &str) -> Option<Links> {
        self.errors.remove(container);
        self.sockets.remove(container)
    }

    pub(crate) fn warnings(&self) -> impl Iterator<Item = String> {
        let errors = self.errors.iter();
        errors.map(|(id, error)| {
            let short = id.get(..12).unwrap_or(id);
            format!("WARNING: {short} is not attached to a parent interface on this node: {error}")
        })
    }
}

/// Deletes an exiting container's macvlan interfaces. The next container may need their addresses
/// before the kernel has destroyed the namespace.
pub(crate) fn delete_interfaces(mut socket: Links) -> Result<()> {
    let snapshot = socket.snapshot()?;
    let own = snapshot.links.iter().filter(|link| link.owner().is_some());
    let removals: Vec<LinkOp> = own
        .map(|link| LinkOp::Remove {
            name: link.name.clone(),
        })
        .collect();
    socket.apply(&removals)
}

impl NetworkController {
    /// Reconciles all links on behalf of the network or container `id`.
    ///
    /// # Errors
    /// Fails if reconciliation fails, or if the macvlan setup of `id` failed.
    pub(crate) fn reconcile_for(&mut self, id: &str) -> Result<()> {
        self.reconcile_links()?;
        self.macvlan.errors.get(id).cloned().map_or(Ok(()), Err)
    }

    pub(crate) fn reconcile_macvlans(&mut self, snapshot: &LinkSnapshot) {
        let desired = self.desired_macvlans();
        let parents = self.parents(&desired);
        let created = snapshot
            .links
            .iter()
            .filter(|link| created_for(link).is_some());
        let is_desired = |name: &str| parents.iter().any(|parent| parent.link == name);
        let unused: Vec<LinkOp> = created
            .filter(|link| !is_desired(&link.name))
            .map(|link| LinkOp::Remove {
                name: link.name.clone(),
            })
            .collect();
        crate::controller::warn_on_error(
            "failed to remove unused macvlan parent links",
            self.links.apply(&unused),
        );
        let mut errors = BTreeMap::new();
        for parent in &parents {
            if snapshot.link(&parent.link).is_none()
                && self.links.index(&parent.link).is_err()
                && let Err(e) = self.links.create_parent(parent)
            {
                errors.insert(parent.network.clone(), e);
            }
        }
        let known = self.macvlan.sockets.keys().cloned();
        let containers: BTreeSet<String> = known.chain(desired.keys().cloned()).collect();
        for container in containers {
            let item = desired.get(&container).map_or(&[][..], Vec::as_slice);
            if let Err(e) = self.sync_macvlans(&container, item) {
                errors.insert(container, e);
            }
        }
        for (item, error) in &errors {
            let before = self.macvlan.errors.get(item);
            if before.is_none_or(|before| before.message != error.message) {
                log::warn!("network: {item}: {error}");
            }
        }
        self.macvlan.errors = errors;
    }

    /// Returns the desired macvlan interfaces by container.
    fn desired_macvlans(&self) -> BTreeMap<String, Vec<DesiredMacvlan>> {
        let mut desired: BTreeMap<String, Vec<DesiredMacvlan>> = BTreeMap::new();
        for (container, attached) in &self.containers {
            for endpoint in attached.sandbox.endpoints.values() {
                if let Some(parent) = self.parent_of(endpoint) {
                    let endpoint = endpoint.clone();
                    let list = desired.entry(container.clone()).or_default();
                    list.push(DesiredMacvlan { endpoint, parent });
                }
            }
        }
        desired
    }

    fn parent_of(&self, endpoint: &EndpointSettings) -> Option<Parent> {
        parent(self.catalog.get(&endpoint.network_id)?)
    }

    /// Returns the parent links of all local networks, and of the swarm networks in use on this
    /// node.
    fn parents(&self, desired: &BTreeMap<String, Vec<DesiredMacvlan>>) -> Vec<Parent> {
        let is_used = |id: &str| {
            let mut used = desired.values().flatten();
            used.any(|desired| desired.parent.network == id)
        };
        let all = self.catalog.all();
        all.filter(|record| self.catalog.is_local(&record.id) || is_used(record.id.as_str()))
            .filter_map(parent)
            .collect()
    }

    /// Creates a container's missing macvlan interfaces and removes any surplus ones.
    fn sync_macvlans(&mut self, container: &str, desired: &[DesiredMacvlan]) -> Result<()> {
        let attached = self.containers.get(container);
        let Some(netns) = attached.and_then(|attached| attached.sandbox.netns.clone()) else {
            self.macvlan.sockets.remove(container);
            return Ok(());
        };
        let mut socket = match self.macvlan.sockets.remove(container) {
            Some(socket) => socket,
            None => run_in_netns(&netns, Links::open)?,
        };
        let alias = |desired: &DesiredMacvlan| veth_alias(&desired.parent.network, container);
        let snapshot = socket.snapshot()?;
        let own = snapshot.links.iter().filter(|link| link.owner().is_some());
        let (kept, surplus): (Vec<_>, Vec<_>) =
            own.partition(|link| desired.iter().any(|desired| alias(desired) == link.alias));
        for link in surplus {
            let name = link.name.clone();
            socket.apply(&[LinkOp::Remove { name }])?;
        }
        let mut missing = desired.iter().filter(|desired| {
            let alias = alias(desired);
            !kept.iter().any(|link| link.alias == alias)
        });
        let is_changed = missing.clone().next().is_some();
        missing.try_for_each(|desired| {
            self.create_macvlan(desired, &alias(desired), &netns, &mut socket)
        })?;
        if !desired.is_empty() {
            self.macvlan.sockets.insert(container.to_owned(), socket);
        }
        match is_changed {
            true => self.set_default_routes(container),
            false => Ok(()),
        }
    }

    fn create_macvlan(
        &mut self,
        desired: &DesiredMacvlan,
        alias: &str,
        netns: &Path,
        socket: &mut Links,
    ) -> Result<()> {
        let endpoint = &desired.endpoint;
        let name = setup::next_interface(netns, endpoint)?;
        let mac = parse_mac(&endpoint.mac_address)
            .ok_or_else(|| Error::internal("network: the endpoint has no MAC address"))?;
        self.links.add_macvlan(&desired.parent, &name, mac, netns)?;
        socket.send(&[set_alias(&name, alias)])?;
        setup::configure(netns, &name, endpoint, &[])
    }

    /// Returns the endpoint settings, with the parent link's MAC address if the network's mode
    /// requires it.
    pub(crate) fn with_parent_mac<'a>(
        &mut self,
        record: &NetworkRecord,
        settings: &'a EndpointSettings,
    ) -> Result<Cow<'a, EndpointSettings>> {
        let Some(parent) = parent(record).filter(Parent::shares_mac) else {
            return Ok(Cow::Borrowed(settings));
        };
        let snapshot = self.links.snapshot()?;
        let mut settings = settings.clone();
        if let Some(link) = snapshot.link(&parent.link) {
            settings.mac_address = format_mac(link.mac);
        }
        Ok(Cow::Owned(settings))
    }

    /// Returns the sandbox without its macvlan endpoints. Those are reached directly from the LAN,
    /// so ports are not published to them.
    pub(crate) fn without_macvlan<'a>(&self, sandbox: &'a Sandbox) -> Cow<'a, Sandbox> {
        let is_macvlan = |endpoint: &EndpointSettings| self.parent_of(endpoint).is_some();
        if !sandbox.endpoints.values().any(is_macvlan) {
            return Cow::Borrowed(sandbox);
        }
        let mut filtered = sandbox.clone();
        filtered
            .endpoints
            .retain(|_, endpoint| !is_macvlan(endpoint));
        Cow::Owned(filtered)
    }
}
