//! Drives gossip from the engine: node liveness, the records of other nodes, and this node's own
//! record.
//!
//! Invariant: while gossip runs, it alone determines liveness, and connections only supply
//! addresses. Without keys there is no gossip, and connections determine liveness.

use super::*;
use crate::codec::FIRST_VERSION;
use crate::discovery::{NodeRoute, NodeRouteInfo};
use crate::dispatcher::assignments::UNSPECIFIED_ADDR;
use crate::gossip::{Body, DuplicateNode, Endpoint, Gossip, GossipOutput, Keys};
use std::net::SocketAddr;

/// How long managers must reject this node as a duplicate, with no other message from them, before
/// it accepts that, in milliseconds. Long enough for a connection from a node's previous address to
/// be detected as dead.
const DUPLICATE_CONFIRM_MS: u64 = 20_000;

/// Supplies this node's keys. Called once for each cluster that the node joins.
pub type KeySource = Box<dyn Fn() -> Box<dyn Keys> + std::marker::Send>;

impl Engine {
    /// Enables gossip. Must be called before the first step.
    pub fn gossip_with(&mut self, keys: KeySource) {
        self.keys = Some(keys);
    }

    /// Starts gossip once this node is in a cluster and has an advertised address.
    fn start_gossip(&mut self, now: Millis) {
        let Some(keys) = &self.keys else {
            return;
        };
        let Some(me) = self.own_contact() else {
            return;
        };
        if self.eviction.is_some() {
            return;
        }
        let seed = self.random.key();
        self.gossip = Some(Gossip::new(now, me, 0, seed, keys()));
        self.restrict_gossip();
        self.liveness.use_gossip();
        self.is_record_stale = true;
        self.announce_to_managers(now);
        if self.is_leader() {
            self.announce_to_nodes(now, &DirtyNodes::all());
        }
        if self
            .cluster_info
            .as_ref()
            .is_some_and(|info| info.managers.len() > 1)
        {
            self.liveness.start_grace(now);
        }
    }

    /// Returns this node's ID and advertised address.
    pub(super) fn own_contact(&self) -> Option<Contact> {
        let node = self.node.as_ref()?;
        let advertised = self.member.as_ref().map(|member| member.addr);
        let from_state = || self.state.node(node)?.addr.parse().ok();
        let addr = advertised.or_else(from_state)?;
        let node = node.clone();
        (addr.port() != 0).then_some(Contact { node, addr })
    }

    /// Announces this node to all known managers that are not up, and drops removed nodes from
    /// gossip.
    pub(super) fn announce_to_managers(&mut self, now: Millis) {
        let Some(gossip) = &mut self.gossip else {
            return;
        };
        let info = self.cluster_info.iter().flat_map(|info| &info.managers);
        let info = info.map(|manager| manager.contact.clone());
        let joined = self.member.iter().flat_map(|member| &member.managers);
        let contacts: BTreeMap<NodeId, Contact> = joined
            .cloned()
            .chain(info)
            .map(|contact| (contact.node.clone(), contact))
            .collect();
        let removed = self.cluster_info.as_ref().map(|info| &info.removed);
        let is_removed = |node: &NodeId| removed.is_some_and(|it| it.contains(node));
        gossip.readmit(|node| !is_removed(node));
        for node in removed.into_iter().flat_map(|it| it.iter()) {
            gossip.forget(now, node);
        }
        for contact in contacts.values() {
            if !is_removed(&contact.node) && !gossip.is_up(&contact.node) {
                gossip.announce(now, contact);
            }
        }
    }

    /// On the leader, sends a SWIM announcement to each changed node (`dirty`) that gossip does not
    /// report as up.
    pub(super) fn announce_to_nodes(&mut self, now: Millis, dirty: &DirtyNodes) {
        let Some(gossip) = &mut self.gossip else {
            return;
        };
        let dirty = dirty.iter_among(self.state.nodes().map(|node| &node.id));
        for node in dirty.filter_map(|id| self.state.node(id)) {
            if let Ok(addr) = node.addr.parse()
                && !gossip.is_up(&node.id)
            {
                let node = node.id.clone();
                gossip.announce(now, &Contact { node, addr });
            }
        }
    }

