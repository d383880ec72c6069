//! Tests of a container that exits while an exec is starting. strace holds the start at a system
//! call, because the race is otherwise lost once in thousands of runs.

use super::*;
use skep_base::clock::with_timeout;
use smol::future::block_on;
use std::process::Command;
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_secs(30);

#[track_caller]
fn until(what: &str, mut is_true: impl FnMut() -> bool) {
    let start = Instant::now();
    while !is_true() {
        assert!(start.elapsed() < PATIENCE, "timed out until {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Kills the container while an exec's start waits in the system call `held`. The shim's clean-up
/// waits in `clean_up_held` until the start has gone on.
fn check_exit_during(held: &str, clean_up_held: Option<&str>, pid_mode: &str) {
    let mut fixture = fixture(&["sleep", "1000"]);
    fixture.launch.inputs.create.host.pid_mode = pid_mode.to_owned();
    let shim = fixture.start();
    let mut attached = block_on(shim.attach(STDOUT_AND_STDERR)).unwrap();
    let shim_pid = status_field(shim.pid(), "PPid:");
    let trace = fixture.base.join("trace");
    let mut strace = Command::new("strace")
        .args(["-q", "-f", "-p", &shim_pid.to_string(), "-o"])
        .arg(&trace)
        .arg(format!("--inject={held}:delay_enter=1s:when=1"))
        .args(clean_up_held.map(|call| format!("--inject={call}:delay_enter=3s:when=1")))
        .spawn()
        .expect("strace is missing: install it");
    until("strace has attached", || {
        status_field(shim_pid, "TracerPid:") != 0
    });

    // The container has no such directory.
    let host_file = fixture.base.join("touched");
    let spec = ExecSpec {
        id: "late".to_owned(),
        args: vec!["touch".to_owned(), host_file.display().to_string()],
        ..ExecSpec::default()
    };
    let client = shim.clone();
    let exec = std::thread::spawn(move || block_on(client.exec(spec)).is_ok());
    until("the start is held", || {
        let calls = std::fs::read_to_string(&trace).unwrap();
        calls.contains(&format!(" {held}("))
    });
    sys::kill(shim.pid(), libc::SIGKILL).unwrap();

    until("the shim and its descendants have exited", || {
        strace.try_wait().unwrap().is_some()
    });
    strace.wait().unwrap();
    until("the exec has an answer", || exec.is_finished());
    let output = block_on(with_timeout(PATIENCE, attached.output.next()));
    assert!(matches!(output, Some(None)), "the output has not ended");
    assert_eq!(block_on(shim.wait()).unwrap().code, 137);
    assert!(!host_file.exists(), "the exec ran on the host");
    let cgroup = cgroup::controller_dir(&fixture.launch.inputs.cgroup_path, "memory");
    assert!(!cgroup.exists(), "{cgroup:?} is left");
    let files: Vec<_> = std::fs::read_dir(&fixture.launch.run_dir)
        .unwrap()
        .collect();
    assert!(files.is_empty(), "{files:?} are left");
}

#[test]
#[ignore = "needs root"]
fn an_exec_neither_outlives_its_container_nor_runs_outside_it() {
    let cases = [
        // libcontainer lists the namespaces of init.
        ("getdents64", Some("umount2"), ""),
        ("getdents64", None, ""),
        // It has yet to join the cgroup, which it creates if that is missing.
        ("clone3", None, ""),
        ("clone3", None, "host"),
        ("setns", None, ""),
        ("setns", Some("umount2"), "host"),
        // The new process waits for the signal to execute the program.
        ("connect", None, ""),
        ("connect", None, "host"),
    ];
    std::thread::scope(|scope| {
        for case @ (held, clean_up_held, pid_mode) in cases {
            std::thread::Builder::new()
                .name(format!("{case:?}"))
                .spawn_scoped(scope, move || {
                    check_exit_during(held, clean_up_held, pid_mode);
                })
                .unwrap();
        }
    });
}
