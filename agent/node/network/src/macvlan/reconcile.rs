//! Reconciles containers' macvlan interfaces and their parent links.
//!
//! Level-triggered: missing links and interfaces are created, and unused ones are removed.
//!
//! Invariant: a failure for one network or container is reported and does not affect the others.

use super::created_for;
use crate::kernel::links::{LinkOp, LinkSnapshot, Links, set_alias};
use crate::kernel::netns::run_in_netns;
use crate::kernel::sysctl;
use crate::plan::veth_alias;
use crate::sandbox::containers::{AttachedContainer, Containers};
use crate::sandbox::{Sandbox, setup};
use crate::store::Catalog;
use crate::store::config::{format_mac, parse_mac};
use crate::store::macvlan_options::{Parent, parent};
use skep_base::error::{Error, Result};
use skep_model::{EndpointSettings, Network as NetworkRecord};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The macvlan interfaces of all containers.
#[derive(Default)]
pub(crate) struct Macvlan {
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

impl Macvlan {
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
            format!("{short} is not attached to a parent interface on this node: {error}")
        })
    }

    /// Fails if the last setup of the network or container `id` failed.
    pub(crate) fn check(&self, id: &str) -> Result<()> {
        self.errors.get(id).cloned().map_or(Ok(()), Err)
    }

    /// Reconciles all parent links and interfaces. `snapshot` shows the host's links.
    pub(crate) fn reconcile(
        &mut self,
        links: &mut Links,
        snapshot: &LinkSnapshot,
        catalog: &Catalog,
        containers: &Containers,
    ) {
        let desired = desired_macvlans(catalog, containers);
        let mut errors = reconcile_parents(links, snapshot, &parents(catalog, &desired));
        let known = self.sockets.keys().cloned();
        let ids: BTreeSet<String> = known.chain(desired.keys().cloned()).collect();
        for id in ids {
            let interfaces = desired.get(&id).map_or(&[][..], Vec::as_slice);
            let Some(attached) = containers.get(&id) else {
                self.sockets.remove(&id);
                continue;
            };
            if let Err(e) = self.reconcile_container(links, attached, interfaces) {
                errors.insert(id, e);
            }
        }
        for (id, error) in &errors {
            // Do not repeat a log line.
            let before = self.errors.get(id);
            if before.is_none_or(|before| before.message != error.message) {
                log::warn!("network: {id}: {error}");
            }
        }
        self.errors = errors;
    }

    /// Creates a container's missing macvlan interfaces and removes any surplus ones.
    fn reconcile_container(
        &mut self,
        links: &mut Links,
        attached: &AttachedContainer,
        desired: &[DesiredMacvlan],
    ) -> Result<()> {
        let container = attached.request.container.as_str();
        let Some(netns) = attached.sandbox.netns.clone() else {
            self.sockets.remove(container);
            return Ok(());
        };
        let mut socket = match self.sockets.remove(container) {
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
            create_macvlan(links, desired, &alias(desired), &netns, &mut socket)
        })?;
        if !desired.is_empty() {
            self.sockets.insert(container.to_owned(), socket);
        }
        if is_changed {
            attached.set_default_routes()
        } else {
            Ok(())
        }
    }
}

/// Removes unused parent links and creates missing ones. Returns the failures by network ID.
fn reconcile_parents(
    links: &mut Links,
    snapshot: &LinkSnapshot,
    parents: &[Parent],
) -> BTreeMap<String, Error> {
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
    if let Err(e) = links.apply(&unused) {
        log::warn!("network: failed to remove unused macvlan parent links: {e}");
    }
    let mut errors = BTreeMap::new();
    for parent in parents {
        if snapshot.link(&parent.link).is_none()
            && links.index(&parent.link).is_err()
            && let Err(e) = links.create_parent(parent)
        {
            errors.insert(parent.network.clone(), e);
        }
    }
    errors
}

/// Returns the desired macvlan interfaces by container.
fn desired_macvlans(
    catalog: &Catalog,
    containers: &Containers,
) -> BTreeMap<String, Vec<DesiredMacvlan>> {
    let mut desired: BTreeMap<String, Vec<DesiredMacvlan>> = BTreeMap::new();
    for (container, attached) in containers.iter() {
        for endpoint in attached.sandbox.endpoints.values() {
            if let Some(parent) = parent_of(catalog, endpoint) {
                let endpoint = endpoint.clone();
                let list = desired.entry(container.clone()).or_default();
                list.push(DesiredMacvlan { endpoint, parent });
            }
        }
    }
    desired
}

pub(super) fn parent_of(catalog: &Catalog, endpoint: &EndpointSettings) -> Option<Parent> {
    parent(catalog.get(&endpoint.network_id)?)
}

/// Returns the parent links of all local networks, and of the swarm networks in use on this
/// node.
fn parents(catalog: &Catalog, desired: &BTreeMap<String, Vec<DesiredMacvlan>>) -> Vec<Parent> {
    let is_used = |id: &str| {
        let mut used = desired.values().flatten();
        used.any(|desired| desired.parent.network == id)
    };
    let all = catalog.all();
    all.filter(|record| catalog.is_local(&record.id) || is_used(record.id.as_str()))
        .filter_map(parent)
        .collect()
}

fn create_macvlan(
    links: &mut Links,
    desired: &DesiredMacvlan,
    alias: &str,
    netns: &Path,
    socket: &mut Links,
) -> Result<()> {
    let endpoint = &desired.endpoint;
    let name = setup::next_interface(netns, endpoint)?;
    let mac = parse_mac(&endpoint.mac_address)
        .ok_or_else(|| Error::internal("network: the endpoint has no MAC address"))?;
    links.add_macvlan(&desired.parent, &name, mac, netns)?;
    socket.send(&[set_alias(&name, alias)])?;
    // The address may come from another node. Without a gratuitous ARP, switches keep sending its
    // frames there.
    run_in_netns(netns, || {
        if let Err(e) = sysctl::set(&format!("net/ipv4/conf/{name}/arp_notify"), "1") {
            log::warn!("network: failed to announce {}: {e}", endpoint.ip_address);
        }
        Ok(())
    })?;
    setup::configure(netns, &name, endpoint, &[])
}

/// Returns the endpoint settings, with the parent link's MAC address if the network's mode
/// requires it.
pub(crate) fn with_parent_mac<'a>(
    links: &mut Links,
    record: &NetworkRecord,
    settings: &'a EndpointSettings,
) -> Result<Cow<'a, EndpointSettings>> {
    let Some(parent) = parent(record).filter(Parent::shares_mac) else {
        return Ok(Cow::Borrowed(settings));
    };
    let snapshot = links.snapshot()?;
    let mut settings = settings.clone();
    if let Some(link) = snapshot.link(&parent.link) {
        settings.mac_address = format_mac(link.mac);
    }
    Ok(Cow::Owned(settings))
}

/// Returns the sandbox without its macvlan endpoints. Those are reached directly from the LAN,
/// so ports are not published to them.
pub(crate) fn without_macvlan<'a>(catalog: &Catalog, sandbox: &'a Sandbox) -> Cow<'a, Sandbox> {
    let is_macvlan = |endpoint: &EndpointSettings| parent_of(catalog, endpoint).is_some();
    if !sandbox.endpoints.values().any(is_macvlan) {
        return Cow::Borrowed(sandbox);
    }
    let mut filtered = sandbox.clone();
    filtered
        .endpoints
        .retain(|_, endpoint| !is_macvlan(endpoint));
    Cow::Owned(filtered)
}