    /// Handles a change of this node's address, possibly to another network.
    pub(super) fn on_address_changed(&mut self, now: Millis, addr: SocketAddr) {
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
    pub(super) fn on_transport_event(&mut self, at: Moment, event: TransportEvent) {
        match event {
            TransportEvent::Connected(peer) => self.on_connected(at.now, peer),
            TransportEvent::Disconnected(node) => self.on_disconnected(at.now, &node),
            TransportEvent::Copied { node, addrs } => {
                self.liveness.record_duplicate(at.now, node, addrs)
            }
            TransportEvent::TakenForCopy { by, first } => {
                self.on_rejected_as_duplicate(at, &by, first)
            }
            TransportEvent::Received { from, message } => {
                if from.role == NodeRole::Manager {
                    self.duplicate_since = None;
                }
                self.on_message(at, from, message);
            }
            TransportEvent::Datagram { from, bytes } => {
                if let Some(gossip) = &mut self.gossip {
                    gossip.datagram(at.now, &from.node, &bytes);
                    gossip.comes_from(&from.node, from.addr.ip());
                }
                self.floating.on_datagram(at.now);
                if self.outages.on_datagram(at.now) {
                    self.update_deadlines(at.now);
                }
            }
        }
    }

    /// Publishes changes to this node's record and processes the output of gossip. Returns true if
    /// anything changed locally.
    pub(super) fn process_gossip(&mut self, at: Moment, effects: &mut Effects) -> bool {
        if self.gossip.is_none() {
            self.start_gossip(at.now);
        }
        self.is_record_stale |= self.gossip.as_mut().is_some_and(Gossip::take_reach_changed);
        if self.gossip.is_some() && std::mem::take(&mut self.is_record_stale) {
            self.floating.touch();
            let own = self.own_record_body();
            if let Some(gossip) = &mut self.gossip {
                gossip.set_own(at.now, own);
            }
        }
        let presumed_slowdown = self.presumed_slowdown(at.now);
        let Some(gossip) = &mut self.gossip else {
            return false;
        };
        self.worker.slowdown = gossip.spread_factor();
        if let Some(manager) = &mut self.manager {
            manager.raft.set_slowdown(presumed_slowdown);
        }
        let out = gossip.take();
        let has_received = gossip.take_received_changed();
        if out == GossipOutput::default() && !has_received {
            return false;
        }
        self.floating.on_gossip(&out);
        let datagrams = out.datagrams.into_iter();
        effects
            .datagrams
            .extend(datagrams.map(|(to, bytes)| Datagram { to, bytes }));
        let messages = out.messages.into_iter();
        let messages = messages.map(|(to, bytes)| (to, Message::Gossip(bytes)));
        effects.sends.extend(messages);
        let mut has_changed = false;
        for node in &out.changed {
            let is_back_soon = gossip.is_back_soon(node);
            has_changed |= self.liveness.set_restarting(at.now, node, is_back_soon);
        }
        for contact in out.up {
            self.stale_routes.nodes.insert(contact.node.clone());
            self.end_outage(at.now, &contact.node);
            has_changed |= self.liveness.on_gossip_up(contact.node, contact.addr);
        }
        let has_outages = !out.down.is_empty();
        for (node, is_graceful) in out.down {
            has_changed |= self.liveness.mark_gone(&node);
            if is_graceful {
                has_changed |= self.liveness.set_restarting(at.now, &node, false);
            } else {
                self.begin_outage(at.now, &node)
            }
            self.stale_routes.nodes.insert(node);
        }
        if has_outages || has_received {
            self.update_deadlines(at.now);
        }
        for (node, [one, other]) in out.cloned {
            log::warn!("two hosts have the key of node {node}: {one} and {other}");
            self.liveness.record_duplicate(at.now, node, [one, other]);
        }
        if has_changed {
            self.on_liveness_changed();
        }
        if !out.changed.is_empty() {
            has_changed |= self.replan_worker_access(&out.changed);
        }
        self.stale_routes.nodes.extend(out.changed);
        if let Some(duplicate) = out.twin {
            has_changed |= self.handle_duplicate(at, duplicate);
        }
        // An outage queues messages for the managers.
        has_changed || has_outages
    }

    /// Handles a manager rejecting this node as a duplicate. A node that changed its address may be
    /// rejected briefly, but a real duplicate is rejected by all managers.
    fn on_rejected_as_duplicate(&mut self, at: Moment, by: &Peer, first: SocketAddr) {
        if by.role != NodeRole::Manager || self.node.is_none() || self.eviction.is_some() {
            return;
        }
        let since = *self.duplicate_since.get_or_insert(at.now);
        if at.now.since(since) >= DUPLICATE_CONFIRM_MS {
            let addr = first;
            let stands_down = true;
            self.handle_duplicate(at, DuplicateNode { addr, stands_down });
        }
    }

    /// Handles another node that has this node's key. The newer of the two stops its tasks and
    /// sends nothing more. Returns true if that is this node.
    fn handle_duplicate(&mut self, at: Moment, duplicate: DuplicateNode) -> bool {
        if !duplicate.stands_down {
            log::warn!(
                "the host at {} has this node's key, possibly from a cloned disk, and is rejected: remove its data directory and join it again",
                duplicate.addr
            );
            return false;
        }
        log::error!(
            "this host has the same key as the existing node at {}, possibly from a cloned disk, and stops its tasks: leave the swarm by force, remove the data directory and join again",
            duplicate.addr
        );
        self.evict(at, Eviction::Duplicate(duplicate.addr));
        true
    }

    fn own_record_body(&self) -> Body {
        Body {
            managers: self.vouched_managers(),
            machine_faults: self.machine_faults,
            agent_faults: self.agent_faults,
            listing_stamp: self.own_listing_stamp(),
            floating_claims: self.floating.encode_claims(),
            out_of_reach: self
                .gossip
                .as_ref()
                .map_or_else(Vec::new, Gossip::named_out_of_reach),
            is_past_trial: self.fallback_log_version.is_none(),
            ..self.own_tasks_and_addresses()
        }
    }

    /// Returns the part of this node's record from which the catalogue is built. The rest depends on
    /// the catalogue.
    pub(super) fn own_tasks_and_addresses(&self) -> Body {
        let assigned = self.worker.assigned();
        let endpoints = assigned.filter_map(|it| {
            let observed = self.worker.seen(&it.id)?;
            let latest = observed.latest()?;
            // Each change costs every node work, and none needs the steps of a preparation.
            let (state, container) = match latest.status.state {
                state if state < TaskState::Starting => (TaskState::Accepted, None),
                state => (state, latest.status.container.as_ref()),
            };
            let endpoint = Endpoint {
                service: it.service.clone(),
                slot: it.slot,
                attempt: latest.number,
                state,
                health: latest.health,
                container: container.map_or_else(ContainerId::default, |it| it.container.clone()),
                addresses: task_addresses(it, latest),
                serves: self.backend_of(it, observed, &NodeId::default()).is_some(),
                exposed_ports: self.worker.exposed_ports(&it.id).to_vec(),
            };
            Some((it.id.clone(), endpoint))
        });
        Body {
            description: NodeDescription {
                hostname: self.description.hostname.clone(),
                platform: self.description.platform.clone(),
                resources: self.description.resources.clone(),
                engine: EngineDescription {
                    engine_version: self.description.engine.engine_version.clone(),
                    labels: self.description.engine.labels.clone(),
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
            reads: match self.announced_log_version() {
                ..=FIRST_VERSION => 0,
                later => later,
            },
            lacks: self.required_log_version.unwrap_or(0),
            is_back_soon: self.is_back_soon,
            ..Body::default()
        }
    }

    fn own_addresses(&self) -> &[Address] {
        let info = self.cluster_info.as_ref();
        info.map_or(&[][..], |info| &info.addresses)
    }

    /// Returns the endpoints of this node and of all other live nodes. For other nodes, only
    /// containers on `networks` are included.
    pub(super) fn all_endpoints(
        &self,
        networks: &BTreeSet<NetworkId>,
    ) -> impl Iterator<Item = (NodeId, NodeRouteInfo)> {
        let records = self.gossip.iter().flat_map(|gossip| gossip.records());
        let others = records.map(|(node, _)| node);
        let others = others.filter(|node| self.node.as_ref() != Some(*node));
        let nodes = self.node.iter().chain(others);
        nodes.map(|node| (node.clone(), self.node_endpoints(node, networks)))
    }

    /// Returns the endpoints of one node, like `all_endpoints`.
    pub(super) fn node_endpoints(
        &self,
        node: &NodeId,
        networks: &BTreeSet<NetworkId>,
    ) -> NodeRouteInfo {
        if self.node.as_ref() == Some(node) {
            return self.local_endpoints(node);
        }
        let gossip = self.gossip.as_ref().filter(|gossip| gossip.is_up(node));
        let Some(record) = gossip.and_then(|gossip| gossip.record(node)) else {
            return NodeRouteInfo::default();
        };
        let body = record.body();
        let filter_networks = |addresses: &[Address]| {
            let filter_networks = addresses.iter().filter(|it| networks.contains(&it.network));
            let filter_networks: Vec<Address> = filter_networks.cloned().collect();
            (!filter_networks.is_empty()).then_some(filter_networks)
        };
        let is_reachable = self.reaches_tasks_on(node, &body);
        let serving = body
            .endpoints
            .iter()
            .filter(|(_, it)| it.serves && is_reachable);
        let starting = body.endpoints.iter();
        let starting = starting.filter(|(_, it)| it.state == TaskState::Starting);
        let to_task = |(assignment, endpoint): (&AssignmentId, &Endpoint)| {
            Some(RunningTask {
                addresses: filter_networks(&endpoint.addresses)?,
                service: endpoint.service.clone(),
                slot: endpoint.slot,
                task: endpoint.task(assignment),
                node: node.clone(),
                container: endpoint.container.clone(),
            })
        };
        let alive = body.endpoints.values();
        let alive = alive.filter(|endpoint| !endpoint.state.is_terminal());
        let source = self
            .liveness
            .gossip_addr(node)
            .or_else(|| self.liveness.addr(node));
        let source = source.unwrap_or(UNSPECIFIED_ADDR);
        let mut endpoints = NodeRouteInfo {
            running: serving.filter_map(to_task).collect(),
            starting: starting.filter_map(to_task).collect(),
            addresses: alive
                .filter_map(|it| filter_networks(&it.addresses))
                .collect(),
            route: Some(NodeRoute {
                node: node.clone(),
                data_path: body.condition.data_path.unwrap_or(source.ip()),
                port: source.port(),
                lacks_vxlan: body.condition.lacks_vxlan,
                link_mtu: body.condition.link_mtu,
                addresses: body.addresses.clone(),
            }),
            names: body.names.clone(),
        };
        if let Some(restrictions) = &self.restrictions
            && !self.listed_managers().any(|manager| manager == node)
        {
            restrictions.filter(node, &mut endpoints);
        }
        endpoints
    }

    /// Returns false if connections to the tasks on `node`, which has published `body`, would fail.
    pub(super) fn reaches_tasks_on(&self, node: &NodeId, body: &Body) -> bool {
        // Gossip says nothing about a separate network for the containers' traffic.
        let has_own_path = body.condition.data_path.is_some() && !body.condition.lacks_vxlan;
        has_own_path
            || !self
                .gossip
                .as_ref()
                .is_some_and(|gossip| gossip.is_out_of_reach(node))
    }

    pub(super) fn local_endpoints(&self, node: &NodeId) -> NodeRouteInfo {
        let mut endpoints = NodeRouteInfo::default();
        for assigned in self.worker.assigned() {
            let Some(observed) = self.worker.seen(&assigned.id) else {
                continue;
            };
            endpoints
                .running
                .extend(self.backend_of(assigned, observed, node));
            let latest = observed.latest();
            let alive = latest.filter(|latest| !latest.status.state.is_terminal());
            let alive = alive
                .into_iter()
                .map(|latest| task_addresses(assigned, latest));
            endpoints.addresses.extend(alive);
        }
        let own = self.own_contact().map_or(UNSPECIFIED_ADDR, |own| own.addr);
        endpoints.route = Some(NodeRoute {
            node: node.clone(),
            data_path: self.condition.data_path.unwrap_or(own.ip()),
            port: own.port(),
            lacks_vxlan: self.condition.lacks_vxlan,
            link_mtu: self.condition.link_mtu,
            addresses: self.own_addresses().to_vec(),
        });
        endpoints
    }
}

/// Returns a task's addresses as soon as they are assigned, so that other nodes can route replies
/// to its first packet.
fn task_addresses(assigned: &NodeAssignment, latest: &Attempt) -> Vec<Address> {
    if latest.addresses.is_empty() {
        assigned.addresses.clone()
    } else {
        latest.addresses.clone()
    }
}
