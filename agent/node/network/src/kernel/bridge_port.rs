//! The bridge port flags for containers and for tunnels to other nodes.

use rtnetlink::packet_route::link::InfoBridgePort;
use std::mem::discriminant;

/// The kind of a bridge port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BridgePortKind {
    /// A container's veth. With `is_isolated`, it can reach the bridge itself but not the other
    /// ports.
    Container { is_isolated: bool },
    /// A tunnel device. All its remote addresses are configured statically, so learning and
    /// unknown-unicast flooding are off.
    Tunnel,
}

impl BridgePortKind {
    /// Returns the port flags that distinguish the kinds.
    pub(super) fn flags(self) -> Vec<InfoBridgePort> {
        let (is_container, is_isolated) = match self {
            Self::Container { is_isolated } => (true, is_isolated),
            Self::Tunnel => (false, false),
        };
        vec![
            // With br_netfilter, a container's traffic to its own published port must leave the
            // bridge through the port on which it entered.
            InfoBridgePort::HairpinMode(is_container),
            InfoBridgePort::Isolated(is_isolated),
            InfoBridgePort::Learning(is_container),
            InfoBridgePort::UnicastFlood(is_container),
        ]
    }

    /// Identifies the kind from the flags that the kernel reports, or returns `None` if none
    /// matches. Flags that an older kernel omits are ignored.
    pub(super) fn from_flags(port: &[InfoBridgePort]) -> Option<Self> {
        let contradicts = |expected: &InfoBridgePort| {
            let mut port = port.iter();
            port.any(|actual| discriminant(actual) == discriminant(expected) && actual != expected)
        };
        let all = [
            Self::Container { is_isolated: false },
            Self::Container { is_isolated: true },
            Self::Tunnel,
        ];
        let mut all = all.into_iter();
        all.find(|kind| !kind.flags().iter().any(contradicts))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_kind_is_identified_by_its_flags() {
        for is_isolated in [false, true] {
            let container = BridgePortKind::Container { is_isolated };
            assert_eq!(
                BridgePortKind::from_flags(&container.flags()),
                Some(container)
            );
        }
        let mut tunnel = BridgePortKind::Tunnel.flags();
        tunnel.push(InfoBridgePort::Cost(2));
        assert_eq!(
            BridgePortKind::from_flags(&tunnel),
            Some(BridgePortKind::Tunnel)
        );
        tunnel[2] = InfoBridgePort::Learning(true);
        assert_eq!(
            BridgePortKind::from_flags(&tunnel),
            None,
            "modified flags match no kind"
        );
    }
}
