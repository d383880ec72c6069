//! Tests `cross/install` .

use super::board::{Board, TIMEOUT, WANTS, write_armv7_header};
use skep_tests::{CmdOutput, copy_executable, root, run_with_timeout, skep, write_script};
use std::fs;

/// Runs a shell command on this machine, with `$0` as the directory `cross`.
fn on_host(board: &Board, script: &str) -> CmdOutput {
    let mut shell = board.with_ssh("sh");
    shell.args(["-ec", script]).arg(root().join("cross"));
    shell.env("SKEP_BIN", skep()).current_dir(board.dir());
    run_with_timeout(TIMEOUT, &mut shell)
}

#[test]
fn install_lets_sudo_ask_for_a_password_and_syncs_before_it_renames() {
    let board = Board::new();
    board.install_as_released("/usr/bin/true".as_ref());
    on_host(&board, "$0/install pi@board").fails_with("in a terminal to type the password");
    assert_eq!(board.take_calls(), [""; 0]);

    let typed = "echo raspberry | script -qec \"$0/install --limit-memory pi@board\" /dev/null";
    let output = on_host(&board, typed);
    assert!(output.ok().contains("skep version "), "{output}");
    assert!(board.take_calls().contains(&"restart skep".to_owned()));
    let line = board.sh("cat /boot/firmware/cmdline.txt");
    assert_eq!(line.out, "console=tty1 rootwait cgroup_enable=memory\n");
    assert!(board.sh("getent group docker").ok().ends_with(":pi"));
    assert_eq!(board.sh("ls /tmp").ok(), "");
    assert_eq!(board.sh("ls /etc/systemd/system").lines().len(), 1);

    let synced = fs::read_to_string(board.path("synced")).unwrap();
    let list = format!("find -L /usr/local/bin/skep {WANTS} -type f -printf '%i .%f.new\\n'");
    let files = board.sh(&list);
    assert_eq!(files.lines().len(), 3, "{files}");
    for file in files.lines() {
        assert!(synced.lines().any(|line| line == file), "{file} came later");
    }
}

/// 32-bit Raspberry Pi OS has a 64-bit kernel.
#[test]
fn install_chooses_the_binary_by_the_board_and_not_by_its_kernel() {
    let board = Board::new();
    let dir = board.dir();
    write_script(&dir.join("upper/sbin/uname"), "echo aarch64");
    on_host(&board, "cp -r $0 cross").ok();
    write_script(&dir.join("cross/build"), "echo \"building $1\" >&2; exit 1");
    let install = || on_host(&board, "SKEP_BIN= cross/install root@board");

    write_armv7_header(&dir.join("upper/bin/env"));
    install().fails_with("building armv7");
    // What is installed decides, so that the node keeps the architecture of its volumes.
    copy_executable("/usr/bin/true".as_ref(), &dir.join("local/bin/skep"));
    install().fails_with(&format!("building {}", std::env::consts::ARCH));
    write_script(&dir.join("upper/sbin/uname"), "echo armv6l");
    install().fails_with("is an armv6l");
}

#[test]
fn a_binary_that_does_not_run_replaces_nothing() {
    let board = Board::new();
    write_armv7_header(&board.dir().join("armv7"));
    on_host(&board, "SKEP_BIN=armv7 $0/install root@board").fails_with("does not run");
    assert_eq!(board.sh("find /usr/local /tmp ! -type d").ok(), "");
    assert_eq!(board.take_calls(), [""; 0]);
}
