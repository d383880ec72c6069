//! Drives gossip from the engine: node liveness, the records of other nodes, and this node's own
//! record.
//!
//! Invariant: while gossip runs, it alone determines liveness, and connections only supply
//! addresses. Without keys there is no gossip, and connections determine liveness.

use super::*;
use crate::assign::NOWHERE;
use crate::gossip::{Body, Endpoint, Gossip, Keys, Out, Twin};
use crate::routes::{NodePlace, Said};
use crate::state::FIRST;
use std::net::SocketAddr;

/// How long managers must reject this node as a duplicate, with no other message from them, before
/// it accepts that, in milliseconds. Long enough for a connection from a node's previous address to
/// be detected as dead.
const DOUBTED_MS: u64 = 20_000;

/// Supplies this node's keys. Called once for each cluster that the node joins.
pub type KeySource = Box<dyn Fn() -> Box<dyn Keys> + std::marker::Send>;

impl Engine {
    /// Enables gossip. Must be called before the first step.
    pub fn gossip_with(&mut self, keys: KeySource) {
        self.keys = Some(keys);
    }

    /// Starts gossip once this node is in a cluster and has an advertised address.
    fn begin_gossip(&mut self, now: Millis) {
        let (Some(keys), Some(me), None) = (&self.keys, self.own_contact(), self.outcast) else {
            return;
        };
        let seed = self.random.key();
        self.gossip = Some(Gossip::new(now, me, 0, seed, keys()));
        self.restrict_gossip();
        self.reach.gossips();
        self.is_record_stale = true;
        self.greet(now);
        if self.leads() {
            self.greet_rows(now, &Touched::all());
        }
        if self
            .bulletin
            .as_ref()
            .is_some_and(|told| told.managers.len() > 1)
        {
            self.reach.watch(now);
        }
    }

    /// Returns this node's ID and advertised address.
    fn own_contact(&self) -> Option<Contact> {
        let node = self.node.as_ref()?;
        let told = self.member.as_ref().map(|member| member.addr);
        let in_tables = || self.state.node(node)?.addr.parse().ok();
        let addr = told.or_else(in_tables)?;
        let node = node.clone();
        (addr.port() != 0).then_some(Contact { node, addr })
    }

    /// Announces this node to all known managers that are not up, and drops removed nodes from
    /// gossip.
    pub(super) fn greet(&mut self, now: Millis) {
        let Some(gossip) = &mut self.gossip else {
            return;
        };
        let told = self.bulletin.iter().flat_map(|told| &told.managers);
        let told = told.map(|manager| manager.contact.clone());
        let joined = self.member.iter().flat_map(|member| &member.managers);
        let everyone: BTreeMap<NodeId, Contact> = joined
            .cloned()
            .chain(told)
            .map(|contact| (contact.node.clone(), contact))
            .collect();
        let removed = self.bulletin.as_ref().map(|told| &told.removed);
        let is_removed = |node: &NodeId| removed.is_some_and(|of| of.contains(node));
        gossip.readmit(|node| !is_removed(node));
        for node in removed.into_iter().flat_map(|of| of.iter()) {
            gossip.forget(now, node);
        }
        for contact in everyone.values() {
            if !is_removed(&contact.node) && !gossip.is_up(&contact.node) {
                gossip.announce(now, contact);
            }
        }
    }

    /// On the leader, announces this node to the nodes in `rows` that gossip does not report as up.
    pub(super) fn greet_rows(&mut self, now: Millis, rows: &Touched) {
        let Some(gossip) = &mut self.gossip else {
            return;
        };
        let rows = rows.among(self.state.nodes().map(|node| &node.id));
        for node in rows.filter_map(|id| self.state.node(id)) {
            if let Ok(addr) = node.addr.parse()
                && !gossip.is_up(&node.id)
            {
                let node = node.id.clone();
                gossip.announce(now, &Contact { node, addr });
            }
        }
    }

    /// Handles a change of this node's address, possibly to another network.
    pub(super) fn moved(&mut self, now: Millis, addr: SocketAddr) {
        if let Some(member) = &mut self.member {
            member.addr = addr;
        }
        self.stale_routes.nodes.extend(self.node.clone());
        if let Some(gossip) = &mut self.gossip {
            gossip.moved(now, addr);
        }
        if let Some(manager) = &mut self.manager {
            manager.is_membership_stale = true;
        }
    }

    /// Handles a transport event.
    pub(super) fn heard(&mut self, at: Moment, heard: Heard) {
        match heard {
            Heard::Connected(peer) => self.connected(at.now, peer),
            Heard::Disconnected(node) => self.disconnected(at.now, &node),
            Heard::Copied { node, addrs } => self.reach.note_double(at.now, node, addrs),
            Heard::TakenForCopy { by, first } => self.taken_for_copy(at, &by, first),
            Heard::Received { from, message } => {
                if from.role == NodeRole::Manager {
                    self.doubted_since = None;
                }
                self.received(at, from, message);
            }
            Heard::Datagram { from, bytes } => {
                if let Some(gossip) = &mut self.gossip {
                    gossip.datagram(at.now, &from.node, &bytes);
                    gossip.comes_from(&from.node, from.addr.ip());
                }
                if self.outages.received(at.now) {
                    self.update_deadlines(at.now);
                }
            }
        }
    }

