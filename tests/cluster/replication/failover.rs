//! The primary's node dies, is cut off, loses the volume or returns from an old image.

use super::*;

#[test]
fn a_promotion_states_its_loss_and_the_old_primary_keeps_its_data() {
    let mut cluster = start(1, 2, "interval: 1h");
    let replica = copies(&cluster, 0, 2)[1];
    let synced = wait_for_writes(&cluster[1]);
    skep(&cluster[2], "volume sync shop_log").ok();
    let written = wait_for_writes(&cluster[1]);
    cluster[1].power_off();
    wait_for_text(&cluster[0], "doctor", "skep volume promote shop_data");
    wait_for_text(
        &cluster[0],
        "service ps --no-trunc shop_db",
        "which is down",
    );
    promote(&cluster, 0, 2 - replica).fails_with("has no complete copy");
    let asked = skep(
        &cluster[0],
        &format!("volume promote shop_data {}", cluster[replica].hostname()),
    );
    asked.fails_with("nothing was promoted");
    assert!(asked.out.contains("lags by"), "{}", asked.out);
    assert!(!files(&cluster[replica], DATA).exists());

    skep(&cluster[0], "service scale -d shop_db=0").ok();
    promote(&cluster, 0, replica).ok();
    let [data, log] = [DATA, "shop_log"].map(|it| rows(&cluster[replica], it));
    assert!(
        (synced..written).contains(&data) && (log..=log + 1).contains(&data),
        "{data} {log}"
    );
    skep(&cluster[0], "service scale -d shop_db=1").ok();
    wait_for_writes(&cluster[replica]);
    assert_eq!(copies(&cluster, 0, 2), [replica, 2 - replica]);

    cluster[1].power_on();
    wait_for_text(&cluster[0], "volume ps", "shop_data.diverged-1");
    skep(&cluster[1], "system prune -af --volumes").ok();
    skep(&cluster[1], "volume prune -af").ok();
    assert!(rows(&cluster[1], "shop_data.diverged-1") >= written);
    assert_eq!(cluster.container_count(1, "shop_db"), 0);
    skep(&cluster[0], "volume rm shop_data.diverged-1").ok();
    skep(&cluster[2], "volume rm --node n1 shop_log.diverged-1").ok();
    assert!(!files(&cluster[1], "shop_data.diverged-1").exists());
    assert!(!files(&cluster[1], "shop_log.diverged-1").exists());
}

#[test]
fn after_a_power_cut_the_newest_replica_is_named_and_promoted() {
    let mut cluster = start(1, 2, "interval: 1s, copies: 3");
    copies(&cluster, 0, 3);
    // Were the first of equals taken, it would be the manager.
    cluster[0].power_off();
    let synced = wait_for_writes(&cluster[1]);
    wait_for_text(&cluster[1], "volume sync shop_data", ": current");
    cluster[1].power_off();
    cluster[2].reboot();
    cluster[0].power_on();
    wait_for_text(
        &cluster[0],
        "volume ps shop_data",
        "the newest first: n2 (epoch 1, last change at 20",
    );
    let asked = skep(&cluster[0], "volume promote shop_data n0");
    assert!(
        asked.code == 1 && asked.out.contains("The replica on n2 is newer"),
        "{asked}"
    );
    let asked = skep(&cluster[0], "volume promote shop_data");
    assert!(asked.out.contains("of shop_data on n2"), "{asked}");
    promote(&cluster, 0, 0).ok();
    wait_for_text(
        &cluster[0],
        "volume ps",
        "n2 had data that the primary may lack",
    );
    wait_for_text(&cluster[0], "volume ps shop_data", "shop_data.diverged-1");
    assert!(rows(&cluster[2], "shop_data.diverged-1") >= synced);
}

