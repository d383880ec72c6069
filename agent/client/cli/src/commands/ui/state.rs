//! What the server knows about the swarm, and how that differs from what the pages have. No I/O.

use super::links;
use super::model::{self, NodeDetail, NodeEvent, Sample, Swarm, SwarmState, Update};
use crate::health::doctor;
use skep_model::STACK_LABEL;
use skep_model::labels::UPDATE_LABEL;
use skep_types::machine::{NodeReport, Vitals};
use skep_types::node::{GossipStatus, Load, Node};
use skep_types::overview::Changes;
use skep_types::service::{Port, Service};
use skep_types::state::{NodeRole, NodeState};
use skep_types::system::{Event, ManagerAddress};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Samples of each node: 15 minutes for a node in view, and longer for the others.
const SAMPLES_MAX: usize = 450;
/// The swarm's events about each node.
const EVENTS_MAX: usize = 20;
/// Gossip counts load in sixteenths.
const LOAD_SCALE: f64 = 16.0;

#[derive(Default)]
pub(super) struct State {
    pub(super) health: model::Health,
    swarm: Swarm,
    members: BTreeMap<String, Member>,
    services: BTreeMap<String, Service>,
    tasks: BTreeMap<String, model::Task>,
    /// By the ID of a service on the host's network: a task's ID, and the ports that it exposes.
    exposed: BTreeMap<String, (String, Vec<Port>)>,
    /// What the pages have. Tasks are too many to compare, so `pending` notes their changes.
    shown: Shown,
    pending: Update,
}

#[derive(Default)]
struct Shown {
    health: model::Health,
    swarm: Swarm,
    nodes: BTreeMap<String, model::Node>,
    services: BTreeMap<String, model::Service>,
}

/// A node, and what was measured of it.
#[derive(Default)]
struct Member {
    node: Node,
    gossip: Option<Load>,
    vitals: Option<Vitals>,
    /// The node's report, or why there is none.
    report: Option<Result<NodeReport, String>>,
    samples: VecDeque<Sample>,
    events: VecDeque<NodeEvent>,
    /// When it last stopped being ready.
    lost_at: Option<i64>,
}

impl State {
    pub(super) fn new(swarm: Swarm) -> Self {
        let mut state = Self::default();
        state.shown.swarm = swarm.clone();
        state.swarm = swarm;
        state
    }

    pub(super) fn condition(&self) -> SwarmState {
        self.swarm.state
    }

    pub(super) fn set_condition(&mut self, state: SwarmState, message: &str) {
        use SwarmState::{Forbidden, Locked, NoSwarm};
        if matches!(state, NoSwarm | Locked | Forbidden) {
            self.replace(Changes::default(), 0);
        }
        self.swarm.state = state;
        self.swarm.message = message.to_owned();
    }

    /// Applies a complete listing: what it lacks has been removed.
    pub(super) fn replace(&mut self, mut all: Changes, now: i64) {
        let nodes = all.nodes.iter().map(|it| it.id.as_str());
        let services = all.services.iter().map(|it| it.id.as_str());
        let tasks = all.tasks.iter().map(|it| it.id.as_str());
        let listed: BTreeSet<&str> = nodes.chain(services).chain(tasks).collect();
        let known = self.members.keys().chain(self.services.keys());
        let known = known.chain(self.tasks.keys());
        let gone: Vec<String> = known
            .filter(|id| !listed.contains(id.as_str()))
            .cloned()
            .collect();
        all.removed.extend(gone);
        if !all.events.is_empty() {
            self.members.values_mut().for_each(|it| it.events.clear());
        }
        self.apply(all, now);
    }

    pub(super) fn apply(&mut self, changes: Changes, now: i64) {
        for node in changes.nodes {
            let member = self.members.entry(node.id.to_string()).or_default();
            member.set_node(node, now, self.swarm.state);
        }
        for service in changes.services {
            self.services.insert(service.id.clone(), service);
        }
        for task in changes.tasks.into_iter().map(model::Task::from) {
            if self.tasks.get(&task.id) != Some(&task) {
                self.tasks.insert(task.id.clone(), task.clone());
                self.pending.tasks.push(task);
            }
        }
        for id in changes.removed {
            self.members.remove(&id);
            self.services.remove(&id);
            self.exposed.remove(&id);
            if self.tasks.remove(&id).is_some() {
                self.pending.removed_tasks.push(id);
            }
        }
        for event in &changes.events {
            if let Some(member) = self.members.get_mut(&event.actor.id) {
                member.add_event(event);
            }
        }
    }

