//! Tests autolock, from `swarm init --autolock` until it is turned off.

use super::ca_rotation::wait_for_new_root;
use skep_tests::{Client, Cluster, CmdOutput, Node, dir_contains, until};
use std::fs;

const LOCKED: &str = "Swarm is encrypted and needs to be unlocked before it can be used. Please use \"docker swarm unlock\" to unlock it.";
const ALREADY_IN_SWARM: &str = "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm and join another one.";
const NOT_A_MANAGER: &str =
    "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state.";
const LEAVE_LOCKED: &str = "Swarm is encrypted and locked. Please unlock it first or use `--force` to ignore this message.";
/// A well-formed unlock key that belongs to no swarm.
const UNKNOWN_KEY: &str = "SWMKEY-1-AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";
const WRONG_KEY: &str = "swarm could not be unlocked: invalid key provided";
/// Text found in every unencrypted private key.
const PRIVATE_KEY_MARKER: &str = "PRIVATE KEY";
/// Logged by an agent each time it encrypts its keys with a new unlock key.
const ENCRYPTED_LOG_LINE: &str = "this node's keys are sealed";

#[test]
fn managers_start_locked_and_are_unlocked() {
    let mut cluster = Cluster::unjoined(4);
    cluster.load("busybox");
    let key = init_with_autolock(&cluster);
    for (number, role) in [(1, "manager"), (2, "manager"), (3, "worker")] {
        cluster.join(number, role).ok();
    }
    for number in 0..4 {
        cluster.wait_for_node(0, number, "ready", |node| node.status == "Ready");
    }
    cluster.create_sleepers(0, "s", 4);
    assert_eq!(cluster.wait_for_tasks(0, "s", 4, &[]), [0, 1, 2, 3]);
    for number in 0..3 {
        until("a manager's key is encrypted", || {
            (!has_plain_key(&cluster[number])).then_some(())
        });
    }
    assert!(has_plain_key(&cluster[3]), "a worker needs no unlock key");

    check_locked_after_restart(&mut cluster);
    check_unlock(&cluster, &key);
    let key = rotate_unlock_key(&mut cluster, &key);
    rotate_root_ca(&mut cluster, &key);
    check_promotion(&mut cluster, &key);
    leave_without_key(&mut cluster);
    disable_autolock(&mut cluster);
}

/// Creates a swarm with autolock and returns the unlock key.
fn init_with_autolock(cluster: &Cluster) -> String {
    let one = &cluster[0];
    let output = one.docker(&["swarm", "init", "--autolock"]).ok().to_owned();
    let key = one.docker(&["swarm", "unlock-key", "-q"]).ok().to_owned();
    assert!(key.starts_with("SWMKEY-1-") && key.len() == 52, "{key}");
    let instructions = format!(
        "To unlock a swarm manager after it restarts, run the `docker swarm unlock`\ncommand and provide the following key:\n\n    {key}\n\nRemember to store this key in a password manager, since without it you\nwill not be able to restart the manager."
    );
    assert!(output.ends_with(&instructions), "{output}");
    // `swarm init` returns only after this node's key is encrypted on disk.
    assert!(!has_plain_key(one));
    assert_eq!(one.docker(&["swarm", "unlock-key"]).ok(), instructions);
    one.docker(&["swarm", "unlock"])
        .fails_with("Error: swarm is not locked");
    key
}

/// Checks that a restarted manager is locked. Its containers keep running and are restarted, but
/// swarm requests fail.
fn check_locked_after_restart(cluster: &mut Cluster) {
    let container = only_container(&cluster[1]);
    let pid = cluster[1].pid_of(&container);
    cluster[1].stop_agent();
    cluster[1].start_agent();
    let one = &cluster[1];
    assert_eq!(swarm_state(one), "locked");
    let info = |field: &str| {
        let output = one.docker(&["info", "--format", &format!("{{{{.Swarm.{field}}}}}")]);
        output.ok().to_owned()
    };
    assert_eq!(info("Error"), LOCKED);
    assert_eq!(info("NodeAddr"), one.address().to_string());
    assert_eq!(info("NodeID"), "");
    assert_eq!(info("RemoteManagers"), "[]");
    for args in [
        &["node", "ls"][..],
        &["service", "ls"],
        &["swarm", "join-token", "worker"],
        &["swarm", "unlock-key"],
        &["swarm", "update", "--autolock=false"],
    ] {
        one.docker(args).fails_with(LOCKED);
    }
    one.docker(&["swarm", "init"]).fails_with(ALREADY_IN_SWARM);
    one.docker(&["swarm", "init", "--force-new-cluster"])
        .fails_with(NOT_A_MANAGER);
    let remote = cluster.join_address(0);
    one.docker(&["swarm", "join", "--token", "SWMTKN-1-a-b", &remote])
        .fails_with(ALREADY_IN_SWARM);
    one.docker(&["swarm", "leave"]).fails_with(LEAVE_LOCKED);

    assert_eq!(one.pid_of(&container), pid, "the same process");
    one.docker(&["kill", &container]).ok();
    until("the node heals its task by itself", || {
        let now = one.docker(&["ps", "-q", "--no-trunc"]);
        let now = now.lines().first().map(|id| (*id).to_owned());
        now.filter(|now| *now != container)
    });
    // Standalone containers work while the swarm is locked.
    one.docker(&["run", "--rm", "busybox", "true"]).ok();
    one.docker(&["network", "ls"]).ok();
    one.docker(&["ps"]).ok();
}

