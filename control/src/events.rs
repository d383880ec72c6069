//! Produces the events of `/events`. Most come from comparing a change with the cluster state
//! before it. Node liveness and leadership are not in that state and are tracked separately.

use crate::model::*;
use crate::state::{Change, State};
use crate::touched::Touched;
use std::collections::{BTreeMap, BTreeSet};

/// Time that a manager needs to discover every node after it starts or has been without a leader
/// for this long, in milliseconds. Nodes that first appear in this period cause no event.
const SETTLE_MS: u64 = 10_000;

/// A manager without a leader for this many milliseconds may have been isolated itself, and
/// considers live nodes down until it reaches them again. Most elections finish sooner.
const CUT_OFF_MS: u64 = 2_000;

/// Returns the event for a change, if it has one.
pub(crate) fn event(before: &State, change: &Change, time: WallTime) -> Option<Event> {
    let make = |kind, action, id: &str, attributes| {
        Some(Event {
            kind,
            action,
            id: id.to_owned(),
            attributes,
            time,
        })
    };
    match change {
        Change::PutService(after) => {
            let old = before.service(&after.id);
            let action = if old.is_some() { "update" } else { "create" };
            make("service", action, after.id.as_str(), service(old, after))
        }
        Change::RemoveService(id) => {
            let old = before.service(id)?;
            make("service", "remove", id.as_str(), named(&old.spec.name))
        }
        Change::SetUpdateStatus { service, status } => {
            let old = before.service(service)?;
            let mut attributes = named(&old.spec.name);
            let was = old.update_status.as_ref();
            changed(
                &mut attributes,
                "updatestate",
                was.map_or("", |was| was.state.as_str()),
                status.state.as_str(),
            );
            make("service", "update", service.as_str(), attributes)
        }
        Change::PutNode(after) => {
            let old = before.node(&after.id);
            let action = if old.is_some() { "update" } else { "create" };
            make("node", action, after.id.as_str(), node(old, after))
        }
        Change::RemoveNode(id) => {
            let old = before.node(id)?;
            make("node", "remove", id.as_str(), named(name(old)))
        }
        Change::PutNetwork(after) => {
            let mut attributes = named(&after.spec.name);
            attributes.insert("type".into(), after.spec.driver.clone());
            make("network", "create", after.id.as_str(), attributes)
        }
        Change::RemoveNetwork(id) => {
            let old = before.network(id)?;
            let mut attributes = named(&old.spec.name);
            attributes.insert("type".into(), old.spec.driver.clone());
            make("network", "remove", id.as_str(), attributes)
        }
        Change::PutFile(after) if after.is_login() => None,
        Change::PutFile(after) => {
            let action = match before.file(&after.id) {
                Some(_) => "update",
                None => "create",
            };
            let attributes = named(&after.spec.name);
            make(after.kind.noun(), action, after.id.as_str(), attributes)
        }
        Change::RemoveFile(id) => {
            let old = before.file(id).filter(|old| !old.is_login())?;
            let attributes = named(&old.spec.name);
            make(old.kind.noun(), "remove", id.as_str(), attributes)
        }
        _ => None,
    }
}

/// Tracks the node states and the leader that this manager has reported as events. Every manager
/// does this, so that a new leader does not repeat events.
#[derive(Debug)]
pub(crate) struct Sightings {
    /// The last reported state of each node.
    states: BTreeMap<NodeId, NodeState>,
    leader: Option<NodeId>,
    /// Since when no leader has been known.
    unled_since: Option<Millis>,
    settled_at: Millis,
    /// Nodes that appeared down when a leader was found again, but may be up. They cause no events
    /// until `doubts_until`.
    doubted: BTreeSet<NodeId>,
    doubts_until: Millis,
    /// Nodes whose state may differ from the reported one.
    touched: Touched,
}

impl Sightings {
    pub(crate) fn new() -> Self {
        Self {
            states: BTreeMap::new(),
            leader: None,
            unled_since: None,
            settled_at: Millis::default(),
            doubted: BTreeSet::new(),
            doubts_until: Millis::default(),
            touched: Touched::all(),
        }
    }

    /// Marks the state of `nodes` as possibly changed.
    pub(crate) fn touch(&mut self, nodes: &Touched) {
        self.touched.add(nodes);
    }

    /// Returns the new events. `seen` gives a node's current state. Returns none without a leader,
    /// because this manager may be the isolated one.
    pub(crate) fn look(
        &mut self,
        (now, time): (Millis, WallTime),
        state: &State,
        leader: Option<&NodeId>,
        seen: impl Fn(&NodeId) -> NodeState,
    ) -> Vec<Event> {
        let Some(leader) = leader else {
            self.unled_since = self.unled_since.or(Some(now));
            return Vec::new();
        };
        let unled_since = self.unled_since.take();
        let unled_ms = unled_since.map_or(0, |since| now.since(since));
        if self.leader.is_none() || unled_ms >= SETTLE_MS {
            self.settled_at = now.plus(SETTLE_MS);
            self.states.clear();
            self.doubted.clear();
            self.touched = Touched::all();
        } else if unled_ms >= CUT_OFF_MS {
            let touched = self.touched.among(state.nodes().map(|node| &node.id));
            let gone = touched.filter(|id| seen(id) == NodeState::Down);
            self.doubted.extend(gone.cloned());
            self.doubts_until = now.plus(SETTLE_MS);
        }
        if self.doubts_until <= now && !self.doubted.is_empty() {
            let nodes = std::mem::take(&mut self.doubted);
            self.touched.add(&Touched { all: false, nodes });
        }
        let mut events = self.follow(time, state, leader);
        events.extend(self.compare((now, time), state, seen));
        events
    }

