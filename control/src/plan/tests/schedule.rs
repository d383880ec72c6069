//! Tests of node selection and pending reasons, adapted from swarmkit's scheduler tests.

use super::*;
use skep_model::constraint::Eligibility;

#[test]
fn what_does_not_fit_waits_and_says_why() {
    type SpecEdit = Box<dyn Fn(&mut ServiceSpec)>;
    let table: Vec<(SpecEdit, &str)> = vec![
        (
            Box::new(move |spec| {
                spec.task_template.placement =
                    placement(|it| it.constraints.push("node.role==manager".into()));
            }),
            "no suitable node (scheduling constraints not satisfied on 2 nodes)",
        ),
        (
            Box::new(move |spec| {
                spec.task_template.resources = reserve(|it| it.nano_cpus = 5 * SECOND)
            }),
            "no suitable node (insufficient resources on 2 nodes)",
        ),
        (
            Box::new(move |spec| {
                spec.task_template.resources = reserve(|it| it.memory_bytes = 2 << 30)
            }),
            "no suitable node (insufficient resources on 2 nodes)",
        ),
        (
            Box::new(move |spec| {
                spec.task_template.placement = placement(|it| {
                    it.platforms.push(Platform {
                        architecture: "amd64".into(),
                        os: "linux".into(),
                    });
                });
            }),
            "no suitable node (unsupported platform on 2 nodes)",
        ),
        (
            Box::new(move |spec| {
                spec.mode.replicated = Some(ReplicatedService { replicas: Some(3) });
                spec.task_template.placement = placement(|it| it.max_replicas = 1);
            }),
            "no suitable node (max replicas per node limit exceed on 2 nodes)",
        ),
    ];
    for (edit, expected) in table {
        let mut cluster = TestCluster::new(2);
        cluster.create("web", 1, |spec| edit(spec));
        cluster.settle();
        assert_eq!(cluster.pending_reason(), expected);
    }
    let mut cluster = TestCluster::new(1);
    cluster.update_node(1, |node| node.spec.availability = Availability::Pause);
    cluster.create("web", 1, |_| {});
    cluster.settle();
    let expected = "no suitable node (1 node not available for new tasks)";
    assert_eq!(cluster.pending_reason(), expected);
    cluster.update_node(1, |node| node.spec.availability = Availability::Active);
    cluster.settle();
    assert_eq!(cluster.pending_reason(), "");
    assert_eq!(cluster.per_node("web"), [1]);
}

#[test]
fn a_task_follows_its_device_from_node_to_node() {
    let mut cluster = TestCluster::new(3);
    cluster.create("radio", 1, |spec| {
        let labels = &mut spec.labels;
        labels.insert(DEVICES_LABEL.into(), "/dev/ttyUSB0:/dev/radio".into());
    });
    let plug = |cluster: &mut TestCluster, number: usize, devices: &str| {
        cluster.update_node(number, |node| {
            let labels = &mut node.description.engine.labels;
            labels.insert(DEVICES_LABEL.into(), devices.into());
        });
        cluster.settle();
    };
    for number in 1..=3 {
        plug(&mut cluster, number, "i2c-1");
    }
    let no_device = "no suitable node (/dev/ttyUSB0 missing on 3 nodes)";
    assert_eq!(cluster.pending_reason(), no_device);
    plug(&mut cluster, 2, "i2c-1 ttyUSB0");
    assert_eq!(cluster.tasks_on("radio", 2), 1);
    plug(&mut cluster, 2, "i2c-1");
    assert_eq!(cluster.pending_reason(), no_device);
    plug(&mut cluster, 3, "ttyUSB0");
    assert_eq!(cluster.tasks_on("radio", 3), 1);
    cluster.create("each", 0, |spec| {
        let labels = &mut spec.labels;
        labels.insert(DEVICES_LABEL.into(), "/dev/i2c-1".into());
        spec.mode = ServiceMode {
            global: Some(Empty {}),
            ..ServiceMode::default()
        };
    });
    cluster.settle();
    assert_eq!(
        [1, 2, 3].map(|node| cluster.tasks_on("each", node)),
        [1, 1, 0]
    );
}

