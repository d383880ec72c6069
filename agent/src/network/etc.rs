//! The contents of a container's `/etc/hosts` and `/etc/resolv.conf`.

use super::attach::{Attach, Sandbox};
use super::core::Core;
use super::endpoint;
use super::files::hosts;
use super::shape::{Carrier, shape};
use skep_control::model::EndpointSettings;

impl Core {
    /// Stores the text of both files in the sandbox.
    pub(super) fn write_texts(&self, wish: &Attach, sandbox: &mut Sandbox) {
        sandbox.resolv_conf = self.resolv_conf(wish, sandbox);
        let ordered = endpoint::in_order(&sandbox.endpoints, &wish.mode);
        let own: Vec<String> = ordered
            .iter()
            .flat_map(|(_, e)| endpoint::addresses(e))
            .map(|prefix| prefix.address.to_string())
            .collect();
        let gateway = self.host_gateway(ordered.iter().map(|(_, endpoint)| *endpoint));
        let others = [wish.extra_hosts.clone(), self.linked(wish)].concat();
        let (hostname, domain) = (&wish.hostname, &wish.domainname);
        sandbox.hosts = hosts(&own, hostname, domain, &others, gateway.as_deref());
    }

    /// Returns the node's address for `host-gateway`. Only a bridge's gateway is the node itself. A
    /// macvlan network's gateway is the LAN router.
    fn host_gateway<'a>(
        &self,
        mut endpoints: impl Iterator<Item = &'a EndpointSettings>,
    ) -> Option<String> {
        let bridged = endpoints.find(|of| {
            let network = self.catalog.get(&of.network_id);
            !of.gateway.is_empty() && network.is_some_and(|of| shape(of).carrier == Carrier::Bridge)
        });
        if let Some(endpoint) = bridged {
            return Some(endpoint.gateway.clone());
        }
        let default_bridge = shape(self.catalog.find("bridge").ok()?);
        Some(default_bridge.subnets.first()?.gateway?.to_string())
    }
}