fn check_unlock(cluster: &Cluster, key: &str) {
    let one = &cluster[1];
    let agent = one.agent_pid();
    unlock(one, "x").fails_with("invalid key string");
    unlock(one, "").fails_with("invalid key string");
    unlock(one, UNKNOWN_KEY).fails_with(WRONG_KEY);
    assert_eq!(swarm_state(one), "locked");
    assert_eq!(unlock(one, &format!("  {key} ")).ok(), "");
    assert_eq!(one.agent_pid(), agent, "without a restart");
    cluster.wait_for_node(1, 1, "reachable again", |node| {
        node.is_reachable() && node.status == "Ready"
    });
    assert_eq!(one.docker(&["swarm", "unlock-key", "-q"]).ok(), key);
    cluster.wait_for_tasks(1, "s", 4, &[]);
    until("no task runs twice", || {
        let live: usize = (0..4)
            .map(|number| cluster.container_count(number, "s"))
            .sum();
        (live == 4).then_some(())
    });
}

/// Rotates the unlock key while one of the other managers is online and one is offline. Returns the
/// new key.
fn rotate_unlock_key(cluster: &mut Cluster, old: &str) -> String {
    cluster[1].stop_agent();
    let output = cluster[0].docker(&["swarm", "unlock-key", "--rotate"]);
    assert!(
        output
            .ok()
            .starts_with("Successfully rotated manager unlock key.\nTo unlock"),
        "{output}"
    );
    let rotated = cluster[0].docker(&["swarm", "unlock-key", "--rotate", "-q"]);
    let new = rotated.ok().to_owned();
    assert!(new != old && new.starts_with("SWMKEY-1-"));
    wait_for_encryption(&cluster[2], 3);
    restart(&mut cluster[2]);
    unlock(&cluster[2], old).fails_with(WRONG_KEY);
    unlock(&cluster[2], &new).ok();
    cluster.wait_for_node(2, 2, "reachable again", |node| node.is_reachable());

    cluster[1].start_agent();
    unlock(&cluster[1], &new).fails_with(WRONG_KEY);
    unlock(&cluster[1], old).ok();
    // The manager catches up with the two rotations in one or two steps.
    until("it has the new key, too", || {
        let key = cluster[1].docker(&["swarm", "unlock-key", "-q"]);
        (key.out.trim() == new).then_some(())
    });
    wait_for_encryption(&cluster[1], 2);
    until("the old key is refused", || {
        restart(&mut cluster[1]);
        (unlock(&cluster[1], old).code != 0).then_some(())
    });
    unlock(&cluster[1], &new).ok();
    new
}

/// Rotates the root CA. Checks that no manager stores the new CA key unencrypted, and that managers
/// still start locked with their new certificates.
fn rotate_root_ca(cluster: &mut Cluster, key: &str) {
    let ids: Vec<String> = (0..4).map(|number| cluster.id_of(number)).collect();
    let before = cluster[0].docker(&["swarm", "ca"]).ok().to_owned();
    // A locked manager learns of the new root only after all other nodes have it.
    restart(&mut cluster[2]);
    let rotate = ["swarm", "ca", "--rotate", "--detach", "--quiet"];
    cluster[1].docker(&rotate).ok();
    wait_for_new_root(cluster, &[0, 1, 3]);
    unlock(&cluster[2], key).ok();
    wait_for_new_root(cluster, &[0, 1, 2, 3]);
    let after = until("the old root is dropped", || {
        let output = cluster[2].docker(&["swarm", "ca"]);
        let is_one = output.out.matches("BEGIN CERTIFICATE").count() == 1;
        (is_one && output.ok() != before).then(|| output.ok().to_owned())
    });

    assert!(
        dir_contains(&cluster[3].data_dir(), PRIVATE_KEY_MARKER),
        "the search finds a worker's plain key"
    );
    for number in 0..3 {
        assert!(
            !dir_contains(&cluster[number].data_dir(), PRIVATE_KEY_MARKER),
            "n{number}"
        );
        restart(&mut cluster[number]);
        assert_eq!(swarm_state(&cluster[number]), "locked");
        unlock(&cluster[number], UNKNOWN_KEY).fails_with(WRONG_KEY);
        unlock(&cluster[number], key).ok();
        let via = (number + 1) % 3;
        cluster.wait_for_node(via, number, "reachable again", |node| {
            node.is_reachable() && node.status == "Ready"
        });
    }
    wait_for_new_root(cluster, &[0, 1, 2, 3]);
    assert_eq!(cluster[1].docker(&["swarm", "ca"]).ok(), after);
    let now: Vec<String> = (0..4).map(|number| cluster.id_of(number)).collect();
    assert_eq!(now, ids, "the same nodes");
}

