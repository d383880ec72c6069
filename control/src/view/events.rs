//! Produces the events of `/events`. Most come from comparing a change with the cluster state
//! before it. Node liveness and leadership are not in that state and are tracked separately.

use crate::state::{Change, State};
use skep_model::dirty_nodes::DirtyNodes;
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};

/// Time that a manager needs to discover every node after it starts or has been without a leader
/// for this long, in milliseconds. Nodes that first appear in this period cause no event.
const SETTLE_MS: u64 = 10_000;

/// A manager without a leader for this many milliseconds may have been isolated itself, and
/// considers live nodes down until it reaches them again. Most elections finish sooner.
const ISOLATION_MS: u64 = 2_000;

/// Returns the event for a change, if it has one.
pub(crate) fn event_for_change(before: &State, change: &Change, time: WallTime) -> Option<Event> {
    let of_volume = super::storage::separation_event(before, change, time);
    if let Some(event) = of_volume.or_else(|| super::storage::primary_event(before, change, time)) {
        return Some(event);
    }
    if let Some(record) = before.record_change(change) {
        return record.kind.has_events.then(|| Event {
            kind: record.kind.name,
            action: record.action.as_str(),
            id: record.id.to_owned(),
            attributes: name_attribute(record.id),
            time,
        });
    }
    let (kind, action, id, attributes) = match change {
        Change::PutService(after) => {
            let old = before.service(&after.id);
            let attributes = service_attributes(old, after);
            ("service", put_action(old), after.id.as_str(), attributes)
        }
        Change::RemoveService(id) => {
            let attributes = name_attribute(&before.service(id)?.spec.name);
            ("service", "remove", id.as_str(), attributes)
        }
        Change::SetUpdateStatus { service, status } => {
            let attributes = update_attributes(before.service(service)?, status);
            ("service", "update", service.as_str(), attributes)
        }
        Change::PutNode(after) => {
            let old = before.node(&after.id);
            let attributes = node_attributes(old, after);
            ("node", put_action(old), after.id.as_str(), attributes)
        }
        Change::RemoveNode(id) => {
            let attributes = name_attribute(node_name(before.node(id)?));
            ("node", "remove", id.as_str(), attributes)
        }
        Change::PutNetwork(after) => {
            let attributes = network_attributes(after);
            ("network", "create", after.id.as_str(), attributes)
        }
        Change::RemoveNetwork(id) => {
            let attributes = network_attributes(before.network(id)?);
            ("network", "remove", id.as_str(), attributes)
        }
        Change::PutFile(after) if !after.is_login() => {
            let action = put_action(before.file(&after.id));
            let attributes = name_attribute(&after.spec.name);
            (after.kind.noun(), action, after.id.as_str(), attributes)
        }
        Change::RemoveFile(id) => {
            let old = before.file(id).filter(|old| !old.is_login())?;
            let attributes = name_attribute(&old.spec.name);
            (old.kind.noun(), "remove", id.as_str(), attributes)
        }
        _ => return None,
    };
    Some(Event {
        kind,
        action,
        id: id.to_owned(),
        attributes,
        time,
    })
}

/// Returns the action of a change that stores an object, given the object that it replaces.
fn put_action<T>(old: Option<&T>) -> &'static str {
    if old.is_some() { "update" } else { "create" }
}

/// Tracks the node states and the leader that this manager has reported as events. Every manager
/// does this, so that a new leader does not repeat events.
#[derive(Debug)]
pub(crate) struct NodeEventTracker {
    /// The last reported state of each node.
    states: BTreeMap<NodeId, NodeState>,
    leader: Option<NodeId>,
    /// Since when no leader has been known.
    leaderless_since: Option<Millis>,
    settled_at: Millis,
    /// Nodes that appeared down when a leader was found again, but may be up. They cause no events
    /// until `suppressed_until`.
    suppressed: BTreeSet<NodeId>,
    suppressed_until: Millis,
    /// Nodes whose state may differ from the reported one.
    dirty: DirtyNodes,
}

impl NodeEventTracker {
    pub(crate) fn new() -> Self {
        Self {
            states: BTreeMap::new(),
            leader: None,
            leaderless_since: None,
            settled_at: Millis::default(),
            suppressed: BTreeSet::new(),
            suppressed_until: Millis::default(),
            dirty: DirtyNodes::all(),
        }
    }

