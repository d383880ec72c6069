//! The operations on networks.

use crate::{Handle, NetworkSnapshot};
use skep_base::error::Result;
use skep_model::{EndpointSettings, Network, NetworkId, NetworkSpec};

/// This node's networks.
pub trait Networks: Handle {
    /// Returns the node's local networks, including bridge, host and none.
    fn networks(&self) -> later!(Vec<NetworkSnapshot>);
    /// Returns the node's own record of the network with exactly this ID or name.
    fn known_network(&self, reference: &str) -> later!(Option<Network>);
    fn network_create(&self, spec: NetworkSpec) -> later!(Result<NetworkId>);
    fn network_remove(&self, network: &str) -> later!(Result<()>);
    fn network_connect(
        &self,
        network: &str,
        container: &str,
        endpoint: EndpointSettings,
    ) -> later!(Result<()>);
    fn network_disconnect(&self, network: &str, container: &str, force: bool)
    -> later!(Result<()>);
}
