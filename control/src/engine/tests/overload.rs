//! Tests that an overload lengthens each wait for an absent node, and that each wait still ends.

use super::net::SimNetwork;
use super::*;

const NODES: usize = 11;
const LEADER: usize = 1;
const ABSENT: usize = NODES;

#[derive(Clone, Copy, Debug)]
enum Absence {
    AfterBlackout,
    AfterLeadersRestart,
    AnnouncedRestart,
}

/// Returns a swarm that had one task on each node, and now lacks one node.
fn swarm_with(absence: Absence) -> SimNetwork {
    let mut net = SimNetwork::cluster(1, NODES - 1);
    net.create("web", NODES as u64);
    net.run(2_000);
    assert_eq!(net.tasks_per_node(), [1; NODES]);
    match absence {
        Absence::AfterBlackout => {
            (1..=NODES).for_each(|number| net.power_off(number));
            (1..ABSENT).for_each(|number| net.power_on(number));
        }
        Absence::AfterLeadersRestart => {
            net.power_off(ABSENT);
            // The others restart too, or they would tell the leader of the absent node.
            (1..ABSENT).for_each(|number| net.restart(number));
        }
        Absence::AnnouncedRestart => {
            net.node(ABSENT).input(Input::BackSoon);
            net.node(ABSENT).input(Input::Stopping);
            net.run(100);
            net.power_off(ABSENT);
        }
    }
    net.run(2_000);
    net
}

fn is_replaced(net: &mut SimNetwork) -> bool {
    net.tasks_per_node().iter().sum::<usize>() == NODES
}

#[test]
fn an_overload_lengthens_each_wait_for_an_absent_node() {
    for (absence, normal_ms, extra_ms_max) in [
        (Absence::AfterBlackout, 60_000, 210_000),
        (Absence::AfterLeadersRestart, 10_000, 35_000),
        (Absence::AnnouncedRestart, 30_000, 35_000),
    ] {
        let mut net = swarm_with(absence);
        net.run(normal_ms + 2_000);
        assert!(is_replaced(&mut net), "{absence:?} without an overload");

        let mut net = swarm_with(absence);
        net.run_overloaded(normal_ms + 4_000);
        assert!(net.node(LEADER).engine.slowdown() > 1, "{absence:?}");
        assert!(!is_replaced(&mut net), "{absence:?} in an overload");
        net.run_overloaded(extra_ms_max);
        assert!(is_replaced(&mut net), "{absence:?} in an endless overload");
    }
}

#[test]
fn the_wait_after_a_blackout_ends_with_the_overload() {
    let mut net = swarm_with(Absence::AfterBlackout);
    net.run_overloaded(70_000);
    assert!(!is_replaced(&mut net));
    net.run(60_000);
    assert!(is_replaced(&mut net));
}

#[test]
fn a_node_that_falls_silent_after_a_blackout_waits_before_any_overload_is_noticed() {
    let swarm_after_blackout = || {
        let mut net = swarm_with(Absence::AfterBlackout);
        net.power_on(ABSENT);
        net.run(10_000);
        assert_eq!(net.tasks_per_node(), [1; NODES]);
        net
    };
    let mut net = swarm_after_blackout();
    net.power_off(ABSENT);
    net.run(40_000);
    assert_eq!(net.node(LEADER).engine.slowdown(), 1);
    assert!(!is_replaced(&mut net), "in the first minute");
    net.run(12_000);
    assert!(is_replaced(&mut net), "after the first minute");

    let mut net = swarm_after_blackout();
    net.run(50_000);
    net.power_off(ABSENT);
    net.run(10_000);
    assert!(is_replaced(&mut net), "a later failure");

    let mut net = swarm_after_blackout();
    net.run_overloaded(10_000);
    net.power_off(ABSENT);
    net.run_overloaded(80_000);
    assert!(!is_replaced(&mut net), "in an overload");
    net.run_overloaded(180_000);
    assert!(is_replaced(&mut net), "in an endless overload");
}

#[test]
fn a_leader_that_falls_silent_after_a_blackout_keeps_its_term() {
    // Returns whether another manager takes over from a leader that is cut off for four seconds.
    let is_leader_replaced = |workers: usize, after_ms: u64| {
        let mut net = SimNetwork::cluster(3, workers);
        net.run(2_000);
        (1..=3 + workers).for_each(|number| net.power_off(number));
        (1..=3 + workers).for_each(|number| net.power_on(number));
        net.run(after_ms);
        let leader = net.leader();
        net.isolate(leader);
        net.run(4_000);
        net.leaders().iter().any(|number| *number != leader)
    };
    assert!(
        !is_leader_replaced(NODES - 3, 10_000),
        "in the first minute"
    );
    assert!(is_leader_replaced(NODES - 3, 70_000), "later");
    assert!(is_leader_replaced(2, 10_000), "in a small swarm");
}