    /// Takes the load of nodes that cannot be measured from gossip.
    pub(super) fn set_gossip_loads(&mut self, statuses: &[GossipStatus]) {
        for status in statuses {
            if let Some(member) = self.members.get_mut(status.id.as_str()) {
                member.gossip = Some(status.load.clone());
            }
        }
    }

    /// Takes the nodes' states from gossip, because there is no leader to tell them.
    pub(super) fn set_leaderless(
        &mut self,
        statuses: &[GossipStatus],
        managers: &[ManagerAddress],
        now: i64,
    ) {
        let by_id: BTreeMap<&str, _> = statuses.iter().map(|it| (it.id.as_str(), it)).collect();
        for id in by_id
            .keys()
            .copied()
            .chain(managers.iter().map(|it| it.node_id.as_str()))
        {
            self.members.entry(id.to_owned()).or_default().node.id = id.into();
        }
        for (id, member) in &mut self.members {
            let mut node = member.node.clone();
            let status = by_id.get(id.as_str());
            node.manager_status = None;
            node.status.message.clear();
            node.status.state = match status {
                Some(status) if status.up => "ready",
                _ => "down",
            }
            .into();
            if let Some(status) = status {
                node.description.hostname.clone_from(&status.hostname);
            }
            if managers.iter().any(|it| it.node_id == *id) {
                node.spec.role = NodeRole::Manager;
            }
            member.set_node(node, now, self.swarm.state);
        }
        self.set_gossip_loads(statuses);
    }

    /// Returns the IDs of the nodes that can be asked.
    pub(super) fn ready_nodes(&self) -> impl Iterator<Item = &String> {
        let ready = self.members.iter().filter(|(_, member)| member.is_ready());
        ready.map(|(id, _)| id)
    }

    /// `vitals` is `None` if the node did not answer.
    pub(super) fn set_vitals(&mut self, id: &str, vitals: Option<Vitals>, now: i64) {
        let Some(member) = self.members.get_mut(id) else {
            return;
        };
        // The counters start again at a reboot.
        if let Some(old) = &member.vitals
            && let Some(new) = &vitals
            && let Some(busy) = new.busy_ticks.checked_sub(old.busy_ticks)
            && let Some(cpu) = part(busy, new.total_ticks.saturating_sub(old.total_ticks))
        {
            let memory = part(new.memory_used, new.memory_total).unwrap_or(0.0);
            let sample = Sample {
                time: now,
                cpu,
                memory,
            };
            push_bounded(&mut member.samples, sample, SAMPLES_MAX);
        }
        member.vitals = vitals;
    }

    /// Keeps the next sample from averaging over the time in which no page was open.
    pub(super) fn forget_vitals(&mut self) {
        for member in self.members.values_mut() {
            member.vitals = None;
            member.report = None;
        }
    }

    pub(super) fn set_report(&mut self, id: &str, report: Result<NodeReport, String>) {
        if let Some(member) = self.members.get_mut(id) {
            member.report = Some(report);
        }
    }

    /// Returns the names of a task and its node.
    pub(super) fn task_names(&self, id: &str) -> Option<(String, String)> {
        let task = self.tasks.get(id)?;
        let service = &self.services.get(&task.service)?.spec.name;
        let node = self.shown.nodes.get(&task.node)?.name.clone();
        Some(match task.slot {
            0 => (service.clone(), node),
            slot => (format!("{service}.{slot}"), node),
        })
    }

    /// Returns the IDs of the tasks that run on ready nodes, for each service that `is_wanted`.
    pub(super) fn measurable_tasks(
        &self,
        is_wanted: impl Fn(&Service) -> bool,
    ) -> Vec<Vec<String>> {
        let mut all = Vec::new();
        for (id, mut tasks) in running_by_service(&self.tasks) {
            if self.services.get(id).is_some_and(&is_wanted) {
                tasks.retain(|task| self.members.get(&task.node).is_some_and(Member::is_ready));
                all.push(tasks.iter().map(|task| task.id.clone()).collect());
            }
        }
        all
    }

    /// Returns the ID of the service's task that has exited last.
    pub(super) fn last_ended_task(&self, service: &str) -> Option<String> {
        let tasks = self.tasks.values();
        let ended = tasks.filter(|task| task.service == service && task.has_exited());
        Some(ended.max_by_key(|task| task.since)?.id.clone())
    }

