//! Reconciles containers' macvlan interfaces and their parent links.
//!
//! Level-triggered: missing links and interfaces are created, and unused ones are removed.
//!
//! Invariant: a failure for one network or container is reported and does not affect the others.

use super::attach::Sandbox;
use super::core::Core;
use super::links::{Found, Links, Operation, set_alias};
use super::macvlan::{Parent, made_for, parent};
use super::netns::within;
use super::plan::veth_alias;
use super::sandbox_setup;
use super::shape::{mac_text, parse_mac};
use crate::error::{Error, Result};
use skep_control::model::{EndpointSettings, Network as NetworkRecord};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

#[derive(Default)]
pub(super) struct Lans {
    /// A netlink socket in each container's namespace, so that checking its interfaces needs no
    /// extra thread.
    inside: BTreeMap<String, Links>,
    /// The last setup error of each network or container.
    failed: BTreeMap<String, Error>,
}

/// A macvlan interface that a container should have.
struct Wanted {
    endpoint: EndpointSettings,
    parent: Parent,
}

impl Lans {
    /// Removes an exiting container's state. Returns its netlink socket, for deleting its
    /// interfaces.
    pub(super) fn leave(&mut self, container: &str) -> Option<Links> {
        self.failed.remove(container);
        self.inside.remove(container)
    }

    pub(super) fn troubles(&self) -> impl Iterator<Item = String> {
        let failed = self.failed.iter();
        failed.map(|(of, error)| {
            let short = of.get(..12).unwrap_or(of);
            format!("WARNING: {short} is not attached to a parent interface on this node: {error}")
        })
    }
}

/// Deletes an exiting container's macvlan interfaces. The next container may need their addresses
/// before the kernel has destroyed the namespace.
pub(super) fn see_off(mut inside: Links) -> Result<()> {
    let found = inside.found()?;
    let own = found.links.iter().filter(|link| link.owner().is_some());
    let removals: Vec<Operation> = own
        .map(|link| Operation::Remove {
            name: link.name.clone(),
        })
        .collect();
    inside.apply(&removals)
}

impl Core {
    /// Reconciles all links on behalf of the network or container `of`.
    ///
    /// # Errors
    /// Fails if reconciliation fails, or if the macvlan setup of `of` failed.
    pub(super) fn place(&mut self, of: &str) -> Result<()> {
        self.reconcile_links()?;
        self.lans.failed.get(of).cloned().map_or(Ok(()), Err)
    }

    pub(super) fn reconcile_lans(&mut self, found: &Found) {
        let wanted = self.wanted_beside();
        let parents = self.parents(&wanted);
        let made = found.links.iter().filter(|link| made_for(link).is_some());
        let is_wanted = |name: &str| parents.iter().any(|parent| parent.link == name);
        let strangers: Vec<Operation> = made
            .filter(|link| !is_wanted(&link.name))
            .map(|link| Operation::Remove {
                name: link.name.clone(),
            })
            .collect();
        super::core::warn(
            "failed to remove unused macvlan parent links",
            self.links.apply(&strangers),
        );
        let mut failed = BTreeMap::new();
        for parent in &parents {
            if found.link(&parent.link).is_none()
                && self.links.index(&parent.link).is_err()
                && let Err(e) = self.links.make_parent(parent)
            {
                failed.insert(parent.network.clone(), e);
            }
        }
        let known = self.lans.inside.keys().cloned();
        let containers: BTreeSet<String> = known.chain(wanted.keys().cloned()).collect();
        for container in containers {
            let of = wanted.get(&container).map_or(&[][..], Vec::as_slice);
            if let Err(e) = self.stand(&container, of) {
                failed.insert(container, e);
            }
        }
        for (of, error) in &failed {
            let before = self.lans.failed.get(of);
            if before.is_none_or(|before| before.message != error.message) {
                log::warn!("network: {of}: {error}");
            }
        }
        self.lans.failed = failed;
    }

    /// Returns the desired macvlan interfaces by container.
    fn wanted_beside(&self) -> BTreeMap<String, Vec<Wanted>> {
        let mut wanted: BTreeMap<String, Vec<Wanted>> = BTreeMap::new();
        for (container, attached) in &self.containers {
            for endpoint in attached.sandbox.endpoints.values() {
                if let Some(parent) = self.parent_of(endpoint) {
                    let endpoint = endpoint.clone();
                    let of = wanted.entry(container.clone()).or_default();
                    of.push(Wanted { endpoint, parent });
                }
            }
        }
        wanted
    }

