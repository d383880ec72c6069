//! Runs this node's seats: gives each what gossip and the agent know, and collects the results.
//!
//! Invariant: while no record changes and no node is suspected, it does no work and sets no timer.

use super::peers::{Peer, Peers};
use super::plan::Labelled;
use super::seat::{Seat, Situation};
use super::*;
use crate::gossip::{Gossip, GossipOutput};
use crate::wire::NodeRecords;
use skep_model::dirty_nodes::DirtyNodes;
use skep_model::{Millis, NodeId, ServiceId};
use std::sync::Arc;

/// Interval between pings of a silent holder, in ms.
const PING_MS: u64 = 125;
/// How many candidates ping it, and how many other nodes each pings to test its own link.
const WITNESSES: usize = 3;

/// What the engine knows about this node.
pub(crate) struct Local<'a> {
    pub(crate) me: &'a NodeId,
    /// The services of which it has a healthy task.
    pub(crate) serves: BTreeSet<ServiceId>,
    pub(crate) is_stopping: bool,
    pub(crate) has_stalls: bool,
    /// Whether a service still exists. The plan may not say so yet.
    pub(crate) exists: &'a dyn Fn(&ServiceId) -> bool,
    /// Whether a node may speak for a service.
    pub(crate) is_trusted: &'a dyn Fn(&NodeId, &ServiceId) -> bool,
}

/// This node's part in the elections of all targets.
#[derive(Debug, Default)]
pub struct Election {
    /// `None` until a leader has sent one, or the agent has read the stored one.
    plan: Option<Arc<Plan>>,
    survey: Survey,
    peers: Peers,
    seats: BTreeMap<Target, Seat>,
    duties: BTreeMap<Target, Duty>,
    statuses: Vec<Status>,
    unread: DirtyNodes,
    suspects: BTreeSet<NodeId>,
    to_ping: BTreeSet<NodeId>,
    ping_at: Millis,
    is_stale: bool,
    is_handing_over: bool,
}

impl Election {
    /// Returns the plan, which the agent stores for a boot without managers.
    pub fn plan(&self) -> Option<&Arc<Plan>> {
        self.plan.as_ref()
    }

    pub fn duties(&self) -> &BTreeMap<Target, Duty> {
        &self.duties
    }

    /// Returns whether this node holds a target that a fitter node is about to take.
    pub fn is_handing_over(&self) -> bool {
        self.is_handing_over
    }

    pub(crate) fn statuses(&self) -> &[Status] {
        &self.statuses
    }

    fn is_active(&self) -> bool {
        self.plan.as_ref().is_some_and(|plan| !plan.is_empty())
    }

    /// Takes the plan from a leader's records.
    pub(crate) fn follow(&mut self, records: &NodeRecords) {
        self.set_plan(Plan::from_records(records));
    }

    fn set_plan(&mut self, plan: Plan) {
        if self.plan.as_deref() == Some(&plan) {
            return;
        }
        self.is_stale |= self.is_active() || !plan.is_empty();
        if plan.is_empty() {
            // This node may have left the swarm, and then no `advance` follows.
            *self = Self {
                survey: std::mem::take(&mut self.survey),
                is_stale: self.is_stale,
                ..Self::default()
            };
        }
        self.unread.all = !plan.is_empty();
        self.plan = Some(Arc::new(plan));
    }

    pub(crate) fn handle(&mut self, now: Millis, input: LanInput) {
        match input {
            LanInput::Stored(plan) if self.plan.is_none() => self.set_plan(plan),
            LanInput::Stored(_) => {}
            LanInput::Surveyed(survey) => self.survey = survey,
            LanInput::Sighted(sighting) => self.on_sighting(now, &sighting),
        }
        self.touch();
    }