    /// Returns the events for a leader change. The first leader that is seen causes none.
    fn follow(&mut self, time: WallTime, state: &State, leader: &NodeId) -> Vec<Event> {
        if self.leader.as_ref() == Some(leader) {
            return Vec::new();
        }
        let Some(before) = self.leader.replace(leader.clone()) else {
            return Vec::new();
        };
        let both = [(&before, "true", "false"), (leader, "false", "true")];
        let told = both.into_iter().filter_map(|(id, old, new)| {
            let node = state.node(id)?;
            Some(sighting(node, time, &[("leader", old, new)]))
        });
        told.collect()
    }

    fn compare(
        &mut self,
        (now, time): (Millis, WallTime),
        state: &State,
        seen: impl Fn(&NodeId) -> NodeState,
    ) -> Vec<Event> {
        let touched = std::mem::take(&mut self.touched);
        let mut events = Vec::new();
        if touched.all {
            self.states.retain(|id, _| state.node(id).is_some());
        }
        let touched = touched.among(state.nodes().map(|node| &node.id));
        for id in touched.filter(|id| !self.doubted.contains(*id)) {
            let Some(node) = state.node(id) else {
                self.states.remove(id);
                continue;
            };
            let old = self.states.get(id).copied().unwrap_or_default();
            let new = seen(id);
            let is_other = match new {
                NodeState::Ready => old != new,
                // A node that was never seen up causes no down event.
                NodeState::Down => old == NodeState::Ready,
                // Transitional states: the node soon becomes ready or down.
                NodeState::Unknown | NodeState::Disconnected => false,
            };
            if !is_other {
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
            events.push(sighting(node, time, changes));
        }
        events
    }
}

/// Builds a node update event from (attribute, old value, new value) triples.
fn sighting(node: &Node, time: WallTime, changes: &[(&str, &str, &str)]) -> Event {
    let mut attributes = named(name(node));
    for (what, old, new) in changes {
        changed(&mut attributes, what, old, new);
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
fn name(node: &Node) -> &str {
    match node.spec.name.as_str() {
        "" => node.description.hostname.as_str(),
        name => name,
    }
}

fn named(name: &str) -> Labels {
    Labels::from([("name".to_owned(), name.to_owned())])
}

fn changed(attributes: &mut Labels, what: &str, old: &str, new: &str) {
    if old == new {
        return;
    }
    if !old.is_empty() {
        attributes.insert(format!("{what}.old"), old.to_owned());
    }
    attributes.insert(format!("{what}.new"), new.to_owned());
}

fn service(old: Option<&Service>, new: &Service) -> Labels {
    let mut attributes = named(&new.spec.name);
    let Some(old) = old else { return attributes };
    let image = |of: &Service| of.spec.task_template.container_spec.image.clone();
    changed(&mut attributes, "image", &image(old), &image(new));
    if !new.spec.mode.is_global() && !new.spec.mode.is_job() {
        let replicas = |of: &Service| of.spec.mode.replicas().to_string();
        changed(&mut attributes, "replicas", &replicas(old), &replicas(new));
        let reason = |of: &Service| Some(of.update_status.as_ref()?.scaled()?.to_owned());
        let reason_now = reason(new).filter(|now| reason(old).as_ref() != Some(now));
        attributes.extend(reason_now.map(|why| ("reason".to_owned(), why)));
    }
    let state = |of: &Service| of.update_status.as_ref().map_or("", |of| of.state.as_str());
    if let Some(status) = &new.update_status {
        changed(
            &mut attributes,
            "updatestate",
            state(old),
            status.state.as_str(),
        );
    }
    attributes
}

fn node(old: Option<&Node>, new: &Node) -> Labels {
    let mut attributes = named(name(new));
    let Some(old) = old else { return attributes };
    let availability = |of: &Node| match of.spec.availability {
        Availability::Active => "active",
        Availability::Pause => "pause",
        Availability::Drain => "drain",
    };
    changed(
        &mut attributes,
        "availability",
        availability(old),
        availability(new),
    );
    let role = |of: &Node| match of.certified_role() {
        NodeRole::Worker => "worker",
        NodeRole::Manager => "manager",
    };
    changed(&mut attributes, "role", role(old), role(new));
    attributes
}

#[cfg(test)]
mod tests {
    use super::*;

    const UP: NodeState = NodeState::Ready;
    const GONE: NodeState = NodeState::Down;

    /// A manager that observes itself, another manager and a worker.
    struct Watch {
        state: State,
        sightings: Sightings,
        now: Millis,
    }

    impl Watch {
        /// Returns an observer that has seen all nodes up and is past its settling time.
        fn settled() -> Self {
            let rows = vec![row("m1", Some(1)), row("m2", Some(2)), row("w", None)];
            let mut state = State::default();
            state.apply(1, WallTime(1), rows);
            let mut watch = Self {
                state,
                sightings: Sightings::new(),
                now: Millis(1),
            };
            watch.tells_nothing(Some("m1"), [UP; 3]);
            watch.now = watch.now.plus(SETTLE_MS);
            watch
        }

        /// Returns the events emitted for this leader and these states of the three nodes.
        fn tells(&mut self, leader: Option<&str>, states: [NodeState; 3]) -> Vec<String> {
            self.sightings.touch(&Touched::all());
            let leader = leader.map(NodeId::from);
            let seen = |id: &NodeId| match id.as_str() {
                "m1" => states[0],
                "m2" => states[1],
                _ => states[2],
            };
            let (time, leader) = ((self.now, WallTime(2)), leader.as_ref());
            let news = self.sightings.look(time, &self.state, leader, seen);
            let lines = news.into_iter().map(|event| {
                let attributes = event.attributes.iter();
                let attributes = attributes.map(|(name, value)| format!(" {name}={value}"));
                event.id + &attributes.collect::<String>()
            });
            lines.collect()
        }

        fn tells_nothing(&mut self, leader: Option<&str>, states: [NodeState; 3]) {
            assert_eq!(self.tells(leader, states), [""; 0]);
        }
    }

    fn row(id: &str, raft_id: Option<u64>) -> Change {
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
        state.apply(1, WallTime(1), vec![row("m", Some(1))]);
        let out = row("m", None);
        let told = event(&state, &out, WallTime(2)).unwrap().attributes;
        let wanted = [
            ("name", "host-m"),
            ("role.new", "worker"),
            ("role.old", "manager"),
        ];
        let wanted = wanted.map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(told, Labels::from(wanted));
    }

    #[test]
    fn a_node_going_down_and_returning_emits_one_event_each() {
        let (mut watch, leader) = (Watch::settled(), Some("m1"));
        // The node is `Unknown` first.
        watch.tells_nothing(leader, [UP, UP, NodeState::Unknown]);
        let gone = "w name=host-w state.new=down state.old=ready";
        assert_eq!(watch.tells(leader, [UP, UP, GONE]), [gone]);
        watch.tells_nothing(leader, [UP, UP, GONE]);
        let back = "w name=host-w state.new=ready state.old=down";
        assert_eq!(watch.tells(leader, [UP; 3]), [back]);
        let removed = vec![Change::RemoveNode("w".into())];
        watch.state.apply(2, WallTime(2), removed);
        watch.tells_nothing(leader, [UP; 3]);
        watch.state.apply(3, WallTime(2), vec![row("w", None)]);
        let joined = "w name=host-w state.new=ready state.old=unknown";
        assert_eq!(watch.tells(leader, [UP; 3]), [joined]);
    }

    #[test]
    fn a_leader_change_emits_events_without_repeating_known_states() {
        let mut watch = Watch::settled();
        assert_eq!(watch.tells(Some("m1"), [UP, UP, GONE]).len(), 1);
        watch.tells_nothing(None, [GONE, UP, GONE]);
        watch.now = watch.now.plus(CUT_OFF_MS / 2);
        let wanted = [
            "m1 leader.new=false leader.old=true name=host-m1",
            "m2 leader.new=true leader.old=false name=host-m2",
            "m1 name=host-m1 reachability.new=unreachable reachability.old=reachable state.new=down state.old=ready",
        ];
        assert_eq!(watch.tells(Some("m2"), [GONE, UP, GONE]), wanted);
    }

    #[test]
    fn a_briefly_isolated_manager_delays_down_events() {
        let (mut watch, leader) = (Watch::settled(), Some("m1"));
        watch.tells_nothing(None, [GONE, UP, GONE]);
        watch.now = watch.now.plus(CUT_OFF_MS);
        watch.tells_nothing(leader, [UP, UP, GONE]);
        assert_eq!(watch.tells(leader, [UP, GONE, GONE]).len(), 1, "just now");
        watch.tells_nothing(leader, [UP, GONE, UP]);
        watch.now = watch.now.plus(SETTLE_MS);
        assert_eq!(watch.tells(leader, [UP, GONE, GONE]).len(), 1, "it is gone");
    }

    #[test]
    fn a_manager_emits_no_down_events_after_a_long_isolation() {
        let (mut watch, leader) = (Watch::settled(), Some("m1"));
        watch.tells_nothing(None, [GONE, UP, GONE]);
        watch.now = watch.now.plus(SETTLE_MS);
        // It rediscovers the nodes one by one, and then the worker really goes down.
        watch.tells_nothing(leader, [UP, UP, GONE]);
        watch.tells_nothing(leader, [UP; 3]);
        assert_eq!(watch.tells(leader, [UP, UP, GONE]).len(), 1);
    }
}
