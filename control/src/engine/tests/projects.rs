//! Where the services of a Compose project run.

use super::net::SimNetwork;
use super::*;

/// Makes a service a member of the project `shop`.
fn member(spec: &mut ServiceSpec) {
    spec.labels.insert(STACK_LABEL.into(), "shop".into());
    spec.labels.insert(COMPOSE_LABEL.into(), "true".into());
}

fn with_volume(spec: &mut ServiceSpec) {
    member(spec);
    spec.task_template.container_spec.mounts.push(Mount {
        kind: "volume".into(),
        source: "shop_data".into(),
        target: "/data".into(),
        ..Mount::default()
    });
}

fn sorted_counts(net: &SimNetwork) -> Vec<usize> {
    let mut counts = net.tasks_per_node();
    counts.sort_unstable();
    counts
}

/// Returns a swarm of three managers with three members, and the number of their node.
fn project(first: fn(&mut ServiceSpec)) -> (SimNetwork, usize) {
    let mut net = SimNetwork::cluster(3, 0);
    net.create_with("shop_db", 1, first);
    net.create_with("shop_web", 1, member);
    net.create_with("shop_proxy", 1, member);
    net.run(3_000);
    assert_eq!(sorted_counts(&net), [0, 0, 3]);
    let home = net
        .powered_on()
        .into_iter()
        .find(|number| net.tasks_on(*number) == 3);
    (net, home.unwrap())
}

#[test]
fn a_project_without_data_moves_together() {
    let (mut net, home) = project(member);
    net.power_off(home);
    net.run(60_000);
    assert_eq!(sorted_counts(&net), [0, 0, 3]);
    assert_eq!(net.tasks_on(home), 0);
}

#[test]
fn a_project_waits_together_for_the_node_of_its_data() {
    let (mut net, home) = project(with_volume);
    net.power_off(home);
    net.run(60_000);
    assert_eq!(sorted_counts(&net), [0, 0, 0]);
    net.power_on(home);
    net.run(20_000);
    assert_eq!(net.tasks_on(home), 3);
}

#[test]
fn replicas_and_placement_take_a_service_out_of_its_project() {
    let (mut net, home) = project(member);
    net.create_with("shop_workers", 2, member);
    net.run(3_000);
    assert_eq!(sorted_counts(&net), [1, 1, 3]);
    let constraint = format!("node.id!={}", net.stored_node(home).id);
    net.create_with("shop_sensor", 1, |spec| {
        member(spec);
        spec.task_template
            .placement
            .get_or_insert_default()
            .constraints = vec![constraint];
    });
    net.run(3_000);
    assert_eq!(sorted_counts(&net), [1, 2, 3]);
}