/// Checks that a worker's unencrypted key is gone from its disk after promotion.
fn check_promotion(cluster: &mut Cluster, key: &str) {
    let plain = fs::read_to_string(plain_key_path(&cluster[3])).expect("a key");
    let secret = plain.split("\\n").nth(1).expect("a line of PEM").to_owned();
    let data = cluster[3].data_dir();
    assert!(
        dir_contains(&data, &secret),
        "the search finds the plain key"
    );
    let id = cluster.id_of(3);
    cluster[0].docker(&["node", "promote", &id]).ok();
    wait_for_encryption(&cluster[3], 1);
    until("the plain key is gone", || {
        (!has_plain_key(&cluster[3])).then_some(())
    });
    restart(&mut cluster[3]);
    assert_eq!(swarm_state(&cluster[3]), "locked");
    assert!(!dir_contains(&data, &secret));
    unlock(&cluster[3], key).ok();
    cluster.wait_for_node(0, 3, "reachable", |node| node.is_reachable());
    assert_eq!(cluster.id_of(3), id);
    cluster[0].docker(&["node", "demote", &id]).ok();
    until("a worker's key is plain", || {
        has_plain_key(&cluster[3]).then_some(())
    });
    restart(&mut cluster[3]);
    assert_eq!(swarm_state(&cluster[3]), "active");
    cluster.wait_for_node(0, 3, "ready", |node| node.status == "Ready");
}

fn leave_without_key(cluster: &mut Cluster) {
    let id = cluster.id_of(2);
    restart(&mut cluster[2]);
    assert_eq!(swarm_state(&cluster[2]), "locked");
    let left = cluster[2].docker(&["swarm", "leave", "--force"]);
    assert_eq!(left.ok(), "Node left the swarm.");
    assert_eq!(swarm_state(&cluster[2]), "inactive");
    restart(&mut cluster[2]);
    cluster.wait_for_node(0, 2, "down", |node| node.status == "Down");
    cluster[0].docker(&["node", "demote", &id]).ok();
    until("the node can be removed", || {
        let gone = cluster[0].docker(&["node", "rm", "--force", &id]);
        (gone.code == 0).then_some(())
    });
    cluster.join(2, "manager").ok();
    assert_ne!(cluster.id_of(2), id, "another node");
    wait_for_encryption(&cluster[2], 4);
}

fn disable_autolock(cluster: &mut Cluster) {
    let off = cluster[0].docker(&["swarm", "update", "--autolock=false"]);
    assert_eq!(off.ok(), "Swarm updated.");
    cluster[0]
        .docker(&["swarm", "unlock-key"])
        .fails_with("no unlock key is set");
    cluster[0]
        .docker(&["swarm", "unlock-key", "--rotate"])
        .fails_with("cannot rotate because autolock is not turned on");
    for number in 0..3 {
        until("a manager's key is plain", || {
            has_plain_key(&cluster[number]).then_some(())
        });
        restart(&mut cluster[number]);
        assert_eq!(swarm_state(&cluster[number]), "active");
    }
    cluster.wait_for_node(0, 0, "reachable", |node| node.is_reachable());
    cluster.wait_for_tasks(0, "s", 4, &[]);
}

fn unlock(node: &Node, key: &str) -> CmdOutput {
    let line = format!("{key}\n");
    node.client_with_input(Client::Docker, &["swarm", "unlock"], line.as_bytes())
}

fn restart(node: &mut Node) {
    node.stop_agent();
    node.start_agent();
}

fn swarm_state(node: &Node) -> String {
    let output = node.docker(&["info", "--format", "{{.Swarm.LocalNodeState}}"]);
    output.ok().to_owned()
}

/// Waits until the agent has logged `ENCRYPTED_LOG_LINE` at least `times` times.
fn wait_for_encryption(node: &Node, times: usize) {
    until("the keys are encrypted with the new unlock key", || {
        (node.log().matches(ENCRYPTED_LOG_LINE).count() >= times).then_some(())
    });
}

fn only_container(node: &Node) -> String {
    let output = node.docker(&["ps", "-q", "--no-trunc"]);
    let lines = output.lines();
    assert_eq!(lines.len(), 1, "{lines:?}");
    lines[0].to_owned()
}

fn plain_key_path(node: &Node) -> std::path::PathBuf {
    node.data_dir().join("node/key")
}

fn has_plain_key(node: &Node) -> bool {
    plain_key_path(node).exists()
}
