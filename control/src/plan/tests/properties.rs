//! Property tests of the planner on random clusters and events.

use super::*;

/// Builds a cluster of 1 to 8 nodes with random zones and resources.
fn random_cluster(random: &mut Random) -> TestCluster {
    let count = 1 + random.below(8);
    let mut cluster = TestCluster::new(count);
    for number in 1..=count {
        let zone = ["a", "b", "c"][random.below(3)];
        let cpus = 1 + random.below(4) as i64;
        let gpus = random.below(4);
        cluster.update_node(number, |node| {
            node.spec.labels.insert("zone".into(), zone.into());
            let resources = &mut node.description.resources;
            resources.nano_cpus = cpus * SECOND;
            for name in ["x", "y", "z"].iter().take(gpus) {
                resources.generic_resources.push(named("gpu", name));
            }
        });
    }
    cluster
}

/// Adds overlay networks, one of them too small for all tasks.
fn with_networks(mut cluster: TestCluster) -> TestCluster {
    for (id, subnets) in [
        ("small", &[("10.0.1.0/28", "10.0.1.1")][..]),
        (
            "both",
            &[("10.0.2.0/24", "10.0.2.1"), ("fd00::/64", "fd00::1")],
        ),
        ("ingress", &[("10.0.0.0/24", "10.0.0.1")]),
    ] {
        let mut network = super::addresses::overlay(id, subnets);
        network.spec.ingress = id == "ingress";
        super::addresses::put_network(&mut cluster, network);
    }
    cluster
}

fn randomize_task(random: &mut Random, spec: &mut ServiceSpec) {
    if random.below(2) == 0 {
        let cpus = random.below(3) as i64;
        let gpus = random.below(2) as i64;
        spec.task_template.resources = reserve(|it| {
            it.nano_cpus = cpus * SECOND / 2;
            if gpus > 0 {
                it.generic_resources.push(discrete("gpu", gpus));
            }
        });
    }
    let mut placement = match random.below(3) {
        0 => spread(&["zone"]),
        _ => placement(|_| {}),
    };
    if let Some(it) = &mut placement {
        it.max_replicas = random.below(4) as u64;
        if random.below(4) == 0 {
            it.constraints.push("node.labels.zone != c".into());
        }
    }
    spec.task_template.placement = placement;
    let order = ["start-first", "stop-first"][random.below(2)];
    let parallelism = random.below(3) as u64;
    let chosen = update_config(|it| {
        it.order = order.into();
        it.parallelism = parallelism;
    });
    // Set only once, because an overlap begun under start-first would outlast a change of order.
    spec.update_config = spec.update_config.take().or(chosen);
}

fn random_networks(random: &mut Random) -> &'static [&'static str] {
    [&["small"][..], &["both"], &["small", "both"], &[]][random.below(4)]
}

fn random_service(random: &mut Random, cluster: &mut TestCluster, name: &str) {
    let has_networks = cluster.state.networks().next().is_some();
    let replicas = random.below(9) as u64;
    let is_global = random.below(5) == 0;
    let publishes = random.below(6) == 0;
    let is_balanced = random.below(3) == 0;
    cluster.create(name, replicas, |spec| {
        randomize_task(random, spec);
        if has_networks {
            super::addresses::attach(spec, random_networks(random));
        }
        if is_global {
            global(spec);
        }
        if is_balanced {
            spec.labels.insert("skep.rebalance".into(), "true".into());
        }
    });
    if publishes {
        cluster.publish(name, vec![host_port(80)]);
    }
}

/// Applies a random event to a node or service.
fn random_event(random: &mut Random, cluster: &mut TestCluster) {
    let names: Vec<String> = cluster
        .state
        .services()
        .map(|it| it.spec.name.clone())
        .collect();
    let nodes = cluster.state.nodes().count();
    let number = 1 + random.below(nodes);
    let has_networks = cluster.state.networks().next().is_some();
    let Some(name) = names.get(random.below(names.len())).cloned() else {
        return random_service(random, cluster, "s9");
    };
    match random.below(10) {
        0 => cluster.drain(&[number]),
        1 | 2 => cluster.update_node(number, |node| node.spec.availability = Availability::Active),
        3 => cluster.set_liveness(number, NodeLiveness::Down),
        4 => cluster.set_liveness(number, NodeLiveness::Up),
        5 => {
            let image = ["one", "two", "bad"][random.below(3)];
            cluster.update(&name, |spec| {
                spec.task_template.container_spec.image = image.into();
                randomize_task(random, spec);
                if has_networks {
                    super::addresses::attach(spec, random_networks(random));
                }
            });
        }
        6 => cluster.apply(vec![Change::RemoveService(name.as_str().into())]),
        7 => cluster.fail(&name, number, 1 + random.below(6) as u32),
        8 => {
            let count = random.below(9) as u64;
            cluster.update(&name, |spec| {
                if !spec.mode.is_global() {
                    spec.mode = replicas(count);
                }
            });
        }
        _ => cluster.join(nodes + 1),
    }
}

