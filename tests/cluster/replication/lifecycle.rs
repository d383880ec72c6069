//! Creation, lag, repair and removal.

use super::*;
use skep_tests::{dir_contains, run};
use std::process::Command;

#[test]
fn a_volume_is_verified_rebuilt_and_removed_on_all_nodes() {
    let mut cluster = Cluster::start(1, 2);
    cluster.load("busybox");
    let create = |flags: &str| {
        cluster[0].docker(
            &format!("volume create -d replicated {flags}")
                .split(' ')
                .collect::<Vec<_>>(),
        )
    };
    create("-o copies=0 shop_data").fails_with("use 1 to 5");
    create("../x").fails_with("invalid name");
    deploy(&cluster[0], &replicated("intervall: 1s"), "").fails_with("the options are");
    deploy(&cluster[0], &replicated(""), "mode: global").fails_with("a global service");
    skep(
        &cluster[0],
        "run --volume-driver replicated -v other:/d busybox true",
    )
    .fails_with("volume create --driver replicated");
    create("-o interval=1s shop_data").ok();
    skep(&cluster[0], "run --name user -v shop_data:/d busybox true").ok();
    fs::write(files(&cluster[0], DATA).join("file"), "precious").unwrap();
    assert!(
        skep(&cluster[2], "volume verify shop_data")
            .ok()
            .contains("identical")
    );
    let replica = copies(&cluster, 0, 2)[1];
    let shown = cluster[2].docker(&[
        "volume",
        "inspect",
        "-f",
        "{{.Driver}} {{.Options.interval}}{{range .Status.Copies}} {{.Role}}{{end}}",
        DATA,
    ]);
    assert_eq!(shown.ok(), "replicated 1s primary replica");

    let store = |cluster: &Cluster, n: usize| cluster[n].data_dir().join("volumes");
    let rot = "for file in $(grep -rlx precious .); do printf P 1<> $file; done";
    run(Command::new("sh")
        .args(["-ec", rot])
        .current_dir(store(&cluster, replica)))
    .ok();
    skep(&cluster[0], "volume verify shop_data").fails_with("differed in [\"file\"]");
    skep(&cluster[0], "volume verify shop_data").ok();
    assert!(!dir_contains(&store(&cluster, 3 - replica), "precious"));

    cluster[replica].power_off();
    skep(
        &cluster[0],
        &format!("node rm -f {}", cluster[replica].hostname()),
    )
    .ok();
    assert_eq!(copies(&cluster, 0, 2), [0, 3 - replica]);
    let other = &cluster[3 - replica];
    skep(other, "volume rm shop_data").fails_with("in use");
    skep(&cluster[0], "rm user").ok();
    skep(&cluster[0], "volume prune -af").ok();
    assert!(files(&cluster[0], DATA).exists());
    skep(other, "volume rm shop_data").ok();
    until("the copies are deleted", || {
        [0, 3 - replica]
            .iter()
            .all(|n| !dir_contains(&store(&cluster, *n), "precious"))
            .then_some(())
    });
    deploy(&cluster[0], &replicated(""), "").ok();
    let primary = copies(&cluster, 0, 2)[0];
    assert!(!files(&cluster[primary], DATA).join("file").exists());
}

#[test]
fn a_restricted_worker_holds_only_what_its_services_could_mount() {
    let cluster = Cluster::start(1, 2);
    cluster.load("busybox");
    let manager = &cluster[0];
    skep(manager, "swarm update --worker-access none").ok();
    skep(manager, "volume create -d replicated -o copies=3 shop_data").ok();
    let nodes = || {
        skep(manager, "volume ps shop_data --format {{.Node}}")
            .out
            .lines()
            .count()
    };
    assert_eq!(nodes(), 1);
    let options = replicated("interval: 1s, copies: 3");
    deploy(manager, &options, "").ok();
    copies(&cluster, 0, 3);
    deploy(
        manager,
        &options,
        "placement: {constraints: [node.hostname!=n2]}",
    )
    .ok();
    let replicas = cluster[2].data_dir().join("volumes/.replication/replicas");
    until("the worker has deleted its replica", || {
        (!replicas.join(DATA).exists()).then_some(())
    });
    skep(manager, "stack rm shop").ok();
    skep(manager, "volume ps").ok();
    assert_eq!(nodes(), 2);
}

#[test]
fn a_round_that_cannot_fit_its_pause_says_so_and_a_move_still_works() {
    let mut cluster = Cluster::unjoined(2);
    // The test's own directory may have reflinks.
    cluster[0].stop_agent();
    cluster[0].use_disk(400);
    cluster[0].start_agent();
    cluster.init();
    cluster.join(1, "worker").ok();
    cluster.load("busybox");
    skep(
        &cluster[0],
        "volume create -d replicated -o interval=2s -o max-pause=2ms shop_data",
    )
    .ok();
    let script = "trap exit TERM; yes | head -c 60000000 > /d/large; while :; do date +%s$RANDOM 1<> /d/large; usleep 100000; done";
    cluster[0]
        .skep(&[
            "service",
            "create",
            "-d",
            "--name",
            "db",
            "--mount",
            "src=shop_data,dst=/d",
            "busybox",
            "sh",
            "-c",
            script,
        ])
        .ok();
    until("the file is whole", || {
        files(&cluster[0], DATA)
            .join("large")
            .metadata()
            .ok()
            .filter(|it| it.len() == 60_000_000)
    });
    wait_for_text(&cluster[0], "doctor", "with max-pause=2ms");
    skep(&cluster[0], "volume sync shop_data").fails_with("max-pause");
    move_to(&cluster, 0, 1).ok();
}

#[test]
fn a_full_replica_is_replaced_and_gives_its_space_back() {
    let mut cluster = Cluster::unjoined(3);
    cluster[1].stop_agent();
    cluster[1].use_disk(32);
    cluster[1].start_agent();
    cluster.init();
    cluster.join(1, "worker").ok();
    skep(
        &cluster[0],
        "volume create -d replicated -o interval=1s shop_data",
    )
    .ok();
    assert_eq!(copies(&cluster, 0, 2), [0, 1]);
    fs::write(
        files(&cluster[0], DATA).join("large"),
        "precious".repeat(5 << 20),
    )
    .unwrap();
    skep(&cluster[0], "volume sync shop_data").fails_with("disk is full");
    move_to(&cluster, 0, 1).fails_with("full");
    cluster.join(2, "worker").ok();
    assert_eq!(copies(&cluster, 0, 2), [0, 2]);
    until("the space is free", || {
        (!dir_contains(&cluster[1].data_dir().join("volumes"), "precious")).then_some(())
    });
}
