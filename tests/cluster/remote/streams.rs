//! Tests that `run`, `exec` and `attach` deliver all output, or report that it is truncated.

use super::*;
use skep_compat::SelfSigned;
use skep_tests::{CmdOutput, Node, docker, skep};

/// Pauses for longer than a shim waits for a client that has attached late.
const LONG_PAUSE: &str = "13";

/// Runs a client with more input than its command reads, and prints the length of the output. The
/// reader pauses after the first byte.
fn count_output(node: &Node, client: &str, pause: &str) -> CmdOutput {
    let script = format!(
        "set -o pipefail; export SKEP_CONFIG={}/config
         {client} < <(head -c 8M /dev/zero) |
             (dd bs=1 count=1 status=none; sleep {pause}; cat) | wc -c",
        node.dir().display()
    );
    node.run(&["bash", "-c", &script])
}

/// Restarts the agent with a TLS listener. Returns the flags with which a client reaches it.
fn listen_with_tls(node: &mut Node, pem: &SelfSigned) -> String {
    let [cert, key] = [pem.cert(), pem.key()].map(|path| path.display().to_string());
    let tls = format!("-H tcp://127.0.0.1:2376 --tlscacert {cert} --tlscert {cert} --tlskey {key}");
    let flags = format!("-H {} {tls}", node.host());
    node.stop_agent();
    node.set_flags(&flags.split(' ').collect::<Vec<_>>());
    node.start_agent();
    format!("--tlsverify {tls}")
}

#[test]
fn a_signal_to_the_agent_costs_no_output_over_tls() {
    let mut node = Node::start("one");
    let pem = SelfSigned::generate();
    let tls = listen_with_tls(&mut node, &pem);
    node.load("busybox");
    let skep = skep().display().to_string();
    let agent = node.agent_pid();
    // The signals arrive while the end of the output waits in the agent's socket, and input goes on.
    let script = format!(
        "set -o pipefail
         interrupt() {{
             for _ in $(seq 20); do kill -STOP {agent}; sleep 0.01; kill -CONT {agent}; sleep 0.1; done
         }}
         {skep} {tls} run -i --rm --network none busybox head -c 2000000 /dev/zero \
             < <(while echo; do sleep 0.05; done) |
             (dd bs=1 count=1 status=none; interrupt; cat) | wc -c"
    );
    assert_eq!(node.run(&["bash", "-c", &script]).ok(), "2000000");
}

#[test]
fn unread_input_costs_no_output_on_any_path() {
    let mut cluster = Cluster::start(1, 1);
    let pem = SelfSigned::generate();
    let tls = listen_with_tls(&mut cluster[0], &pem);
    let local = format!("-H {}", cluster[0].host());
    let manager = &cluster[0];
    manager.load("busybox");
    let create = "service create -q --name box --mode global --stop-signal KILL busybox sleep 1d";
    manager.skep(&create.split(' ').collect::<Vec<_>>()).ok();
    let [near, far] = [0, 1].map(|it| format!("exec -i {}", cluster[it].skep(&["ps", "-q"]).ok()));
    let laptop = laptop_at(&cluster, 0, &["admin"]);
    let _proxy = laptop.proxy("admin");
    let proxy = format!("-H unix://{}", laptop.path("admin.sock").display());
    for (node, program, host) in [
        (manager, skep(), local.as_str()),
        (manager, docker(), &local),
        (manager, skep(), &tls),
        (manager, docker(), &tls),
        (&laptop.node, skep(), "-H skep://admin"),
        (&laptop.node, docker(), &proxy),
    ] {
        for verb in [&near, &far, "run -i --rm --network none busybox"] {
            let client = format!(
                "{} {host} {verb} head -c 2000000 /dev/zero",
                program.display()
            );
            assert_eq!(
                count_output(node, &client, "0.2").ok(),
                "2000000",
                "{client}"
            );
        }
    }
}

#[test]
fn only_a_late_attach_is_dropped_for_a_pause_and_it_is_told() {
    let node = &Node::start("one");
    node.load("busybox");
    let chatty = "while head -c 1000000 /dev/zero; do sleep 1; done";
    node.skep(&[
        "run",
        "-d",
        "--name",
        "box",
        "--log-driver=none",
        "busybox",
        "sh",
        "-c",
        chatty,
    ])
    .ok();
    let client = |line: &str| format!("{} -H {} {line}", skep().display(), node.host());
    let attach = client("attach box | (head -c 1; sleep 20; cat) >/dev/null");
    let late = node.spawn(&["sh", "-c", &attach]);
    std::thread::scope(|scope| {
        // The smaller outputs are about what the buffers hold: the command ends during the pause.
        for bytes in [450_000, 500_000, 550_000, 600_000, 3_000_000] {
            for verb in ["exec box", "run --rm --network none busybox"] {
                let client = client(&format!("{verb} head -c {bytes} /dev/zero"));
                scope.spawn(move || {
                    let count = count_output(node, &client, LONG_PAUSE);
                    assert_eq!(count.ok(), bytes.to_string(), "{client}");
                });
            }
        }
    });
    wait("the notice", || late.output().contains("skep: detached"));
}

#[test]
fn an_exec_whose_connection_is_cut_fails() {
    let cluster = Cluster::start(1, 0);
    cluster[0].load("busybox");
    let laptop = laptop_at(&cluster, 0, &["admin"]);
    laptop
        .skep("admin", "run -d --name box busybox sleep 1d")
        .ok();
    let proxy = laptop.proxy("admin");
    // The full pipe holds the client back until the node can be reached again.
    let script = format!(
        "set -o pipefail; cd {}
         {} -H unix://$PWD/admin.sock exec box sh -c 'head -c 100000 /dev/zero; sleep 1d' |
             (head -c 1; sleep 1; touch paused; while [ -e paused ]; do sleep 0.1; done; cat) | wc -c
         echo status $?",
        laptop.node.dir().display(),
        skep().display()
    );
    let client = laptop.node.spawn(&["bash", "-c", &script]);
    wait("the first output", || laptop.path("paused").exists());
    drop(proxy);
    let _proxy = laptop.proxy("admin");
    fs::remove_file(laptop.path("paused")).unwrap();
    wait("the client ends", || client.output().contains("status"));
    assert!(client.output().contains("status 1"), "{}", client.output());
}