    /// Returns the projects of which the fleet watches an image.
    pub(super) fn watched_projects(&self) -> BTreeSet<String> {
        let labels = self.services.values().map(|service| &service.spec.labels);
        let watched = labels.filter(|labels| labels.contains_key(UPDATE_LABEL));
        watched
            .filter_map(|labels| labels.get(STACK_LABEL).cloned())
            .collect()
    }

    /// Returns a running task of each service on the host's network whose ports have yet to be read.
    pub(super) fn tasks_with_unread_ports(&self) -> Vec<String> {
        if self.swarm.state != SwarmState::Ok
            || !self.services.values().any(links::uses_host_network)
        {
            return Vec::new();
        }
        let read: BTreeSet<&String> = self.exposed.values().map(|(task, _)| task).collect();
        let groups = self.measurable_tasks(links::uses_host_network).into_iter();
        let unread = groups.filter(|tasks| !tasks.iter().any(|task| read.contains(task)));
        unread.filter_map(|mut tasks| tasks.pop()).collect()
    }

    pub(super) fn set_exposed_ports(&mut self, task: String, ports: Vec<Port>) {
        if let Some(known) = self.tasks.get(&task) {
            self.exposed.insert(known.service.clone(), (task, ports));
        }
    }

    /// Returns a node's name, if the node is ready.
    pub(super) fn name_if_ready(&self, id: &str) -> Option<String> {
        let member = self.members.get(id).filter(|member| member.is_ready())?;
        Some(member.node.description.hostname.clone())
    }

    /// Returns the managers other than `id` that were up when last seen, with their addresses.
    pub(super) fn other_managers(&self, id: &str) -> Vec<String> {
        let nodes = self
            .members
            .values()
            .filter(|it| it.is_ready())
            .map(|it| &it.node);
        let others = nodes.filter(|it| it.spec.role == NodeRole::Manager && it.id.as_str() != id);
        others
            .map(|it| format!("{} ({})", it.description.hostname, it.status.addr))
            .collect::<Vec<_>>()
    }

    pub(super) fn detail(&self, id: &str) -> Option<NodeDetail> {
        let member = self.members.get(id)?;
        let (report, note) = match &member.report {
            _ if !member.is_ready() => (None, "The board cannot be asked until it is ready."),
            None => (None, ""),
            Some(Ok(report)) => (Some(report), ""),
            Some(Err(note)) => (None, note.as_str()),
        };
        let own = report.iter().flat_map(|it| &it.events).map(NodeEvent::from);
        let mut events: Vec<NodeEvent> = own.chain(member.events.iter().cloned()).collect();
        events.sort_by_key(|event| event.time);
        Some(NodeDetail {
            id: id.to_owned(),
            findings: doctor::examine(&member.node, report),
            note: note.to_owned(),
            events,
            samples: member.samples.iter().copied().collect(),
        })
    }

    /// Returns all that the pages have.
    pub(super) fn snapshot(&self) -> Update {
        Update {
            reset: true,
            health: Some(self.shown.health.clone()),
            swarm: Some(self.shown.swarm.clone()),
            nodes: self.shown.nodes.values().cloned().collect(),
            services: self.shown.services.values().cloned().collect(),
            tasks: self.tasks.values().cloned().collect(),
            ..Update::default()
        }
    }

    /// Returns what has changed since the last call.
    pub(super) fn take_update(&mut self) -> Update {
        let mut update = std::mem::take(&mut self.pending);
        if self.shown.swarm != self.swarm {
            self.shown.swarm = self.swarm.clone();
            update.swarm = Some(self.swarm.clone());
        }
        if self.shown.health != self.health {
            self.shown.health = self.health.clone();
            update.health = Some(self.health.clone());
        }
        let nodes = self.members.iter().map(|(id, it)| (id.clone(), it.tile()));
        (update.nodes, update.removed_nodes) = compare(&mut self.shown.nodes, nodes.collect());
        let services = self.current_services();
        (update.services, update.removed_services) = compare(&mut self.shown.services, services);
        update
    }

