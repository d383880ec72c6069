//! The address of the default bridge, which the operator may set and skep may move.

use super::Catalog;
use super::config::network_config;
use crate::cidr;
use ipnet::IpNet;
use skep_base::error::{Error, Result};
use skep_model::{IpamConfig, NetworkId};

impl Catalog {
    /// Returns the default bridge's network ID and address.
    pub(crate) fn default_bridge(&self) -> Option<(NetworkId, IpNet)> {
        let record = self.local.values().find(|it| it.spec.name == "bridge")?;
        let subnet = network_config(record).subnets.into_iter().next()?;
        let address = IpNet::new(subnet.gateway?, subnet.prefix.prefix_len()).ok()?;
        Some((record.id.clone(), address))
    }

    /// Gives the default bridge, whose ID is `id`, the `requested` address, or else a subnet outside
    /// `occupied`. The caller must check that no container is attached.
    pub(crate) fn move_default_bridge(
        &mut self,
        id: &NetworkId,
        requested: Option<IpNet>,
        occupied: &[IpNet],
    ) -> Result<()> {
        let config = match requested {
            Some(address) => self.requested_subnet(id, address)?,
            None => self.free_subnet(occupied)?,
        };
        let before = self.local.clone();
        if let Some(record) = self.local.get_mut(id) {
            record.spec.ipam.config = vec![config];
        }
        self.save().inspect_err(|_| self.local = before)
    }

    fn requested_subnet(&self, id: &NetworkId, address: IpNet) -> Result<IpamConfig> {
        for other in self.all().filter(|it| it.id != *id && !it.spec.config_only) {
            let subnets = network_config(other).subnets;
            if subnets.iter().any(|it| cidr::overlaps(it.prefix, address)) {
                let name = &other.spec.name;
                return Err(Error::invalid(format!(
                    "it overlaps network {name}: remove that, or choose another address"
                )));
            }
        }
        Ok(IpamConfig {
            subnet: address.trunc().to_string(),
            gateway: address.addr().to_string(),
            ..IpamConfig::default()
        })
    }
}
