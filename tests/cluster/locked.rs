//! Tests autolock, from `swarm init --autolock` until it is turned off.

use super::crossing::has_new_root;
use skep_tests::{Board, Client, Cluster, Ran, tells, until};
use std::fs;

const LOCKED: &str = "Swarm is encrypted and needs to be unlocked before it can be used. Please use \"docker swarm unlock\" to unlock it.";
const ALREADY: &str = "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm and join another one.";
const NOT_A_MANAGER: &str =
    "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state.";
const LEAVE: &str = "Swarm is encrypted and locked. Please unlock it first or use `--force` to ignore this message.";
/// A well-formed unlock key that belongs to no swarm.
const NOBODYS: &str = "SWMKEY-1-AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";
const WRONG: &str = "swarm could not be unlocked: invalid key provided";
/// Text found in every unencrypted private key.
const PRIVATE: &str = "PRIVATE KEY";
/// Logged by an agent each time it encrypts its keys with a new unlock key.
const SEALED: &str = "this node's keys are sealed";

#[test]
fn managers_start_locked_and_are_unlocked() {
    let mut cluster = Cluster::apart(4);
    cluster.load("busybox");
    let key = begins_locked(&cluster);
    for (number, role) in [(1, "manager"), (2, "manager"), (3, "worker")] {
        cluster.join(number, role).ok();
    }
    for number in 0..4 {
        cluster.sees(0, number, "ready", |node| node.status == "Ready");
    }
    cluster.sleepers(0, "s", 4);
    assert_eq!(cluster.settled(0, "s", 4, &[]), [0, 1, 2, 3]);
    for number in 0..3 {
        until("a manager's key is sealed", || {
            (!has_plain_key(&cluster[number])).then_some(())
        });
    }
    assert!(has_plain_key(&cluster[3]), "a worker needs no unlock key");

    restarted_it_is_locked(&mut cluster);
    keys_are_tried(&cluster, &key);
    let key = the_key_changes(&mut cluster, &key);
    the_root_is_rotated(&mut cluster, &key);
    who_is_promoted_is_locked(&mut cluster, &key);
    who_lost_the_key_leaves(&mut cluster);
    turned_off_nobody_asks(&mut cluster);
}

/// Creates a swarm with autolock and returns the unlock key.
fn begins_locked(cluster: &Cluster) -> String {
    let one = &cluster[0];
    let address = one.address().to_string();
    let words = ["swarm", "init", "--autolock", "--advertise-addr", &address];
    let told = one.docker(&words).ok().to_owned();
    let key = one.docker(&["swarm", "unlock-key", "-q"]).ok().to_owned();
    assert!(key.starts_with("SWMKEY-1-") && key.len() == 52, "{key}");
    let how = format!(
        "To unlock a swarm manager after it restarts, run the `docker swarm unlock`\ncommand and provide the following key:\n\n    {key}\n\nRemember to store this key in a password manager, since without it you\nwill not be able to restart the manager."
    );
    assert!(told.ends_with(&how), "{told}");
    // `swarm init` returns only after this node's key is encrypted on disk.
    assert!(!has_plain_key(one));
    assert_eq!(one.docker(&["swarm", "unlock-key"]).ok(), how);
    one.docker(&["swarm", "unlock"])
        .refuses("Error: swarm is not locked");
    key
}