    fn on_sighting(&mut self, now: Millis, sighting: &Sighting) {
        let Sighting {
            target, station, ..
        } = sighting;
        let seat = self.seats.get_mut(target);
        let Some(seat) = seat.filter(|it| it.claim.role != Role::Standby) else {
            return;
        };
        let is_sender = |(_, peer): &(&NodeId, &Peer)| {
            // A node that got the address by DHCP counts as any other machine.
            let link = peer.claims.targets.get(target).map(|it| &it.link);
            peer.claims.stations.contains(station) && !matches!(link, Some(Link::Failed(_)))
        };
        let Some((node, peer)) = self.peers.all.iter().find(is_sender) else {
            return seat.back_off(now, Some(*station));
        };
        let Some(term) = seat.claim.role.term() else {
            // A member that stands by does not answer, but its Avahi may.
            let role = peer.claims.targets.get(target).map(|it| it.role);
            let is_foreign = matches!(target, Target::Name(_))
                && peer.doubted_at.is_none()
                && role == Some(Role::Standby);
            return seat.back_off(now, is_foreign.then_some(*station));
        };
        // After a partition, ARP gets through before gossip does. The outcome is that of the terms.
        let is_outranked = match &seat.previous {
            Some((previous, its_term)) if previous == node => *its_term >= term,
            _ => self.peers.left_in_company(node),
        };
        if sighting.is_announcement && is_outranked {
            seat.back_off(now, None);
        } else if sighting.is_announcement {
            seat.defend();
        }
    }

    fn member_at(&self, station: Station, me: &NodeId) -> Option<NodeId> {
        let others = self
            .peers
            .all
            .iter()
            .map(|(node, it)| (node, &it.claims.stations));
        let mut all = others.chain([(me, &self.survey.stations)]);
        all.find(|it| it.1.contains(&station))
            .map(|it| it.0.clone())
    }

    /// Notes that something in [`Local`] may have changed.
    pub(crate) fn touch(&mut self) {
        self.is_stale |= self.is_active();
    }

    /// Notes whose record or liveness has changed.
    pub(crate) fn on_gossip(&mut self, out: &GossipOutput) {
        if self.is_active() {
            let up = out.up.iter().map(|it| &it.node);
            let nodes = out.down.iter().map(|it| &it.0).chain(up);
            self.unread.nodes.extend(nodes.chain(&out.changed).cloned());
        }
    }

    pub(crate) fn on_datagram(&mut self, now: Millis) {
        self.peers.on_datagram(now);
    }

    /// Notes that another node's link has stalled.
    pub(crate) fn on_stall(&mut self, now: Millis, node: &NodeId, silence_ms: u64) {
        if let Some(peer) = self.peers.all.get_mut(node) {
            peer.stalls.record(now, silence_ms);
        }
    }

    pub(crate) fn due(&self) -> Option<Millis> {
        let ping = (!self.to_ping.is_empty()).then_some(self.ping_at);
        self.seats
            .values()
            .filter_map(|it| it.due)
            .chain(ping)
            .min()
    }

    /// Returns whether `advance` has work.
    pub(crate) fn is_due(&self, now: Millis, gossip: &Gossip) -> bool {
        self.is_stale
            || !self.unread.is_empty()
            || self.due().is_some_and(|due| due <= now)
            || self.is_active() && gossip.suspects() != self.suspects
    }

    /// Returns this node's part of its gossip record, or nothing without a target.
    pub(crate) fn encode_claims(&self) -> Vec<u8> {
        if self.seats.is_empty() {
            return Vec::new();
        }
        let targets = self
            .seats
            .iter()
            .map(|(target, it)| (target.clone(), it.claim.clone()));
        let claims = Claims {
            stations: self.survey.stations.clone(),
            targets: targets.collect(),
        };
        crate::codec::encode(&claims)
    }

    pub(crate) fn advance(&mut self, now: Millis, gossip: &mut Gossip, local: &Local<'_>) {
        let plan = self.plan.clone().unwrap_or_default();
        let unread = std::mem::take(&mut self.unread);
        let nodes = unread.iter_among(gossip.records().map(|(node, _)| node));
        for node in nodes.filter(|node| *node != local.me) {
            self.peers.read(gossip, &plan, node);
        }
        self.suspects = gossip.suspects();
        self.peers.update_doubts(now, gossip, &self.suspects);
        self.is_stale = false;
        self.is_handing_over = false;
        self.duties.clear();
        self.to_ping.clear();
        let before = std::mem::take(&mut self.statuses);
        let mut seats = std::mem::take(&mut self.seats);
        // Addresses come first, so their names can follow them.
        for (target, services) in plan.by_target(|it| (local.exists)(&it.id)) {
            let mut seat = seats.remove(&target).unwrap_or_default();
            let here = services
                .iter()
                .filter(|it| it.is_local && local.serves.contains(&it.id));
            seat.claim.link = self.survey.links.get(&target).cloned().unwrap_or_default();
            seat.claim.fitness = Fitness {
                is_staying: !local.is_stopping,
                local_services: here.count() as u32,
                is_undrained: !plan.drained.contains(local.me),
            };
            self.advance_seat(now, gossip, local, (&target, &services), &mut seat);
            self.seats.insert(target, seat);
        }
        for status in &self.statuses {
            status.log_change(before.iter().find(|it| it.target == status.target));
        }
        if now >= self.ping_at && !self.to_ping.is_empty() {
            self.ping_at = now.plus(PING_MS);
            self.to_ping.iter().for_each(|node| gossip.ping(now, node));
        }
    }

