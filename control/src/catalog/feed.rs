//! Joins the tasks that nodes gossip with a manager's [`Listing`], into each reader's [`Catalog`].
//!
//! Invariants: an instance comes and goes by gossip alone. A node's record is decoded only when it
//! has changed, because that happens on the engine's thread.

use super::listing::Listing;
use super::{Catalog, Health, Instance, Node, Service};
use crate::gossip::{Endpoint, Stamp};
use serde::{Deserialize, Serialize};
use skep_model::{
    Address, AssignmentId, Labels, Millis, NetworkId, NodeId, ServiceId, TaskId, TaskState,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// How long changes are collected before the catalogues are rebuilt, in ms. Gossip takes up to
/// 600 ms of the second in which a change should reach its file.
pub const DEBOUNCE_MS: u64 = 150;

/// How long a service's last healthy task stays listed after it has left, in ms. In a rolling
/// update, the news of its successor comes from another node and may arrive this much later. A proxy
/// with no backend would refuse requests meanwhile, although the old task still runs.
const LINGER_MS: u64 = 500;

/// How long a restarted agent lists the nodes that the previous agent knew without hearing from
/// them, in ms. Without a manager it must wait for their announcements, which come every 8 s.
pub const RECALL_MS: u64 = 20_000;

/// The live nodes, and their tasks on the networks of this node's readers. Its stored form lets a
/// restarted agent continue while gossip catches up.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Feed {
    networks: BTreeSet<NetworkId>,
    nodes: BTreeMap<NodeId, Entry>,
    #[serde(skip)]
    recalls_until: Option<Millis>,
    /// The healthy tasks that have left within `LINGER_MS`, oldest first.
    #[serde(skip)]
    lingering: Vec<Lingering>,
}

#[derive(Debug)]
struct Lingering {
    until: Millis,
    node: NodeId,
    task: ReportedTask,
}

#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    /// `None` if only the previous agent has heard from the node.
    #[serde(skip)]
    version: Option<Version>,
    address: Option<IpAddr>,
    report: NodeReport,
}

/// Identifies the inputs of a [`NodeReport`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Version {
    pub(crate) record: Stamp,
    /// Covers what else the report depends on.
    pub(crate) other: u64,
}

/// A node that is up.
pub(crate) struct LiveNode<'a> {
    pub(crate) id: &'a NodeId,
    pub(crate) address: Option<IpAddr>,
    pub(crate) version: Version,
}

/// What a node says about itself.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeReport {
    pub(crate) hostname: String,
    pub(crate) tasks: Vec<ReportedTask>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReportedTask {
    pub(crate) id: TaskId,
    #[serde(default)]
    pub(crate) assignment: AssignmentId,
    pub(crate) service: ServiceId,
    pub(crate) health: Health,
    pub(crate) addresses: Vec<Address>,
    pub(crate) exposed: Vec<u16>,
}

/// Returns the health of a task, or `None` if it is no instance: it has not started, has ended, or
/// is about to be stopped.
pub(crate) fn health_of(endpoint: &Endpoint) -> Option<Health> {
    match (endpoint.state, endpoint.health) {
        (TaskState::Running, _) if endpoint.serves => Some(Health::Passing),
        (TaskState::Starting, skep_model::Health::Starting) => Some(Health::Warning),
        (TaskState::Starting | TaskState::Running, skep_model::Health::Unhealthy) => {
            Some(Health::Critical)
        }
        _ => None,
    }
}

impl ReportedTask {
    /// Makes it an instance of `service` if it is on one of `networks`. Returns true if so.
    fn add_to(&self, service: Option<&mut Service>, node: &NodeId, networks: &[NetworkId]) -> bool {
        let address = networks.iter().find_map(|network| {
            let shared = self.addresses.iter().filter(|it| it.network == *network);
            shared.map(|it| it.ip).min()
        });
        let Some((service, address)) = service.zip(address) else {
            return false;
        };
        // A node of format 1 reports no ports, so its tasks get those of the others.
        if service.exposed.is_empty() {
            service.exposed.clone_from(&self.exposed);
        }
        service.instances.push(Instance {
            task: self.id.to_string(),
            address,
            health: self.health,
            node: node.to_string(),
            exposed: self.exposed.clone(),
        });
        true
    }
}

impl Feed {
    /// Keeps the nodes of a stored feed until they are heard from, or until `deadline`.
    pub fn recall_until(&mut self, deadline: Millis) {
        self.recalls_until = Some(deadline);
    }

    /// Returns when the feed must be updated even if nothing happens.
    pub fn due(&self) -> Option<Millis> {
        let lingers_until = self.lingering.first().map(|it| it.until);
        self.recalls_until.into_iter().chain(lingers_until).min()
    }

