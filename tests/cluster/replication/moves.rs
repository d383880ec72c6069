//! Adoption and planned moves.

use super::*;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;

#[test]
fn a_local_volume_is_adopted_in_place_and_moves_without_losing_a_row() {
    let cluster = Cluster::start(1, 2);
    cluster.load("busybox");
    let manager = &cluster[0];
    let host = |n: usize| cluster[n].hostname();
    let pinned = |n| format!("placement: {{constraints: [node.hostname=={}]}}", host(n));
    deploy(manager, "{}", &pinned(2)).ok();
    wait_for_writes(&cluster[2]);
    let inode = || {
        files(&cluster[2], DATA)
            .join("rows")
            .metadata()
            .unwrap()
            .ino()
    };
    let before = inode();
    deploy(manager, &replicated("interval: 1h"), "").ok();
    let nodes = copies(&cluster, 0, 2);
    assert_eq!((nodes[0], inode()), (2, before));
    wait_for_text(
        manager,
        "service inspect shop_db -f {{.UpdateStatus.State}}",
        "completed",
    );

    let replica = nodes[1];
    let empty = 1 - nodes[1];
    skep(&cluster[replica], "run --rm -v shop_data:/d busybox true")
        .fails_with("its primary is on");
    skep(
        &cluster[2],
        "run -d --name guest -v shop_log:/d busybox sleep 1d",
    )
    .ok();
    move_to(&cluster, 0, replica).fails_with("container guest uses it");
    skep(&cluster[2], "kill guest").ok();
    move_to(&cluster, 1, empty).ok();
    wait_for_writes(&cluster[empty]);
    skep(&cluster[2], "start guest").fails_with("its primary is on");

    skep(
        manager,
        &format!("node update --availability drain {}", host(empty)),
    )
    .ok();
    let next = until("the drain moves it", || {
        Some(copies(&cluster, 0, 2)).filter(|it| !it.contains(&empty))
    });
    wait_for_writes(&cluster[next[0]]);
    move_to(&cluster, 0, empty).fails_with("takes no tasks");
    deploy(manager, &replicated("interval: 1h"), &pinned(next[1])).ok();
    until("the constraint moves it", || {
        (copies(&cluster, 0, 2)[0] == next[1]).then_some(())
    });
    wait_for_writes(&cluster[next[1]]);
    move_to(&cluster, 0, next[0]).fails_with("constraints not satisfied");

    // A lost row would have been written twice.
    let logs = skep(manager, "service logs --raw shop_db");
    assert!(logs.lines().len() > 10);
    assert_eq!(BTreeSet::from_iter(logs.lines()).len(), logs.lines().len());
    assert_eq!(skep(manager, "volume ps").err, "");
}

#[test]
fn a_move_leaves_no_local_volume_behind_unasked() {
    let cluster = start(1, 1, "");
    skep(
        &cluster[0],
        "service update --mount-add src=cache,dst=/cache shop_db",
    )
    .ok();
    move_to(&cluster, 0, 0).fails_with("its local volume cache would stay behind");
    skep(
        &cluster[0],
        "service update -d --label-add skep.sticky=false shop_db",
    )
    .ok();
    move_to(&cluster, 0, 0).ok();
    wait_for_writes(&cluster[0]);
}

#[test]
fn a_volume_is_adopted_on_a_node_that_its_task_must_leave() {
    let pinned = |n: usize| format!("placement: {{constraints: [node.hostname==n{n}]}}");
    for availability in ["active", "drain"] {
        let cluster = Cluster::start(1, 1);
        cluster.load("busybox");
        deploy(&cluster[0], "{}", &pinned(1)).ok();
        wait_for_writes(&cluster[1]);
        fs::write(files(&cluster[1], DATA).join("mark"), "").unwrap();
        skep(
            &cluster[0],
            &format!("node update --availability {availability} n1"),
        )
        .ok();
        deploy(&cluster[0], &replicated("interval: 1h"), &pinned(0)).ok();
        wait_for_writes(&cluster[0]);
        assert!(
            files(&cluster[0], DATA).join("mark").exists(),
            "{availability}"
        );
    }
}
