//! Parses a network's record, with its Docker options and subnets, into the configuration that is
//! applied to the kernel. No I/O.
//!
//! Invariant: an unparsable option falls back to Docker's default, since records are validated when
//! they are created.

use super::macvlan_options;
use crate::cidr;
use ipnet::IpNet;
use siphasher::sip::SipHasher13;
use skep_model::{IpamConfig, Network as NetworkRecord, NetworkSpec};
use std::hash::Hasher;
use std::net::IpAddr;

/// The options of the bridge driver.
pub(crate) mod option {
    pub(crate) const NAME: &str = "com.docker.network.bridge.name";
    pub(crate) const DEFAULT: &str = "com.docker.network.bridge.default_bridge";
    pub(crate) const ICC: &str = "com.docker.network.bridge.enable_icc";
    pub(crate) const MASQUERADE: &str = "com.docker.network.bridge.enable_ip_masquerade";
    pub(crate) const HOST_BINDING: &str = "com.docker.network.bridge.host_binding_ipv4";
    pub(crate) const MTU: &str = skep_model::MTU_OPTION;
}

/// The name of the default bridge's link.
pub(super) const DEFAULT_BRIDGE: &str = "skep0";

/// The kind of network driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DriverKind {
    /// A bridge on this node. An overlay's bridge has a tunnel device among its ports.
    Bridge,
    /// macvlan interfaces on one of the node's links.
    Macvlan,
    /// The node's own namespace.
    Host,
    /// Nothing but loopback.
    Null,
}

impl DriverKind {
    /// Returns whether containers get their own addresses and names on such a network.
    pub(crate) fn has_endpoints(self) -> bool {
        matches!(self, Self::Bridge | Self::Macvlan)
    }
}

/// One subnet of a network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Subnet {
    pub(crate) prefix: IpNet,
    pub(crate) gateway: Option<IpAddr>,
    pub(crate) range: Option<IpNet>,
    /// Addresses that are never allocated.
    pub(crate) reserved: Vec<IpAddr>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NetworkConfig {
    pub(crate) driver: DriverKind,
    pub(crate) bridge: String,
    /// The bridge is the operator's, and was there before the network.
    pub(crate) is_foreign: bool,
    pub(crate) mac: [u8; 6],
    pub(crate) mtu: u32,
    pub(crate) subnets: Vec<Subnet>,
    /// The network has no external connectivity in either direction.
    pub(crate) internal: bool,
    /// The ingress network. It carries inbound traffic to published ports, and no outbound traffic.
    pub(crate) is_ingress: bool,
    /// Outbound packets are SNATed to the node's address.
    pub(crate) masquerade: bool,
    /// Containers on it may talk to each other.
    pub(crate) icc: bool,
    /// The network has embedded DNS at 127.0.0.11.
    pub(crate) has_dns: bool,
    /// The default host address for published ports.
    pub(crate) host_binding: Option<IpAddr>,
    /// The overlay's VNI, or 0 if the network is not an overlay.
    pub(crate) vni: u32,
    /// Frames leave the node only in encrypted QUIC datagrams.
    pub(crate) is_encrypted: bool,
}

impl NetworkConfig {
    /// Returns the name of the VXLAN device that connects the bridge to other nodes.
    pub(crate) fn vxlan_name(&self) -> String {
        format!("vx-{}", self.short_id())
    }

    /// Returns the name of the TAP device for frames sent over QUIC.
    pub(crate) fn tap_name(&self) -> String {
        format!("qo-{}", self.short_id())
    }

    fn short_id(&self) -> String {
        match self.bridge.strip_prefix("br-") {
            Some(id) => id.to_owned(),
            // A bridge that the operator named.
            None => {
                let [_, a, b, c, d, e] = hashed_mac(&self.bridge);
                format!("{a:02x}{b:02x}{c:02x}{d:02x}{e:02x}")
            }
        }
    }
}

pub(crate) fn network_config(record: &NetworkRecord) -> NetworkConfig {
    let spec = &record.spec;
    let is_true = |key: &str| {
        let value = spec.options.get(key).and_then(|value| parse_bool(value));
        value.unwrap_or(true)
    };
    let is_default = spec.options.contains_key(option::DEFAULT);
    let id = record.id.as_str();
    let bridge = spec.options.get(option::NAME).cloned();
    NetworkConfig {
        driver: match spec.driver.as_str() {
            "host" => DriverKind::Host,
            "null" => DriverKind::Null,
            macvlan_options::DRIVER => DriverKind::Macvlan,
            _ => DriverKind::Bridge,
        },
        bridge: bridge.unwrap_or_else(|| format!("br-{}", id.get(..12).unwrap_or(id))),
        is_foreign: false,
        mac: hashed_mac(id),
        mtu: spec
            .options
            .get(option::MTU)
            .and_then(|mtu| mtu.parse().ok())
            .unwrap_or(0),
        subnets: parse_subnets(spec),
        internal: spec.internal || macvlan_options::is_parentless(spec),
        is_ingress: spec.ingress,
        masquerade: is_true(option::MASQUERADE),
        icc: is_true(option::ICC),
        has_dns: !is_default,
        host_binding: spec
            .options
            .get(option::HOST_BINDING)
            .and_then(|address| address.parse().ok()),
        vni: record.vni,
        is_encrypted: record.is_encrypted(),
    }
}

