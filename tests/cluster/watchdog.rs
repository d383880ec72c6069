//! What the agent tells systemd's watchdog, with a stand-in for systemd's socket.

use skep_tests::{Node, until};
use std::fs;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

/// Returns the next message, or `None` after the silence that would trip the watchdog.
fn receive(socket: &UnixDatagram) -> Option<String> {
    let mut bytes = [0; 64];
    let length = socket.recv(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes[..length]).into_owned())
}

fn expect(socket: &UnixDatagram, message: &str) {
    until(message, || receive(socket).filter(|it| it == message));
}

/// Stops one thread of the agent while `during` runs.
fn hang(node: &Node, name: &str, during: impl FnOnce()) {
    let mut threads = fs::read_dir(format!("/proc/{}/task", node.agent_pid()))
        .unwrap()
        .flatten();
    let thread = threads
        .find(|it| fs::read_to_string(it.path().join("comm")).is_ok_and(|it| it.trim() == name));
    let id: libc::pid_t = thread
        .unwrap()
        .file_name()
        .to_str()
        .unwrap()
        .parse()
        .unwrap();
    // SAFETY: none of these requests takes an address.
    let trace = |request| assert_eq!(unsafe { libc::ptrace(request, id, 0_usize, 0_usize) }, 0);
    trace(libc::PTRACE_SEIZE);
    trace(libc::PTRACE_INTERRUPT);
    // SAFETY: the status may be null.
    unsafe { libc::waitpid(id, std::ptr::null_mut(), libc::__WALL) };
    during();
    trace(libc::PTRACE_DETACH);
}

#[test]
fn the_watchdog_is_fed_only_while_the_agent_works_and_disarmed_at_its_end() {
    let mut node = Node::start("n0");
    node.skep(&["swarm", "init", "--autolock"]).ok();
    node.stop_agent();
    let path = node.dir().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket
        .set_read_timeout(Some(Duration::from_secs(2)))
        .unwrap();
    node.set_private_mounts(&format!(
        "export NOTIFY_SOCKET={} SYSTEMD_EXEC_PID=$$ WATCHDOG_USEC=2000000",
        path.display()
    ));
    node.start_agent();
    expect(&socket, "WATCHDOG_USEC=2000000");
    assert_eq!(node.info("{{.Swarm.LocalNodeState}}"), "locked");
    for thread in ["engine", "futures"] {
        hang(&node, thread, || {
            until("the beats end", || receive(&socket).is_none().then_some(()))
        });
        expect(&socket, "WATCHDOG=1");
    }
    node.stop_agent();
    expect(&socket, "WATCHDOG_USEC=0");
}
