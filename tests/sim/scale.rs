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