#[test]
fn a_returning_primary_becomes_a_replica_and_keeps_only_what_it_never_sent() {
    let mut cluster = Cluster::start(1, 1);
    skep(
        &cluster[1],
        "volume create -d replicated -o interval=1h shop_data",
    )
    .ok();
    fs::write(files(&cluster[1], DATA).join("large"), vec![7; 4 << 20]).unwrap();
    for has_late_write in [false, true] {
        wait_for_text(&cluster[0], "volume sync shop_data", ": current");
        if has_late_write {
            fs::write(files(&cluster[1], DATA).join("late"), "sale").unwrap();
        }
        cluster[1].power_off();
        promote(&cluster, 0, 0).ok();
        let sent = cluster[0].sent_bytes();
        cluster[1].power_on();
        assert_eq!(copies(&cluster, 0, 2), [0, 1]);
        assert!(cluster[0].sent_bytes() - sent < 1 << 20);
        let kept = fs::read_dir(files(&cluster[1], "shop_data.diverged-1"));
        let kept = kept.map(|all| {
            all.map(|file| file.unwrap().file_name())
                .collect::<Vec<_>>()
        });
        assert_eq!(kept.ok(), has_late_write.then(|| vec!["late".into()]));
        move_to(&cluster, 0, 1).ok();
    }
}

#[test]
fn a_routers_reboot_does_not_stop_a_task_that_could_fail_over() {
    let cluster = Cluster::start(3, 0);
    cluster.load("busybox");
    deploy(&cluster[0], &replicated("failover: auto"), "").ok();
    let primary = &cluster[copies(&cluster, 0, 2)[0]];
    wait_for_writes(primary);
    let container = skep(primary, "ps -q").ok().to_owned();
    let before = rows(primary, DATA);
    (0..3).for_each(|node| cluster[node].disconnect());
    // At five rows a second, that is twice the shortest lease.
    within(PATIENCE, "the task writes on", || {
        (rows(primary, DATA) > before + 60).then_some(())
    });
    (0..3).for_each(|node| cluster[node].reconnect());
    copies(&cluster, 0, 2);
    assert_eq!(skep(primary, "ps -q").ok(), container);
}

#[test]
fn a_shutdown_loses_no_row_and_an_agents_exit_none_from_before_it() {
    for is_shutdown in [true, false] {
        let mut cluster = Cluster::start(1, 1);
        if is_shutdown {
            cluster[1].stop_agent();
            cluster[1].set_flags(&["--drain-on-exit"]);
            cluster[1].start_agent();
        }
        start_service(&cluster, "interval: 1h");
        let mut written = wait_for_writes(&cluster[1]);
        cluster[1].stop_agent();
        cluster[1].power_off();
        if is_shutdown {
            written = rows(&cluster[1], DATA);
        }
        skep(&cluster[0], "service scale -d shop_db=0").ok();
        promote(&cluster, 0, 0).ok();
        assert!(rows(&cluster[0], DATA) >= written, "{is_shutdown}");
        let history = skep(&cluster[0], "compose -p shop history");
        let is_whole = history.ok().contains("no write was lost");
        assert_eq!(is_whole, is_shutdown, "{history}");
    }
}

#[test]
fn an_isolated_primary_stops_before_a_replica_takes_over() {
    let cluster = start(3, 0, "interval: 1s, failover: auto");
    let replica = copies(&cluster, 0, 2)[1];
    cluster[1].disconnect();
    within(PATIENCE, "the failover", || {
        files(&cluster[replica], DATA).exists().then_some(())
    });
    let written = rows(&cluster[1], DATA);
    wait_for_writes(&cluster[replica]);
    cluster[1].reconnect();
    wait_for_text(&cluster[0], "volume ps", "shop_data.diverged-1");
    assert_eq!(rows(&cluster[1], "shop_data.diverged-1"), written);
}

#[test]
fn an_older_or_missing_primary_overwrites_nothing() {
    let mut cluster = start(1, 1, "interval: 1s");
    let dir = cluster[1].data_dir().join("volumes");
    let while_off = |cluster: &mut Cluster, script: &str| {
        cluster[1].power_off();
        skep_tests::run(
            std::process::Command::new("sh")
                .args(["-ec", script])
                .current_dir(&dir),
        )
        .ok();
        cluster[1].power_on();
    };
    while_off(&mut cluster, "mkdir ../image; cp -a shop_* ../image");
    for (script, warning) in [
        ("rm -r shop_*; mv ../image/* .", "newer than the primary"),
        ("rm -r shop_data", "has lost its primary"),
    ] {
        wait_for_writes(&cluster[1]);
        fs::write(files(&cluster[1], DATA).join("late"), script).unwrap();
        (0..3).for_each(|_| wait_for_text(&cluster[0], "volume sync shop_data", ": current"));
        while_off(&mut cluster, script);
        wait_for_text(&cluster[0], "volume ps", warning);
        skep(&cluster[0], "volume sync shop_data").fails();
        if script.contains("image") {
            wait_for_text(&cluster[0], "service ps --no-trunc shop_db", warning);
        }
        until("the task has stopped", || {
            (cluster.container_count(1, "shop_db") == 0).then_some(())
        });
        assert_eq!(files(&cluster[1], DATA).exists(), script.contains("image"));
        promote(&cluster, 0, 0).ok();
        assert_eq!(
            fs::read_to_string(files(&cluster[0], DATA).join("late")).unwrap(),
            script
        );
        move_to(&cluster, 0, 1).ok();
    }
}

