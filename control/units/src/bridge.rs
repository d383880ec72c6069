//! The address of the default bridge.

use ipnet::{IpNet, Ipv4Net};
use std::str::FromStr;

/// The value of `--bip`: the default bridge's IPv4 address with its prefix length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BridgeAddress {
    pub network: IpNet,
}

impl FromStr for BridgeAddress {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_usable = |it: &Ipv4Net| {
            let address = it.addr();
            (8..=30).contains(&it.prefix_len())
                && ![it.network(), it.broadcast()].contains(&address)
                && matches!(address.octets(), [1..=126 | 128..=223, ..])
        };
        let address = text.parse().ok().filter(is_usable);
        address.map(|it| Self { network: it.into() }).ok_or(
            "give a host's IPv4 address and a prefix length from 8 to 30, such as 172.30.0.1/24",
        )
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
