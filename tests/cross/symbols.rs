//! Tests that the shipped aarch64 binary is small, and that gdb still finds the callers in its core
//! dump. The binary has neither symbols nor unwind tables, so gdb takes both from the `.debug` file.

use rustix::process::{Pid, Signal, kill_process};
use skep_tests::{Background, Node, dist, run, run_with_timeout, size_budget, until};
use std::process::Command;
use std::time::Duration;

/// gdb indexes the symbols of the whole program first.
const GDB_TIMEOUT: Duration = Duration::from_secs(300);

#[test]
fn the_binary_is_within_the_size_budget() {
    let size = dist("aarch64").metadata().unwrap().len();
    let budget = size_budget();
    assert!(size <= budget, "{size} bytes, and the budget is {budget}");
}

#[test]
fn gdb_names_each_caller_and_its_line_in_a_core_dump() {
    let node = Node::start("host");
    let binary = dist("aarch64");
    let dir = node.dir().join("dump");
    std::fs::create_dir(&dir).unwrap();
    // qemu writes the dump of its guest into the working directory.
    let script = r#"ulimit -c unlimited; exec qemu-aarch64-static "$0" -H "$1" events --since 1"#;
    let mut command = Command::new("sh");
    command.args(["-c", script]).arg(&binary).arg(node.host());
    let mut client = Background::start(command.current_dir(&dir));
    node.skep(&["volume", "create", "noticed"]).ok();
    until("the client follows the events", || {
        client.output().contains("noticed").then_some(())
    });
    let pid = Pid::from_raw(client.pid().cast_signed()).unwrap();
    kill_process(pid, Signal::ABORT).unwrap();
    until("the client has ended", || client.has_exited().then_some(()));

    let script = r#"gdb-multiarch -batch -ex 'thread apply all bt' "$0" qemu_*.core"#;
    let mut gdb = Command::new("sh");
    gdb.args(["-c", script]).arg(&binary).current_dir(&dir);
    let backtrace = run_with_timeout(GDB_TIMEOUT, &mut gdb);
    for (function, file) in [
        (" events ()", "agent/client/cli/src/commands/"),
        (" run ()", "agent/src/role.rs:"),
    ] {
        let is_frame = |line: &str| line.contains(function) && line.contains(file);
        assert!(backtrace.ok().lines().any(is_frame), "{backtrace}");
    }
    let debug_file = binary.with_extension("debug");
    let sections = run(Command::new("readelf").arg("-SW").arg(debug_file));
    assert!(sections.ok().contains(".debug_frame"), "{sections}");
}