    /// Publishes changes to this node's record and processes the output of gossip. Returns true if
    /// anything changed locally.
    pub(super) fn hear(&mut self, at: Moment, effects: &mut Effects) -> bool {
        if self.gossip.is_none() {
            self.begin_gossip(at.now);
        }
        if self.gossip.is_some() && std::mem::take(&mut self.is_record_stale) {
            let (own, managers) = (self.own_body(), self.vouched_managers());
            if let Some(gossip) = &mut self.gossip {
                gossip.vouch_for(at.now, managers);
                gossip.set_own(at.now, own);
            }
        }
        let Some(gossip) = &mut self.gossip else {
            return false;
        };
        let (out, has_heard) = (gossip.take(), gossip.take_heard_news());
        if out == Out::default() && !has_heard {
            return false;
        }
        let datagrams = out.datagrams.into_iter();
        effects
            .datagrams
            .extend(datagrams.map(|(to, bytes)| Datagram { to, bytes }));
        effects
            .sends
            .extend(out.messages.into_iter().map(|(to, bytes)| Send {
                to,
                message: Message::Gossip(bytes),
            }));
        let mut has_news = false;
        for node in &out.changed {
            let is_back_soon = gossip.is_back_soon(node);
            has_news |= self.reach.expect(at.now, node, is_back_soon);
        }
        for contact in out.up {
            self.stale_routes.nodes.insert(contact.node.clone());
            self.end_outage(at.now, &contact.node);
            has_news |= self.reach.hear(contact.node, contact.addr);
        }
        let has_outages = !out.down.is_empty();
        for (node, is_on_purpose) in out.down {
            has_news |= self.reach.leave(&node);
            match is_on_purpose {
                true => has_news |= self.reach.expect(at.now, &node, false),
                false => self.begin_outage(at.now, &node),
            }
            self.stale_routes.nodes.insert(node);
        }
        if has_outages || has_heard {
            self.update_deadlines(at.now);
        }
        for (node, [one, other]) in out.cloned {
            log::warn!("two boards have the key of node {node}: {one} and {other}");
            self.reach.note_double(at.now, node, [one, other]);
        }
        if has_news {
            self.reach_changed();
        }
        self.stale_routes.nodes.extend(out.changed);
        if let Some(twin) = out.twin {
            has_news |= self.meet_twin(at, twin);
        }
        // An outage queues messages for the managers.
        has_news || has_outages
    }

    /// Handles a manager rejecting this node as a duplicate. A node that changed its address may be
    /// rejected briefly, but a real duplicate is rejected by all managers.
    fn taken_for_copy(&mut self, at: Moment, by: &Peer, first: SocketAddr) {
        if by.role != NodeRole::Manager || self.node.is_none() || self.outcast.is_some() {
            return;
        }
        let since = *self.doubted_since.get_or_insert(at.now);
        if at.now.since(since) >= DOUBTED_MS {
            let (addr, stands_down) = (first, true);
            self.meet_twin(at, Twin { addr, stands_down });
        }
    }

    /// Handles another node that has this node's key. The newer of the two stops its tasks and
    /// sends nothing more. Returns true if that is this node.
    fn meet_twin(&mut self, at: Moment, twin: Twin) -> bool {
        if !twin.stands_down {
            log::warn!(
                "the board at {} has this node's key: is its card a copy of this one's? It is refused; give it an identity of its own",
                twin.addr
            );
            return false;
        }
        log::error!(
            "this board has the key of the node at {}, which was there before: is its card a copy? It stops what it runs; leave the swarm by force, remove its data directory and join again",
            twin.addr
        );
        self.cast_out(at, Outcast::Double(twin.addr));
        true
    }

