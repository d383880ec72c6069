//! The contents of a container's `/etc/hosts` and `/etc/resolv.conf`.

use super::etc_files::render_hosts;
use super::{AttachRequest, Sandbox, endpoint};
use crate::controller::NetworkController;
use crate::store::config::{DriverKind, network_config};
use skep_control::model::EndpointSettings;

impl NetworkController {
    /// Stores the text of both files in the sandbox.
    pub(crate) fn render_etc_files(&self, request: &AttachRequest, sandbox: &mut Sandbox) {
        sandbox.resolv_conf = self.resolv_conf(request, sandbox);
        let ordered = endpoint::by_priority(&sandbox.endpoints, &request.mode);
        let addresses: Vec<String> = ordered
            .iter()
            .flat_map(|(_, e)| endpoint::addresses(e))
            .map(|prefix| prefix.addr().to_string())
            .collect();
        let gateway = self.host_gateway(ordered.iter().map(|(_, endpoint)| *endpoint));
        let others = [request.extra_hosts.clone(), self.linked_hosts(request)].concat();
        let (hostname, domain) = (&request.hostname, &request.domainname);
        sandbox.hosts = render_hosts(&addresses, hostname, domain, &others, gateway.as_deref());
    }

    /// Returns the node's address for `host-gateway`. Only a bridge's gateway is the node itself. A
    /// macvlan network's gateway is the LAN router.
    fn host_gateway<'a>(
        &self,
        mut endpoints: impl Iterator<Item = &'a EndpointSettings>,
    ) -> Option<String> {
        let bridged = endpoints.find(|item| {
            let network = self.catalog.get(&item.network_id);
            !item.gateway.is_empty()
                && network.is_some_and(|item| network_config(item).driver == DriverKind::Bridge)
        });
        if let Some(endpoint) = bridged {
            return Some(endpoint.gateway.clone());
        }
        let default_bridge = network_config(self.catalog.find("bridge").ok()?);
        Some(default_bridge.subnets.first()?.gateway?.to_string())
    }
}
