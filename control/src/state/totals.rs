//! Running totals over the cluster state, so that the cost of checking a limit or a port does not
//! depend on the number of services.

use super::*;
use crate::limits::estimated_size;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Totals {
    replicas: u64,
    object_bytes: u64,
    /// The services that publish each port number.
    publishers: BTreeSet<(u32, ServiceId)>,
    /// The services that request a fixed address.
    with_fixed_address: BTreeSet<ServiceId>,
}

impl Totals {
    pub(super) fn add_service(&mut self, service: &Service) {
        self.replicas = self.replicas.wrapping_add(service.spec.mode.slots());
        self.add(spec_size(service));
        let ports = service.ports.iter();
        let ports = ports.map(|port| (port.published_port, service.id.clone()));
        self.publishers.extend(ports);
        let mut networks = service.spec.task_template.networks.iter();
        if networks.any(|network| network.driver_opts.contains_key(ADDRESS_OPTION)) {
            self.with_fixed_address.insert(service.id.clone());
        }
    }

    pub(super) fn remove_service(&mut self, service: &Service) {
        self.replicas = self.replicas.wrapping_sub(service.spec.mode.slots());
        self.remove(spec_size(service));
        for port in &service.ports {
            self.publishers
                .remove(&(port.published_port, service.id.clone()));
        }
        self.with_fixed_address.remove(&service.id);
    }

    pub(super) fn add(&mut self, bytes: u64) {
        self.object_bytes += bytes;
    }

    pub(super) fn remove(&mut self, bytes: u64) {
        self.object_bytes -= bytes;
    }
}

/// Returns the size of a service's current and previous specs. Excludes the status, which changes
/// in place.
fn spec_size(service: &Service) -> u64 {
    estimated_size(&(&service.spec, &service.previous_spec))
}

impl State {
    /// Returns the replicas of all services together.
    pub(crate) fn total_replicas(&self) -> u64 {
        self.totals.replicas
    }

    /// Returns the total size of all service specs, revisions, network specs and file labels.
    pub(crate) fn object_bytes(&self) -> u64 {
        self.totals.object_bytes
    }

    /// Returns the services that publish a port number, with any protocol.
    pub(crate) fn publishers(&self, port: u32) -> impl Iterator<Item = &Service> {
        let range = self.totals.publishers.range((port, ServiceId::default())..);
        let ids = range.take_while(move |(number, _)| *number == port);
        ids.filter_map(|(_, id)| self.services.get(id))
    }

    pub(crate) fn services_with_fixed_address(&self) -> impl Iterator<Item = &Service> {
        let ids = self.totals.with_fixed_address.iter();
        ids.filter_map(|id| self.services.get(id))
    }
}