    fn own_body(&self) -> Body {
        let assigned = self.worker.assigned();
        let endpoints = assigned.filter_map(|of| {
            let seen = self.worker.seen(&of.id)?;
            let latest = seen.latest()?;
            let container = latest.status.container.as_ref();
            let endpoint = Endpoint {
                service: of.service.clone(),
                slot: of.slot,
                attempt: latest.number,
                state: latest.status.state,
                health: latest.health,
                container: container.map_or_else(ContainerId::default, |of| of.container.clone()),
                addresses: addresses(of, latest),
                serves: Running::of(of, seen, &NodeId::default()).is_some(),
            };
            Some((of.id.clone(), endpoint))
        });
        Body {
            description: NodeDescription {
                hostname: self.about.hostname.clone(),
                platform: self.about.platform.clone(),
                resources: self.about.resources.clone(),
                engine: EngineDescription {
                    engine_version: self.about.engine.engine_version.clone(),
                    labels: self.about.engine.labels.clone(),
                    // The remaining fields go only to the leader. They would be a large part of the
                    // record, which every node stores for every node.
                    ..EngineDescription::default()
                },
                ..NodeDescription::default()
            },
            condition: self.condition.clone(),
            endpoints: endpoints.collect(),
            addresses: self.own_addresses().to_vec(),
            names: self.names.clone(),
            reads: match self.reads {
                ..=FIRST => 0,
                later => later,
            },
            lacks: self.behind.unwrap_or(0),
            is_back_soon: self.is_back_soon,
        }
    }

    fn own_addresses(&self) -> &[Address] {
        let told = self.bulletin.as_ref();
        told.map_or(&[][..], |told| &told.addresses)
    }

    /// Returns the endpoints of this node and of all other live nodes. For other nodes, only
    /// containers on `networks` are included.
    pub(super) fn said_everywhere(
        &self,
        networks: &BTreeSet<NetworkId>,
    ) -> impl Iterator<Item = (NodeId, Said)> {
        let records = self.gossip.iter().flat_map(|gossip| gossip.records());
        let others = records.map(|(node, _)| node);
        let others = others.filter(|node| self.node.as_ref() != Some(*node));
        let nodes = self.node.iter().chain(others);
        nodes.map(|node| (node.clone(), self.said_by(node, networks)))
    }

    /// Returns the endpoints of one node, like `said_everywhere`.
    pub(super) fn said_by(&self, node: &NodeId, networks: &BTreeSet<NetworkId>) -> Said {
        if self.node.as_ref() == Some(node) {
            return self.said_here(node);
        }
        let gossip = self.gossip.as_ref().filter(|gossip| gossip.is_up(node));
        let Some(record) = gossip.and_then(|gossip| gossip.record(node)) else {
            return Said::default();
        };
        let body = record.body();
        let on = |addresses: &[Address]| {
            let on = addresses.iter().filter(|of| networks.contains(&of.network));
            let on: Vec<Address> = on.cloned().collect();
            (!on.is_empty()).then_some(on)
        };
        let serving = body.endpoints.iter().filter(|(_, of)| of.serves);
        let running = serving.filter_map(|(assignment, endpoint)| {
            Some(Running {
                addresses: on(&endpoint.addresses)?,
                service: endpoint.service.clone(),
                slot: endpoint.slot,
                task: endpoint.task(assignment),
                node: node.clone(),
                container: endpoint.container.clone(),
            })
        });
        let alive = body.endpoints.values();
        let alive = alive.filter(|endpoint| !endpoint.state.is_terminal());
        let heard = self.reach.heard(node).or_else(|| self.reach.addr(node));
        let heard = heard.unwrap_or(NOWHERE);
        let mut said = Said {
            running: running.collect(),
            addresses: alive.filter_map(|of| on(&of.addresses)).collect(),
            place: Some(NodePlace {
                node: node.clone(),
                data_path: body.condition.data_path.unwrap_or(heard.ip()),
                port: heard.port(),
                lacks_vxlan: body.condition.lacks_vxlan,
                link_mtu: body.condition.link_mtu,
                addresses: body.addresses.clone(),
            }),
            names: body.names.clone(),
        };
        if let Some(restrictions) = &self.restrictions
            && !self.told_managers().any(|manager| manager == node)
        {
            restrictions.filter(node, &mut said);
        }
        said
    }

    fn said_here(&self, node: &NodeId) -> Said {
        let mut said = Said::default();
        for of in self.worker.assigned() {
            let Some(seen) = self.worker.seen(&of.id) else {
                continue;
            };
            said.running.extend(Running::of(of, seen, node));
            let latest = seen.latest();
            let alive = latest.filter(|latest| !latest.status.state.is_terminal());
            let alive = alive.into_iter().map(|latest| addresses(of, latest));
            said.addresses.extend(alive);
        }
        let own = self.own_contact().map_or(NOWHERE, |own| own.addr);
        said.place = Some(NodePlace {
            node: node.clone(),
            data_path: self.condition.data_path.unwrap_or(own.ip()),
            port: own.port(),
            lacks_vxlan: self.condition.lacks_vxlan,
            link_mtu: self.condition.link_mtu,
            addresses: self.own_addresses().to_vec(),
        });
        said
    }
}

/// Returns a task's addresses as soon as they are assigned, so that other nodes can route replies
/// to its first packet.
fn addresses(of: &Assigned, latest: &Attempt) -> Vec<Address> {
    match latest.addresses.is_empty() {
        true => of.addresses.clone(),
        false => latest.addresses.clone(),
    }
}