    /// Marks the state of `nodes` as possibly changed.
    pub(crate) fn mark_dirty(&mut self, nodes: &DirtyNodes) {
        self.dirty.merge(nodes);
    }

    /// Returns the new events. `state_of` gives a node's current state. Returns none without a
    /// leader, because this manager may be the isolated one.
    pub(crate) fn poll(
        &mut self,
        (now, time): (Millis, WallTime),
        state: &State,
        leader: Option<&NodeId>,
        state_of: impl Fn(&NodeId) -> NodeState,
    ) -> Vec<Event> {
        let Some(leader) = leader else {
            self.leaderless_since = self.leaderless_since.or(Some(now));
            return Vec::new();
        };
        let leaderless_since = self.leaderless_since.take();
        let leaderless_ms = leaderless_since.map_or(0, |since| now.since(since));
        if self.leader.is_none() || leaderless_ms >= SETTLE_MS {
            self.settled_at = now.plus(SETTLE_MS);
            self.states.clear();
            self.suppressed.clear();
            self.dirty = DirtyNodes::all();
        } else if leaderless_ms >= ISOLATION_MS {
            let dirty = self.dirty.iter_among(state.nodes().map(|node| &node.id));
            let down = dirty.filter(|id| state_of(id) == NodeState::Down);
            self.suppressed.extend(down.cloned());
            self.suppressed_until = now.plus(SETTLE_MS);
        }
        if self.suppressed_until <= now && !self.suppressed.is_empty() {
            let nodes = std::mem::take(&mut self.suppressed);
            self.dirty.merge(&DirtyNodes { all: false, nodes });
        }
        let mut events = self.leader_events(time, state, leader);
        events.extend(self.state_events((now, time), state, state_of));
        events
    }

    /// Returns the events for a leader change. The first leader that is seen causes none.
    fn leader_events(&mut self, time: WallTime, state: &State, leader: &NodeId) -> Vec<Event> {
        if self.leader.as_ref() == Some(leader) {
            return Vec::new();
        }
        let Some(before) = self.leader.replace(leader.clone()) else {
            return Vec::new();
        };
        let both = [(&before, "true", "false"), (leader, "false", "true")];
        let emitted = both.into_iter().filter_map(|(id, old, new)| {
            let node = state.node(id)?;
            Some(node_event(node, time, &[("leader", old, new)]))
        });
        emitted.collect()
    }

    fn state_events(
        &mut self,
        (now, time): (Millis, WallTime),
        state: &State,
        state_of: impl Fn(&NodeId) -> NodeState,
    ) -> Vec<Event> {
        let dirty = std::mem::take(&mut self.dirty);
        let mut events = Vec::new();
        if dirty.all {
            self.states.retain(|id, _| state.node(id).is_some());
        }
        let dirty = dirty.iter_among(state.nodes().map(|node| &node.id));
        for id in dirty.filter(|id| !self.suppressed.contains(*id)) {
            let Some(node) = state.node(id) else {
                self.states.remove(id);
                continue;
            };
            let old = self.states.get(id).copied().unwrap_or_default();
            let new = state_of(id);
            let has_changed = match new {
                NodeState::Ready => old != new,
                // A node that was never seen up causes no down event.
                NodeState::Down => old == NodeState::Ready,
                // Transitional states: the node soon becomes ready or down.
                NodeState::Unknown | NodeState::Disconnected => false,
            };
            if !has_changed {
                continue;
            }
            self.states.insert(id.clone(), new);
            if old == NodeState::Unknown && now < self.settled_at {
                continue;
            }
            let both = [
                ("state", old.as_str(), new.as_str()),
                ("reachability", reachability(old), reachability(new)),
            ];
            let changes = match node.raft_id {
                Some(_) => &both[..],
                None => &both[..1],
            };
            events.push(node_event(node, time, changes));
        }
        events
    }
}

/// Builds a node update event from (attribute, old value, new value) triples.
fn node_event(node: &Node, time: WallTime, changes: &[(&str, &str, &str)]) -> Event {
    let mut attributes = name_attribute(node_name(node));
    for (key, old, new) in changes {
        record_change(&mut attributes, key, old, new);
    }
    Event {
        kind: "node",
        action: "update",
        id: node.id.as_str().to_owned(),
        attributes,
        time,
    }
}

/// Returns Docker's manager reachability for a node state.
fn reachability(state: NodeState) -> &'static str {
    match state {
        NodeState::Unknown => "unknown",
        NodeState::Ready => "reachable",
        NodeState::Down | NodeState::Disconnected => "unreachable",
    }
}

