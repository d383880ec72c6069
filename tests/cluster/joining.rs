//! Tests swarm membership: join tokens, roles, leaving and rejoining.

use skep_tests::{Beside, Board, Client, Cluster, root, run, skep, until};
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::process::Command;

const ALREADY: &str = "This node is already part of a swarm";
/// Stub programs that simulate a node reached over ssh, whose root file system is the directory
/// `$CARD`. The first `sync` writes the inode numbers of its files to `$SAFE`.
const BOARD: [(&str, &str); 4] = [
    (
        "ssh",
        r#"while [ "${1#-}" != "$1" ]; do shift; done
        shift
        exec sh -c "$(printf %s "$*" | sed "s|/usr/local|$CARD&|g; s|/etc/systemd|$CARD&|g; s|/run/systemd|$CARD&|g; s|/boot|$CARD&|g")""#,
    ),
    (
        "sync",
        r#"[ -e "$SAFE" ] || find "$CARD" -printf '%i\n' >"$SAFE""#,
    ),
    ("systemctl", r#"echo "$*" >>"$CARD/told""#),
    ("groupadd", ""),
];

#[test]
fn two_nodes_join_and_share_a_service() {
    let cluster = Cluster::apart(2);
    let (one, two) = (&cluster[0], &cluster[1]);
    cluster.load("busybox");
    cluster.init();
    let token = cluster.token("worker");
    tokens_are_looked_at(&cluster, &token);
    let token = cluster.token("worker");
    let joined = cluster.join_with(1, &token);
    assert_eq!(joined.ok(), "This node joined a swarm as a worker.");
    cluster.join_with(1, &token).refuses(ALREADY);
    one.docker(&["swarm", "init"]).refuses(ALREADY);
    cluster.sees(0, 1, "ready", |node| {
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

    cluster.sleepers(0, "s", 4);
    assert_eq!(
        cluster.settled(0, "s", 4, &[]),
        [0, 0, 1, 1],
        "spread evenly"
    );
    until("the containers are where they are said to be", || {
        (cluster.live_on(0, "s") == 2 && cluster.live_on(1, "s") == 2).then_some(())
    });

    let id = cluster.id_of(1);
    one.docker(&["node", "rm", &id])
        .refuses("is not down and can't be removed");
    two.docker(&["swarm", "leave"]).ok();
    assert_eq!(
        two.docker(&["info", "--format", "{{.Swarm.LocalNodeState}}"])
            .ok(),
        "inactive"
    );
    until("its containers are gone", || {
        (cluster.live_on(1, "s") == 0).then_some(())
    });
    cluster.settled(0, "s", 4, &[1]);
    cluster.sees(0, 1, "down", |node| node.status == "Down");

    // A node's key is its identity, so it rejoins with the same ID.
    cluster.join(1, "worker").ok();
    assert_eq!(cluster.id_of(1), id);
    let nodes = cluster.nodes_from(0).expect("told");
    assert_eq!(nodes.len(), 2, "{nodes:?}");
    two.docker(&["swarm", "leave"]).ok();
    cluster.sees(0, 1, "down", |node| node.status == "Down");
    one.docker(&["node", "rm", &id]).ok();
    let nodes = cluster.nodes_from(0).expect("told");
    assert_eq!(nodes.len(), 1, "{nodes:?}");
}

/// Checks that malformed, guessed, foreign and rotated tokens are rejected without side effects.
fn tokens_are_looked_at(cluster: &Cluster, token: &str) {
    let two = &cluster[1];
    cluster
        .join_with(1, "SWMTKN-1-nonsense")
        .refuses("invalid join token");
    let (rest, _) = token.rsplit_once('-').expect("a token has parts");
    let guessed = format!("{rest}-{}", "0".repeat(25));
    cluster
        .join_with(1, &guessed)
        .refuses("A valid join token is necessary to join this cluster");
    let foreign = format!("SWMTKN-1-{}-{}", "1".repeat(50), "0".repeat(25));
    cluster
        .join_with(1, &foreign)
        .refuses("remote CA does not match fingerprint");
    for role in ["worker", "manager"] {
        let words = ["swarm", "join-token", "-q", "--rotate", role];
        let before = cluster[0].docker(&words).ok().to_owned();
        cluster[0].docker(&words).ok();
        cluster
            .join_with(1, &before)
            .refuses("A valid join token is necessary to join this cluster");
    }
    let state = two.docker(&["info", "--format", "{{.Swarm.LocalNodeState}}"]);
    assert_eq!(state.ok(), "inactive");
}

#[test]
fn managers_are_made_by_token_and_by_promotion() {
    let cluster = Cluster::of(2, 1);
    cluster[0].docker(&["node", "promote", "n2"]).ok();
    cluster.sees(0, 2, "take part", |node| node.manager == "Reachable");
    // Every manager reports the same nodes.
    for from in 0..3 {
        let nodes = cluster.nodes_from(from).expect("told");
        assert_eq!(nodes.len(), 3);
        assert!(nodes.iter().all(|node| node.is_reachable()), "{nodes:?}");
    }
    let leader = cluster.leader();
    let name = cluster[leader].hostname().to_owned();
    let other = (leader + 1) % 3;
    cluster[other].docker(&["node", "demote", &name]).ok();
    cluster.sees(other, leader, "a worker", |node| node.manager.is_empty());
    let next = cluster.leader_but(&[leader]);
    // A worker forwards swarm requests to a manager.
    let nodes = cluster.nodes_from(leader).expect("a worker passes it on");
    assert_eq!(nodes.len(), 3, "{nodes:?}");
    cluster[next].docker(&["node", "promote", &name]).ok();
    cluster.sees(next, leader, "take part", |node| {
        node.manager == "Reachable"
    });
    let gone = (next + 1) % 3;
    cluster[gone].docker(&["swarm", "leave"]).refuses("--force");
    cluster[gone].docker(&["swarm", "leave", "--force"]).ok();
    cluster.sees(next, gone, "down", |node| node.status == "Down");
}

#[test]
fn join_waits_for_its_manager_and_works_through_any_manager() {
    let mut cluster = Cluster::apart(4);
    cluster.init();
    let token = cluster.token("worker");
    let nobody = "10.77.0.250:2377".to_owned();
    let late = join_beside(&cluster, 3, &token, &nobody);
    cluster[0].kill_agent();
    let remote = cluster.remote(0);
    // The join continues after the client disconnects.
    drop(join_beside(&cluster, 1, &token, &remote));
    // An agent restart cancels the join, as in dockerd, because the token is never written to disk.
    drop(join_beside(&cluster, 2, &token, &remote));
    cluster[2].kill_agent();
    cluster[2].start_agent();
    assert_eq!(state(&cluster, 2), "inactive");
    cluster[0].start_agent();
    until("it is in", || {
        (state(&cluster, 1) == "active").then_some(())
    });
    cluster.sees(0, 1, "ready", |node| node.status == "Ready");

    // Joining fails through a worker but works through a manager that is not the leader.
    let through = |number: usize, token: &str, by: usize| {
        let words = ["swarm", "join", "--token", token, &cluster.remote(by)];
        cluster[number].docker(&words)
    };
    let manager = cluster.token("manager");
    through(2, &manager, 1).refuses("is a worker: a node joins through a manager");
    assert_eq!(state(&cluster, 2), "inactive");
    through(2, &manager, 0).ok();
    cluster.sees(0, 2, "take part", |node| node.manager == "Reachable");

    // The timeout and its message match Docker's. `swarm leave` cancels the attempt.
    until("the client is told that it takes long", || {
        let said = late.said();
        said.contains("Timeout was reached before node joined")
            .then_some(())
    });
    assert_eq!(state(&cluster, 3), "pending");
    let why = cluster[3].info("{{.Swarm.Error}}");
    assert!(why.starts_with("no manager answers at"), "{why}");
    cluster[3].docker(&["swarm", "leave"]).ok();
    assert_eq!(state(&cluster, 3), "inactive");
    through(3, &token, 2).ok();
    cluster.sees(2, 3, "ready", |node| node.status == "Ready");
    assert_eq!(cluster.nodes().expect("told").len(), 4);
}

/// An interrupted upgrade must leave a unit that starts the agent.
#[test]
fn install_syncs_files_before_moving_them_into_place() {
    let board = Board::start("pi1");
    let [card, safe, programs] = ["card", "safe", "programs"].map(|of| board.folder().join(of));
    let folders = [
        "usr/local/bin",
        "etc/systemd/system",
        "run/systemd/system",
        "boot/firmware",
    ];
    for folder in folders.map(|of| card.join(of)).iter().chain([&programs]) {
        fs::create_dir_all(folder).expect("makes");
    }
    for (name, script) in BOARD {
        let program = programs.join(name);
        fs::write(&program, format!("#!/bin/sh\n{script}\n")).expect("writes");
        fs::set_permissions(&program, Permissions::from_mode(0o755)).expect("it runs");
    }
    let others = std::env::var("PATH").unwrap_or_default();
    let mut install = Command::new(root().join("cross/install"));
    let line = card.join("boot/firmware/cmdline.txt");
    fs::write(&line, "console=tty1 rootwait\n").expect("writes");
    install.args(["--limit-memory", "pi@pi1"]);
    install.env("SKEP_BIN", skep());
    install.env("SKEP_HOST", board.host());
    install.env("PATH", format!("{}:{others}", programs.display()));
    install.env("CARD", &card).env("SAFE", &safe);
    let said = run(&mut install);
    assert!(said.ok().contains("skep version "), "{said}");
    let line = fs::read_to_string(line).expect("it is there");
    assert_eq!(line, "console=tty1 rootwait cgroup_enable=memory\n");
    let safe = fs::read_to_string(safe).expect("it synced");
    for path in [
        "usr/local/bin/skep",
        "etc/systemd/system/skep.service",
        "etc/systemd/system/skep-containers.service",
    ] {
        let file = fs::metadata(card.join(path)).expect(path).ino().to_string();
        assert!(safe.lines().any(|of| of == file), "{path} came later");
    }
    let told = fs::read_to_string(card.join("told")).expect("systemd was told");
    assert!(
        told.contains("enable --quiet skep skep-containers\nrestart skep\n"),
        "{told}"
    );
}

/// A directory stands in for the SD card, and a shell for the node's systemd.
#[test]
fn node_with_a_prepared_sd_card_joins_automatically() {
    let cluster = Cluster::apart(2);
    cluster.init();
    let card = cluster[1].folder().join("card");
    let read = |path: &str| fs::read_to_string(card.join(path)).unwrap_or_default();
    for (path, text) in [
        ("etc/os-release", "ID=debian\n"),
        ("etc/group", "root:x:0:\n"),
        ("etc/hosts", "127.0.0.1 localhost\n127.0.1.1 raspberrypi\n"),
        ("etc/rpi-issue", "Raspberry Pi reference\n"),
        ("boot/cmdline.txt", "DO NOT EDIT THIS FILE\n"),
        ("boot/firmware/cmdline.txt", "console=tty1 rootwait\n"),
    ] {
        let path = card.join(path);
        fs::create_dir_all(path.parent().expect("it has a folder")).expect("makes");
        fs::write(path, text).expect("writes");
    }
    let swarm = format!("{}@{}", cluster.token("worker"), cluster.remote(0));
    let mut prepare = Command::new(root().join("cross/card"));
    prepare.args(["--name", "pi2", "--join", &swarm]).arg(&card);
    prepare.env("SKEP_BIN", skep());
    let [firmware, apart] = ["boot/firmware/cmdline.txt", "apart"].map(|of| card.join(of));
    fs::rename(&firmware, &apart).expect("moves");
    run(&mut prepare).refuses("mount the card's first partition, too");
    fs::rename(&apart, &firmware).expect("moves back");
    // Run twice to check that it is idempotent.
    for _ in 0..2 {
        run(&mut prepare).ok();
    }
    let cmdline = read("boot/firmware/cmdline.txt");
    assert_eq!(cmdline, "console=tty1 rootwait cgroup_enable=memory\n");
    assert_eq!(read("etc/hostname"), "pi2\n");
    assert_eq!(read("etc/group").matches("\ndocker:").count(), 1);
    assert!(read("etc/hosts").ends_with("127.0.1.1 pi2\n"));
    let wanted = card.join("etc/systemd/system/multi-user.target.wants");
    for unit in ["skep.service", "skep-join.service"] {
        assert!(wanted.join(unit).exists(), "{unit}");
    }

    let programs = card.join("usr/local/bin");
    let path = format!("PATH={}:/usr/bin:/bin", programs.display());
    let host = format!("SKEP_HOST={}", cluster[1].host());
    let join = card.join("etc/skep/join");
    let script = join.to_string_lossy();
    let words = ["env", &path, &host, "sh", &script];
    cluster[1].run(&words).ok();
    assert_eq!(state(&cluster, 1), "active");
    assert!(!join.exists(), "the token is gone when it was used");
}

fn state(cluster: &Cluster, number: usize) -> String {
    cluster[number].info("{{.Swarm.LocalNodeState}}")
}

/// Starts a background join to an unresponsive address and waits until it is pending.
fn join_beside(cluster: &Cluster, number: usize, token: &str, remote: &str) -> Beside {
    let words = ["swarm", "join", "--token", token, remote];
    let join = cluster[number].beside(Client::Docker, &words);
    until("it is pending", || {
        (state(cluster, number) == "pending").then_some(())
    });
    cluster.join_with(number, token).refuses(ALREADY);
    cluster[number].docker(&["swarm", "init"]).refuses(ALREADY);
    join
}
