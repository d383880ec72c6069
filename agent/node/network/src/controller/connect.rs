//! Changes to a running container: its networks, name, legacy links and `resolv.conf`.

use super::{NetworkController, warn_on_error};
use crate::kernel::conntrack::{self, FlowFilter};
use crate::sandbox::{AttachRequest, Sandbox, endpoint};
use crate::store::config::network_config;
use skep_base::error::{Error, Result};
use skep_model::EndpointSettings;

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
                self.pools.release(std::slice::from_ref(&endpoint));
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
        self.pools.release(std::slice::from_ref(&endpoint));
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
        if !sandbox.publishes_ports() {
            self.reserve_ports(&request, &mut sandbox)?;
            if let Some(attached) = self.containers.get_mut(container) {
                attached.sandbox.ports.clone_from(&sandbox.ports);
            }
        }
        self.reconcile_for(container)?;
        if let Some(attached) = self.containers.get(container) {
            attached.set_default_routes()?;
        }
        self.refresh_resolver(container)?;
        self.render_etc_files(&request, &mut sandbox);
        if let Some(attached) = self.containers.get_mut(container) {
            attached.sandbox = sandbox.clone();
        }
        self.rebuild_zone();
        self.apply_firewall()?;
        // The container's default route may have changed.
        self.ingress.invalidate(container);
        self.reconcile_return_routes(false);
        self.balancer.apply_vips(&self.containers)?;
        Ok(sandbox)
    }

    pub(crate) fn rename(&mut self, container: &str, name: &str) {
        let Some(attached) = self.containers.get_mut(container) else {
            return;
        };
        attached.request.name = name.to_owned();
        for endpoint in attached.sandbox.endpoints.values_mut() {
            if !endpoint.dns_names.is_empty() {
                endpoint.dns_names = endpoint::dns_names(&attached.request, &endpoint.aliases);
            }
        }
        self.rebuild_zone();
    }

    /// Regenerates a container's hosts file from the current addresses of its links. Returns the
    /// updated sandbox if the file changed.
    pub(crate) fn update_links(&mut self, container: &str, links: Vec<String>) -> Option<Sandbox> {
        let attached = self.containers.get_mut(container)?;
        attached.request.links = links;
        let request = attached.request.clone();
        let mut sandbox = attached.sandbox.clone();
        self.render_etc_files(&request, &mut sandbox);
        let attached = self.containers.get_mut(container)?;
        if attached.sandbox.hosts == sandbox.hosts {
            return None;
        }
        attached.sandbox = sandbox.clone();
        Some(sandbox)
    }

    /// Regenerates a container's `resolv.conf`. Returns the text if it changed.
    pub(crate) fn refresh_resolv_conf(&mut self, container: &str) -> Option<String> {
        let owner = self.containers.namespace_owner(container)?;
        let text =
            self.host_files
                .render_resolv_conf(&self.catalog, &owner.request, &owner.sandbox);
        let stored = &mut self.containers.get_mut(container)?.sandbox.resolv_conf;
        (std::mem::replace(stored, text.clone()) != text).then_some(text)
    }
}
