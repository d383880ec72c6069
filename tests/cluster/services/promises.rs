//! Checks the promises about data, updates and sick nodes with real processes.

use super::waits::{create_file, skep};
use skep_tests::{Cluster, Node, until};

const QUICK: &str = "--stop-signal KILL --update-monitor 1s --rollback-monitor 1s";

fn wait_for_output(node: &Node, line: &str, text: &str) {
    until(&format!("`{line}` shows {text}"), || {
        let output = skep(node, line);
        (output.out.contains(text) || output.err.contains(text)).then_some(())
    });
}

/// Returns the IDs of a service's running containers on a node.
fn containers(node: &Node, service: &str) -> String {
    skep(node, &format!("ps -q --filter name=^{service}"))
        .ok()
        .to_owned()
}

#[test]
fn a_database_stays_with_its_volume_until_its_owner_gives_that_up() {
    let mut cluster = Cluster::start(1, 1);
    cluster.load("busybox");
    let manager = &cluster[0];
    let worker = &cluster[1];
    let name = worker.hostname().to_owned();
    let create = |service: &str, flags: &str| {
        skep(
            manager,
            &format!("service create --name {service} {QUICK} {flags} busybox sleep 1d"),
        )
        .ok();
    };
    let in_task = |service: &str, command: &str| {
        skep(
            worker,
            &format!("exec {} {command}", containers(worker, service)),
        )
        .ok();
    };
    let volume = "--mount src=data,dst=/data";
    let on_worker = "--constraint node.role==worker";
    create("ballast", &format!("-d {on_worker}"));
    create("db", &format!("{volume} {on_worker}"));
    in_task("db", "touch /data/order");

    skep(
        manager,
        "service update --constraint-rm node.role==worker --env-add A=1 db",
    )
    .ok();
    in_task("db", "ls /data/order");
    skep(manager, "service rm db").ok();
    for service in ["db", "backup"] {
        create(service, volume);
        in_task(service, "ls /data/order");
    }

    let drain = skep(manager, &format!("node update --availability drain {name}"));
    assert!(
        drain.err.contains("data (used by backup and db)"),
        "{drain}"
    );
    let ps = "service ps --no-trunc db";
    wait_for_output(manager, ps, &format!("its volumes are on {name}"));

    cluster[1].power_off();
    let manager = &cluster[0];
    wait_for_output(manager, "doctor", "is down, and holds data");
    let removal = skep(manager, &format!("node rm {name}"));
    assert!(removal.err.contains("stay behind"), "{removal}");
    for line in [ps, "doctor"] {
        wait_for_output(manager, line, "`skep service accept-data db`");
    }
    assert!(containers(manager, "db").is_empty());
    skep(manager, "service accept-data db").ok();
    until("it runs", || {
        (!containers(manager, "db").is_empty()).then_some(())
    });
}

#[test]
fn a_bad_release_that_is_deployed_twice_is_rolled_back_to_the_good_one() {
    let cluster = Cluster::start(1, 0);
    cluster.load("busybox");
    let node = &cluster[0];
    create_file(node, "secret create old", "1");
    let flags = "--replicas 2 --secret old --update-failure-action rollback";
    let check = "--health-cmd true --health-interval 1s --health-retries 3";
    skep(
        node,
        &format!("service create --name web {QUICK} {flags} {check} busybox sleep 1d"),
    )
    .ok();
    let untouched = containers(node, "web.2");
    for _ in 0..2 {
        skep(node, "service update -d --health-cmd false web").ok();
    }
    wait_for_output(node, "service inspect web", "rollback_completed");
    cluster.wait_for_tasks(0, "web", 2, &[]);
    assert_eq!(containers(node, "web.2"), untouched);

    let before = containers(node, "web");
    skep(
        node,
        "service update -d --mount-add type=bind,src=/missing,dst=/m web",
    )
    .ok();
    wait_for_output(node, "service inspect web", "rollback_completed");
    assert_eq!(containers(node, "web"), before);

    skep(node, "service update --secret-rm old --no-healthcheck web").ok();
    skep(node, "secret rm old").ok();
    skep(node, "service rollback web").fails_with("secret old, which was removed");
}

#[test]
fn a_worker_with_a_read_only_disk_is_named_and_blocks_no_update() {
    let mut cluster = Cluster::unjoined(2);
    cluster[1].stop_agent();
    cluster[1].use_disk(64);
    cluster[1].start_agent();
    cluster.init();
    cluster.join(1, "worker").ok();
    cluster.load("busybox");
    let manager = &cluster[0];
    skep(
        manager,
        &format!("service create --name web --replicas 2 {QUICK} busybox sleep 1d"),
    )
    .ok();
    assert_eq!(cluster.task_nodes(0, "web"), [0, 1]);
    cluster[1].fail_disk();
    skep(manager, "service update --env-add A=1 web").ok();
    assert_eq!(cluster.wait_for_tasks(0, "web", 2, &[1]), [0, 0]);
    assert_eq!(cluster.container_count(1, "web"), 0);
    for line in ["node ls", "doctor"] {
        wait_for_output(manager, line, "until it can write to its disk");
    }
}

