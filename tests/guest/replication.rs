//! A replicated volume whose writers are frozen through cgroup v2.

use skep_tests::{GUEST_TIMEOUT, Guest, Node, sample, within};

/// Never rests, so that only a freeze lets a round see both files at one instant.
const WRITER: &str = "while :; do echo >> /v/first; echo >> /v/second; done";

#[test]
fn a_replica_of_a_busy_volume_is_one_instant_and_the_writer_is_thawed() {
    let guest = Guest::start();
    guest.install(&[]).ok();
    let manager = Node::start_in(guest.lan(), "manager");
    let skep = |line: &str| manager.skep(&line.split(' ').collect::<Vec<_>>());
    // The guest, which is a worker, creates the volume.
    skep("swarm init --worker-access full").ok();
    let token = skep("swarm join-token -q worker");
    let address = manager.address();
    guest
        .ssh(&format!(
            "skep swarm join --token {} {address}:2377",
            token.ok()
        ))
        .ok();
    guest
        .skep(&["load", "-i", sample("busybox").to_str().unwrap()])
        .ok();
    guest
        .ssh("skep volume create -d replicated -o interval=1h -o max-pause=30s data")
        .ok();
    guest
        .ssh(&format!(
            "skep run -d --name writer -v data:/v busybox sh -c '{WRITER}'"
        ))
        .ok();

    let written = || -> u64 {
        let count = guest.ssh("skep exec writer stat -c %s /v/second");
        count.out.trim().parse().unwrap_or(0)
    };
    let wait_for_writes = || {
        let before = written();
        within(GUEST_TIMEOUT, "the writer runs", || {
            Some(written()).filter(|it| *it > before)
        })
    };
    let before_sync = wait_for_writes();
    skep("volume sync data").ok();
    wait_for_writes();

    drop(guest);
    within(GUEST_TIMEOUT, "the guest is down", || {
        skep("node ls").out.contains("Down").then_some(())
    });
    skep("volume promote -f data manager").ok();
    let files = manager.data_dir().join("volumes/data/_data");
    let [first, second] = ["first", "second"].map(|it| files.join(it).metadata().unwrap().len());
    assert!(
        second >= before_sync && [second, second + 1].contains(&first),
        "{first} {second}"
    );
}
