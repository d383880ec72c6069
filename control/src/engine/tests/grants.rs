//! Tests that the workers' grants reach every node, although the leader sends only their changes.

use super::net::{SimNetwork, id};
use super::*;
use crate::access::grant_of;
use crate::wire::Grants;
use std::sync::Arc;

fn assert_all_have_the_grants(net: &mut SimNetwork, after: &str) {
    net.run(40_000);
    let leader = net.leader();
    let state = &net.node(leader).engine.state;
    let grant = |node: &Node| Some((node.id.clone(), Arc::new(grant_of(state, &node.id)?)));
    let restricted = state.nodes().filter(|_| state.restricts_workers());
    let expected: Grants = restricted.filter_map(grant).collect();
    for number in net.powered_on() {
        let info = net.node(number).engine.cluster_info.as_ref().unwrap();
        assert_eq!(*info.grants, expected, "node {number} after {after}");
    }
}

#[test]
fn every_node_has_the_grants_after_each_kind_of_change() {
    let mut net = SimNetwork::cluster(3, 3);
    net.create_with("web", 6, publish_port);
    assert_all_have_the_grants(&mut net, "a deploy");
    net.isolate(6);
    net.create("late", 5);
    net.run(2_000);
    net.reconnect(6);
    assert_all_have_the_grants(&mut net, "lost messages");
    let disk = net.disk_image(5);
    net.change_role(4, NodeRole::Manager).unwrap();
    assert_all_have_the_grants(&mut net, "a promotion");
    net.power_off(5);
    net.restore_disk(5, disk);
    net.power_on(5);
    assert_all_have_the_grants(&mut net, "a boot from an old disk");
    net.change_role(4, NodeRole::Worker).unwrap();
    assert_all_have_the_grants(&mut net, "a demotion");
    for access in [WorkerAccess::Full, WorkerAccess::Read] {
        net.set_access(access);
        assert_all_have_the_grants(&mut net, access.as_str());
    }
    let leader = net.leader();
    net.power_off(leader);
    assert_all_have_the_grants(&mut net, "an election");
    net.power_off(6);
    let node = id(6).to_string();
    net.request(Request::NodeRemove { node, force: true })
        .unwrap();
    assert_all_have_the_grants(&mut net, "a removal");
}

#[test]
fn a_node_of_0_5_0_gets_the_whole_cluster_info() {
    let mut net = SimNetwork::cluster(1, 2);
    let mut released = description();
    released.engine.engine_version = "0.5.0".into();
    net.node(2).input(Input::Describe(released));
    net.run(2_000);
    let leader = net.node(1);
    leader.create("web", |_| {});
    let sent = leader
        .sends
        .iter()
        .filter_map(|(to, message)| match message {
            Message::ClusterInfo { .. } => Some((to.node.clone(), "whole")),
            Message::InfoChanges(_) => Some((to.node.clone(), "changes")),
            _ => None,
        });
    let sent: BTreeSet<_> = sent.collect();
    assert_eq!(sent, [(id(2), "whole"), (id(3), "changes")].into());
}

#[test]
fn a_worker_that_boots_without_a_leader_routes_to_another_workers_recent_task() {
    let mut net = SimNetwork::cluster(1, 2);
    net.create_with("web", 0, |spec| {
        publish_port(spec);
        let placement = spec.task_template.placement.get_or_insert_default();
        placement.constraints = vec![format!("node.id=={}", id(3))];
    });
    net.run(1_000);
    net.node(1)
        .update("web", |spec| {
            spec.mode.replicated.as_mut().unwrap().replicas = Some(1)
        })
        .unwrap();
    net.run(5_000);
    net.power_off(1);
    net.power_off(2);
    net.power_on(2);
    net.run(20_000);
    let services = &net.node(2).routes.services;
    let backends = services.iter().flat_map(|service| &service.backends);
    assert_eq!(backends.map(|it| &it.node).collect::<Vec<_>>(), [&id(3)]);
}
