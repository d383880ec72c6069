//! Tests that tasks stay with their local volumes, or that their separation is recorded.

use super::*;
use crate::volumes::separations;

fn mount(spec: &mut ServiceSpec, name: &str) {
    spec.task_template.container_spec.mounts.push(Mount {
        kind: "volume".into(),
        source: name.into(),
        ..Mount::default()
    });
}

fn pin(spec: &mut ServiceSpec, number: usize) {
    let constraint = format!("node.hostname==n{number:04}");
    spec.task_template.placement = placement(|it| it.constraints.push(constraint));
}

/// The database runs on the first node, which is the busiest.
fn cluster_with(volume: &str) -> TestCluster {
    let mut cluster = TestCluster::new(1);
    cluster.create("db", 1, |spec| mount(spec, volume));
    cluster.create("ballast", 3, |spec| pin(spec, 1));
    cluster.settle();
    cluster.join(2);
    cluster.join(3);
    cluster
}

fn warnings(cluster: &TestCluster, name: &str) -> String {
    let all = cluster
        .live(name)
        .into_iter()
        .flat_map(|it| separations(&cluster.state, it));
    all.map(|(volume, it)| it.message(&volume)).collect()
}

fn inventory(created: WallTime) -> Option<VolumeInventory> {
    Some([("data".into(), VolumeFacts::new(&Labels::new(), created))].into())
}

fn make_disposable(spec: &mut ServiceSpec) {
    spec.labels.insert(STICKY_LABEL.into(), "false".into());
}

#[test]
fn a_task_stays_on_the_node_that_has_its_volume() {
    let events: [fn(&mut TestCluster, &str); 6] = [
        |it, _| it.set_image("db", "two"),
        |it, _| {
            it.fail("db", 1, 9);
            it.plan();
        },
        |it, _| {
            it.update("db", |spec| spec.set_replicas(0));
            it.settle();
            it.update("db", |spec| spec.set_replicas(1));
        },
        |it, volume| {
            it.apply(vec![Change::RemoveService("db".into())]);
            it.settle();
            it.create("db", 1, |spec| mount(spec, volume));
        },
        |it, _| {
            it.set_liveness(1, NodeLiveness::Unknown);
            it.set_image("db", "two");
        },
        |it, _| {
            it.set_storage(1, |it| it.disk_error = Some("full".into()));
            it.set_image("db", "two");
        },
    ];
    for volume in ["data", "data-{{.Task.Slot}}", "{{.Node.Hostname}}"] {
        for (number, event) in events.into_iter().enumerate() {
            let mut cluster = cluster_with(volume);
            event(&mut cluster, volume);
            cluster.run_a_minute();
            assert_eq!(
                [1, 2, 3].map(|n| cluster.tasks_on("db", n)),
                [1, 0, 0],
                "{volume}, {number}"
            );
            assert_eq!(warnings(&cluster, "db"), "");
        }
    }
}

#[test]
fn a_failover_shows_until_the_other_copy_is_removed() {
    let mut cluster = cluster_with("data");
    cluster.update("db", make_disposable);
    cluster.set_liveness(1, NodeLiveness::Down);
    cluster.settle();
    assert_eq!(
        warnings(&cluster, "db"),
        "started on an empty copy of volume data: its data was left on n0001"
    );
    cluster.set_liveness(1, NodeLiveness::Up);
    cluster.update("db", |spec| pin(spec, 1));
    cluster.run_a_minute();
    assert_eq!(
        warnings(&cluster, "db"),
        "started on an older copy of volume data: its data was left on n0002"
    );
    cluster.set_storage(2, |it| it.volumes = Some(VolumeInventory::new()));
    cluster.settle();
    assert_eq!(warnings(&cluster, "db"), "");
    cluster.apply(vec![Change::RemoveService("db".into())]);
    cluster.settle();
    cluster.set_storage(1, |it| it.volumes = Some(VolumeInventory::new()));
    cluster.settle();
    assert_eq!(
        cluster
            .state
            .datasets()
            .filter(|(_, dataset)| dataset.has_copies())
            .count(),
        0
    );
}

