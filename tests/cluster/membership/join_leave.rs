//! Tests swarm membership: join tokens, roles, leaving and rejoining.

use skep_tests::{Background, Client, Cluster, until};

const ALREADY_IN_SWARM: &str = "This node is already part of a swarm";

#[test]
fn two_nodes_join_and_share_a_service() {
    let cluster = Cluster::unjoined(2);
    let one = &cluster[0];
    let two = &cluster[1];
    cluster.load("busybox");
    cluster.init();
    let token = cluster.token("worker");
    check_bad_tokens(&cluster, &token);
    let token = cluster.token("worker");
    let joined = cluster.join_with(1, &token);
    assert_eq!(joined.ok(), "This node joined a swarm as a worker.");
    cluster.join_with(1, &token).fails_with(ALREADY_IN_SWARM);
    one.docker(&["swarm", "init"]).fails_with(ALREADY_IN_SWARM);
    cluster.wait_for_node(0, 1, "ready", |node| {
        node.status == "Ready" && node.manager.is_empty()
    });

    let info =
        "{{.Swarm.LocalNodeState}} {{.Swarm.ControlAvailable}} {{len .Swarm.RemoteManagers}}";
    assert_eq!(
        two.docker(&["info", "--format", info]).ok(),
        "active false 1"
    );
    assert_eq!(
        one.docker(&["info", "--format", info]).ok(),
        "active true 1"
    );
    let address = two.docker(&["info", "--format", "{{.Swarm.NodeAddr}}"]);
    assert_eq!(address.ok(), two.address().to_string());

    cluster.create_sleepers(0, "s", 4);
    assert_eq!(
        cluster.wait_for_tasks(0, "s", 4, &[]),
        [0, 0, 1, 1],
        "spread evenly"
    );
    until("the containers run on their assigned nodes", || {
        (cluster.container_count(0, "s") == 2 && cluster.container_count(1, "s") == 2).then_some(())
    });

    let id = cluster.id_of(1);
    one.docker(&["node", "rm", &id])
        .fails_with("is not down and can't be removed");
    two.docker(&["swarm", "leave"]).ok();
    assert_eq!(
        two.docker(&["info", "--format", "{{.Swarm.LocalNodeState}}"])
            .ok(),
        "inactive"
    );
    until("its containers are gone", || {
        (cluster.container_count(1, "s") == 0).then_some(())
    });
    cluster.wait_for_tasks(0, "s", 4, &[1]);
    cluster.wait_for_node(0, 1, "down", |node| node.status == "Down");

    // A node's key is its identity, so it rejoins with the same ID.
    cluster.join(1, "worker").ok();
    assert_eq!(cluster.id_of(1), id);
    let nodes = cluster.node_ls_from(0).expect("told");
    assert_eq!(nodes.len(), 2, "{nodes:?}");
    two.docker(&["swarm", "leave"]).ok();
    cluster.wait_for_node(0, 1, "down", |node| node.status == "Down");
    one.docker(&["node", "rm", &id]).ok();
    let nodes = cluster.node_ls_from(0).expect("told");
    assert_eq!(nodes.len(), 1, "{nodes:?}");
}

/// Checks that malformed, guessed, foreign and rotated tokens are rejected without side effects.
fn check_bad_tokens(cluster: &Cluster, token: &str) {
    let two = &cluster[1];
    cluster
        .join_with(1, "SWMTKN-1-nonsense")
        .fails_with("invalid join token");
    let (rest, _) = token.rsplit_once('-').expect("a token has parts");
    let guessed = format!("{rest}-{}", "0".repeat(25));
    cluster
        .join_with(1, &guessed)
        .fails_with("A valid join token is necessary to join this cluster");
    let foreign = format!("SWMTKN-1-{}-{}", "1".repeat(50), "0".repeat(25));
    cluster
        .join_with(1, &foreign)
        .fails_with("remote CA does not match fingerprint");
    for role in ["worker", "manager"] {
        let args = ["swarm", "join-token", "-q", "--rotate", role];
        let before = cluster[0].docker(&args).ok().to_owned();
        cluster[0].docker(&args).ok();
        cluster
            .join_with(1, &before)
            .fails_with("A valid join token is necessary to join this cluster");
    }
    let state = two.docker(&["info", "--format", "{{.Swarm.LocalNodeState}}"]);
    assert_eq!(state.ok(), "inactive");
}