#[test]
fn rounds_need_no_manager_and_a_replica_outlives_its_swarm() {
    let mut cluster = start(1, 2, "interval: 1s, copies: 3");
    copies(&cluster, 0, 3);
    cluster[0].power_off();
    cluster[1].reboot();
    let synced = wait_for_writes(&cluster[1]);
    within(PATIENCE, "a round", || {
        skep(&cluster[1], "volume sync shop_data")
            .out
            .contains(": current")
            .then_some(())
    });
    cluster[1].power_off();

    let survivor = &cluster[2];
    skep(survivor, "swarm leave --force").ok();
    skep(
        survivor,
        &format!("swarm init --advertise-addr {}", survivor.address()),
    )
    .ok();
    skep(survivor, "run -v shop_data:/d busybox true").fails_with("only a replica");
    deploy(survivor, "{}", "").ok();
    wait_for_text(
        survivor,
        "service ps --no-trunc shop_db",
        "skep volume promote",
    );
    promote(&cluster, 2, 2).ok();
    assert!(rows(survivor, DATA) >= synced);
    wait_for_writes(survivor);
}

#[test]
fn a_swarm_that_is_restored_to_before_the_adoption_follows_the_data() {
    let cluster = Cluster::start(1, 1);
    cluster.load("busybox");
    let manager = &cluster[0];
    let dir = cluster[0].dir().display().to_string();
    skep(&cluster[1], "volume create shop_data").ok();
    until("the leader knows it", || {
        manager.api("GET", "/skep/v1/volumes", None).json[0]
            .as_object()
            .map(drop)
    });
    deploy(manager, "{}", "").ok();
    wait_for_writes(&cluster[1]);
    fs::write(format!("{dir}/phrase"), "open sesame, please").unwrap();
    let backup = format!("{dir}/backup --passphrase-file {dir}/phrase");
    skep(manager, &format!("swarm backup -o {backup}")).ok();
    deploy(manager, &replicated(""), "").ok();
    copies(&cluster, 0, 2);
    move_to(&cluster, 0, 0).ok();
    assert_eq!(copies(&cluster, 0, 2), [0, 1]);
    wait_for_writes(manager);

    skep(manager, "swarm leave --force").ok();
    skep(
        manager,
        &format!(
            "swarm init --advertise-addr {} --restore {backup}",
            manager.address()
        ),
    )
    .ok();
    wait_for_text(manager, "volume sync shop_data", ": current");
    wait_for_writes(manager);
    assert!(!files(&cluster[1], DATA).exists());
}

#[test]
fn a_restored_swarm_follows_a_volume_to_a_node_that_it_did_not_list() {
    let cluster = start(1, 2, "interval: 1s, copies: 2");
    let manager = &cluster[0];
    if copies(&cluster, 0, 2)[1] == 2 {
        skep(manager, "node update --availability drain n2").ok();
        until("the replica has left", || {
            (copies(&cluster, 0, 2) == [1, 0]).then_some(())
        });
        skep(manager, "node update --availability active n2").ok();
    }
    let dir = manager.dir().display().to_string();
    fs::write(format!("{dir}/phrase"), "open sesame, please").unwrap();
    let backup = format!("{dir}/backup --passphrase-file {dir}/phrase");
    skep(manager, &format!("swarm backup -o {backup}")).ok();
    move_to(&cluster, 0, 2).ok();
    skep(manager, "swarm leave --force").ok();
    let address = manager.address();
    skep(
        manager,
        &format!("swarm init --advertise-addr {address} --restore {backup}"),
    )
    .ok();
    wait_for_text(
        manager,
        "volume ps shop_data --format {{.Role}}:{{.Node}}",
        "primary:n2",
    );
    wait_for_text(manager, "service ls", "1/1");
    wait_for_writes(&cluster[2]);
}

