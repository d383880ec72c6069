//! Scenarios of certificate renewal, CA rotation and node removal under faults. Nodes 0 to 2 are
//! managers, and the others are workers.

use super::agent::{Fleet, LIFETIME_SECS};
use super::node::id;
use super::operators::Subject;
use crate::replay::run_seeds;
use skep_control::engine::{CaRotate, Request};

const NEW_CA: &str = "new authority";

fn no_check(_: &Fleet) {}

fn assert_none_expired(fleet: &Fleet) {
    for (n, credentials) in fleet.credentials.iter().enumerate() {
        let is_valid = credentials.not_after > fleet.unix_time();
        assert!(is_valid, "the certificate of {n} expired: {credentials:?}");
    }
}

fn remove_node(fleet: &mut Fleet, n: usize) {
    let request = Request::NodeRemove {
        node: id(n).0,
        force: true,
    };
    let leader = fleet.leader();
    let response = fleet
        .cluster
        .request(leader, request, Subject::Node(n, None));
    assert!(response.is_some(), "{n} was not removed");
}

/// Returns whether any manager has retired the old CA.
fn is_old_ca_retired(fleet: &Fleet) -> bool {
    let mut clusters = (0..3).filter_map(|n| fleet.cluster.view_of(n)?.cluster());
    clusters.any(|cluster| cluster.ca_cert_pem == NEW_CA && !cluster.is_rotating_ca())
}

#[test]
fn certificates_are_renewed_before_they_expire_and_not_more_often() {
    run_seeds("certificates_are_renewed", 4, |seed| {
        let mut fleet = Fleet::new(seed, 3, 2);
        while fleet.unix_time() < 2 * LIFETIME_SECS {
            fleet.survive_fault(&assert_none_expired);
        }
        let count_max = 1 + fleet.unix_time() / (LIFETIME_SECS / 2);
        for credentials in &fleet.credentials {
            assert!(credentials.count <= count_max, "{credentials:?}");
        }
    });
}

#[test]
fn a_node_without_an_rtc_renews_a_certificate_that_expired_while_it_was_off() {
    let mut fleet = Fleet::new(1, 3, 1);
    fleet.switch_off(3);
    fleet.run(LIFETIME_SECS * 1_000, &no_check);
    fleet.credentials[3].clock_lag = LIFETIME_SECS;
    fleet.switch_on(3);
    fleet.run(10_000, &no_check);
    assert_none_expired(&fleet);
}

#[test]
fn without_a_quorum_only_a_manager_replaces_its_expired_certificate() {
    let mut fleet = Fleet::new(1, 3, 1);
    fleet.switch_off(0);
    fleet.switch_off(1);
    fleet.run((LIFETIME_SECS - 10) * 1_000, &no_check);
    assert_eq!(fleet.credentials[2].count, 1, "it has not expired yet");
    fleet.run(80_000, &no_check);
    let counts = [2, 3].map(|n| fleet.credentials[n].count);
    assert_eq!(counts, [2, 1]);
    fleet.switch_on(0);
    fleet.switch_on(1);
    fleet.run(90_000, &no_check);
    assert_none_expired(&fleet);
}

#[test]
fn a_ca_rotation_completes_only_when_every_node_has_a_new_certificate() {
    run_seeds("a_ca_rotation_completes", 4, |seed| {
        let mut fleet = Fleet::new(seed, 3, 2);
        let absent = 4;
        fleet.switch_off(absent);
        let request = Request::CaRotate(Box::new(CaRotate {
            ca_cert_pem: NEW_CA.into(),
            ca_digest: "e".repeat(50),
            ..CaRotate::default()
        }));
        let leader = fleet.leader();
        let response = fleet.cluster.request(leader, request, Subject::Other);
        assert!(response.is_some(), "the rotation did not start");
        for _ in 0..2 {
            fleet.survive_fault(&|fleet| assert!(!is_old_ca_retired(fleet), "{absent} is off"));
        }
        // Either event unblocks the rotation.
        let members = if fleet.cluster.rng.percent(50) {
            fleet.switch_on(absent);
            0..absent + 1
        } else {
            remove_node(&mut fleet, absent);
            0..absent
        };
        fleet.survive_fault(&|fleet| {
            let mut credentials = fleet.credentials[members.clone()].iter();
            assert!(!is_old_ca_retired(fleet) || credentials.all(|it| it.issuer == NEW_CA));
        });
        assert!(is_old_ca_retired(&fleet), "the rotation is stuck");
    });
}

#[test]
fn removed_nodes_accept_their_removal_and_no_other_node_does() {
    run_seeds("removed_nodes_accept_their_removal", 4, |seed| {
        let mut fleet = Fleet::new(seed, 3, 3);
        let running = 4;
        let absent = 5;
        let members_stay = |fleet: &Fleet| {
            let removed = fleet.agents[..running]
                .iter()
                .position(|it| it.removal.is_removed());
            assert_eq!(removed, None, "a member considers itself removed");
        };
        let leader = fleet.leader();
        fleet.cluster.create_service(leader, "web", 6);
        fleet.run(10_000, &members_stay);
        assert!(fleet.cluster.nodes[running].executor.running().count() > 0);
        fleet.switch_off(absent);
        remove_node(&mut fleet, running);
        remove_node(&mut fleet, absent);
        fleet.survive_fault(&members_stay);
        fleet.switch_on(absent);
        // Faulty peers, among them the leader, reject the members too.
        for by in 0..running {
            let members = (0..running).filter(|n| *n != by);
            let rejections = &mut fleet.cluster.network.rejections;
            rejections.extend(members.map(|n| (n, by)));
            fleet.survive_fault(&members_stay);
        }
        for n in [running, absent] {
            assert!(fleet.agents[n].removal.is_removed(), "{n} stays");
            assert_eq!(fleet.cluster.nodes[n].executor.running().count(), 0);
        }
        let nodes = fleet.cluster.nodes.iter();
        assert_eq!(nodes.flat_map(|node| node.executor.running()).count(), 6);
    });
}