#[test]
fn a_sticky_task_does_not_start_on_an_empty_volume_while_another_node_has_an_imported_one() {
    for keeps_former_volume in [false, true] {
        let mut cluster = cluster_with("former");

        cluster.set_storage(3, |storage| storage.volumes = inventory(WallTime(1)));
        cluster.update("db", |spec| {
            if !keeps_former_volume {
                spec.task_template.container_spec.mounts.clear();
            }
            mount(spec, "data");
        });
        cluster.run_a_minute();
        let record = cluster.state.dataset("data");
        let used: Vec<&str> = record.used_copies().map(|copy| &*copy.hostname).collect();
        // With data on two nodes, it waits.
        let expected: &[&str] = if keeps_former_volume { &[] } else { &["n0003"] };
        assert_eq!(used, expected);
    }
}

#[test]
fn a_task_waits_for_its_node_and_after_the_removal_for_its_data() {
    let restore: fn(&mut TestCluster) = |cluster| {
        cluster.set_storage(3, |storage| storage.volumes = inventory(WallTime(1)));
    };
    let ways_out = [
        restore,
        |cluster| cluster.update("db", make_disposable),
        |cluster| cluster.accept_data("db"),
    ];
    for (number, way_out) in ways_out.into_iter().enumerate() {
        let mut cluster = cluster_with("data");
        cluster.set_liveness(1, NodeLiveness::Down);
        cluster.run_a_minute();
        assert_eq!(
            [1, 2, 3].map(|number| cluster.tasks_on("db", number)),
            [1, 0, 0]
        );

        cluster.apply(vec![Change::RemoveNode("n0001".into())]);
        cluster.update("db", |spec| spec.task_template.force_update += 1);
        cluster.run_a_minute();
        assert_eq!(cluster.running("db"), 0);
        let reason = cluster.unplaced().concat();
        assert!(reason.contains("`skep service accept-data db`"), "{reason}");

        way_out(&mut cluster);
        cluster.run_a_minute();
        assert_eq!(cluster.running("db"), 1);
        match number {
            0 => assert_eq!(cluster.tasks_on("db", 3), 1),
            1 => assert!(warnings(&cluster, "db").contains("an empty copy")),
            _ => assert_eq!(warnings(&cluster, "db"), ""),
        }
    }
}

#[test]
fn a_task_that_may_have_started_on_an_older_copy_is_replaced_and_no_update_accepts_that() {
    let mut cluster = cluster_with("data");
    let older = identity::DataIdentity::new(1);
    let report = |cluster: &mut TestCluster, identity: identity::DataIdentity| {
        let mut data = data_report::DataReport::default();
        data.note("data", Some(identity.clone()), Some(identity), false);
        cluster.set_storage(1, |storage| storage.data = Some(data));
        cluster.settle();
    };
    let has_mismatch = |cluster: &TestCluster| {
        let copies = crate::volumes::known::copies_of(&cluster.state, cluster.live("db")[0]);
        copies["data"].mismatch.is_some()
    };
    report(&mut cluster, older.clone().marked(7));
    let first = cluster.live("db")[0].id.clone();
    report(&mut cluster, older);
    assert_ne!(cluster.live("db")[0].id, first);

    cluster.update("db", |spec| spec.task_template.force_update += 1);
    cluster.run_a_minute();
    assert!(has_mismatch(&cluster));
    cluster.accept_data("db");
    cluster.settle();
    assert!(!has_mismatch(&cluster));
}

