//! Containers beside the node, on its links, as the node's core keeps them
//! there.
//!
//! Level, not edge, as everywhere: links and interfaces that lack are made,
//! those of nobody go. Invariant: what fails for one network or container is
//! told, and keeps no other from its work.

use super::attach::Sandbox;
use super::core::Core;
use super::inside;
use super::links::{Found, Links, Operation, set_alias};
use super::macvlan::{Parent, made_for, parent};
use super::netns::within;
use super::plan::veth_alias;
use super::shape::{mac_text, parse_mac};
use crate::error::{Error, Result};
use skep_control::model::{EndpointSettings, Network as NetworkRecord};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

#[derive(Default)]
pub(super) struct Lans {
    /// Container → a socket in its namespace: whether its interfaces are there
    /// is asked without another thread.
    inside: BTreeMap<String, Links>,
    /// Network or container → what it has not, and why.
    failed: BTreeMap<String, Error>,
}

/// An interface that a container is to have on a link of the node's.
struct Wanted {
    endpoint: EndpointSettings,
    parent: Parent,
}

impl Lans {
    /// The socket in a container that ends, by which its interfaces go.
    pub(super) fn leave(&mut self, container: &str) -> Option<Links> {
        self.failed.remove(container);
        self.inside.remove(container)
    }

    pub(super) fn troubles(&self) -> impl Iterator<Item = String> {
        let failed = self.failed.iter();
        failed.map(|(of, error)| {
            let short = of.get(..12).unwrap_or(of);
            format!("WARNING: {short} is on no link of this node: {error}")
        })
    }
}

/// Takes the interfaces of a container that ends away: the next one may want
/// their addresses before the kernel has cleared its namespace.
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
    /// Makes all links what they are to be, for the sake of one network or
    /// container.
    ///
    /// # Errors
    /// What keeps that one from its link.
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
        super::core::warn("links that were made", self.links.apply(&strangers));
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

    /// Container → what it is to have.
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

    /// Every network of this node has its link, the swarm's while they are
    /// used here.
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

    /// Gives a container the interfaces that it is to have on the node's links,
    /// and no others.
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
        let name = inside::next_interface(netns, endpoint)?;
        let mac = parse_mac(&endpoint.mac_address)
            .ok_or_else(|| Error::internal("network: an endpoint without a MAC address"))?;
        self.links.add_macvlan(&wanted.parent, &name, mac, netns)?;
        inside.send(&[set_alias(&name, alias)])?;
        inside::configure(netns, &name, endpoint, &[])
    }

    /// What is wished of a place on a network, with what its link decides.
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

    /// A container's places that this node can lead anybody to: beside the
    /// node it answers for itself, and ports are published nowhere.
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