#[test]
fn managers_are_made_by_token_and_by_promotion() {
    let cluster = Cluster::start(2, 1);
    cluster[0].docker(&["node", "promote", "n2"]).ok();
    cluster.wait_for_node(0, 2, "a Raft member", |node| node.manager == "Reachable");
    // Every manager reports the same nodes.
    for from in 0..3 {
        let nodes = cluster.node_ls_from(from).expect("told");
        assert_eq!(nodes.len(), 3);
        assert!(nodes.iter().all(|node| node.is_reachable()), "{nodes:?}");
    }
    let leader = cluster.leader();
    let name = cluster[leader].hostname().to_owned();
    let other = (leader + 1) % 3;
    cluster[other].docker(&["node", "demote", &name]).ok();
    cluster.wait_for_node(other, leader, "a worker", |node| node.manager.is_empty());
    let next = cluster.leader_except(&[leader]);
    // A worker forwards swarm requests to a manager.
    let nodes = cluster
        .node_ls_from(leader)
        .expect("a worker forwards the request");
    assert_eq!(nodes.len(), 3, "{nodes:?}");
    cluster[next].docker(&["node", "promote", &name]).ok();
    cluster.wait_for_node(next, leader, "a Raft member", |node| {
        node.manager == "Reachable"
    });
    let gone = (next + 1) % 3;
    cluster[gone]
        .docker(&["swarm", "leave"])
        .fails_with("--force");
    cluster[gone].docker(&["swarm", "leave", "--force"]).ok();
    cluster.wait_for_node(next, gone, "down", |node| node.status == "Down");
}

#[test]
fn join_waits_for_its_manager_and_works_through_any_manager() {
    let mut cluster = Cluster::unjoined(4);
    cluster.init();
    let token = cluster.token("worker");
    let unreachable = "10.77.0.250:2377".to_owned();
    let late = spawn_join(&cluster, 3, &token, &unreachable);
    cluster[0].kill_agent();
    let remote = cluster.join_address(0);
    // The join continues after the client disconnects.
    drop(spawn_join(&cluster, 1, &token, &remote));
    // An agent restart cancels the join, as in dockerd, because the token is never written to disk.
    drop(spawn_join(&cluster, 2, &token, &remote));
    cluster[2].kill_agent();
    cluster[2].start_agent();
    assert_eq!(swarm_state(&cluster, 2), "inactive");
    cluster[0].start_agent();
    until("it is in", || {
        (swarm_state(&cluster, 1) == "active").then_some(())
    });
    cluster.wait_for_node(0, 1, "ready", |node| node.status == "Ready");

    // Joining fails through a worker but works through a manager that is not the leader.
    let join_via = |number: usize, token: &str, via: usize| {
        let args = [
            "swarm",
            "join",
            "--token",
            token,
            &cluster.join_address(via),
        ];
        cluster[number].docker(&args)
    };
    let manager = cluster.token("manager");
    join_via(2, &manager, 1).fails_with("is a worker: a node joins through a manager");
    assert_eq!(swarm_state(&cluster, 2), "inactive");
    join_via(2, &manager, 0).ok();
    cluster.wait_for_node(0, 2, "a Raft member", |node| node.manager == "Reachable");

    // The timeout and its message match Docker's. `swarm leave` cancels the attempt.
    until("the client reports a timeout", || {
        let output = late.output();
        output
            .contains("Timeout was reached before node joined")
            .then_some(())
    });
    assert_eq!(swarm_state(&cluster, 3), "pending");
    let error = cluster[3].info("{{.Swarm.Error}}");
    assert!(error.starts_with("no manager answers at"), "{error}");
    cluster[3].docker(&["swarm", "leave"]).ok();
    assert_eq!(swarm_state(&cluster, 3), "inactive");
    join_via(3, &token, 2).ok();
    cluster.wait_for_node(2, 3, "ready", |node| node.status == "Ready");
    assert_eq!(cluster.node_ls().expect("told").len(), 4);
}

fn swarm_state(cluster: &Cluster, number: usize) -> String {
    cluster[number].info("{{.Swarm.LocalNodeState}}")
}

/// Starts a background join to an unresponsive address and waits until it is pending.
fn spawn_join(cluster: &Cluster, number: usize, token: &str, remote: &str) -> Background {
    let args = ["swarm", "join", "--token", token, remote];
    let join = cluster[number].spawn_client(Client::Docker, &args);
    until("it is pending", || {
        (swarm_state(cluster, number) == "pending").then_some(())
    });
    cluster
        .join_with(number, token)
        .fails_with(ALREADY_IN_SWARM);
    cluster[number]
        .docker(&["swarm", "init"])
        .fails_with(ALREADY_IN_SWARM);
    join
}
