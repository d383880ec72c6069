//! Runs a smaller version of the large-cluster benchmark and checks its results.

use skep_tests::Crowd;

const NODES: usize = 150;
const SERVICES: usize = 5;
const REPLICAS: u64 = 300;

#[test]
fn leader_schedules_and_tracks_tasks_on_many_nodes() {
    let mut crowd = Crowd::new();
    crowd.join(NODES);
    crowd.rest(20_000);
    for number in 0..SERVICES {
        crowd.serve(&format!("s{number}"), REPLICAS);
    }
    crowd.rest(20_000);
    assert_eq!(crowd.refused(), [""; 0]);
    assert_eq!(crowd.placed(), SERVICES * REPLICAS as usize);
    assert!(crowd.report_all() >= NODES - 1, "all but the leader's own");
    crowd.rest(20_000);
    // Some tasks are assigned to the leader, which runs no containers in this test.
    let running = crowd.running("s0");
    assert!(
        (REPLICAS as usize - 10..=REPLICAS as usize).contains(&running),
        "{running} run"
    );
    let before = crowd.acknowledged;
    crowd.report_news(7);
    assert_eq!(crowd.acknowledged, before + 1);
    crowd.lose(7);
    crowd.rest(60_000);
    // The lost node's tasks are dropped only once their replacements run.
    assert!(crowd.placed() > SERVICES * REPLICAS as usize);
    crowd.report_all();
    crowd.rest(20_000);
    assert_eq!(crowd.placed(), SERVICES * REPLICAS as usize);
}
