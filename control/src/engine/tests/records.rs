//! Tests that a record's changes reach the events and every node, under any leader.

use super::net::SimNetwork;
use super::*;
use crate::state::Change;
use crate::state::records::tests::Note;

impl SimNetwork {
    /// Commits a change on the leader `number`, and returns what node 4 then has.
    fn change_note(&mut self, number: usize, text: Option<&str>) -> Option<Note> {
        let node = self.node(number);
        let state = &node.engine.state;
        let change: Option<Change> = match text {
            Some(text) => state.put_record("a", &Note { text: text.into() }).unwrap(),
            None => state.remove_record::<Note>("a"),
        };
        let now = node.now;
        let wall = WallTime(1);
        let mut effects = Effects::default();
        let changes = vec![change.unwrap()];
        let at = Moment { now, wall };
        node.engine.propose(at, changes, None, &mut effects);
        node.input(Input::Wake);
        self.run(500);
        self.node(4).engine.view().node_record("a")
    }

    fn leader_number(&mut self) -> usize {
        let mut numbers = self.powered_on().into_iter();
        numbers.find(|n| self.node(*n).engine.is_leader()).unwrap()
    }
}

#[test]
fn changes_reach_the_workers_and_the_events_also_under_the_next_leader() {
    let mut net = SimNetwork::cluster(3, 1);
    let note = |text: &str| Some(Note { text: text.into() });
    assert_eq!(net.change_note(1, Some("one")), note("one"));
    assert_eq!(net.node(1).engine.view().node_record("a"), note("one"));
    net.isolate(1);
    net.run(10_000);
    let leader = net.leader_number();
    assert_eq!(net.change_note(leader, Some("two")), note("two"));
    assert_eq!(net.change_note(leader, None), None);
    let events = net.node(2).events.iter().filter(|it| it.kind == "note");
    let events: Vec<(&str, &str)> = events.map(|it| (it.action, it.id.as_str())).collect();
    assert_eq!(events, [("create", "a"), ("update", "a"), ("remove", "a")]);
}
