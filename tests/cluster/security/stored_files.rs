//! Checks which secrets and configs a node stores on its disk, and for how long.

use crate::services::waits::{create_file, skep};
use skep_tests::{Cluster, Node, dir_contains, until};

/// A service's name, the command that creates its file, its label, and whether the file is stored.
const CASES: [(&str, &str, &str, bool); 5] = [
    ("plain", "config create", "x", true),
    ("live", "config create --template-driver catalog", "x", true),
    ("shy", "config create", "skep.store-on-disk=none", false),
    ("vault", "secret create", "x", false),
    ("kiosk", "secret create", "skep.store-on-disk=all", true),
];

fn content(name: &str) -> String {
    format!("opensesame-{name}")
}

fn wait_for_task(node: &Node, name: &str) {
    until(&format!("{name} has its file"), || {
        let task = skep(node, &format!("ps -q --filter name=^{name}"));
        (node.skep(&["exec", task.ok(), "cat", "/file"]).out == content(name)).then_some(())
    });
}

fn wait_for_disk(node: &Node, name: &str, is_stored: bool) {
    until(&format!("{name} is stored: {is_stored}"), || {
        (dir_contains(&node.data_dir(), &content(name)) == is_stored).then_some(())
    });
}

#[test]
fn stored_files_outlast_a_boot_without_a_manager_but_not_their_tasks() {
    let mut cluster = Cluster::start_with_defaults(1, 1);
    cluster.load("busybox");
    for (name, create, label, _) in CASES {
        create_file(&cluster[0], &format!("{create} {name}"), &content(name));
        let kind = create.split(' ').next().expect("has a noun");
        let service = format!(
            "service create -d --name {name} --mode global --label {label} --stop-signal KILL \
             --{kind} source={name},target=/file busybox sleep 1d"
        );
        skep(&cluster[0], &service).ok();
    }
    for (name, .., is_stored) in CASES {
        wait_for_task(&cluster[1], name);
        wait_for_disk(&cluster[1], name, is_stored);
    }
    cluster[0].kill_agent();
    cluster[1].reboot();
    for (name, ..) in CASES.into_iter().filter(|case| case.3) {
        wait_for_task(&cluster[1], name);
    }
    cluster[0].start_agent();
    wait_for_task(&cluster[1], "vault");

    for autolock in [true, false] {
        skep(&cluster[0], &format!("swarm update --autolock={autolock}")).ok();
        for name in ["plain", "kiosk"] {
            wait_for_disk(&cluster[0], name, !autolock);
        }
    }
    skep(&cluster[0], "service rm plain").ok();
    wait_for_disk(&cluster[1], "plain", false);
    skep(
        &cluster[0],
        "service update -d --label-rm skep.store-on-disk kiosk",
    )
    .ok();
    wait_for_disk(&cluster[1], "kiosk", false);
    skep(&cluster[1], "swarm leave").ok();
    wait_for_disk(&cluster[1], "live", false);
}
