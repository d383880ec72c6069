//! Between `fork` and `exec`, a child of the agent has a copy of each descriptor. So a port or a
//! lock stays taken for a moment after the agent has closed it. strace makes that moment long.

use skep_tests::{Background, Client, Node, until};
use std::process::Command;

/// A child of the agent that waits before its `exec`, at most until this is dropped.
struct HeldChild {
    _strace: Background,
    _client: Background,
}

impl HeldChild {
    /// Holds the `ps` that the agent starts for `top` of `container`. Meanwhile musl lets the agent
    /// start no other child.
    fn start(node: &Node, container: &str, seconds: u32) -> Self {
        let ps = node.run(&["sh", "-c", "command -v ps"]);
        let mut command = Command::new("strace");
        command.args(["-f", "-p", &node.agent_pid().to_string(), "-P", ps.ok()]);
        command.args(["--trace=execve", "--detach-on=execve"]);
        command.arg(format!("--inject=execve:delay_enter={seconds}s"));
        let strace = Background::start(&mut command);
        let has_printed = |text: &str| strace.output().contains(text).then_some(());
        until("strace has attached", || has_printed("attached"));
        let client = node.spawn_client(Client::Skep, &["top", container, "aux"]);
        until("the child is held", || has_printed("execve("));
        Self {
            _strace: strace,
            _client: client,
        }
    }
}

#[test]
fn a_container_restarts_on_ports_that_a_child_still_holds() {
    let node = Node::start("one");
    node.load("busybox");
    let ports = [
        "8000:80",
        "8001:80/udp",
        "127.0.0.1:8002:80",
        "127.0.0.1:8003:80/udp",
    ];
    for port in ports {
        let httpd = ["busybox", "httpd", "-f", "-h", "/etc"];
        let started = node.skep(&[&["run", "-d", "-p", port], &httpd[..]].concat());
        let _child = HeldChild::start(&node, started.ok(), 2);
        node.skep(&["restart", "--time=0", started.ok()]).ok();
    }

    until("the container answers", || {
        let reply = node.run(&["curl", "-sf", "http://127.0.0.1:8000/hostname"]);
        (reply.code == 0).then_some(())
    });
    node.run(&["busybox", "httpd", "-f", "-p", "0.0.0.0:8000"])
        .fails_with("Address already in use");
}

#[test]
fn an_agent_starts_while_a_child_of_the_last_one_holds_the_lock() {
    let mut node = Node::start("one");
    node.load("busybox");
    node.skep(&["run", "-d", "--name=idle", "busybox", "sleep", "1d"])
        .ok();
    let child = HeldChild::start(&node, "idle", 600);
    node.kill_agent();
    node.spawn_agent();
    until("the agent waits", || {
        node.log().contains("waiting for the lock").then_some(())
    });
    drop(child);
    until("the agent has its container", || {
        let listed = node.skep(&["ps", "--format={{.Names}}"]);
        (listed.lines() == ["idle"]).then_some(())
    });
}