/// The resources reserved on one node.
#[derive(Default)]
struct Reservations {
    nano_cpus: i64,
    ports: Vec<u32>,
    gpus: Vec<String>,
    by_service: BTreeMap<ServiceId, u64>,
}

/// Sums a node's reservations independently of the planner. A task that has not been told to
/// start holds nothing, because it waits for its predecessor.
fn reservations(cluster: &TestCluster, node: &NodeId) -> Reservations {
    let mut used = Reservations::default();
    for assignment in cluster.state.assignments_on(node) {
        let observed = cluster.observed.get(&assignment.id);
        let has_ended = observed.map_or(!assignment.is_live(), |observed| {
            observed.state().is_terminal()
        });
        let may_restart =
            assignment.is_live() && !observed.is_some_and(|observed| observed.is_exhausted);
        let is_withdrawn =
            !assignment.is_live() && observed.is_some_and(|it| it.state() == TaskState::Ready);
        let waits = assignment.desired == TaskState::Ready || is_withdrawn;
        if waits || has_ended && !may_restart {
            continue;
        }
        if assignment.is_live() {
            *used
                .by_service
                .entry(assignment.service.clone())
                .or_default() += 1;
        }
        let revision = cluster
            .state
            .revision(&assignment.service, assignment.revision)
            .unwrap();
        let resources = revision.task.resources.as_ref();
        let reserved = resources.and_then(|it| it.reservations.as_ref());
        used.nano_cpus += reserved.map_or(0, |it| it.nano_cpus);
        used.ports
            .extend(revision.ports.iter().map(|port| port.published_port));
        let claims = assignment.generic_resources.iter();
        let named = claims.filter_map(|it| it.named_resource_spec.as_ref());
        used.gpus.extend(named.map(|it| it.value.clone()));
    }
    used
}

fn check(cluster: &TestCluster) {
    super::addresses::check(cluster);
    for node in cluster.state.nodes() {
        if cluster.liveness.of(&node.id) != NodeLiveness::Up {
            continue;
        }
        let used = reservations(cluster, &node.id);
        let free = node.description.resources.nano_cpus - used.nano_cpus;
        assert!(free >= 0, "{} is overcommitted", node.id);
        let unique = |all: &[String]| all.iter().collect::<BTreeSet<_>>().len();
        assert_eq!(
            unique(&used.gpus),
            used.gpus.len(),
            "a GPU is allocated twice"
        );
        let ports: BTreeSet<&u32> = used.ports.iter().collect();
        assert_eq!(ports.len(), used.ports.len(), "a port is taken twice");
        for (id, count) in used.by_service {
            let service = cluster.state.service(&id);
            let task = service.map(|it| &it.spec.task_template);
            let placement = task.and_then(|task| task.placement.as_ref());
            let max = placement.map_or(0, |it| it.max_replicas);
            let is_same =
                |it: &&Assignment| service.is_some_and(|service| it.revision == service.revision);
            let own = cluster.state.assignments_on(&node.id);
            let mut own = own.filter(|it| it.service == id && it.is_live());
            let all_same = own.all(|it| is_same(&it));
            assert!(max == 0 || !all_same || count <= max, "too many replicas");
        }
    }
    for service in cluster.state.services() {
        let mut running: BTreeMap<(u64, Option<&NodeId>), usize> = BTreeMap::new();
        for assignment in cluster.state.assignments_of(&service.id) {
            let node = assignment.node.as_ref();
            let may_overlap = cluster.lost.contains(&assignment.id);
            let is_running = cluster
                .observed
                .get(&assignment.id)
                .is_some_and(|observed| observed.is_running());
            if is_running && !may_overlap {
                let node = node.filter(|_| assignment.slot == 0);
                *running.entry((assignment.slot, node)).or_default() += 1;
            }
        }
        let order = service.spec.update_config.as_ref();
        let is_overlapping = order.is_some_and(|it| it.order == "start-first")
            || service.spec.labels.contains_key("skep.rebalance");
        for (slot, count) in running {
            assert!(
                count == 1 || is_overlapping && count <= 2,
                "{slot:?} runs twice"
            );
        }
    }
}