#[test]
fn container_options_need_a_node_that_applies_them() {
    let mut cluster = TestCluster::new(2);
    let describe = |cluster: &mut TestCluster, number, architecture: &str, version: &str| {
        cluster.update_node(number, |node| {
            node.description.platform.architecture = architecture.into();
            node.description.engine.engine_version = version.into();
        });
        cluster.settle();
    };
    describe(&mut cluster, 1, "x86_64", "0.6.0");
    describe(&mut cluster, 2, "aarch64", "0.5.0");
    cluster.create("web", 2, |spec| {
        let options = r#"{"platform": "linux/arm/v7"}"#;
        spec.labels
            .insert(CONTAINER_OPTIONS_LABEL.into(), options.into());
    });
    cluster.settle();
    assert_eq!(
        cluster.pending_reason(),
        "no suitable node (unsupported platform on 1 node; \
         skep is too old on 1 node: run \"skep swarm upgrade\")"
    );
    describe(&mut cluster, 2, "aarch64", "0.6.0");
    assert_eq!(cluster.tasks_on("web", 2), 2);
}

#[test]
fn a_host_port_allows_one_task_per_node() {
    let mut cluster = TestCluster::new(2);
    cluster.create("web", 3, |_| {});
    cluster.publish("web", vec![host_port(8080)]);
    cluster.settle();
    assert_eq!(cluster.per_node("web"), [1, 1]);
    let expected = "no suitable node (host-mode port already in use on 2 nodes)";
    assert_eq!(cluster.pending_reason(), expected);
}

#[test]
fn every_filter_counts_the_nodes_it_rules_out() {
    let mut cluster = TestCluster::new(6);
    cluster.update_node(1, |node| node.spec.availability = Availability::Drain);
    cluster.set_liveness(2, NodeLiveness::Down);
    cluster.update_node(3, |node| node.description.resources.memory_bytes = 1);
    cluster.update_node(4, |node| {
        node.description.platform.architecture = "x86_64".into();
    });
    for number in 3..=6 {
        cluster.label(number, "ssd", "yes");
    }
    cluster.update_node(6, |node| node.spec.labels.clear());
    cluster.create("holder", 1, |spec| {
        spec.task_template.placement = placement(|it| it.constraints.push("node.id==n0005".into()));
    });
    cluster.publish("holder", vec![host_port(80)]);
    cluster.settle();
    cluster.create("web", 1, |spec| {
        spec.task_template.resources = reserve(|it| it.memory_bytes = 1 << 20);
        spec.task_template.placement = placement(|it| {
            it.constraints.push("node.labels.ssd==yes".into());
            it.platforms.push(Platform {
                architecture: "arm64".into(),
                os: String::new(),
            });
        });
    });
    cluster.publish("web", vec![host_port(80)]);
    cluster.settle();
    let expected = "no suitable node (2 nodes not available for new tasks; \
                  insufficient resources on 1 node; \
                  scheduling constraints not satisfied on 1 node; \
                  unsupported platform on 1 node; \
                  host-mode port already in use on 1 node)";
    assert_eq!(cluster.pending_reason(), expected);
    cluster.label(6, "ssd", "yes");
    cluster.settle();
    assert_eq!(cluster.tasks_on("web", 6), 1);
}

#[test]
fn a_stopping_task_keeps_its_reservation() {
    let mut cluster = TestCluster::new(1);
    let half = |spec: &mut ServiceSpec| {
        spec.task_template.resources = reserve(|it| it.nano_cpus = 2 * SECOND);
    };
    cluster.create("one", 2, half);
    cluster.settle();
    cluster.create("two", 1, half);
    cluster.settle();
    assert_eq!(cluster.per_node("two"), [] as [usize; 0]);
    cluster.update("one", |spec| spec.mode = replicas(1));
    cluster.plan();
    assert_eq!(
        cluster.per_node("two"),
        [] as [usize; 0],
        "it has not stopped yet"
    );
    cluster.settle();
    assert_eq!(cluster.per_node("two"), [1]);
}

#[test]
fn a_task_waiting_to_restart_keeps_its_reservation() {
    let mut cluster = TestCluster::new(1);
    let all = |spec: &mut ServiceSpec| {
        spec.task_template.resources = reserve(|it| it.nano_cpus = 4 * SECOND);
    };
    cluster.create("one", 1, all);
    cluster.settle();
    cluster.fail("one", 1, 1);
    cluster.create("two", 1, all);
    cluster.plan();
    assert_eq!(cluster.per_node("two"), [] as [usize; 0]);
}