#[test]
fn no_task_stops_for_one_whose_process_cannot_start() {
    let cluster = Cluster::start(1, 0);
    cluster.load("busybox");
    let node = &cluster[0];
    create_file(node, "config create script", "#!/bin/sh\nexec sleep 1d\n");
    let flags = "--update-failure-action rollback";
    skep(
        node,
        &format!("service create --name web {QUICK} {flags} busybox sleep 1d"),
    )
    .ok();
    let before = containers(node, "web");
    for (mistake, error) in [
        ("--user ghost", "unable to find user ghost"),
        ("--group-add ghosts", "group ghosts"),
        ("--entrypoint /nope", "no such file or directory"),
        ("--entrypoint nope", "executable file not found"),
        ("--entrypoint /etc/passwd", "permission denied"),
        ("--workdir /etc/passwd", "not a directory"),
        ("--sysctl-add net.core.nope=1", "no such setting"),
    ] {
        skep(node, &format!("service update -d {mistake} web")).ok();
        wait_for_output(node, "service ps --no-trunc web", error);
        wait_for_output(node, "service inspect web", "rollback_completed");
        assert_eq!(containers(node, "web"), before, "{mistake}");
    }
    for mounted in [
        "--config-add source=script,target=/bin/go,mode=0555 --entrypoint go",
        "--mount-add type=bind,src=/bin,dst=/host,ro --workdir /host --entrypoint ./busybox",
    ] {
        skep(node, &format!("service update {mounted} web")).ok();
    }
}

#[test]
fn a_node_names_a_lost_volume_and_keeps_its_task_when_its_disk_is_full() {
    let mut cluster = Cluster::unjoined(2);
    cluster[1].stop_agent();
    cluster[1].use_disk(64);
    cluster[1].start_agent();
    cluster.init();
    cluster.join(1, "worker").ok();
    cluster.load("busybox");
    let flags = "--mount src=data,dst=/data --constraint node.role==worker";
    skep(
        &cluster[0],
        &format!("service create --name db {QUICK} {flags} busybox sleep 1d"),
    )
    .ok();
    cluster[1].power_off();
    std::fs::remove_dir_all(cluster[1].data_dir().join("volumes/data")).unwrap();
    cluster[1].power_on();
    let manager = &cluster[0];
    let worker = &cluster[1];
    let ps = "service ps --no-trunc db";
    wait_for_output(manager, ps, "accept-data");
    wait_for_output(worker, "doctor", "the volume's files are gone");
    assert!(containers(worker, "db").is_empty());
    skep(manager, "service accept-data db").ok();

    let before = until("it runs", || {
        Some(containers(worker, "db")).filter(|it| !it.is_empty())
    });
    // Enough for the container's directories, but not for its start.
    let spare = worker.data_dir().join("spare");
    std::fs::write(&spare, [1; 64 << 10]).unwrap();
    worker.fill_disk();
    std::fs::remove_file(spare).unwrap();
    skep(manager, "service update -d --env-add A=1 db").ok();
    wait_for_output(manager, ps, "no space left");
    assert_eq!(containers(worker, "db"), before);
}

#[test]
fn a_leader_with_a_full_disk_says_which_changes_may_still_take_effect() {
    let mut cluster = Cluster::unjoined(1);
    cluster[0].stop_agent();
    cluster[0].use_disk(64);
    cluster[0].start_agent();
    cluster.init();
    let node = &cluster[0];
    let file = cluster[0].dir().join("config");
    std::fs::write(&file, vec![b'x'; 400 << 10]).unwrap();
    let create = |name: &str| skep(node, &format!("config create {name} {}", file.display()));
    node.fill_disk();
    let failed = (0..20)
        .map(|n| create(&format!("c{n}")))
        .find(|it| it.code != 0);
    failed.unwrap().fails_with("stays queued");
    create("refused").fails_with("Nothing was changed");
    node.free_disk();
    until("it writes again", || {
        (create("later").code == 0).then_some(())
    });
    assert!(!skep(node, "config ls").ok().contains("refused"));
}

#[test]
fn a_stack_with_a_dependency_cycle_is_refused() {
    let cluster = Cluster::start(1, 0);
    cluster.load("busybox");
    let service = |other| {
        format!("{{image: busybox, deploy: {{labels: {{skep.depends-on: '{other}:started'}}}}}}")
    };
    let stack = format!("services: {{a: {}, b: {}}}", service("b"), service("a"));
    let args = ["stack", "deploy", "-c", "-", "shop"];
    let output = cluster[0].client_with_input(skep_tests::Client::Skep, &args, stack.as_bytes());
    output.fails_with("shop_a is in a dependency cycle");
    assert_eq!(skep(&cluster[0], "service ls -q").ok(), "");
}
