//! Upgrades a node from a signed release archive that `cross/package` of 0.2.0 wrote.
//!
//! A real binary is too large for a fixture. The archive has [`STAND_IN`] instead, which behaves in
//! a trial as 0.2.0 does.

use super::bundles::{PUBLIC_KEY, SECRET_KEY};
use super::skep;
use skep_tests::{Node, root, run, run_with_timeout, within};
use std::fs;
use std::process::Command;
use std::time::Duration;

const FIXTURE: &str = "format1/release";
const ARCHIVE: &str = "skep_0.2.0_amd64.tar.gz";
const TIMEOUT: Duration = Duration::from_secs(120);

/// As an agent, it logs its stage. On trial it then beats once a second until its standard input
/// ends. Other commands go to the `skep` in `PATH`, from which `cross/package` gets the man pages.
const STAND_IN: &str = r#"#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
int main(int argc, char **argv) {
    if (argc < 2 || strcmp(argv[1], "agent")) return execvp("skep", argv);
    const char *stage = getenv("SKEP_UPGRADE_STAGE");
    if (!stage) return 1;
    fprintf(stderr, "the stand-in runs as %s\n", stage);
    if (strcmp(stage, "trial")) return pause();
    struct pollfd input = {0, POLLIN, 0};
    while (poll(&input, 1, 1000) == 0)
        if (write(0, "\1", 1) != 1) return 1;
    char byte;
    return read(0, &byte, 1) != 0;
}
"#;

fn record(node: &Node) {
    fs::write(node.dir().join("main.c"), STAND_IN).unwrap();
    fs::write(node.dir().join("key"), SECRET_KEY).unwrap();
    let script = r#"cc -s main.c -o stand-in; mkdir path; ln -s "$1" path/skep
        PATH=$PWD/path:$PATH SKEP_BIN=stand-in CARGO_TARGET_DIR=$PWD "$0" --sign key
        mkdir "$2"; cp dist/*.tar.gz dist/SHA256SUMS* "$2""#;
    let mut shell = Command::new("sh");
    shell.args(["-ec", script]).current_dir(node.dir());
    shell.arg(root().join("cross/package")).arg(node.binary());
    run(shell.arg(skep_compat::path(FIXTURE))).ok();
}

#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "the fixture is amd64")]
fn a_released_archive_verifies_and_passes_its_trial() {
    let node = Node::start("n0");
    if skep_compat::should_record(FIXTURE) {
        record(&node);
    }
    skep(&node, "swarm init").ok();
    skep(&node, &format!("swarm update --bundle-key {PUBLIC_KEY}")).ok();
    // The stand-in has no API, so the client could not follow the upgrade.
    let mut upgrade = node.client_command(skep_tests::Client::Skep);
    upgrade.args(["swarm", "upgrade", "--detach", "--monitor", "1s"]);
    run_with_timeout(
        TIMEOUT,
        upgrade.arg(skep_compat::path(FIXTURE).join(ARCHIVE)),
    )
    .ok();
    within(TIMEOUT, "the stand-in has passed its trial", || {
        let log = node.log();
        assert!(!log.contains("returning to the previous binary"), "{log}");
        log.contains("the stand-in runs as current").then_some(())
    });
    assert!(node.log().contains("the stand-in runs as trial"));

    // The installed binary looks for these files, whatever version wrote them.
    let directory = node.data_dir().join("upgrade");
    let record = fs::read_to_string(directory.join("record")).unwrap();
    let (_header, record) = record.split_once('\n').unwrap();
    let record: serde_json::Value = serde_json::from_str(record).unwrap();
    let current = record["current"].as_str().unwrap();
    let binary = directory.join(current.replace("sha256:", "bin/"));
    let running = fs::read_link(format!("/proc/{}/exe", node.agent_pid())).unwrap();
    assert_eq!(running, binary.join("skep"));
}