/// Checks that a restarted manager is locked. Its containers keep running and are restarted, but
/// swarm requests fail.
fn restarted_it_is_locked(cluster: &mut Cluster) {
    let container = only_container(&cluster[1]);
    let pid = cluster[1].pid_of(&container);
    cluster[1].stop_agent();
    cluster[1].start_agent();
    let one = &cluster[1];
    assert_eq!(state(one), "locked");
    let info = |field: &str| {
        let ran = one.docker(&["info", "--format", &format!("{{{{.Swarm.{field}}}}}")]);
        ran.ok().to_owned()
    };
    assert_eq!(info("Error"), LOCKED);
    assert_eq!(info("NodeAddr"), one.address().to_string());
    assert_eq!(info("NodeID"), "");
    assert_eq!(info("RemoteManagers"), "[]");
    for words in [
        &["node", "ls"][..],
        &["service", "ls"],
        &["swarm", "join-token", "worker"],
        &["swarm", "unlock-key"],
        &["swarm", "update", "--autolock=false"],
    ] {
        one.docker(words).refuses(LOCKED);
    }
    one.docker(&["swarm", "init"]).refuses(ALREADY);
    one.docker(&["swarm", "init", "--force-new-cluster"])
        .refuses(NOT_A_MANAGER);
    let remote = cluster.remote(0);
    one.docker(&["swarm", "join", "--token", "SWMTKN-1-a-b", &remote])
        .refuses(ALREADY);
    one.docker(&["swarm", "leave"]).refuses(LEAVE);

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

fn keys_are_tried(cluster: &Cluster, key: &str) {
    let one = &cluster[1];
    let agent = one.agent_pid();
    unlock(one, "x").refuses("invalid key string");
    unlock(one, "").refuses("invalid key string");
    unlock(one, NOBODYS).refuses(WRONG);
    assert_eq!(state(one), "locked");
    assert_eq!(unlock(one, &format!("  {key} ")).ok(), "");
    assert_eq!(one.agent_pid(), agent, "without a restart");
    cluster.sees(1, 1, "reachable again", |node| {
        node.is_reachable() && node.status == "Ready"
    });
    assert_eq!(one.docker(&["swarm", "unlock-key", "-q"]).ok(), key);
    cluster.settled(1, "s", 4, &[]);
    until("no task lives twice", || {
        let live: usize = (0..4).map(|number| cluster.live_on(number, "s")).sum();
        (live == 4).then_some(())
    });
}

/// Rotates the unlock key while one of the other managers is online and one is offline. Returns the
/// new key.
fn the_key_changes(cluster: &mut Cluster, old: &str) -> String {
    cluster[1].stop_agent();
    let told = cluster[0].docker(&["swarm", "unlock-key", "--rotate"]);
    assert!(
        told.ok()
            .starts_with("Successfully rotated manager unlock key.\nTo unlock"),
        "{told}"
    );
    let rotated = cluster[0].docker(&["swarm", "unlock-key", "--rotate", "-q"]);
    let new = rotated.ok().to_owned();
    assert!(new != old && new.starts_with("SWMKEY-1-"));
    sealed(&cluster[2], 3);
    restart(&mut cluster[2]);
    unlock(&cluster[2], old).refuses(WRONG);
    unlock(&cluster[2], &new).ok();
    cluster.sees(2, 2, "reachable again", |node| node.is_reachable());

    cluster[1].start_agent();
    unlock(&cluster[1], &new).refuses(WRONG);
    unlock(&cluster[1], old).ok();
    // The manager catches up with the two rotations in one or two steps.
    until("it has the new key, too", || {
        let key = cluster[1].docker(&["swarm", "unlock-key", "-q"]);
        (key.out.trim() == new).then_some(())
    });
    sealed(&cluster[1], 2);
    until("the old key is refused", || {
        restart(&mut cluster[1]);
        (unlock(&cluster[1], old).code != 0).then_some(())
    });
    unlock(&cluster[1], &new).ok();
    new
}

/// Rotates the root CA. Checks that no manager stores the new CA key unencrypted, and that managers
/// still start locked with their new certificates.
fn the_root_is_rotated(cluster: &mut Cluster, key: &str) {
    let ids: Vec<String> = (0..4).map(|number| cluster.id_of(number)).collect();
    let before = cluster[0].docker(&["swarm", "ca"]).ok().to_owned();
    // A locked manager learns of the new root only after all other nodes have it.
    restart(&mut cluster[2]);
    let rotate = ["swarm", "ca", "--rotate", "--detach", "--quiet"];
    cluster[1].docker(&rotate).ok();
    has_new_root(cluster, &[0, 1, 3]);
    unlock(&cluster[2], key).ok();
    has_new_root(cluster, &[0, 1, 2, 3]);
    let after = until("the old root is dropped", || {
        let told = cluster[2].docker(&["swarm", "ca"]);
        let is_one = told.out.matches("BEGIN CERTIFICATE").count() == 1;
        (is_one && told.ok() != before).then(|| told.ok().to_owned())
    });

    assert!(tells(&cluster[3].data(), PRIVATE), "it looks for the right");
    for number in 0..3 {
        assert!(!tells(&cluster[number].data(), PRIVATE), "n{number}");
        restart(&mut cluster[number]);
        assert_eq!(state(&cluster[number]), "locked");
        unlock(&cluster[number], NOBODYS).refuses(WRONG);
        unlock(&cluster[number], key).ok();
        let ask = (number + 1) % 3;
        cluster.sees(ask, number, "reachable again", |node| {
            node.is_reachable() && node.status == "Ready"
        });
    }
    has_new_root(cluster, &[0, 1, 2, 3]);
    assert_eq!(cluster[1].docker(&["swarm", "ca"]).ok(), after);
    let now: Vec<String> = (0..4).map(|number| cluster.id_of(number)).collect();
    assert_eq!(now, ids, "the same nodes");
}

/// Checks that a worker's unencrypted key is gone from its disk after promotion.
fn who_is_promoted_is_locked(cluster: &mut Cluster, key: &str) {
    let plain = fs::read_to_string(plain_key(&cluster[3])).expect("a key");
    let secret = plain.split("\\n").nth(1).expect("a line of PEM").to_owned();
    let data = cluster[3].data();
    assert!(tells(&data, &secret), "it looks where it should");
    let id = cluster.id_of(3);
    cluster[0].docker(&["node", "promote", &id]).ok();
    sealed(&cluster[3], 1);
    until("the plain key is gone", || {
        (!has_plain_key(&cluster[3])).then_some(())
    });
    restart(&mut cluster[3]);
    assert_eq!(state(&cluster[3]), "locked");
    assert!(!tells(&data, &secret));
    unlock(&cluster[3], key).ok();
    cluster.sees(0, 3, "reachable", |node| node.is_reachable());
    assert_eq!(cluster.id_of(3), id);
    cluster[0].docker(&["node", "demote", &id]).ok();
    until("a worker's key is plain", || {
        has_plain_key(&cluster[3]).then_some(())
    });
    restart(&mut cluster[3]);
    assert_eq!(state(&cluster[3]), "active");
    cluster.sees(0, 3, "ready", |node| node.status == "Ready");
}

fn who_lost_the_key_leaves(cluster: &mut Cluster) {
    let id = cluster.id_of(2);
    restart(&mut cluster[2]);
    assert_eq!(state(&cluster[2]), "locked");
    let left = cluster[2].docker(&["swarm", "leave", "--force"]);
    assert_eq!(left.ok(), "Node left the swarm.");
    assert_eq!(state(&cluster[2]), "inactive");
    restart(&mut cluster[2]);
    cluster.sees(0, 2, "down", |node| node.status == "Down");
    cluster[0].docker(&["node", "demote", &id]).ok();
    until("its row can go", || {
        let gone = cluster[0].docker(&["node", "rm", "--force", &id]);
        (gone.code == 0).then_some(())
    });
    cluster.join(2, "manager").ok();
    assert_ne!(cluster.id_of(2), id, "another node");
    sealed(&cluster[2], 4);
}

fn turned_off_nobody_asks(cluster: &mut Cluster) {
    let off = cluster[0].docker(&["swarm", "update", "--autolock=false"]);
    assert_eq!(off.ok(), "Swarm updated.");
    cluster[0]
        .docker(&["swarm", "unlock-key"])
        .refuses("no unlock key is set");
    cluster[0]
        .docker(&["swarm", "unlock-key", "--rotate"])
        .refuses("cannot rotate because autolock is not turned on");
    for number in 0..3 {
        until("a manager's key is plain", || {
            has_plain_key(&cluster[number]).then_some(())
        });
        restart(&mut cluster[number]);
        assert_eq!(state(&cluster[number]), "active");
    }
    cluster.sees(0, 0, "reachable", |node| node.is_reachable());
    cluster.settled(0, "s", 4, &[]);
}

fn unlock(board: &Board, key: &str) -> Ran {
    let line = format!("{key}\n");
    board.client_with_input(Client::Docker, &["swarm", "unlock"], line.as_bytes())
}

fn restart(board: &mut Board) {
    board.stop_agent();
    board.start_agent();
}

fn state(board: &Board) -> String {
    let ran = board.docker(&["info", "--format", "{{.Swarm.LocalNodeState}}"]);
    ran.ok().to_owned()
}

/// Waits until the agent has logged `SEALED` at least `times` times.
fn sealed(board: &Board, times: usize) {
    until("the disk is sealed under the new key", || {
        (board.log().matches(SEALED).count() >= times).then_some(())
    });
}

fn only_container(board: &Board) -> String {
    let ran = board.docker(&["ps", "-q", "--no-trunc"]);
    let lines = ran.lines();
    assert_eq!(lines.len(), 1, "{lines:?}");
    lines[0].to_owned()
}

fn plain_key(board: &Board) -> std::path::PathBuf {
    board.data().join("node/key")
}

fn has_plain_key(board: &Board) -> bool {
    plain_key(board).exists()
}