#[test]
fn a_replica_takes_over_from_a_read_only_card() {
    // Node 1 is a Raft follower, and node 0 is the leader.
    for primary in [1, 0] {
        let cluster = Cluster::start_on_disks(3, 128);
        start_service(&cluster, "interval: 1s, failover: auto");
        move_to(&cluster, 2, primary).ok();
        let replica = copies(&cluster, 2, 2)[1];
        let synced = wait_for_writes(&cluster[primary]);
        skep(&cluster[2], "volume sync shop_data").ok();
        cluster[primary].fail_disk();
        assert!(wait_for_writes(&cluster[replica]) > synced);
        until("the old task has stopped", || {
            (cluster.container_count(primary, "shop_db") == 0).then_some(())
        });
    }
}

#[test]
fn errors_of_the_primarys_disk_name_that_side_and_a_remedy_that_works() {
    let cluster = Cluster::start_on_disks(3, 128);
    start_service(&cluster, "interval: 1s, copies: 3");
    copies(&cluster, 0, 3);
    let manager = &cluster[0];
    let file = cluster[0].dir().join("data.tar");
    let cases: [(fn(&Node), _); 2] = [
        (Node::fill_disk, "on the primary's node"),
        (
            Node::fail_disk,
            "n1 has a read-only disk: repair that, or choose a copy",
        ),
    ];
    for (fail, warning) in cases {
        within(PATIENCE, warning, || {
            fail(&cluster[1]);
            skep(manager, "volume ps")
                .err
                .contains(warning)
                .then_some(())
        });
        // Only an export to a file needs no room on the node.
        let export = "volume export shop_data --node n1";
        skep(manager, export).fails_with("-o");
        skep(manager, &format!("{export} -o {}", file.display())).ok();
    }
    assert!(
        promote(&cluster, 0, 0)
            .ok()
            .contains("The disk of n1 takes no writes")
    );
    wait_for_writes(manager);
}

#[test]
fn an_import_reaches_the_replica_and_replaces_a_volume_whose_primary_is_dead() {
    let mut cluster = Cluster::start(1, 1);
    let file = cluster[0].dir().join("data.tar").display().to_string();
    skep(&cluster[0], "volume create source").ok();
    fs::write(files(&cluster[0], "source").join("file"), "precious").unwrap();
    skep(&cluster[0], &format!("volume export source -o {file}")).ok();
    skep(
        &cluster[1],
        "volume create -d replicated -o interval=1h shop_data",
    )
    .ok();
    copies(&cluster, 0, 2);
    let import = format!("volume import shop_data {file}");
    let export = format!("volume export shop_data -o {file}");
    skep(&cluster[0], &import).ok();
    // A round that has only staged the file is lost with the primary.
    until("the replica has committed it", || {
        let exported = skep(&cluster[0], &format!("{export} --node n0"));
        let archive = String::from_utf8_lossy(&fs::read(&file).ok()?).into_owned();
        (exported.code == 0 && archive.contains("precious")).then_some(())
    });

    cluster[1].power_off();
    wait_for_text(&cluster[0], "volume ps", "which is down");
    let exported = skep(&cluster[0], &export);
    assert!(
        exported.code == 0 && exported.err.contains("this is the replica on n0"),
        "{exported}"
    );
    skep(&cluster[0], &format!("{export} --node n0")).ok();
    skep(&cluster[0], &format!("{export} --node n1")).fails_with("volume promote shop_data");
    skep(&cluster[0], "volume rm shop_data").ok();
    skep(&cluster[0], &import).ok();
    assert!(files(&cluster[0], DATA).join("file").exists());
}

#[test]
fn a_node_that_leaves_names_the_primaries_that_it_takes_along() {
    let cluster = Cluster::start(1, 1);
    skep(&cluster[0], "volume create -d replicated stays").ok();
    skep(&cluster[1], "volume create -d replicated leaves").ok();
    let left = skep(&cluster[1], "swarm leave");
    assert!(
        left.err.contains("volume leaves") && !left.err.contains("volume stays"),
        "{left}"
    );

    fs::write(files(&cluster[1], "leaves").join("late"), "").unwrap();
    cluster.join(1, "worker").ok();
    let promote = format!(
        "volume promote -f leaves {}",
        cluster[1].info("{{.Swarm.NodeID}}")
    );
    until(&promote, || {
        (skep(&cluster[0], &promote).code == 0).then_some(())
    });
    assert!(files(&cluster[1], "leaves").join("late").exists());
}
