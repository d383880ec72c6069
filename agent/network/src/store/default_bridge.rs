//! The address of the default bridge, which the operator may set and skep may move.

use super::Catalog;
use super::config::network_config;
use crate::cidr;
use ipnet::{IpNet, Ipv4Net};
use skep_base::error::{Error, Result};
use skep_control::model::{IpamConfig, NetworkId};
use std::str::FromStr;

/// The value of `--bip`: the default bridge's IPv4 address with its prefix length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BridgeAddress(pub(crate) IpNet);

impl FromStr for BridgeAddress {
    type Err = &'static str;

    fn from_str(text: &str) -> std::result::Result<Self, Self::Err> {
        let is_usable = |it: &Ipv4Net| {
            let address = it.addr();
            (8..=30).contains(&it.prefix_len())
                && ![it.network(), it.broadcast()].contains(&address)
                && matches!(address.octets(), [1..=126 | 128..=223, ..])
        };
        let address = text.parse().ok().filter(is_usable);
        address.map(|it| Self(it.into())).ok_or(
            "give a host's IPv4 address and a prefix length from 8 to 30, such as 172.30.0.1/24",
        )
    }
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_host_address_with_room_for_containers_is_accepted() {
        assert!("172.30.0.9/24".parse::<BridgeAddress>().is_ok());
        let bad = "172.30.0.1 172.30.0.0/24 172.30.0.255/24 172.30.0.1/32 10.0.0.1/0 \
                   127.0.0.2/8 224.0.0.1/24 fd00::1/64";
        for text in bad.split(' ') {
            assert!(text.parse::<BridgeAddress>().is_err(), "{text}");
        }
    }
}
