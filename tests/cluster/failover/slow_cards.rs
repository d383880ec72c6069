//! Bulk writes on slow disks: bounded dirty data, layers written once, and no elections.

use skep_tests::{Client, Cluster, Lan, Node, noise_image, noise_tar, run, until};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

/// The size of each bulk write.
const BYTES: u64 = 24 << 20;
/// The agent's bound, and some room for metadata.
const DIRTY_BYTES_MAX: u64 = 11 << 20;
/// Rates in bytes per second. No fsync ends at the second.
const CARD: u64 = 20_000_000;
const CRAWL: u64 = 100;
/// Longer than any election timeout, and than a leader tolerates a failing disk.
const STALL: Duration = Duration::from_secs(10);

fn sync(node: &Node) {
    run(Command::new("sync").arg("-f").arg(node.data_dir())).ok();
}

/// Runs `work`, and checks the node's dirty data meanwhile, and that it writes `copies` of `BYTES`.
fn check_writes(node: &Node, what: &str, copies: u64, work: impl FnOnce() + Send) {
    // ext4 counts a block as used as soon as it is dirty.
    let counters = || {
        let stats = rustix::fs::statvfs(node.data_dir()).unwrap();
        (
            (stats.f_blocks - stats.f_bfree) * stats.f_frsize,
            node.disk_written_bytes(),
        )
    };
    sync(node);
    let before = counters();
    let mut dirty = 0;
    std::thread::scope(|scope| {
        let work = scope.spawn(work);
        let mut is_done = false;
        while !is_done {
            is_done = work.is_finished();
            let (used, written) = counters();
            dirty = dirty.max(used.saturating_sub(before.0 + written - before.1));
            std::thread::sleep(Duration::from_millis(10));
        }
    });
    sync(node);
    let ratio = (counters().1 - before.1) as f64 / (copies * BYTES) as f64;
    eprintln!("{what}: {dirty} bytes dirty, written {ratio:.2} times");
    assert!(dirty <= DIRTY_BYTES_MAX, "{what}: {dirty} bytes were dirty");
    assert!(
        (1.0..1.2).contains(&ratio),
        "{what}: written {ratio:.2} times"
    );
}

fn skep(node: &Node, command: &str) -> String {
    node.skep(&command.split(' ').collect::<Vec<_>>())
        .ok()
        .to_owned()
}

#[test]
fn every_bulk_write_has_bounded_dirty_data() {
    let mut node = Node::prepare(&Arc::new(Lan::new()), "one");
    node.use_disk(768);
    node.boot();
    node.throttle_disk(Some(CARD));
    let dir = node.dir().display().to_string();
    let node = &node;
    let image = noise_image(&node.dir(), 192, BYTES / 96);
    for (name, files) in [
        ("one", 1),
        ("many", 512),
        ("zip", 1536),
        ("a", 1),
        ("b", 8),
        ("c", 64),
    ] {
        noise_tar(&node.dir().join(name), files, BYTES / files);
    }
    run(Command::new("gzip").arg("-1").arg(node.dir().join("zip"))).ok();
    node.load("busybox");
    skep(node, "run -d --name box busybox sleep 1d");
    for (copies, command) in [
        (2, format!("load -i {}", image.display())),
        (1, format!("import {dir}/one")),
        (1, format!("import {dir}/many")),
        (2, format!("import {dir}/zip.gz")),
        (1, format!("cp {dir}/one box:/one")),
        (1, "commit box".into()),
        (2, "run -v filled:/noise noise:1 true".into()),
    ] {
        check_writes(node, &command, copies, || drop(skep(node, &command)));
    }
    let imports = ["a", "b", "c"].map(|name| format!("import {dir}/{name}"));
    check_writes(node, "three at once", 3, || {
        std::thread::scope(|scope| {
            for command in &imports {
                scope.spawn(|| skep(node, command));
            }
        });
    });
}

#[test]
fn a_received_layer_is_written_once() {
    let mut cluster = Cluster::start_on_disks(2, 512);
    cluster.load("busybox");
    let image = noise_image(&cluster[0].dir(), 96, BYTES / 96);
    skep(&cluster[0], &format!("load -i {}", image.display()));
    cluster[1].throttle_disk(Some(CARD));
    check_writes(&cluster[1], "transfer", 1, || {
        drop(skep(&cluster[0], "image prefetch noise:1"))
    });
    let files = skep(&cluster[1], "run noise:1 find /noise -type f -links 1");
    assert_eq!(files.lines().count(), 96);
}

#[test]
fn stalled_disks_cause_no_election_and_mark_no_node_down() {
    let mut cluster = Cluster::start_on_disks(3, 128);
    cluster.load("busybox");
    for n in 0..3 {
        let fill = "while :; do dd if=/dev/zero of=/f bs=1M count=8 conv=fsync; sleep 1; done";
        cluster[n]
            .skep(&["run", "-d", "--name=fill", "busybox", "sh", "-c", fill])
            .ok();
    }
    let leader = cluster.leader();
    let elections = cluster.elections();
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    for slow in [&[leader][..], &followers, &[0, 1, 2]] {
        slow.iter()
            .for_each(|n| cluster[*n].throttle_disk(Some(CRAWL)));
        let label = format!("--label-add=slow={}", slow.len());
        let mut write =
            cluster[leader].spawn_client(Client::Skep, &["node", "update", &label, "n0"]);
        let tag = ["tag", "busybox", &format!("slow:{}", slow.len())];
        let _tag = cluster[slow[0]].spawn_client(Client::Skep, &tag);
        std::thread::sleep(STALL);
        for n in 0..3 {
            assert_eq!(skep(&cluster[n], "ps --format {{.Names}}"), "fill");
        }
        assert_eq!(
            skep(&cluster[leader], "node ls --format {{.Status}}"),
            "Ready\nReady\nReady"
        );
        assert!(!write.has_exited(), "{slow:?}: {}", write.output());
        slow.iter().for_each(|n| cluster[*n].throttle_disk(None));
        until("the write ends", || write.has_exited().then_some(()));
        assert_eq!(write.output().trim(), "n0");
        assert_eq!(cluster.elections(), elections, "{slow:?}");
    }
}

#[test]
fn a_killed_tasks_exit_is_seen_before_other_containers_data_is_written() {
    let mut cluster = Cluster::start_on_disks(1, 512);
    cluster.load("busybox");
    cluster.create_sleepers(0, "web", 1);
    let node = &mut cluster[0];
    let running = |node: &Node| skep(node, "ps -q -f name=^web");
    let task = until("it runs", || {
        Some(running(node)).filter(|id| !id.is_empty())
    });
    let pid = node.pid_of(&task).to_string();
    skep(node, "run -d --name fill busybox sleep 1d");
    sync(node);
    // Writing this takes minutes.
    node.throttle_disk(Some(500_000));
    skep(node, "exec fill dd if=/dev/zero of=/f bs=1M count=96");
    let before = node.disk_written_bytes();
    run(Command::new("kill").args(["-9", &pid])).ok();
    until("its exit is seen", || (running(node) != task).then_some(()));
    assert!(node.disk_written_bytes() - before < BYTES);
}
