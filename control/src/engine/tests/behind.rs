//! Tests with managers that support different Raft log format versions.

use super::net::{Net, id};
use super::*;
use crate::view::Reachability;

const LATER: u16 = 3;

impl Net {
    /// Sets the newest format version that a node reads. If `says_so`, the node also announces it.
    fn reads(&mut self, number: usize, version: u16, says_so: bool) {
        let node = self.node(number);
        node.engine.reads = version;
        if says_so {
            node.input(Input::Describe(about()));
            self.run(1_000);
        }
    }

    /// Requests a change that needs format `version`, by setting a node label.
    fn change_of(&mut self, version: u16, label_on: usize) -> Result<Answer, Refusal> {
        let row = self.row(label_on);
        let mut spec = row.spec.clone();
        spec.labels.insert("skep.next".into(), version.to_string());
        self.ask(Request::NodeUpdate {
            node: id(label_on).to_string(),
            version: row.meta.version.index,
            spec: Box::new(spec),
        })
    }

    /// Returns true if a node has the same cluster state as the leader.
    fn agrees(&mut self, number: usize) -> bool {
        let leader = self.leader();
        let tables = self.node(leader).engine.state.to_snapshot();
        self.node(number).engine.state.to_snapshot() == tables
    }
}

#[test]
fn a_newer_format_is_proposed_only_when_every_manager_reads_it() {
    let mut net = Net::of(3, 1);
    let leader = net.leader();
    let others: Vec<usize> = (1..=3).filter(|number| *number != leader).collect();
    net.reads(leader, LATER, true);
    for number in &others {
        let refusal = net.change_of(LATER, 4).unwrap_err();
        assert!(refusal.message.contains("needs version 3"), "{refusal}");
        assert!(refusal.message.contains("upgrade pi"), "{refusal}");
        net.reads(*number, LATER, true);
    }
    net.change_of(LATER, 4).unwrap();
    net.run(1_000);
    for number in 1..=3 {
        assert!(net.agrees(number) && net.node(number).engine.behind.is_none());
    }
}

#[test]
fn a_manager_stops_at_an_unreadable_entry_until_it_is_upgraded() {
    let mut net = Net::of(3, 1);
    net.create("web", 8);
    for number in 1..=3 {
        net.reads(number, LATER, true);
    }
    let behind = (1..=3).find(|number| *number != net.leader()).unwrap();
    // Downgrade the manager without announcing it.
    net.reads(behind, 2, false);
    let before = net.on(behind);
    net.change_of(LATER, 4).unwrap();
    net.run(2_000);
    net.is_left_out(behind, before);

    net.ask(Request::Barrier).unwrap();
    net.create("more", 4);
    net.run(1_000);
    assert_eq!(net.running("more"), 4, "two of three go on");
    net.change_of(LATER, 1).unwrap();
    net.run(1_000);
    assert!(net.on(behind) > before, "it runs what it is told");

    // After a restart it is still excluded, and its log is unchanged.
    let kept = net.node(behind).consensus.clone();
    net.cut(behind);
    net.power(behind);
    net.run(3_000);
    net.is_left_out(behind, before);
    assert_eq!(net.node(behind).consensus, kept);

    // Upgrade it to a binary that reads the entry.
    let node = net.node(behind);
    node.engine.reads = LATER;
    node.engine.locked = Some(kept);
    let key = LogKey::new([behind as u8; 32]);
    node.engine.unlock(&key.into()).unwrap();
    node.input(Input::Describe(about()));
    net.run(5_000);
    assert!(net.agrees(behind));
    let row = net.row(behind);
    let leader = net.leader();
    let view = net.node(leader).engine.view();
    assert!(view.node_status(&row).message.is_empty());
    let status = view.manager_status(&row).unwrap();
    assert_eq!(status.reachability, Reachability::Reachable);
}

#[test]
fn a_manager_that_joins_with_an_older_version_is_left_out_and_can_be_demoted() {
    let mut net = Net::of(1, 1);
    net.reads(1, LATER, true);
    net.change_of(LATER, 2).unwrap();
    net.join(3, NodeRole::Manager).unwrap();
    net.run(3_000);
    assert_eq!(net.node(3).engine.behind, Some(LATER));
    net.create("web", 3);
    net.run(1_000);
    assert_eq!(net.on(3), 1);
    net.change_role(3, NodeRole::Worker).unwrap();
    net.run(3_000);
    assert_eq!(net.node(3).engine.behind, None);
    assert_eq!((net.on(3), net.running("web")), (1, 3));
}

impl Net {
    fn is_left_out(&mut self, number: usize, tasks: usize) {
        let engine = &self.node(number).engine;
        assert_eq!(engine.behind, Some(LATER));
        assert!(engine.manager.is_none() && engine.state.version() == 0);
        let said = engine.view().trouble().unwrap();
        assert!(said.contains("needs version 3") && said.contains("upgrade this node"));
        assert!(self.on(number) >= tasks, "what runs, runs on");
        let row = self.row(number);
        let leader = self.leader();
        let view = self.node(leader).engine.view();
        assert_eq!(view.node_status(&row).message, said, "for node inspect");
        let status = view.manager_status(&row).unwrap();
        assert_eq!(status.reachability, Reachability::Unreachable);
    }
}