    fn advance_seat(
        &mut self,
        now: Millis,
        gossip: &Gossip,
        local: &Local<'_>,
        (target, services): (&Target, &[&Labelled]),
        seat: &mut Seat,
    ) {
        let is_trusted = |node: &NodeId| services.iter().any(|it| (local.is_trusted)(node, &it.id));
        let address = self.plan.as_ref().and_then(|it| it.address_of(target));
        let counts = |node: &NodeId| address.is_some() || is_trusted(node);
        let claims = self.peers.claims_to(target).filter(|it| counts(it.0));
        let is_split = claims
            .clone()
            .any(|(node, it)| !gossip.is_up(node) && it.link.is_usable());
        let (mut others, doubted): (Vec<_>, Vec<_>) =
            claims.partition(|it| self.peers.answers(it.0));
        let silent = doubted.into_iter().find(|it| seat.awaits(it.0, it.1));
        let may_stall = local.has_stalls || seat.claim.link == Link::Wireless;
        others.extend(silent.filter(|it| !self.peers.is_lost(now, gossip, *it, may_stall)));
        let is_served = |it: &Labelled| self.peers.is_served(gossip, local, &it.id);
        let is_reached =
            |it: &&Labelled| local.serves.contains(&it.id) || !it.is_local && is_served(it);
        let duty = |ip| self.duties.get(&Target::Address(ip));
        let holds = |ip| matches!(duty(ip), Some(Duty::Hold { .. }));
        let situation = Situation {
            now,
            me: local.me,
            target,
            // A name with an address goes with it, and has no election.
            others: address.map_or_else(|| others.clone(), |_| Vec::new()),
            is_eligible: address.map_or_else(|| is_trusted(local.me), holds),
            has_task: address.is_some() || services.iter().any(is_reached),
            is_inherited: self.survey.inherited.remove(target),
            is_alone: silent.is_some() && self.peers.is_alone(now),
        };
        seat.advance(&situation);
        let own = &seat.claim;
        if let Some((holder, _)) = silent.filter(|_| own.role == Role::Standby) {
            seat.due = seat.due.into_iter().chain([now.plus(PING_MS)]).min();
            if situation.ahead_of(own).count() <= WITNESSES {
                let answering = self.peers.all.iter().filter(|it| it.1.doubted_at.is_none());
                let witnesses = answering.map(|it| it.0).take(WITNESSES);
                self.to_ping.extend(witnesses.chain([holder]).cloned());
            }
        }
        let is_shared = services.iter().any(|it| !it.is_local && is_served(it));
        let can_serve = |it: &Claim| is_shared || it.fitness.local_services > 0;
        let relieves = |it: &Claim| it.fitness > own.fitness && can_serve(it);
        self.is_handing_over |= own.role.term().is_some() && situation.ahead_of(own).any(relieves);
        self.duties
            .extend(seat.duty(now, is_split).map(|duty| (target.clone(), duty)));
        others.extend(counts(local.me).then_some((local.me, own)));
        let has_task = services.iter().any(|it| is_served(it));
        let mut usable = others.iter().filter(|it| it.1.link.is_usable());
        let has_candidate = address.is_none() && usable.any(|it| can_serve(it.1));
        let prospects = (has_task, has_candidate);
        let member_at = |station| self.member_at(station, local.me);
        let status = Status::new(
            gossip,
            (target, address),
            services,
            &others,
            prospects,
            member_at,
        );
        self.statuses.push(status);
    }
}