#[test]
fn random_events_converge_and_never_overcommit_a_node() {
    for seed in 0..60 {
        let mut random = Random::new([seed; 32]);
        let mut cluster = with_networks(random_cluster(&mut random));
        for number in 0..1 + random.below(4) {
            let name = format!("s{number}");
            random_service(&mut random, &mut cluster, &name);
            if random.below(4) == 0 {
                cluster.update(&name, |spec| {
                    spec.labels.insert(STICKY_LABEL.into(), "true".into());
                });
            }
            if seed % 4 == 1 {
                cluster.update(&name, |spec| {
                    spec.labels.insert(RESCHEDULE_LABEL.into(), "20s".into());
                });
            }
        }
        for _ in 0..25 {
            random_event(&mut random, &mut cluster);
            // `plan` asserts that planning again yields no changes.
            cluster.plan();
            if random.below(2) == 0 {
                cluster.run_nodes();
            }
            check(&cluster);
            cluster.now = cluster.now.plus(random.below(9_000) as u64);
        }
    }
}

/// Every slot of every service has one running task, or the service has a pending reason.
#[test]
fn every_service_converges_once_faults_stop() {
    for seed in 0..40 {
        let mut random = Random::new([seed; 32]);
        let mut cluster = with_networks(random_cluster(&mut random));
        for number in 0..1 + random.below(3) {
            random_service(&mut random, &mut cluster, &format!("s{number}"));
        }
        for _ in 0..10 {
            random_event(&mut random, &mut cluster);
            cluster.plan();
            cluster.run_nodes();
        }
        for number in 1..=cluster.state.nodes().count() {
            cluster.set_liveness(number, NodeLiveness::Up);
        }
        let names: Vec<ServiceId> = cluster.state.services().map(|it| it.id.clone()).collect();
        for name in &names {
            cluster.update(name.as_str(), |spec| {
                spec.task_template.container_spec.image = "good".into();
            });
        }
        for _ in 0..60 {
            cluster.settle();
            cluster.now = cluster.now.plus(20_000);
        }
        for name in names {
            let service = cluster.state.service(&name).unwrap();
            let desired = service.spec.mode.replicas();
            let live = cluster.live(name.as_str());
            let mut slots: Vec<u64> = live.iter().map(|it| it.slot).collect();
            slots.sort_unstable();
            slots.dedup();
            if !service.spec.mode.is_global() {
                assert_eq!(slots.len() as u64, desired, "seed {seed}");
            }
            for assignment in live {
                let is_running = |observed: &Observed| observed.is_running();
                let runs = cluster.observed.get(&assignment.id).is_some_and(is_running);
                // A pending task blocks the update of the others.
                let is_explained = is_pending(&cluster, name.as_str());
                assert!(runs || is_explained, "seed {seed}: {assignment:?}");
            }
        }
        check(&cluster);
    }
}

#[test]
fn replicas_per_node_differ_by_at_most_one_given_capacity() {
    for seed in 0..60 {
        let mut random = Random::new([seed; 32]);
        let mut cluster = random_cluster(&mut random);
        for number in 0..4 {
            let name = format!("s{number}");
            random_service(&mut random, &mut cluster, &name);
            cluster.settle();
            let service = cluster.service(&name);
            let placement = service.spec.task_template.placement.clone();
            if service.spec.mode.is_global()
                || placement.is_some_and(|it| !it.preferences.is_empty())
            {
                continue;
            }
            assert_even(&cluster, &name, seed);
        }
    }
}

/// Asserts that no node with capacity for another task has two fewer than any other node.
fn assert_even(cluster: &TestCluster, name: &str, seed: u8) {
    let input = cluster.input();
    let mut loads = NodeLoads::compute(input);
    let service = loads.service_index(&name.into());
    let probe = Assignment {
        service: name.into(),
        revision: cluster.service(name).revision,
        ..Assignment::default()
    };
    let requirement = loads.requirement(service, &probe);
    let counts: Vec<u64> = loads
        .nodes
        .iter()
        .map(|it| it.service_tasks(service))
        .collect();
    let max = counts.iter().max().copied().unwrap_or(0);
    let fits = |index: usize| loads.failed_filter(index, service, &requirement).is_none();
    let fitting = (0..counts.len()).filter(|index| fits(*index));
    for index in fitting {
        assert!(counts[index] + 1 >= max, "seed {seed}: {name} {counts:?}");
        assert!(cluster.pending.is_empty() || !is_pending(cluster, name));
    }
}

fn is_pending(cluster: &TestCluster, name: &str) -> bool {
    cluster.pending.contains_key(&ServiceId::from(name))
}
