//! Finds the host ports used by the node's own processes and standalone containers. They are
//! reported to the cluster, and services publish such a port only on the other nodes.
//!
//! Invariants: processes are scanned only when the set of sockets changes. Ports that this node
//! holds for a task or service are never reported.

use super::owner_lookup::{diag_listeners, proc_listeners, process_name, socket_owners};
use super::reservation::{EPHEMERAL, PortAllocator};
use crate::kernel::nft::Protocol;
use crate::sandbox::containers::Containers;
use skep_model::Listener;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

/// The limit on reported ports, since every node stores every other node's list.
const LISTENERS_MAX: usize = 64;
/// The maximum length of a container name in a report.
const NAME_CHARS_MAX: usize = 40;

/// The socket inode of each port, and the listeners last derived from them.
#[derive(Default)]
pub(super) struct ListenerCache {
    sockets: BTreeMap<(u16, Protocol), String>,
    listeners: Vec<Listener>,
    /// The kernel has no `tcp_diag`. Cached, because each attempt makes the kernel search for the
    /// module again.
    lacks_diag: bool,
}

impl ListenerCache {
    /// Returns the ports used by host processes, followed by those of standalone containers.
    pub(super) fn listeners(
        &mut self,
        allocator: &PortAllocator,
        containers: &Containers,
    ) -> Vec<Listener> {
        let mut sockets = BTreeMap::new();
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            for (port, socket) in self.scan(protocol) {
                // Ephemeral UDP ports usually belong to short-lived clients.
                let may_be_client = protocol == Protocol::Udp && EPHEMERAL.contains(&port);
                if !may_be_client && !allocator.is_allocated(protocol, port) {
                    sockets.insert((port, protocol), socket);
                }
            }
        }
        if sockets != self.sockets {
            self.listeners = describe_listeners(&sockets);
            self.sockets = sockets;
        }
        let all = self.listeners.iter().cloned();
        all.chain(container_listeners(allocator, containers))
            .take(LISTENERS_MAX)
            .collect()
    }

    fn scan(&mut self, protocol: Protocol) -> BTreeMap<u16, String> {
        if protocol == Protocol::Tcp && !self.lacks_diag {
            match diag_listeners() {
                Ok(found) => return found,
                Err(_) => self.lacks_diag = true,
            }
        }
        proc_listeners(protocol)
    }
}

/// Returns the ports that standalone containers publish.
fn container_listeners(
    allocator: &PortAllocator,
    containers: &Containers,
) -> impl Iterator<Item = Listener> {
    let standalone = containers.values().filter(|item| !item.request.is_task);
    standalone.flat_map(|item| {
        let ports = allocator.owned_by(&item.request.container).into_iter();
        ports.map(|(port, protocol)| Listener {
            protocol: protocol.as_str().to_owned(),
            port,
            process: format!("container {:.NAME_CHARS_MAX$}", item.request.name),
        })
    })
}

fn describe_listeners(sockets: &BTreeMap<(u16, Protocol), String>) -> Vec<Listener> {
    let names: BTreeSet<&str> = sockets.values().map(String::as_str).collect();
    let processes = socket_owners(&names);
    let listeners = sockets.iter().filter_map(|((port, protocol), socket)| {
        let process = processes.get(socket);
        // Skip host-network containers. One comes and goes with its service, which may be published
        // on that port next.
        let is_ours = process.is_some_and(|process| is_contained(process));
        (!is_ours).then(|| Listener {
            protocol: protocol.as_str().to_owned(),
            port: *port,
            process: process
                .and_then(|item| process_name(item))
                .unwrap_or_default(),
        })
    });
    listeners.collect()
}

/// Returns whether the process is in a different PID namespace than the agent.
fn is_contained(process: &Path) -> bool {
    let pid_namespace = |process: &Path| fs::read_link(process.join("ns/pid")).ok();
    pid_namespace(process) != pid_namespace(Path::new("/proc/self"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn listener_is_reported_with_its_process_name() {
        let listener = TcpListener::bind("0.0.0.0:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let mut sockets = BTreeMap::new();
        let socket = proc_listeners(Protocol::Tcp).remove(&port).unwrap();
        sockets.insert((port, Protocol::Tcp), socket);
        sockets.insert((4789, Protocol::Udp), "the kernel's".to_owned());
        let reported = describe_listeners(&sockets);
        let item = |port: u16| reported.iter().find(|item| item.port == port).unwrap();
        assert_eq!(item(4789).process, "");
        let standalone = fs::read_to_string("/proc/self/comm").unwrap();
        assert_eq!(item(port).process, standalone.trim_end(), "{reported:?}");
        assert_eq!(item(port).protocol, "tcp");
    }
}
