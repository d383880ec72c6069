//! Checks that the tests clean up after themselves, leave the machine alone, and hide no panic.

use skep_tests::{Dockerd, Lan, Node, root, run, until, write_script};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

#[test]
fn dropping_a_lan_removes_its_namespace() {
    let lan = Lan::new();
    let netns = lan.netns_path();
    assert!(netns.exists());
    let addresses = lan.run(&["ip", "-brief", "address", "show", "br0"]);
    assert!(addresses.ok().contains("10.77.0.1/24"), "{addresses}");
    drop(lan);
    until("the namespace is gone", || {
        (!Path::new(&netns).exists()).then_some(())
    });
}

#[test]
fn dockerd_has_neither_the_machines_settings_nor_its_containerd() {
    let dockerd = Dockerd::start();
    let identity = |path: &str| {
        let metadata = fs::metadata(path).unwrap();
        (metadata.dev(), metadata.ino())
    };
    for dir in ["/etc/docker", "/run/containerd"] {
        let dockerds = format!("/proc/{}/root{dir}", dockerd.pids()[0]);
        assert_ne!(identity(&dockerds), identity(dir), "{dir}");
    }
}

#[test]
fn installing_a_package_neither_starts_nor_enables_its_service() {
    const APT_GET: &str = r#"[ "$1" = install ] || exit 0
        /usr/sbin/policy-rc.d new start && echo started >&2
        ln -s /new.service /etc/systemd/system/multi-user.target.wants/
        ln -s /new /etc/rc2.d/S01new"#;
    const MACHINE: &str = r#"mount -t tmpfs sbin /usr/sbin; mount -t tmpfs etc /etc
        mkdir -p /etc/apt /etc/rc2.d /etc/systemd/system/multi-user.target.wants
        ln -s /own.service /etc/systemd/system/multi-user.target.wants/
        ln -s /own /etc/rc2.d/S01own
        PATH=$1:$PATH "$0" skep-absent-package
        find /etc /usr/sbin ! -type d -printf '%f\n' | LC_ALL=C sort"#;
    let stubs = tempfile::tempdir().unwrap();
    write_script(&stubs.path().join("apt-get"), APT_GET);
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-ec", MACHINE]);
    let output = run(command.arg(root().join("cross/packages")).arg(stubs.path()));
    assert_eq!(output.ok(), "K01new\nS01own\nown.service");
    assert_eq!(output.err, "installing skep-absent-package\n");
}

#[test]
#[should_panic = "one's agent has panicked"]
fn an_agents_panic_fails_a_test_that_does_not_notice_it() {
    let mut node = Node::prepare(&Arc::new(Lan::new()), "one");
    let agent = node.dir().join("agent");
    write_script(&agent, "echo 'thread engine panicked at a.rs:1:1:' >&2");
    node.use_binary(&agent);
    node.spawn_agent();
    until("it has logged", || node.log().ends_with('\n').then_some(()));
}
