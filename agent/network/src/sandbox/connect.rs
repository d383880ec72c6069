//! Connects running containers to networks and disconnects them.

use super::{AttachRequest, Sandbox, endpoint};
use crate::controller::{NetworkController, warn_on_error};
use crate::kernel::conntrack::{self, FlowFilter};
use crate::store::config::network_config;
use skep_base::error::{Error, Result};
use skep_control::model::EndpointSettings;

impl NetworkController {
    pub(crate) fn connect(
        &mut self,
        network: &str,
        container: &str,
        settings: &EndpointSettings,
    ) -> Result<Sandbox> {
        let record = self.catalog.find_joinable(network)?;
        let name = record.spec.name.clone();
        if !network_config(record).driver.has_endpoints() {
            return Err(Error::invalid(format!(
                "container cannot be connected to network {name}: it has no addresses"
            )));
        }
        let (request, mut sandbox) = self.connectable(container)?;
        if sandbox.endpoints.contains_key(&name) {
            return Err(Error::forbidden(format!(
                "endpoint with name {} already exists in network {name}",
                request.name
            )));
        }
        let endpoint = self.allocate_endpoint(&name, settings, &request)?;
        sandbox.endpoints.insert(name.clone(), endpoint.clone());
        match self.apply_endpoints(container, sandbox) {
            Ok(sandbox) => Ok(sandbox),
            Err(e) => {
                if let Some(attached) = self.containers.get_mut(container) {
                    attached.sandbox.endpoints.remove(&name);
                }
                warn_on_error("links", self.reconcile_links());
                self.release_addresses(std::slice::from_ref(&endpoint));
                Err(e)
            }
        }
    }

    pub(crate) fn disconnect(&mut self, network: &str, container: &str) -> Result<Sandbox> {
        let name = self.catalog.find(network)?.spec.name.clone();
        let (_, mut sandbox) = self.connectable(container)?;
        let Some(endpoint) = sandbox.endpoints.remove(&name) else {
            return Err(Error::forbidden(format!(
                "container {container} is not connected to the network {name}"
            )));
        };
        let changed = self.apply_endpoints(container, sandbox);
        let released = endpoint::addresses(&endpoint);
        let released = released.into_iter().map(|prefix| prefix.addr()).collect();
        warn_on_error(
            "flows",
            conntrack::flush(FlowFilter::Addresses(&released, None)),
        );
        self.release_addresses(std::slice::from_ref(&endpoint));
        changed
    }

    /// Returns a running container's network state. Fails unless it has its own namespace and may
    /// join networks.
    fn connectable(&self, container: &str) -> Result<(AttachRequest, Sandbox)> {
        let attached = self
            .containers
            .get(container)
            .ok_or_else(|| Error::conflict(format!("container {container} is not running")))?;
        if attached.sandbox.netns.is_none() || attached.sandbox.id.is_empty() {
            return Err(Error::invalid(
                "container sharing network namespace with another container or host cannot be connected to any other network",
            ));
        }
        if attached.sandbox.endpoints.contains_key("none") {
            return Err(Error::invalid(
                "container cannot be connected to multiple networks with one of the networks in private (none) mode",
            ));
        }
        Ok((attached.request.clone(), attached.sandbox.clone()))
    }

    /// Applies a changed set of endpoints to a running container.
    fn apply_endpoints(&mut self, container: &str, mut sandbox: Sandbox) -> Result<Sandbox> {
        let Some(attached) = self.containers.get_mut(container) else {
            return Ok(sandbox);
        };
        attached.sandbox = sandbox.clone();
        let request = attached.request.clone();
        self.reconcile_for(container)?;
        self.set_default_routes(container)?;
        self.refresh_resolver(container)?;
        self.render_etc_files(&request, &mut sandbox);
        if let Some(attached) = self.containers.get_mut(container) {
            attached.sandbox = sandbox.clone();
        }
        self.rebuild_zone();
        self.apply_firewall()?;
        // The container's default route may have changed.
        self.return_routes.remove(container);
        self.reconcile_return_routes(false);
        self.apply_vips()?;
        Ok(sandbox)
    }
}