#[test]
fn tasks_run_only_where_their_external_volume_is() {
    let mut cluster = TestCluster::new(3);
    for number in [1, 3] {
        cluster.set_storage(number, |storage| {
            storage.volumes = Some(VolumeInventory::new())
        });
    }
    cluster.set_storage(2, |storage| storage.volumes = inventory(WallTime(1)));
    let external = |spec: &mut ServiceSpec| {
        spec.labels
            .insert(EXTERNAL_VOLUMES_LABEL.into(), "data".into());
        mount(spec, "data");
    };
    cluster.create("app", 2, external);
    cluster.create("agent", 1, |spec| {
        external(spec);
        global(spec);
    });
    cluster.create("pinned", 1, |spec| {
        external(spec);
        pin(spec, 3);
    });
    cluster.settle();
    let tasks = |name| [1, 2, 3].map(|number| cluster.tasks_on(name, number));
    assert_eq!(
        ["app", "agent", "pinned"].map(tasks),
        [[0, 2, 0], [0, 1, 0], [0, 0, 0]]
    );
}

#[test]
fn the_only_writer_of_a_share_waits_for_its_node_unless_it_is_fenced() {
    for managers in [1, 3] {
        let mut cluster = TestCluster::new(4);
        for number in 1..=4 {
            cluster.update_node(number, |node| {
                node.raft_id = (number <= managers).then_some(number as u64)
            });
        }
        cluster.create("db", 1, |spec| {
            mount(spec, "share");
            let driver = Driver {
                name: "local".into(),
                options: [("type".into(), "nfs".into())].into(),
            };
            let options = &mut spec.task_template.container_spec.mounts[0].volume_options;
            options.get_or_insert_default().driver_config = Some(driver);
        });
        cluster.settle();
        let task = cluster.live("db")[0].clone();
        assert_eq!(cluster.input().is_fenced(&task), managers == 3);
        let home = (1..=4)
            .find(|number| cluster.tasks_on("db", *number) == 1)
            .unwrap();

        cluster.set_liveness(home, NodeLiveness::Down);
        cluster.run_a_minute();
        assert_eq!(cluster.tasks_on("db", home), 1);
        cluster.run_a_minute();
        cluster.run_a_minute();
        assert_eq!(cluster.tasks_on("db", home), usize::from(managers == 1));
    }
}

#[test]
fn services_that_share_volumes_start_and_fail_over_together() {
    let mut cluster = TestCluster::new(4);
    let mut swarm = cluster.state.cluster().unwrap().clone();
    swarm
        .spec
        .labels
        .insert(STICKY_LABEL.into(), "false".into());
    cluster.apply(vec![Change::PutCluster(Box::new(swarm))]);
    cluster.create("a", 1, |spec| mount(spec, "one"));
    cluster.create("b", 1, |spec| mount(spec, "two"));
    cluster.create("c", 1, |spec| {
        mount(spec, "one");
        mount(spec, "two");
        spec.task_template.placement =
            placement(|it| it.constraints.push("node.hostname!=n0001".into()));
    });
    for number in [2, 3] {
        cluster.run_a_minute();
        assert_eq!(
            ["a", "b", "c"].map(|name| cluster.tasks_on(name, number)),
            [1; 3]
        );
        cluster.set_liveness(number, NodeLiveness::Down);
    }
}

#[test]
fn services_that_are_pinned_apart_get_a_copy_each() {
    let mut cluster = TestCluster::new(2);

    for (name, number) in [("a", 1), ("b", 2)] {
        cluster.create(name, 1, |spec| {
            mount(spec, "data");
            pin(spec, number);
        });
        cluster.settle();
        assert_eq!(
            (cluster.running(name), warnings(&cluster, name)),
            (1, String::new())
        );
    }
}

#[test]
fn a_volume_that_its_node_has_lost_shows_until_the_owner_accepts_that() {
    let mut cluster = cluster_with("data");
    for (created, is_lost) in [
        (WallTime(7), false),
        (WallTime::NEVER, false),
        (WallTime(3), true),
    ] {
        cluster.set_storage(1, |it| it.volumes = inventory(created));
        cluster.run_a_minute();
        assert_eq!(warnings(&cluster, "db").contains("n0001 has lost"), is_lost);
    }
    cluster.set_image("db", "two");
    cluster.run_a_minute();
    assert_ne!(warnings(&cluster, "db"), "");
    cluster.accept_data("db");
    assert_eq!(warnings(&cluster, "db"), "");
    // It is pruned while the service has no task.
    for (replicas, volumes) in [
        (0, Some(VolumeInventory::new())),
        (1, inventory(WallTime(9))),
    ] {
        cluster.update("db", |spec| spec.set_replicas(replicas));
        cluster.run_a_minute();
        cluster.set_storage(1, |it| it.volumes = volumes);
        cluster.run_a_minute();
    }
    assert!(warnings(&cluster, "db").contains("n0001 has lost"));
}

