//! A leader of many nodes: what the bench measures at its full size is right
//! at a smaller one.

use skep_tests::Crowd;

const NODES: usize = 150;
const SERVICES: usize = 5;
const REPLICAS: u64 = 300;

#[test]
fn a_leader_of_many_places_tells_and_hears_them_all() {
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
    // Some are on the leader itself, which runs nothing here.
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
    // Its tasks are given up once their replacements run.
    assert!(crowd.placed() > SERVICES * REPLICAS as usize);
    crowd.report_all();
    crowd.rest(20_000);
    assert_eq!(crowd.placed(), SERVICES * REPLICAS as usize);
}