#[test]
fn generic_resources_are_allocated_by_count_or_by_name() {
    let mut cluster = TestCluster::new(2);
    cluster.update_node(1, |node| {
        let all = &mut node.description.resources.generic_resources;
        all.extend(["a", "b", "c"].map(|name| named("gpu", name)));
        all.push(discrete("slot", 3));
    });
    cluster.create("web", 3, |spec| {
        spec.task_template.resources = reserve(|it| {
            it.generic_resources = vec![discrete("gpu", 1), discrete("slot", 1)];
        });
    });
    cluster.settle();
    assert_eq!(cluster.per_node("web"), [3]);
    let mut names: Vec<String> = Vec::new();
    for assignment in cluster.live("web") {
        let claims = &assignment.generic_resources;
        assert!(claims.contains(&discrete("slot", 1)));
        let named = claims
            .iter()
            .filter_map(|it| it.named_resource_spec.as_ref());
        names.extend(named.map(|it| it.value.clone()));
    }
    names.sort();
    assert_eq!(names, ["a", "b", "c"]);
    cluster.update("web", |spec| spec.mode = replicas(4));
    cluster.settle();
    let expected = "no suitable node (insufficient resources on 2 nodes)";
    assert_eq!(cluster.pending_reason(), expected);
    // Released resources become available to other tasks.
    cluster.update("web", |spec| spec.mode = replicas(2));
    cluster.settle();
    cluster.create("more", 1, |spec| {
        spec.task_template.resources = reserve(|it| {
            it.generic_resources = vec![discrete("gpu", 1)];
        });
    });
    cluster.settle();
    assert_eq!(cluster.tasks_on("more", 1), 1);
}

#[test]
fn a_global_service_runs_only_on_nodes_with_enough_resources() {
    let mut cluster = TestCluster::new(3);
    cluster.update_node(1, |node| node.description.resources.nano_cpus = SECOND);
    cluster.create("agent", 0, |spec| {
        global(spec);
        spec.task_template.resources = reserve(|it| it.nano_cpus = 2 * SECOND);
    });
    cluster.publish("agent", vec![host_port(9100)]);
    cluster.settle();
    assert_eq!(cluster.tasks_on("agent", 1), 0);
    assert_eq!(cluster.per_node("agent"), [1, 1]);
    let reason = "no suitable node (insufficient resources on 1 node)";
    assert_eq!(cluster.unplaced(), [reason]);
    // On a node that fits only one task, the old task stops before the new one starts.
    cluster.update("agent", |spec| {
        spec.update_config = update_config(|it| {
            it.order = "start-first".into();
            it.parallelism = 0;
        });
        spec.task_template.container_spec.image = "two".into();
    });
    cluster.plan();
    let ready = |it: &&Assignment| it.desired == TaskState::Ready;
    assert_eq!(cluster.live("agent").into_iter().filter(ready).count(), 2);
    cluster.settle();
    assert_eq!(cluster.images("agent"), BTreeMap::from([("two".into(), 2)]));
    cluster.update_node(1, |node| node.description.resources.nano_cpus = 2 * SECOND);
    cluster.settle();
    assert_eq!(cluster.tasks_on("agent", 1), 1);
    assert_eq!(cluster.unplaced(), [""; 0]);
}

#[test]
fn a_global_service_keeps_its_old_task_where_the_new_one_does_not_fit() {
    let mut cluster = TestCluster::new(3);
    cluster.update_node(1, |node| node.description.resources.nano_cpus = SECOND);
    cluster.create("agent", 0, global);
    cluster.settle();
    let old = cluster.images("agent").into_keys().next().unwrap();
    cluster.update_node(2, |node| node.spec.availability = Availability::Pause);
    cluster.update("agent", |spec| {
        spec.task_template.resources = reserve(|it| it.nano_cpus = 2 * SECOND);
        spec.task_template.container_spec.image = "two".into();
    });
    cluster.settle();
    let images = BTreeMap::from([(old.clone(), 2), ("two".into(), 1)]);
    assert_eq!(
        (cluster.images("agent"), cluster.running("agent")),
        (images, 3)
    );
    let reason = "no suitable node (insufficient resources on 1 node)";
    assert_eq!(cluster.unplaced(), [reason]);
    assert_eq!(cluster.update_state("agent"), Some(UpdateState::Updating));

    cluster.update_node(1, |node| node.description.resources.nano_cpus = 2 * SECOND);
    cluster.settle();
    cluster.now = cluster.plan().1.expect("the last task is monitored");
    cluster.settle();
    let images = BTreeMap::from([(old, 1), ("two".into(), 2)]);
    assert_eq!(cluster.images("agent"), images);
    assert_eq!(cluster.update_state("agent"), Some(UpdateState::Completed));
    cluster.update_node(2, |node| node.spec.availability = Availability::Active);
    cluster.settle();
    assert_eq!(cluster.images("agent"), BTreeMap::from([("two".into(), 3)]));
}