    fn current_services(&self) -> BTreeMap<String, model::Service> {
        let mut running = running_by_service(&self.tasks);
        let mut all = BTreeMap::new();
        for (id, service) in &self.services {
            let tasks = running.remove(id.as_str()).unwrap_or_default();
            let done = tasks.iter().filter(|task| task.is_rolled_out()).count();
            let placed = tasks.iter().filter_map(|task| {
                let member = self.members.get(&task.node)?;
                Some((*task, &member.node))
            });
            let exposed = self.exposed.get(id).map_or(&[][..], |(_, ports)| ports);
            let urls = links::of_service(service, exposed, placed);
            all.insert(id.clone(), model::Service::new(service, done as u64, urls));
        }
        all
    }
}

impl Member {
    fn is_ready(&self) -> bool {
        self.node.is_ready()
    }

    fn set_node(&mut self, node: Node, now: i64, swarm: SwarmState) {
        let was_ready = self.is_ready();
        self.node = node;
        if was_ready && !self.is_ready() {
            // After a gap in the watch, only an event can tell when it happened.
            let was_watching = matches!(swarm, SwarmState::Ok | SwarmState::NoLeader);
            self.lost_at = was_watching.then_some(now);
            self.vitals = None;
            self.report = None;
        }
    }

    fn add_event(&mut self, event: &Event) {
        let shown = NodeEvent::from(event);
        if let Some(state) = event.actor.attributes.get("state.new") {
            // The page compares with its own clock, so this machine's observation is better.
            self.lost_at = (NodeState::from(state.as_str()) != NodeState::Ready)
                .then(|| self.lost_at.unwrap_or(shown.time));
        }
        push_bounded(&mut self.events, shown, EVENTS_MAX);
    }

    fn tile(&self) -> model::Node {
        let mut tile = model::Node::from(&self.node);
        if !self.is_ready() {
            tile.last_contact = self.lost_at;
        } else if let Some(vitals) = &self.vitals {
            tile.load = Some(rounded(vitals.load_average / tile.cpus.max(1) as f64));
            tile.memory = part(vitals.memory_used, vitals.memory_total);
            tile.uptime = (vitals.uptime > 0).then(|| (vitals.uptime / 60).saturating_mul(60_000));
            let disk = vitals.disk.as_ref();
            tile.disk_used = disk.map(|it| it.used);
            tile.disk_total = disk.map(|it| it.used.saturating_add(it.free));
            tile.temperature = vitals.temperature;
            tile.undervoltage = vitals.undervoltage;
        } else if let Some(load) = &self.gossip {
            tile.load = Some(f64::from(load.cpu) / LOAD_SCALE);
            tile.memory = Some(f64::from(load.memory) / LOAD_SCALE);
        }
        tile
    }
}

/// Groups the running tasks by their service's ID. The order of slots and nodes outlasts a
/// restart of the tasks, so it keeps a service's links from changing.
fn running_by_service(tasks: &BTreeMap<String, model::Task>) -> BTreeMap<&str, Vec<&model::Task>> {
    let mut groups: BTreeMap<&str, Vec<&model::Task>> = BTreeMap::new();
    for task in tasks.values().filter(|task| task.is_running()) {
        groups.entry(task.service.as_str()).or_default().push(task);
    }
    for group in groups.values_mut() {
        group.sort_by(|one, other| (one.slot, &one.node).cmp(&(other.slot, &other.node)));
    }
    groups
}

/// Replaces `shown`, and returns the objects that are new or changed and the IDs that are gone.
fn compare<T: Clone + PartialEq>(
    shown: &mut BTreeMap<String, T>,
    now: BTreeMap<String, T>,
) -> (Vec<T>, Vec<String>) {
    let mut before = std::mem::replace(shown, now);
    let changed = shown
        .iter()
        .filter(|(id, it)| before.remove(*id).as_ref() != Some(it));
    let changed = changed.map(|(_, it)| it.clone()).collect();
    (changed, before.into_keys().collect())
}

fn push_bounded<T>(queue: &mut VecDeque<T>, item: T, max: usize) {
    if queue.len() == max {
        queue.pop_front();
    }
    queue.push_back(item);
}

fn part(some: u64, whole: u64) -> Option<f64> {
    (whole > 0).then(|| rounded((some as f64 / whole as f64).min(1.0)))
}