#[test]
fn a_rebalancing_swarm_spreads_to_late_boards_what_has_no_data() {
    let mut cluster = TestCluster::new(1);
    let mut swarm = cluster.state.cluster().unwrap().clone();
    swarm
        .spec
        .labels
        .insert("skep.rebalance".into(), "true".into());
    cluster.apply(vec![Change::PutCluster(Box::new(swarm))]);
    cluster.create("web", 3, |_| {});
    cluster.create("db", 3, |spec| mount(spec, "data"));
    cluster.settle();
    (2..=3).for_each(|number| cluster.join(number));
    (0..4).for_each(|_| cluster.run_a_minute());
    assert_eq!(cluster.per_node("web"), [1; 3]);
    assert_eq!(cluster.per_node("db"), [3]);
}

#[test]
fn a_later_service_gets_all_of_a_projects_volumes_or_waits() {
    for is_split in [false, true] {
        let mut cluster = TestCluster::new(3);
        let services: [(&str, &[&str]); 3] =
            [("one", &["a"]), ("two", &["b"]), ("backup", &["a", "b"])];
        for (number, (name, volumes)) in (1..).zip(services) {
            cluster.create(name, 1, |spec| {
                spec.labels.insert(COMPOSE_LABEL.into(), "true".into());
                spec.labels.insert(STACK_LABEL.into(), "shop".into());
                volumes.iter().for_each(|volume| mount(spec, volume));
                if is_split && name != "backup" {
                    pin(spec, number);
                }
            });
            cluster.settle();
        }
        assert_eq!(cluster.running("backup"), usize::from(!is_split));
        assert_eq!(
            cluster.unplaced().concat().contains("volume b is on n0002"),
            is_split
        );
    }
}

#[test]
fn the_first_replicas_of_a_compose_service_share_one_new_volume() {
    let mut cluster = TestCluster::new(3);
    cluster.create("web", 3, |spec| {
        spec.labels.insert(COMPOSE_LABEL.into(), "true".into());
        spec.labels.insert(STACK_LABEL.into(), "shop".into());
        mount(spec, "uploads");
    });
    cluster.settle();
    assert!((1..=3).any(|node| cluster.tasks_on("web", node) == 3));
}

#[test]
fn a_task_waits_for_a_known_volume_unless_that_was_removed_on_request() {
    for is_requested in [false, true] {
        let mut cluster = cluster_with("data");

        let mut data = data_report::DataReport::default();
        let report = |cluster: &mut TestCluster, volumes, data: &data_report::DataReport| {
            cluster.set_storage(1, |storage| {
                storage.volumes = volumes;
                storage.data = Some(data.clone());
            });
            cluster.settle();
        };
        data.note("data", None, None, true);
        report(&mut cluster, inventory(WallTime(1)), &data);
        cluster.apply(vec![Change::RemoveService("db".into())]);
        cluster.settle();
        if is_requested {
            data.note_removal("data");
        }
        report(&mut cluster, Some(VolumeInventory::new()), &data);
        // The node boots, and forgets the removal.
        data = data_report::DataReport::default();
        report(&mut cluster, Some(VolumeInventory::new()), &data);
        cluster.create("db", 1, |spec| mount(spec, "data"));
        cluster.settle();
        let waits = cluster.pending_reason().contains("data is gone from n0001");
        assert_eq!(waits, !is_requested);
        report(&mut cluster, inventory(WallTime(2)), &data);
        assert_eq!(cluster.running("db"), 1);
    }
}
