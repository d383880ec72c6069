//! Where the services of a Compose project run.

use super::net::SimNetwork;
use super::*;
use skep_model::stack::ServicePhase;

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
fn a_move_is_reported_until_the_container_starts_again_where_it_is() {
    let moves = |net: &mut SimNetwork| {
        let leader = net.leader();
        let mut progress = crate::stack::progress(net.node(leader).engine.view(), "shop");
        progress.remove("shop_web").unwrap().moved_containers
    };
    let (mut net, home) = project(member);
    assert_eq!(moves(&mut net), []);
    let from = net.stored_node(home).description.hostname;
    net.power_off(home);
    net.run(60_000);
    let moved = moves(&mut net);
    assert_eq!(moved.len(), 1);
    assert_eq!((moved[0].slot, &moved[0].from), (1, &from));

    let leader = net.leader();
    let service = net.node(leader).service("shop_web");
    let mut spec = service.spec.clone();
    spec.task_template.restart();
    let restart = Request::ServiceUpdate {
        service: service.id.to_string(),
        version: service.meta.version.index,
        spec: Box::new(spec),
        rollback: false,
    };
    net.request(restart).unwrap();
    net.run(10_000);
    assert_eq!(moves(&mut net), []);
}

#[test]
fn a_crash_after_a_restart_pauses_nothing_and_a_start_is_a_new_try() {
    type Edit = fn(&mut ServiceSpec);
    let cases: [(Edit, bool); 3] = [
        (|spec| spec.task_template.restart(), false),
        (|spec| spec.task_template.force_update += 1, true),
        (
            |spec| spec.task_template.container_spec.user = "x".into(),
            true,
        ),
    ];
    for (index, (edit, pauses)) in cases.into_iter().enumerate() {
        let mut node = TestNode::with_swarm();
        let mut containers = super::verdicts::Containers::default();
        let is_paused = |node: &TestNode| {
            let state = node.service("shop_web").update_state();
            state == Some(UpdateState::Paused)
        };
        let phase =
            |node: &TestNode| crate::stack::progress(node.engine.view(), "shop")["shop_web"].phase;
        node.create("shop_web", |spec| {
            member(spec);
            spec.task_template.container_spec.image = "web1".into();
        });
        containers.run(&mut node, 10);
        containers.refusing_image = Some("web1");
        node.update("shop_web", edit).unwrap();
        containers.run(&mut node, 3);
        assert_eq!(is_paused(&node), pauses, "case {index}");

        containers.refusing_image = None;
        node.update("shop_web", ServiceSpec::stop).unwrap();
        assert_eq!(phase(&node), ServicePhase::Converged, "case {index}");
        containers.run(&mut node, 3);
        node.update("shop_web", ServiceSpec::start).unwrap();
        containers.run(&mut node, 10);
        node.input(Input::Wake);
        assert_eq!(phase(&node), ServicePhase::Converged, "case {index}");
    }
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