/// Returns the name in the node's spec, or else its hostname.
fn node_name(node: &Node) -> &str {
    match node.spec.name.as_str() {
        "" => node.description.hostname.as_str(),
        name => name,
    }
}

fn name_attribute(name: &str) -> Labels {
    Labels::from([("name".to_owned(), name.to_owned())])
}

fn record_change(attributes: &mut Labels, key: &str, old: &str, new: &str) {
    if old == new {
        return;
    }
    if !old.is_empty() {
        attributes.insert(format!("{key}.old"), old.to_owned());
    }
    attributes.insert(format!("{key}.new"), new.to_owned());
}

fn network_attributes(network: &Network) -> Labels {
    let mut attributes = name_attribute(&network.spec.name);
    attributes.insert("type".into(), network.spec.driver.clone());
    attributes
}

fn update_attributes(service: &Service, new: &UpdateStatus) -> Labels {
    let mut attributes = name_attribute(&service.spec.name);
    let old = service.update_status.as_ref();
    let old = old.map_or("", |old| old.state.as_str());
    record_change(&mut attributes, "updatestate", old, new.state.as_str());
    attributes
}

fn service_attributes(old: Option<&Service>, new: &Service) -> Labels {
    let mut attributes = name_attribute(&new.spec.name);
    let Some(old) = old else { return attributes };
    let image = |it: &Service| it.spec.task_template.container_spec.image.clone();
    record_change(&mut attributes, "image", &image(old), &image(new));
    if !new.spec.mode.is_global() && !new.spec.mode.is_job() {
        let replicas = |it: &Service| it.spec.mode.replicas().to_string();
        record_change(&mut attributes, "replicas", &replicas(old), &replicas(new));
        let reason = |it: &Service| Some(it.update_status.as_ref()?.scaled()?.to_owned());
        let reason_now = reason(new).filter(|now| reason(old).as_ref() != Some(now));
        attributes.extend(reason_now.map(|text| ("reason".to_owned(), text)));
    }
    let state = |it: &Service| it.update_status.as_ref().map_or("", |it| it.state.as_str());
    if let Some(status) = &new.update_status {
        record_change(
            &mut attributes,
            "updatestate",
            state(old),
            status.state.as_str(),
        );
    }
    attributes
}

fn node_attributes(old: Option<&Node>, new: &Node) -> Labels {
    let mut attributes = name_attribute(node_name(new));
    let Some(old) = old else { return attributes };
    let availability = |it: &Node| match it.spec.availability {
        Availability::Active => "active",
        Availability::Pause => "pause",
        Availability::Drain => "drain",
    };
    record_change(
        &mut attributes,
        "availability",
        availability(old),
        availability(new),
    );
    let role = |it: &Node| match it.certified_role() {
        NodeRole::Worker => "worker",
        NodeRole::Manager => "manager",
    };
    record_change(&mut attributes, "role", role(old), role(new));
    attributes
}

#[cfg(test)]
mod tests {
    use super::*;

    const UP: NodeState = NodeState::Ready;
    const DOWN: NodeState = NodeState::Down;

    /// A manager that observes itself, another manager and a worker.
    struct Observer {
        state: State,
        tracker: NodeEventTracker,
        now: Millis,
    }

    impl Observer {
        /// Returns an observer that has seen all nodes up and is past its settling time.
        fn settled() -> Self {
            let rows = vec![
                put_node("m1", Some(1)),
                put_node("m2", Some(2)),
                put_node("w", None),
            ];
            let mut state = State::default();
            state.apply(1, WallTime(1), rows);
            let mut observer = Self {
                state,
                tracker: NodeEventTracker::new(),
                now: Millis(1),
            };
            observer.assert_no_events(Some("m1"), [UP; 3]);
            observer.now = observer.now.plus(SETTLE_MS);
            observer
        }

        /// Returns the events emitted for this leader and these states of the three nodes.
        fn events(&mut self, leader: Option<&str>, states: [NodeState; 3]) -> Vec<String> {
            self.tracker.mark_dirty(&DirtyNodes::all());
            let leader = leader.map(NodeId::from);
            let state_of = |id: &NodeId| match id.as_str() {
                "m1" => states[0],
                "m2" => states[1],
                _ => states[2],
            };
            let time = (self.now, WallTime(2));
            let leader = leader.as_ref();
            let events = self.tracker.poll(time, &self.state, leader, state_of);
            let lines = events.into_iter().map(|event| {
                let attributes = event.attributes.iter();
                let attributes = attributes.map(|(name, value)| format!(" {name}={value}"));
                event.id + &attributes.collect::<String>()
            });
            lines.collect()
        }