    fn linger(&mut self, now: Millis, node: &NodeId, old: NodeReport, new: &NodeReport) {
        let current: BTreeSet<&TaskId> = new.tasks.iter().map(|it| &it.id).collect();
        let healthy = old
            .tasks
            .into_iter()
            .filter(|it| it.health == Health::Passing);
        let gone = healthy.filter(|it| !current.contains(&it.id));
        self.lingering.extend(gone.map(|task| Lingering {
            until: now.plus(LINGER_MS),
            node: node.clone(),
            task,
        }));
    }

    /// Replaces the nodes by `live`. Returns true if a catalogue may have changed.
    pub(crate) fn update<'a>(
        &mut self,
        now: Millis,
        listing: &Listing,
        live: impl Iterator<Item = LiveNode<'a>>,
        read: impl Fn(&NodeId, &BTreeSet<NetworkId>) -> NodeReport,
    ) -> bool {
        let has_same_networks = self.networks == listing.networks;
        self.networks.clone_from(&listing.networks);
        let mut before = std::mem::take(&mut self.nodes);
        let mut is_changed = self.lingering.first().is_some_and(|it| it.until <= now);
        self.lingering.retain(|it| it.until > now);
        for node in live {
            let old = before.remove(node.id);
            is_changed |= old.as_ref().is_none_or(|old| old.address != node.address);
            let report = match old {
                Some(old) if has_same_networks && old.version == Some(node.version) => old.report,
                old => {
                    let old = old.map(|old| old.report).unwrap_or_default();
                    let mut new = read(node.id, &self.networks);
                    // An agent's first record lacks the hostname.
                    if new.hostname.is_empty() {
                        new.hostname.clone_from(&old.hostname);
                    }
                    is_changed |= new != old;
                    self.linger(now, node.id, old, &new);
                    new
                }
            };
            let entry = Entry {
                version: Some(node.version),
                address: node.address,
                report,
            };
            self.nodes.insert(node.id.clone(), entry);
        }
        self.recalls_until = self.recalls_until.filter(|until| now < *until);
        for (id, entry) in before {
            if entry.version.is_none() && self.recalls_until.is_some() {
                self.nodes.insert(id, entry);
            } else {
                is_changed = true;
            }
        }
        is_changed
    }

    /// Builds the catalogue of a reader on `networks`. An instance has its address on the first of
    /// them that it is on, IPv4 before IPv6.
    pub fn catalog(&self, listing: &Listing, networks: &[NetworkId]) -> Catalog {
        let listed = listing.services.iter();
        let visible = listed.filter(|(_, it)| it.networks.iter().any(|id| networks.contains(id)));
        // The key's number is 0 for a service's current spec, and counts the earlier ones from 1.
        let mut services = BTreeMap::<(&ServiceId, usize), Service>::new();
        let mut earlier_specs = BTreeMap::new();
        for (id, listed) in visible {
            let service = |labels: &Labels, published: &[u16]| Service {
                name: listed.name.clone(),
                labels: labels.clone(),
                published: published.to_vec(),
                ..Service::default()
            };
            services.insert((id, 0), service(&listed.labels, &listed.published));
            for (number, spec) in (1..).zip(&listed.earlier) {
                services.insert((id, number), service(&spec.labels, &spec.published));
                earlier_specs.extend(spec.assignments.iter().map(|task| (task, number)));
            }
        }
        let spec_of = |task: &ReportedTask| earlier_specs.get(&task.assignment).map_or(0, |it| *it);
        let mut served = BTreeSet::new();
        for (node, entry) in &self.nodes {
            for task in &entry.report.tasks {
                let service = services.get_mut(&(&task.service, spec_of(task)));
                if task.add_to(service, node, networks) && task.health == Health::Passing {
                    served.insert(&task.service);
                }
            }
        }
        for Lingering { node, task, .. } in &self.lingering {
            let service = services.get_mut(&(&task.service, spec_of(task)));
            task.add_to(
                service.filter(|_| !served.contains(&task.service)),
                node,
                networks,
            );
        }
        let nodes = self.nodes.iter().map(|(id, entry)| Node {
            id: id.to_string(),
            name: entry.report.hostname.clone(),
            address: entry.address,
            labels: listing.node_labels.get(id).cloned().unwrap_or_default(),
        });
        Catalog {
            services: services.into_values().collect(),
            nodes: nodes.collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::listing::ListedService;
    use super::*;

    fn listing() -> Listing {
        let listed = |name: &str, networks: &[&str]| {
            let service = ListedService {
                name: name.into(),
                networks: networks.iter().map(|it| (*it).into()).collect(),
                ..ListedService::default()
            };
            (name.into(), service)
        };
        Listing {
            networks: ["front".into(), "back".into()].into(),
            services: [listed("web", &["front", "back"]), listed("db", &["back"])].into(),
            ..Listing::default()
        }
    }

    /// One task of `web`, on both networks.
    fn report(node: &NodeId, _: &BTreeSet<NetworkId>) -> NodeReport {
        let addresses = [
            ("back", "10.2.0.1"),
            ("front", "fd00::1"),
            ("front", "10.1.0.1"),
        ];
        let addresses = addresses.map(|(network, ip)| Address {
            network: network.into(),
            ip: ip.parse().unwrap(),
            prefix_len: 24,
        });
        NodeReport {
            hostname: node.to_string(),
            tasks: vec![ReportedTask {
                assignment: AssignmentId::default(),
                id: node.as_str().into(),
                service: "web".into(),
                health: Health::Passing,
                addresses: addresses.into(),
                exposed: vec![80],
            }],
        }
    }

    fn live(nodes: &[NodeId]) -> impl Iterator<Item = LiveNode<'_>> {
        nodes.iter().map(|id| LiveNode {
            id,
            address: None,
            version: Version::default(),
        })
    }

    fn tasks(feed: &Feed) -> Vec<String> {
        let services = feed.catalog(&listing(), &["front".into()]).services;
        let instances = services.into_iter().flat_map(|it| it.instances);
        instances.map(|it| it.task).collect()
    }

    #[test]
    fn a_reader_sees_the_services_and_addresses_of_its_own_networks() {
        let mut feed = Feed::default();
        assert!(feed.update(Millis(0), &listing(), live(&["a".into()]), report));
        let front = feed.catalog(&listing(), &["front".into()]);
        let [web] = &front.services[..] else {
            panic!("{front:?}")
        };
        assert_eq!(web.instances[0].address.to_string(), "10.1.0.1");
        let both = feed.catalog(&listing(), &["back".into(), "front".into()]);
        assert_eq!(
            both.services[1].instances[0].address.to_string(),
            "10.2.0.1"
        );
        assert_eq!(feed.catalog(&listing(), &[]).services, []);
    }

    #[test]
    fn the_last_task_lingers_until_its_successor_is_heard_of() {
        let nodes = ["a".into(), "b".into()];
        let step = |feed: &mut Feed, now, serving: &str| {
            let live = live(&nodes).map(|mut node| {
                node.version.other = now;
                node
            });
            feed.update(Millis(now), &listing(), live, |node, networks| {
                if node.as_str() == serving {
                    report(node, networks)
                } else {
                    NodeReport::default()
                }
            });
            tasks(feed)
        };
        let mut feed = Feed::default();
        assert_eq!(step(&mut feed, 0, "a"), ["a"]);
        assert_eq!(step(&mut feed, 1, ""), ["a"]);
        assert_eq!(step(&mut feed, 2, "b"), ["b"]);
        assert_eq!(step(&mut feed, 1_000, ""), ["b"]);
        assert_eq!(feed.due(), Some(Millis(1_000 + LINGER_MS)));
        assert!(step(&mut feed, 1_000 + LINGER_MS, "").is_empty());
    }

    #[test]
    fn an_unchanged_record_is_not_read_again() {
        let mut feed = Feed::default();
        let nodes = ["a".into()];
        feed.update(Millis(0), &listing(), live(&nodes), report);
        let unread = |_: &NodeId, _: &BTreeSet<NetworkId>| panic!("read again");
        assert!(!feed.update(Millis(1), &listing(), live(&nodes), unread));
    }

    #[test]
    fn a_restarted_agent_lists_nodes_until_it_knows_better() {
        let mut feed = Feed::default();
        let nodes = ["a".into(), "b".into()];
        feed.update(Millis(0), &listing(), live(&nodes), report);
        let stored = crate::codec::encode(&feed);
        let mut feed: Feed = crate::codec::decode(&stored).unwrap();
        feed.recall_until(Millis(100));
        assert!(!feed.update(Millis(1), &listing(), live(&[]), report));
        assert!(!feed.update(Millis(2), &listing(), live(&nodes[..1]), report));
        assert_eq!(tasks(&feed), ["a", "b"]);
        // `a` was heard from, so its death counts at once.
        assert!(feed.update(Millis(3), &listing(), live(&[]), report));
        assert_eq!(tasks(&feed), ["b"]);
        assert!(feed.update(Millis(100), &listing(), live(&[]), report));
        assert!(tasks(&feed).is_empty() && feed.due().is_none());
    }
}
