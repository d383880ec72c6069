//! Tests of published ports that a process of the host uses too.

use skep_tests::{Node, until};

/// Serves a port with `SO_REUSEADDR`, which lets other UDP sockets with that option share it.
const SERVER: &str = "
import signal, socket, sys
protocol, address, port = sys.argv[1:]
family = socket.AF_INET6 if ':' in address else socket.AF_INET
server = socket.socket(family, socket.SOCK_STREAM if protocol == 'tcp' else socket.SOCK_DGRAM)
server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
server.bind((address, int(port)))
if protocol == 'tcp':
    server.listen()
print('bound', flush=True)
signal.pause()
";

#[test]
fn a_container_takes_no_port_of_a_host_process() {
    let node = Node::start("one");
    node.load("busybox");
    let cases = [
        ("0.0.0.0", ""),
        ("127.0.0.1", "127.0.0.1:"),
        ("::", ""),
        ("::", "0.0.0.0:"),
        ("::1", "[::1]:"),
    ];
    for protocol in ["tcp", "udp"] {
        for (port, (bound_address, published_address)) in (8000..).zip(cases) {
            let port = port.to_string();
            let server = node.spawn(&["python3", "-c", SERVER, protocol, bound_address, &port]);
            until("the host process has its port", || {
                (server.output() == "bound\n").then_some(())
            });
            let publish = format!("{published_address}{port}:80/{protocol}");
            node.skep(&["run", "-p", &publish, "busybox", "true"])
                .fails_with("address already in use");
        }
    }
}