        fn assert_no_events(&mut self, leader: Option<&str>, states: [NodeState; 3]) {
            assert_eq!(self.events(leader, states), [""; 0]);
        }
    }

    fn put_node(id: &str, raft_id: Option<u64>) -> Change {
        let mut node = Node {
            id: id.into(),
            raft_id,
            ..Node::default()
        };
        node.description.hostname = format!("host-{id}");
        Change::PutNode(Box::new(node))
    }

    #[test]
    fn the_role_event_is_emitted_when_a_manager_loses_its_raft_id() {
        let mut state = State::default();
        state.apply(1, WallTime(1), vec![put_node("m", Some(1))]);
        let out = put_node("m", None);
        let emitted = event_for_change(&state, &out, WallTime(2))
            .unwrap()
            .attributes;
        let expected = [
            ("name", "host-m"),
            ("role.new", "worker"),
            ("role.old", "manager"),
        ];
        let expected = expected.map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(emitted, Labels::from(expected));
    }

    #[test]
    fn a_node_going_down_and_returning_emits_one_event_each() {
        let mut observer = Observer::settled();
        let leader = Some("m1");
        // The node is `Unknown` first.
        observer.assert_no_events(leader, [UP, UP, NodeState::Unknown]);
        let down = "w name=host-w state.new=down state.old=ready";
        assert_eq!(observer.events(leader, [UP, UP, DOWN]), [down]);
        observer.assert_no_events(leader, [UP, UP, DOWN]);
        let back = "w name=host-w state.new=ready state.old=down";
        assert_eq!(observer.events(leader, [UP; 3]), [back]);
        let removed = vec![Change::RemoveNode("w".into())];
        observer.state.apply(2, WallTime(2), removed);
        observer.assert_no_events(leader, [UP; 3]);
        observer
            .state
            .apply(3, WallTime(2), vec![put_node("w", None)]);
        let joined = "w name=host-w state.new=ready state.old=unknown";
        assert_eq!(observer.events(leader, [UP; 3]), [joined]);
    }

    #[test]
    fn a_leader_change_emits_events_without_repeating_known_states() {
        let mut observer = Observer::settled();
        assert_eq!(observer.events(Some("m1"), [UP, UP, DOWN]).len(), 1);
        observer.assert_no_events(None, [DOWN, UP, DOWN]);
        observer.now = observer.now.plus(ISOLATION_MS / 2);
        let expected = [
            "m1 leader.new=false leader.old=true name=host-m1",
            "m2 leader.new=true leader.old=false name=host-m2",
            "m1 name=host-m1 reachability.new=unreachable reachability.old=reachable state.new=down state.old=ready",
        ];
        assert_eq!(observer.events(Some("m2"), [DOWN, UP, DOWN]), expected);
    }

    #[test]
    fn a_briefly_isolated_manager_delays_down_events() {
        let mut observer = Observer::settled();
        let leader = Some("m1");
        observer.assert_no_events(None, [DOWN, UP, DOWN]);
        observer.now = observer.now.plus(ISOLATION_MS);
        observer.assert_no_events(leader, [UP, UP, DOWN]);
        assert_eq!(
            observer.events(leader, [UP, DOWN, DOWN]).len(),
            1,
            "just now"
        );
        observer.assert_no_events(leader, [UP, DOWN, UP]);
        observer.now = observer.now.plus(SETTLE_MS);
        assert_eq!(
            observer.events(leader, [UP, DOWN, DOWN]).len(),
            1,
            "it is gone"
        );
    }

    #[test]
    fn a_manager_emits_no_down_events_after_a_long_isolation() {
        let mut observer = Observer::settled();
        let leader = Some("m1");
        observer.assert_no_events(None, [DOWN, UP, DOWN]);
        observer.now = observer.now.plus(SETTLE_MS);
        // It rediscovers the nodes one by one, and then the worker really goes down.
        observer.assert_no_events(leader, [UP, UP, DOWN]);
        observer.assert_no_events(leader, [UP; 3]);
        assert_eq!(observer.events(leader, [UP, UP, DOWN]).len(), 1);
    }
}
