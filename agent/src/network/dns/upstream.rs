//! Selects the upstream resolvers for non-local names.
//!
//! The node's `resolv.conf` is reread whenever it changes. A node may get its resolvers from the
//! LAN long after its first container has started, and gets different ones when it moves.

use super::forward::Experience;
use super::zone::Upstreams;
use crate::network::files::Resolvers;
use crate::network::nft::Prefix;
use crate::network::rules::RESOLVER;
use rustix::net::{AddressFamily, SocketFlags, SocketType, netdevice};
use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

const DNS_PORT: u16 = 53;

/// A resolv.conf, read again when it has changed.
#[derive(Debug, Default)]
pub(in crate::network) struct NodeResolvers {
    path: PathBuf,
    seen: Mutex<Seen>,
    /// Upstream health, shared by all containers that use the node's resolvers.
    pub(super) experience: Arc<Experience>,
}

#[derive(Debug, Default)]
struct Seen {
    /// The file's modification time. `None` if it has not been read yet or does not exist.
    changed: Option<SystemTime>,
    /// The servers as text, because a recreated interface gets a different index.
    servers: Vec<String>,
}

impl NodeResolvers {
    pub(in crate::network) fn new(path: PathBuf) -> Self {
        Self {
            path,
            seen: Mutex::default(),
            experience: Arc::default(),
        }
    }

    pub(super) fn now(&self) -> Vec<SocketAddr> {
        let changed = std::fs::metadata(&self.path)
            .and_then(|m| m.modified())
            .ok();
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        if changed.is_none() || seen.changed != changed {
            let text = std::fs::read_to_string(&self.path).unwrap_or_default();
            *seen = Seen {
                changed,
                servers: Resolvers::parse(&text).servers,
            };
        }
        servers(&seen.servers)
    }
}

/// Returns the upstreams for a container with the addresses `own`. As in dockerd, the servers in
/// `wished` are queried from the container's namespace, since they may be reachable only there.
/// Without an external route, only those on loopback or on its own networks are kept.
pub(in crate::network) fn upstreams(
    wished: &[String],
    own: &[Prefix],
    leads_out: bool,
) -> Upstreams {
    let is_near = |ip: IpAddr| ip.is_loopback() || own.iter().any(|own| own.contains(ip));
    let mut asked = servers(wished);
    // Exclude the embedded resolver, which would forward to itself.
    asked.retain(|server| server.ip() != RESOLVER && (leads_out || is_near(server.ip())));
    match (asked.is_empty(), leads_out) {
        (false, _) => Upstreams::These(asked),
        (true, true) => Upstreams::Node,
        (true, false) => Upstreams::Nowhere,
    }
}

/// Parses server addresses and skips invalid ones.
fn servers(texts: &[String]) -> Vec<SocketAddr> {
    texts.iter().filter_map(|text| server(text)).collect()
}

/// Parses a server address. A link-local address has an interface suffix: `fe80::1%eth0`.
fn server(text: &str) -> Option<SocketAddr> {
    let Some((address, interface)) = text.split_once('%') else {
        let address: IpAddr = text.parse().ok()?;
        return Some(SocketAddr::new(address, DNS_PORT));
    };
    let index = interface.parse().ok().or_else(|| index_of(interface))?;
    let address = SocketAddrV6::new(address.parse().ok()?, DNS_PORT, 0, index);
    Some(address.into())
}

/// Returns the index of the named interface.
fn index_of(interface: &str) -> Option<u32> {
    let (family, kind) = (AddressFamily::INET, SocketType::DGRAM);
    let socket = rustix::net::socket_with(family, kind, SocketFlags::CLOEXEC, None);
    netdevice::name_to_index(socket.ok()?, interface).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_local_server_gets_its_interface_scope() {
        let texts = ["fe80::1%lo", "fe80::2%7", "fe80::3%none", "192.0.2.1%lo"];
        // Loopback always has index 1.
        let wanted = ["[fe80::1%1]:53", "[fe80::2%7]:53"];
        let wanted: Vec<SocketAddr> = wanted.iter().map(|of| of.parse().unwrap()).collect();
        assert_eq!(servers(&texts.map(str::to_owned)), wanted);
    }

    #[test]
    fn container_without_external_route_uses_only_on_link_servers() {
        let own = [Prefix::parse("10.1.0.2/24").unwrap()];
        let of = |wished: &[&str], leads_out: bool| {
            let wished: Vec<String> = wished.iter().map(|of| (*of).to_owned()).collect();
            upstreams(&wished, &own, leads_out)
        };
        let these = |asked: &[&str]| {
            let asked = asked
                .iter()
                .map(|of| SocketAddr::new(of.parse().unwrap(), 53));
            Upstreams::These(asked.collect())
        };
        let wished = ["192.0.2.53", "10.1.0.9", "127.0.0.1"];
        assert_eq!(of(&wished, true), these(&wished));
        assert_eq!(of(&wished, false), these(&wished[1..]));
        assert_eq!(of(&wished[..1], false), Upstreams::Nowhere);
        assert_eq!(of(&[], false), Upstreams::Nowhere);
        let nobody: [&[&str]; 2] = [&[], &["127.0.0.11"]];
        for none in nobody {
            assert_eq!(of(none, true), Upstreams::Node, "{none:?}");
        }
    }

    #[test]
    fn the_file_is_read_again_when_it_has_changed() {
        let name = format!("skep-resolv-{}", crate::network::random_hex::<6>());
        let path = std::env::temp_dir().join(name);
        let resolvers = NodeResolvers::new(path.clone());
        assert!(resolvers.now().is_empty());
        std::fs::write(&path, "nameserver 192.0.2.53\nnameserver bad\n").unwrap();
        assert_eq!(resolvers.now(), ["192.0.2.53:53".parse().unwrap()]);
        std::fs::remove_file(&path).unwrap();
        assert!(resolvers.now().is_empty());
    }
}