#[test]
fn a_global_service_uses_resources_that_another_service_frees() {
    let mut cluster = TestCluster::new(2);
    cluster.create("web", 1, |spec| {
        spec.task_template.resources = reserve(|it| it.nano_cpus = 3 * SECOND);
    });
    cluster.settle();
    cluster.create("agent", 0, |spec| {
        global(spec);
        spec.task_template.resources = reserve(|it| it.nano_cpus = 2 * SECOND);
    });
    cluster.settle();
    assert_eq!((cluster.running("agent"), cluster.unplaced().len()), (1, 1));
    cluster.apply(vec![Change::RemoveService("web".into())]);
    cluster.settle();
    assert_eq!((cluster.running("agent"), cluster.unplaced().len()), (2, 0));
}

#[test]
fn a_global_service_reports_nodes_with_an_unsupported_platform() {
    let mut cluster = TestCluster::new(2);
    cluster.update_node(1, |node| {
        node.description.platform.architecture = "x86_64".into()
    });
    cluster.create("agent", 0, |spec| {
        global(spec);
        spec.task_template.placement = placement(|it| {
            it.platforms = vec![Platform {
                architecture: "arm64".into(),
                os: "linux".into(),
            }];
        });
    });
    cluster.settle();
    assert_eq!(cluster.tasks_on("agent", 2), 1);
    let reason = "no suitable node (unsupported platform on 1 node)";
    assert_eq!(cluster.unplaced(), [reason]);
}

#[test]
fn an_arm_image_is_scheduled_only_on_arm_nodes() {
    let mut cluster = TestCluster::new(3);
    for (number, machine) in [(1, "aarch64"), (2, "armv7l"), (3, "x86_64")] {
        cluster.update_node(number, |node| {
            node.description.platform.architecture = machine.into();
        });
    }
    // This is how Docker's client reports arm64 and arm.
    let platforms = ["arm64", ""].map(|architecture| Platform {
        architecture: architecture.into(),
        os: "linux".into(),
    });
    cluster.create("agent", 0, |spec| {
        global(spec);
        spec.task_template.placement = placement(|it| it.platforms = platforms.to_vec());
    });
    cluster.settle();
    assert_eq!(
        [1, 2, 3].map(|number| cluster.tasks_on("agent", number)),
        [1, 1, 0]
    );
    let reason = "no suitable node (unsupported platform on 1 node)";
    assert_eq!(cluster.unplaced(), [reason]);
}

#[test]
fn prefetch_eligibility_matches_the_nodes_that_get_tasks() {
    let mut cluster = TestCluster::new(6);
    for number in 1..=5 {
        cluster.label(number, "ssd", "yes");
    }
    cluster.update_node(2, |node| node.spec.availability = Availability::Pause);
    cluster.drain(&[3]);
    for (number, machine) in [(4, "x86_64"), (5, "armv7l")] {
        cluster.update_node(number, |node| {
            node.description.platform.architecture = machine.into();
        });
    }
    let placement = placement(|it| {
        it.constraints.push("node.labels.ssd==yes".into());
        it.platforms.push(Platform {
            architecture: "arm".into(),
            os: "linux".into(),
        });
    });
    let eligibility = Eligibility::from_placement(placement.as_ref());
    cluster.create("agent", 0, |spec| {
        global(spec);
        spec.task_template.placement = placement;
    });
    cluster.settle();
    let tasks: Vec<usize> = (1..=6)
        .map(|number| cluster.tasks_on("agent", number))
        .collect();
    assert_eq!(tasks, [1, 0, 0, 0, 1, 0]);
    let nodes = cluster.state.nodes();
    let images: Vec<usize> = nodes
        .map(|node| usize::from(eligibility.includes(node)))
        .collect();
    assert_eq!(images, tasks);
}

#[test]
fn no_node_exceeds_max_replicas() {
    let mut cluster = TestCluster::new(3);
    cluster.create("web", 7, |spec| {
        spec.task_template.placement = placement(|it| it.max_replicas = 2);
    });
    cluster.settle();
    assert_eq!(cluster.per_node("web"), [2, 2, 2]);
    assert_eq!(cluster.unplaced().len(), 1);
    cluster.join(4);
    cluster.settle();
    assert_eq!(cluster.per_node("web"), [2, 2, 2, 1]);
}

