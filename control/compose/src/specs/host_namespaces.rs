//! Handles `network_mode`, `pid` and `ipc` set to `host`, which share the node's namespaces.
//!
//! Docker's client ignores these fields. It would attach a service to an overlay network even
//! though it needs to discover devices on the node's LAN.

use crate::model::{Service, Stack};
use skep_model::{IPC_LABEL, Labels, PID_LABEL};

/// Returns true if the service uses the host network. Explicit `networks` take precedence.
pub(super) fn uses_host_network(service: &Service) -> bool {
    service.network_mode == "host" && service.networks.0.is_empty()
}

/// Converts `pid: host` and `ipc: host` to labels, because the API has no such fields.
pub(super) fn add_namespace_labels(service: &Service, labels: &mut Labels) {
    for (mode, label) in [(&service.pid.0, PID_LABEL), (&service.ipc, IPC_LABEL)] {
        if mode == "host" {
            labels.insert(label.to_owned(), mode.clone());
        }
    }
}

/// Returns a warning for each service that publishes ports while on the host network.
pub(crate) fn discarded_port_warnings(stack: &Stack) -> impl Iterator<Item = String> {
    let services = stack.services.iter();
    let services =
        services.filter(|(_, service)| uses_host_network(service) && !service.ports.0.is_empty());
    services.map(|(name, _)| {
        format!("services.{name}.ports: Published ports are discarded when using host network mode")
    })
}