/// Parses a boolean as Docker does. Returns `None` if it is invalid.
pub(super) fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Returns the network's subnets. A local bridge's gateway defaults to the subnet's first host
/// address.
fn parse_subnets(spec: &NetworkSpec) -> Vec<Subnet> {
    let mut subnets: Vec<Subnet> = spec.ipam.config.iter().filter_map(parse_subnet).collect();
    if spec.driver == "bridge" {
        for subnet in subnets
            .iter_mut()
            .filter(|subnet_config| subnet_config.gateway.is_none())
        {
            let first = cidr::default_gateway(subnet.prefix);
            subnet.gateway = Some(first);
            subnet.reserved.push(first);
        }
    }
    subnets
}

/// Parses an IPAM config. Returns `None` if its subnet is invalid.
pub(super) fn parse_subnet(config: &IpamConfig) -> Option<Subnet> {
    let prefix = cidr::parse(&config.subnet)?.trunc();
    // Some clients write the gateway with the subnet's length.
    let plain = |text: &str| text.split('/').next()?.parse::<IpAddr>().ok();
    let gateway = plain(&config.gateway);
    let auxiliary = config.aux_addresses.values();
    Some(Subnet {
        prefix,
        gateway,
        range: cidr::parse(&config.ip_range).map(|range| range.trunc()),
        reserved: gateway
            .into_iter()
            .chain(auxiliary.filter_map(|text| plain(text)))
            .collect(),
    })
}

/// Derives a locally administered MAC address deterministically from `text`.
///
/// Existing links have addresses and names derived from it, so the result must never change. It is
/// SipHash-1-3 with a zero key, over the text and a terminating 0xff.
pub(super) fn hashed_mac(text: &str) -> [u8; 6] {
    let mut hasher = SipHasher13::new_with_keys(0, 0);
    hasher.write(text.as_bytes());
    hasher.write_u8(0xff);
    let [a, b, c, d, e, ..] = hasher.finish().to_be_bytes();
    [0x02, a, b, c, d, e]
}

/// Returns a container's default MAC address.
pub(crate) fn default_mac(address: IpAddr, endpoint: &str) -> [u8; 6] {
    match address {
        IpAddr::V4(v4) => {
            let [a, b, c, d] = v4.octets();
            [0x02, 0x42, a, b, c, d]
        }
        IpAddr::V6(_) => hashed_mac(endpoint),
    }
}

pub(crate) fn format_mac(mac: [u8; 6]) -> String {
    let [a, b, c, d, e, f] = mac;
    format!("{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{f:02x}")
}

pub(crate) fn parse_mac(text: &str) -> Option<[u8; 6]> {
    let mut mac = [0; 6];
    let mut parts = text.split([':', '-']);
    for byte in &mut mac {
        let part = parts.next().filter(|part| part.len() <= 2)?;
        *byte = u8::from_str_radix(part, 16).ok()?;
    }
    parts.next().is_none().then_some(mac)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mac_addresses_round_trip_through_text() {
        let mac = [0x02, 0x42, 0xac, 0x11, 0, 2];
        assert_eq!(default_mac("172.17.0.2".parse().unwrap(), ""), mac);
        assert_eq!(format_mac(mac), "02:42:ac:11:00:02");
        assert_eq!(parse_mac(&format_mac(mac)), Some(mac));
        for bad in [
            "",
            "02:42",
            "02:42:ac:11:00:02:03",
            "02:42:ac:11:00:xx",
            "002:1:1:1:1:1",
        ] {
            assert_eq!(parse_mac(bad), None, "{bad}");
        }
        assert_eq!(
            hashed_mac("a")[0] & 3,
            2,
            "locally administered and unicast"
        );
    }

    /// Running containers and existing links have these addresses and names.
    #[test]
    fn derived_mac_addresses_and_tunnel_names_never_change() {
        let mut record = NetworkRecord {
            id: "0123456789abcdef".into(),
            ..NetworkRecord::default()
        };
        let options = &mut record.spec.options;
        options.insert(option::NAME.into(), "mine".into());
        let config = network_config(&record);
        assert_eq!(format_mac(config.mac), "02:3c:dd:3e:e8:e7");
        assert_eq!(config.vxlan_name(), "vx-1ab06cf407");
        assert_eq!(config.tap_name(), "qo-1ab06cf407");
    }

    #[test]
    fn missing_options_use_docker_defaults() {
        let mut record = NetworkRecord {
            id: "0123456789abcdef".into(),
            ..NetworkRecord::default()
        };
        record.spec.driver = "bridge".into();
        let plain = network_config(&record);
        assert_eq!(plain.bridge, "br-0123456789ab");
        assert!(plain.masquerade && plain.icc && plain.has_dns);
        record
            .spec
            .options
            .insert(option::ICC.into(), "false".into());
        record
            .spec
            .options
            .insert(option::NAME.into(), "mine".into());
        let changed = network_config(&record);
        assert!(!changed.icc);
        assert_eq!(changed.bridge, "mine");
    }
}