#[test]
fn a_node_where_a_service_keeps_failing_comes_last() {
    let mut cluster = TestCluster::new(3);
    cluster.create("web", 3, |_| {});
    cluster.settle();
    cluster.fail("web", 1, 5);
    cluster.update("web", |spec| spec.mode = replicas(6));
    cluster.plan();
    assert!(cluster.tasks_on("web", 1) <= 1, "no new one goes there");
    // The failures do not affect other services, and they expire.
    cluster.create("other", 3, |_| {});
    cluster.settle();
    assert_eq!(cluster.per_node("other"), [1, 1, 1]);
    cluster.now = cluster.now.plus(300_001);
    cluster.update("web", |spec| spec.mode = replicas(9));
    cluster.settle();
    assert_eq!(cluster.per_node("web"), [3, 3, 3]);
}

#[test]
fn tasks_spread_over_nested_labels_and_around_full_branches() {
    let mut cluster = TestCluster::new(6);
    let locations = [
        ("a", "1"),
        ("a", "2"),
        ("a", "2"),
        ("b", "1"),
        ("b", "1"),
        ("", ""),
    ];
    for (number, (zone, rack)) in (1..).zip(locations) {
        if !zone.is_empty() {
            cluster.label(number, "zone", zone);
            cluster.label(number, "rack", rack);
        }
    }
    cluster.create("web", 12, |spec| {
        spec.task_template.placement = spread(&["zone", "rack"]);
    });
    cluster.settle();
    let it = |cluster: &TestCluster, numbers: &[usize]| -> usize {
        numbers
            .iter()
            .map(|number| cluster.tasks_on("web", *number))
            .sum()
    };
    // The nodes without the label are a branch of their own.
    assert_eq!(it(&cluster, &[6]), 4);
    assert_eq!(it(&cluster, &[1]), 2);
    assert_eq!(it(&cluster, &[2, 3]), 2);
    assert_eq!(it(&cluster, &[4, 5]), 4);
    // When a branch is full, the remaining tasks go to the other branches.
    let mut cluster = TestCluster::new(3);
    cluster.label(1, "zone", "a");
    cluster.label(2, "zone", "b");
    cluster.label(3, "zone", "b");
    cluster.update_node(1, |node| node.description.resources.nano_cpus = SECOND);
    cluster.create("web", 7, |spec| {
        spec.task_template.placement = spread(&["zone"]);
        spec.task_template.resources = reserve(|it| it.nano_cpus = SECOND);
    });
    cluster.settle();
    assert_eq!(cluster.tasks_on("web", 1), 1);
    assert_eq!(it(&cluster, &[2, 3]), 6);
    assert_eq!(cluster.tasks_on("web", 2), 3);
}

#[test]
fn tasks_spread_over_the_values_of_a_label() {
    let mut cluster = TestCluster::new(3);
    for (number, rack) in [(1, "a"), (2, "a"), (3, "b")] {
        cluster.update_node(number, |node| {
            node.spec.labels.insert("rack".into(), rack.into());
        });
    }
    cluster.create("web", 4, |spec| {
        spec.task_template.placement = Some(Placement {
            preferences: vec![PlacementPreference {
                spread: Some(SpreadOver {
                    spread_descriptor: "node.labels.rack".into(),
                }),
            }],
            ..Placement::default()
        });
    });
    cluster.settle();
    assert_eq!(cluster.per_node("web"), [1, 1, 2]);
}

#[test]
fn extreme_node_capacities_do_not_overflow() {
    let mut cluster = TestCluster::new(2);
    let reserves = |spec: &mut ServiceSpec| {
        spec.task_template.resources = reserve(|it| {
            it.nano_cpus = SECOND;
            it.memory_bytes = 1 << 20;
        });
    };
    cluster.create("web", 2, reserves);
    cluster.settle();
    cluster.update_node(1, |node| {
        node.description.resources.nano_cpus = i64::MIN;
        node.description.resources.memory_bytes = i64::MIN;
    });
    cluster.create("more", 2, reserves);
    cluster.settle();
    assert_eq!(
        (cluster.tasks_on("web", 1), cluster.tasks_on("more", 2)),
        (1, 2)
    );
}
