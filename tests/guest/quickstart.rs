//! `cross/quickstart --check` as most users run it: under sudo, with systemd and cgroup v2.
//!
//! The guest cannot download, so the test supplies the binary and the sample image.

use skep_tests::{Guest, root, sample, skep, within};
use std::time::Duration;

/// Limit for the check, which may take longer than one ssh command is allowed to.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3000);
const START_CHECK: &str = "(sudo SKEP_BIN=$PWD/skep cross/quickstart --check; echo $? >status) \
                           </dev/null >output 2>&1 &";
const SOURCES: [&str; 4] = ["quickstart", "packages", "samples", "voting.yml"];
/// Lists the quickstart's namespaces, links, cgroups, directories and processes.
const LEFTOVERS: &str = "sudo find /run /var/lib /sys/fs/cgroup /sys/class/net \
                         -maxdepth 2 -name 'skq*'; pgrep -a skep || true";

#[test]
fn the_quickstart_passes_its_check_and_leaves_nothing() {
    // By the host's clock, three managers on one emulated core miss their heartbeats.
    let guest = Guest::start_with_instruction_clock();
    assert_eq!(guest.ssh("stat -fc %T /sys/fs/cgroup").ok(), "cgroup2fs");
    guest.ssh("mkdir -p cross target/samples").ok();
    for name in SOURCES {
        let path = format!("cross/{name}");
        guest.put_file(&root().join(&path), &path);
    }
    let image = sample("redis");
    for extension in ["tar", "recipe"] {
        let path = format!("target/samples/redis-amd64.{extension}");
        guest.put_file(&image.with_extension(extension), &path);
    }
    guest.put_file(&skep(), "skep");
    guest.ssh("chmod +x skep cross/*").ok();

    guest.ssh(START_CHECK).ok();
    let status = within(CHECK_TIMEOUT, "the quickstart ends", || {
        let status = guest.ssh("sleep 10; tail -n 5 output >&2; grep . status");
        (status.code == 0).then_some(status)
    });
    let output = guest.ssh("cat output");
    assert_eq!(status.ok(), "0", "{output}");
    assert!(output.ok().contains("all is well"), "{output}");
    assert_eq!(guest.ssh(LEFTOVERS).ok(), "");
}
