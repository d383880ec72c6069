//! Checks the harness's simulation of network faults between nodes.

use skep_tests::{Cluster, Node, until};

#[test]
fn harness_can_cut_a_link_in_one_or_both_directions() {
    let cluster = Cluster::unjoined(2);
    let one = &cluster[0];
    let other = &cluster[1];
    // Nothing listens on port 9, so "connection refused" proves that the node is reachable.
    let ping = |from: &Node, to: &Node| {
        let url = format!("http://{}:9/", to.address());
        from.run(&["curl", "-sS", "--max-time", "1", &url]).code == 7
    };
    until("they see each other", || ping(one, other).then_some(()));
    one.drop_packets_from(other);
    assert!(!ping(one, other), "the reply is dropped");
    one.accept_all_packets();
    assert!(ping(one, other));
    other.disconnect();
    assert!(!ping(one, other));
    other.reconnect();
    until("they see each other again", || {
        ping(one, other).then_some(())
    });
}
