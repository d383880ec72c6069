//! Checks the harness's simulation of network faults between nodes.

use skep_tests::{Board, Cluster, until};

#[test]
fn harness_can_cut_a_link_in_one_or_both_directions() {
    let cluster = Cluster::apart(2);
    let (one, other) = (&cluster[0], &cluster[1]);
    // Nothing listens on port 9, so "connection refused" proves that the node is reachable.
    let ping = |from: &Board, to: &Board| {
        let url = format!("http://{}:9/", to.address());
        from.run(&["curl", "-sS", "--max-time", "1", &url]).code == 7
    };
    until("they see each other", || ping(one, other).then_some(()));
    one.turn_deaf_to(other);
    assert!(!ping(one, other), "the answer is not heard");
    one.hear_all();
    assert!(ping(one, other));
    other.pull_cable();
    assert!(!ping(one, other));
    other.plug_cable();
    until("they see each other again", || {
        ping(one, other).then_some(())
    });
}
