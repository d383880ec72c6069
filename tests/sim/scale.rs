//! Runs a smaller version of the large-cluster benchmark and checks its results.

use skep_tests::FakeCluster;

const NODES: usize = 150;
const SERVICES: usize = 5;
const REPLICAS: u64 = 300;

#[test]
fn leader_schedules_and_tracks_tasks_on_many_nodes() {
    let mut cluster = FakeCluster::new();
    cluster.join(NODES);
    cluster.advance(20_000);
    for number in 0..SERVICES {
        cluster.create_service(&format!("s{number}"), REPLICAS);
    }
    cluster.advance(20_000);
    assert_eq!(cluster.errors(), [""; 0]);
    assert_eq!(cluster.placed_count(), SERVICES * REPLICAS as usize);
    assert!(
        cluster.report_all() >= NODES - 1,
        "all but the leader's own"
    );
    cluster.advance(20_000);
    // Some tasks are assigned to the leader, which runs no containers in this test.
    let running = cluster.running_count("s0");
    assert!(
        (REPLICAS as usize - 10..=REPLICAS as usize).contains(&running),
        "{running} run"
    );
    let before = cluster.acknowledged;
    cluster.report_delta(7);
    assert_eq!(cluster.acknowledged, before + 1);
    cluster.disconnect(7);
    cluster.advance(60_000);
    // The lost node's tasks are dropped only once their replacements run.
    assert!(cluster.placed_count() > SERVICES * REPLICAS as usize);
    cluster.report_all();
    cluster.advance(20_000);
    assert_eq!(cluster.placed_count(), SERVICES * REPLICAS as usize);
}

/// Returns the bytes of cluster info that each node gets for one more task, and for one more service.
fn info_bytes_among(nodes: usize) -> [usize; 2] {
    let mut cluster = FakeCluster::new();
    cluster.join(nodes);
    for number in 0..SERVICES {
        cluster.create_service(&format!("s{number}"), nodes as u64);
    }
    let mut settle = |change: &dyn Fn(&mut FakeCluster)| {
        let before = cluster.info_bytes;
        change(&mut cluster);
        cluster.advance(20_000);
        cluster.report_all();
        assert_eq!(cluster.errors(), [""; 0]);
        (cluster.info_bytes - before) / nodes
    };
    settle(&|_| {});
    [
        settle(&|cluster| cluster.scale("s0", nodes as u64 + 3)),
        settle(&|cluster| cluster.create_service("late", 3)),
    ]
}

#[test]
fn a_deploy_costs_each_node_the_same_bytes_among_ten_times_as_many() {
    let few = info_bytes_among(NODES / 10);
    let many = info_bytes_among(NODES);
    for (few, many) in few.into_iter().zip(many) {
        assert!(0 < many && many < 2 * few, "{few} and {many} bytes");
    }
}
