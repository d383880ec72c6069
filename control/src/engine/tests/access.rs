//! Tests what a malicious worker and a demoted manager can do under each worker access level.

use super::net::{SimNetwork, addr, id};
use super::*;
use crate::wire::Assign;

/// Creates a published service whose only task runs on a manager.
fn create_bank(net: &mut SimNetwork) {
    net.create_with("bank", 1, |spec| {
        let placement = spec.task_template.placement.get_or_insert_default();
        placement.constraints = vec!["node.role==manager".into()];
        let port = PortConfig {
            target_port: 80,
            published_port: 8080,
            ..PortConfig::default()
        };
        spec.endpoint_spec.get_or_insert_default().ports = vec![port];
    });
    net.run(10_000);
}

#[test]
fn a_worker_can_hijack_the_traffic_of_other_tasks_only_with_full_access() {
    for access in [WorkerAccess::Full, WorkerAccess::Read, WorkerAccess::None] {
        let mut net = SimNetwork::with_access(access, 1, 2);
        create_bank(&mut net);
        let gossip = net.node(1).engine.gossip.as_ref().unwrap();
        let stolen = gossip.record(&id(1)).unwrap().body().endpoints;
        let attacker = net.node(2);
        let now = attacker.now;
        let gossip = attacker.engine.gossip.as_mut().unwrap();
        let mut body = gossip.record(&id(2)).unwrap().body();
        body.endpoints
            .extend(stolen.into_values().map(|mut endpoint| {
                endpoint.attempt += 1;
                endpoint.slot += 1;
                ("invented".into(), endpoint)
            }));
        gossip.set_own(now, body);
        attacker.input(Input::Wake);
        net.run(3_000);
        for number in [1, 3] {
            let routes = &net.node(number).routes;
            let backends = routes.services.iter().flat_map(|it| &it.backends);
            let nodes: BTreeSet<&NodeId> = backends.map(|it| &it.node).collect();
            let has_endpoint = routes.endpoints.iter().any(|it| {
                it.node == id(2)
                    && routes.services[0]
                        .backends
                        .iter()
                        .any(|task| task.addresses.contains(&it.address))
            });
            assert_eq!(
                nodes.contains(&id(2)) || has_endpoint,
                access == WorkerAccess::Full,
                "{access:?}"
            );
            assert!(
                access == WorkerAccess::Full || nodes.contains(&id(1)),
                "{access:?}"
            );
        }
    }
}

#[test]
fn a_demoted_manager_is_obeyed_only_with_full_access() {
    for (access, remaining) in [
        (WorkerAccess::Full, 0),
        (WorkerAccess::Read, 1),
        (WorkerAccess::None, 1),
    ] {
        let mut net = SimNetwork::with_access(access, 3, 1);
        net.create("web", 4);
        net.change_role(3, NodeRole::Worker).unwrap();
        net.run(15_000);
        assert_eq!(net.tasks_on(4), 1);
        // Its old certificate still has the manager role.
        let from = Peer {
            node: id(3),
            role: NodeRole::Manager,
            addr: addr(&id(3)),
        };
        let set = AssignmentSet {
            node: id(4),
            generation: 1,
            ..AssignmentSet::default()
        };
        let message = Message::Assign(Box::new(Assign { term: 1_000, set }));
        net.node(4)
            .input(Input::Heard(TransportEvent::Received { from, message }));
        net.run(5_000);
        assert_eq!(net.tasks_on(4), remaining, "{access:?}");
    }
}

#[test]
fn a_worker_follows_managers_that_were_promoted_while_it_was_off() {
    let mut net = SimNetwork::with_access(WorkerAccess::None, 1, 2);
    net.power_off(3);
    net.change_role(2, NodeRole::Manager).unwrap();
    net.run(10_000);
    net.change_role(1, NodeRole::Worker).unwrap();
    net.run(10_000);
    net.power_on(3);
    net.run(90_000);
    net.create("web", 3);
    net.run(5_000);
    assert_eq!(net.tasks_per_node(), [1, 1, 1]);
}

#[test]
fn an_update_without_the_label_keeps_the_access() {
    let mut net = SimNetwork::with_access(WorkerAccess::Read, 1, 1);
    let cluster = net.node(1).engine.view().cluster().unwrap().clone();
    net.request(swarm_update(&cluster, |spec| spec.labels.clear()))
        .unwrap();
    net.run(2_000);
    for number in [1, 2] {
        assert_eq!(
            net.node(number).engine.view().worker_access(),
            WorkerAccess::Read
        );
    }
}