/// More digits would only make more updates.
fn rounded(value: f64) -> f64 {
    (value * 1000.0).round() / 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn listing(node_state: &str, tasks: &[&str]) -> Changes {
        let task = |id| json!({"ID": id, "ServiceID": "s", "NodeID": "n", "Slot": 2});
        let spec =
            json!({"Name": "web", "TaskTemplate": {"ContainerSpec": {"Env": ["A=hunter2"]}}});
        skep_types::decode(json!({
            "Nodes": [{"ID": "n", "Status": {"State": node_state}}],
            "Services": [{"ID": "s", "Spec": spec, "PreviousSpec": spec}],
            "Tasks": tasks.iter().map(task).collect::<Vec<_>>(),
        }))
        .unwrap()
    }

    fn update(state: &mut State) -> Value {
        serde_json::to_value(state.take_update()).unwrap()
    }

    #[test]
    fn a_new_listing_yields_only_its_differences() {
        let mut state = State::default();
        state.set_condition(SwarmState::Ok, "");
        state.replace(listing("ready", &["a", "b"]), 1);
        assert!(!update(&mut state).to_string().contains("hunter2"));
        assert_eq!(state.task_names("a"), Some(("web.2".into(), "n".into())));
        state.replace(listing("ready", &["a"]), 2);
        assert_eq!(update(&mut state), json!({"removedTasks": ["b"]}));
        state.replace(listing("down", &["a"]), 3);
        assert_eq!(update(&mut state)["nodes"][0]["lastContact"], 3);
        state.set_condition(SwarmState::NoSwarm, "left");
        assert_eq!(update(&mut state)["removedServices"], json!(["s"]));
    }

    #[test]
    fn a_service_has_its_links_and_its_mounts_without_their_options() {
        let port = |mode: &str, published: u32| {
            json!({
                "Protocol": "tcp", "PublishMode": mode,
                "PublishedPort": published, "TargetPort": 80,
            })
        };
        let options = json!({"DriverConfig": {"Options": {"o": "password=hunter2"}}});
        let mount = json!({"Type": "volume", "Source": "share", "VolumeOptions": options});
        let spec = json!({
            "Labels": {"skep.address": "10.0.0.50"},
            "TaskTemplate": {"ContainerSpec": {"Mounts": [mount]}},
        });
        let endpoint = json!({"Ports": [port("ingress", 8080), port("host", 9090)]});
        let ports = json!([port("host", 9091)]);
        let expected = "http://10.0.0.2:9091";
        let all = json!({
            "Nodes": [{"ID": "n", "Status": {"State": "ready", "Addr": "10.0.0.2"}}],
            "Services": [{"ID": "s", "Spec": spec, "Endpoint": endpoint}],
            "Tasks": [{
                "ID": "t", "ServiceID": "s", "NodeID": "n",
                "State": "running", "DesiredState": "running", "Ports": ports,
            }],
        });
        let mut state = State::default();
        state.replace(skep_types::decode(all).unwrap(), 0);
        let shown = update(&mut state);
        let service = &shown["services"][0];
        assert_eq!(service["links"], json!(["http://10.0.0.50:8080", expected]));
        assert_eq!(service["mounts"][0]["source"], "share");
        assert!(!shown.to_string().contains("hunter2"));
    }

    #[test]
    fn only_other_managers_that_were_up_are_suggested() {
        let nodes = [
            ("a", "manager", "ready"),
            ("b", "manager", "ready"),
            ("c", "manager", "down"),
            ("d", "worker", "ready"),
        ];
        let nodes = nodes.map(|(id, role, state)| {
            let status = json!({"State": state, "Addr": "10.0.0.2"});
            let name = json!({"Hostname": id});
            json!({"ID": id, "Spec": {"Role": role}, "Status": status, "Description": name})
        });
        let mut state = State::default();
        state.replace(skep_types::decode(json!({"Nodes": nodes})).unwrap(), 0);
        assert_eq!(state.other_managers("a"), ["b (10.0.0.2)"]);
    }

    #[test]
    fn samples_are_bounded_and_skip_a_reboot() {
        let mut state = State::default();
        state.replace(listing("ready", &[]), 0);
        let mut measure = |ticks: u64| {
            let vitals = Vitals {
                busy_ticks: ticks,
                total_ticks: ticks * 4,
                ..Vitals::default()
            };
            state.set_vitals("n", Some(vitals), 0);
            state.detail("n").unwrap().samples
        };
        assert!(measure(100).is_empty() && measure(1).is_empty());
        assert_eq!(measure(2)[0].cpu, 0.25);
        assert_eq!((3..600).map(measure).last().unwrap().len(), SAMPLES_MAX);
    }
}
