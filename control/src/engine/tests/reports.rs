//! Tests that a node's reports reach the leader and that older reports do not override them.

use super::net::{SimNetwork, addr, id};
use super::*;
use crate::wire::Report;

/// As after a partition: the node considered its leader dead, and the leader has no update to send.
#[test]
fn a_node_that_reports_to_a_follower_finds_the_leader() {
    for (remembers, limit_ms) in [(true, 2_000), (false, 70_000)] {
        let mut net = SimNetwork::cluster(3, 1);
        net.run(5_000);
        let leader = net.leader();
        let engine = &mut net.node(4).engine;
        engine.reporter.set_leader(Some(id(leader % 3 + 1)));
        engine.known_leader.node.take_if(|_| !remembers);
        net.run(limit_ms);
        let reporter = &net.node(4).engine.reporter;
        assert_eq!(
            (reporter.leader(), reporter.next_retry()),
            (Some(&id(leader)), None)
        );
    }
}

/// Reports can be reordered: large messages travel separately from small ones, and a node may have
/// two connections.
#[test]
fn an_out_of_order_report_is_ignored() {
    let mut net = SimNetwork::cluster(1, 1);
    net.run(2_000);
    let mut is_acked = |start: u64, count: u64| {
        let from = Peer {
            node: id(2),
            role: NodeRole::Worker,
            addr: addr(&id(2)),
        };
        let report = Report {
            number: start << 32 | count,
            ..Report::default()
        };
        let leader = net.node(1);
        let message = Message::Report {
            report: Box::new(report),
            storage: None,
        };
        leader.sends.clear();
        leader.input(Input::Heard(TransportEvent::Received { from, message }));
        let mut sends = leader.sends.iter();
        sends.any(|(_, sent)| matches!(sent, Message::Reported(_)))
    };
    assert!(is_acked(7, 5) && !is_acked(7, 4) && is_acked(7, 6));
    assert!(is_acked(3, 1), "its agent restarted");
    assert!(is_acked(0, 9) && is_acked(0, 1), "so was an older one");
}

/// The last state that the leader received is a finished attempt.
#[test]
fn a_fenced_task_is_not_replaced_while_its_node_may_restart_it() {
    let mut net = SimNetwork::cluster(1, 2);
    net.create_with("only", 1, |spec| {
        spec.labels.insert(FENCE_LABEL.into(), "true".into());
        spec.task_template.placement = Some(Placement {
            constraints: vec!["node.role == worker".into()],
            ..Placement::default()
        });
    });
    net.run(3_000);
    let (here, there) = if net.tasks_on(2) == 1 { (2, 3) } else { (3, 2) };
    net.isolate(here);
    for observed in net.node(1).engine.observed.values_mut() {
        observed.attempts[0].status.state = TaskState::Rejected;
    }
    net.drain(here);
    for _ in 0..300 {
        net.run(100);
        assert!(
            net.tasks_on(here) + net.tasks_on(there) <= 1,
            "it runs twice"
        );
    }
    assert_eq!(net.tasks_on(there), 1);
}
