//! Tests of join tokens that admit a limited number of nodes, or expire.

use skep_tests::{Cluster, until};

#[test]
fn used_up_and_expired_tokens_admit_no_node() {
    let cluster = Cluster::unjoined(3);
    cluster.init();
    let token_command =
        |flags: &[&str]| cluster[0].skep(&[&["swarm", "join-token"], flags, &["worker"]].concat());
    token_command(&["--uses", "0"]).fails_with("use a number from 1, or unlimited");
    token_command(&["--expires", "3d"]).fails_with("such as 90m or 48h");

    let token = cluster.token("worker");
    let shown = token_command(&["--uses", "1"]);
    assert!(shown.ok().contains(&token), "{shown}");
    assert!(shown.ok().ends_with("admits 1 more node."), "{shown}");
    cluster.join_with(1, &token).ok();
    // Docker's client neither lifts nor restarts the limit, and does not see its ledger.
    let update = ["swarm", "update", "--task-history-limit", "3"];
    cluster[0].docker(&update).ok();
    assert_eq!(cluster[0].docker(&["secret", "ls", "-q"]).ok(), "");
    cluster.join_with(2, &token).fails_with("token is used up");

    token_command(&["--uses", "unlimited", "--expires", "1s"]).ok();
    until("the token has expired", || {
        let shown = token_command(&[]);
        shown.ok().ends_with("has expired.").then_some(())
    });
    cluster.join_with(2, &token).fails_with("token has expired");

    let rotated = token_command(&["-q", "--rotate", "--expires", "1h"]);
    cluster.join_with(2, &token).fails_with("was rotated");
    cluster.join_with(2, rotated.ok()).ok();
}