    fn parent_of(&self, endpoint: &EndpointSettings) -> Option<Parent> {
        parent(self.catalog.get(&endpoint.network_id)?)
    }

    /// Returns the parent links of all local networks, and of the swarm networks in use on this
    /// node.
    fn parents(&self, wanted: &BTreeMap<String, Vec<Wanted>>) -> Vec<Parent> {
        let is_used = |id: &str| {
            let mut used = wanted.values().flatten();
            used.any(|wanted| wanted.parent.network == id)
        };
        let all = self.catalog.all();
        all.filter(|record| self.catalog.is_local(&record.id) || is_used(record.id.as_str()))
            .filter_map(parent)
            .collect()
    }

    /// Creates a container's missing macvlan interfaces and removes any surplus ones.
    fn stand(&mut self, container: &str, wanted: &[Wanted]) -> Result<()> {
        let attached = self.containers.get(container);
        let Some(netns) = attached.and_then(|attached| attached.sandbox.netns.clone()) else {
            self.lans.inside.remove(container);
            return Ok(());
        };
        let mut inside = match self.lans.inside.remove(container) {
            Some(inside) => inside,
            None => within(&netns, Links::open)?,
        };
        let alias = |wanted: &Wanted| veth_alias(&wanted.parent.network, container);
        let found = inside.found()?;
        let own = found.links.iter().filter(|link| link.owner().is_some());
        let (kept, surplus): (Vec<_>, Vec<_>) =
            own.partition(|link| wanted.iter().any(|wanted| alias(wanted) == link.alias));
        for link in surplus {
            let name = link.name.clone();
            inside.apply(&[Operation::Remove { name }])?;
        }
        let mut missing = wanted.iter().filter(|wanted| {
            let alias = alias(wanted);
            !kept.iter().any(|link| link.alias == alias)
        });
        let is_changed = missing.clone().next().is_some();
        missing
            .try_for_each(|wanted| self.stand_on(wanted, &alias(wanted), &netns, &mut inside))?;
        if !wanted.is_empty() {
            self.lans.inside.insert(container.to_owned(), inside);
        }
        match is_changed {
            true => self.lead_out(container),
            false => Ok(()),
        }
    }

    fn stand_on(
        &mut self,
        wanted: &Wanted,
        alias: &str,
        netns: &Path,
        inside: &mut Links,
    ) -> Result<()> {
        let endpoint = &wanted.endpoint;
        let name = sandbox_setup::next_interface(netns, endpoint)?;
        let mac = parse_mac(&endpoint.mac_address)
            .ok_or_else(|| Error::internal("network: the endpoint has no MAC address"))?;
        self.links.add_macvlan(&wanted.parent, &name, mac, netns)?;
        inside.send(&[set_alias(&name, alias)])?;
        sandbox_setup::configure(netns, &name, endpoint, &[])
    }

    /// Returns the endpoint settings, with the parent link's MAC address if the network's mode
    /// requires it.
    pub(super) fn with_mac_of_link<'a>(
        &mut self,
        record: &NetworkRecord,
        wish: &'a EndpointSettings,
    ) -> Result<Cow<'a, EndpointSettings>> {
        let Some(parent) = parent(record).filter(Parent::gives_its_mac) else {
            return Ok(Cow::Borrowed(wish));
        };
        let found = self.links.found()?;
        let mut wish = wish.clone();
        if let Some(link) = found.link(&parent.link) {
            wish.mac_address = mac_text(link.mac);
        }
        Ok(Cow::Owned(wish))
    }

    /// Returns the sandbox without its macvlan endpoints. Those are reached directly from the LAN,
    /// so ports are not published to them.
    pub(super) fn led_to<'a>(&self, sandbox: &'a Sandbox) -> Cow<'a, Sandbox> {
        let is_beside = |endpoint: &EndpointSettings| self.parent_of(endpoint).is_some();
        if !sandbox.endpoints.values().any(is_beside) {
            return Cow::Borrowed(sandbox);
        }
        let mut led_to = sandbox.clone();
        led_to.endpoints.retain(|_, endpoint| !is_beside(endpoint));
        Cow::Owned(led_to)
    }
}
