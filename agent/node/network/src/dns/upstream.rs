//! Selects the upstream resolvers for non-local names.
//!
//! The node's `resolv.conf` is reread whenever it changes. A node may get its resolvers from the
//! LAN long after its first container has started, and gets different ones when it moves.

use super::forward::UpstreamState;
use super::zone::Upstreams;
use crate::firewall::RESOLVER_IP;
use crate::sandbox::etc_files::ResolvConf;
use ipnet::IpNet;
use rustix::net::{AddressFamily, SocketFlags, SocketType, netdevice};
use skep_base::mutex::lock;
use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

const DNS_PORT: u16 = 53;

/// A resolv.conf, read again when it has changed.
#[derive(Debug, Default)]
pub(crate) struct NodeResolvers {
    path: PathBuf,
    cache: Mutex<CachedResolvConf>,
    /// Upstream health, shared by all containers that use the node's resolvers.
    pub(super) state: Arc<UpstreamState>,
}

#[derive(Debug, Default)]
struct CachedResolvConf {
    /// The file's modification time. `None` if it has not been read yet or does not exist.
    modified: Option<SystemTime>,
    /// The servers as text, because a recreated interface gets a different index.
    servers: Vec<String>,
}

impl NodeResolvers {
    pub(crate) fn new(path: PathBuf) -> Self {
        Self {
            path,
            cache: Mutex::default(),
            state: Arc::default(),
        }
    }

    pub(super) fn current(&self) -> Vec<SocketAddr> {
        let modified = std::fs::metadata(&self.path)
            .and_then(|m| m.modified())
            .ok();
        let mut cache = lock(&self.cache);
        if modified.is_none() || cache.modified != modified {
            let text = std::fs::read_to_string(&self.path).unwrap_or_default();
            *cache = CachedResolvConf {
                modified,
                servers: ResolvConf::parse(&text).servers,
            };
        }
        parse_servers(&cache.servers)
    }
}

/// Returns the upstreams for a container with the addresses `own`. As in dockerd, the servers in
/// `configured` are queried from the container's namespace, since they may be reachable only there.
/// Without an external route, only those on loopback or on its own networks are kept.
pub(crate) fn select_upstreams(
    configured: &[String],
    own: &[IpNet],
    has_external_route: bool,
) -> Upstreams {
    let is_on_link = |ip: IpAddr| ip.is_loopback() || own.iter().any(|own| own.contains(&ip));
    let mut usable = parse_servers(configured);
    // Exclude the embedded resolver, which would forward to itself.
    usable.retain(|server| {
        server.ip() != RESOLVER_IP && (has_external_route || is_on_link(server.ip()))
    });
    match (usable.is_empty(), has_external_route) {
        (false, _) => Upstreams::Custom(usable),
        (true, true) => Upstreams::Node,
        (true, false) => Upstreams::Disabled,
    }
}

/// Parses server addresses and skips invalid ones.
fn parse_servers(texts: &[String]) -> Vec<SocketAddr> {
    texts.iter().filter_map(|text| parse_server(text)).collect()
}

/// Parses a server address. A link-local address has an interface suffix: `fe80::1%eth0`.
fn parse_server(text: &str) -> Option<SocketAddr> {
    let Some((address, interface)) = text.split_once('%') else {
        let address: IpAddr = text.parse().ok()?;
        return Some(SocketAddr::new(address, DNS_PORT));
    };
    let index = interface
        .parse()
        .ok()
        .or_else(|| interface_index(interface))?;
    let address = SocketAddrV6::new(address.parse().ok()?, DNS_PORT, 0, index);
    Some(address.into())
}

/// Returns the index of the named interface.
fn interface_index(interface: &str) -> Option<u32> {
    let family = AddressFamily::INET;
    let kind = SocketType::DGRAM;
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
        let expected = ["[fe80::1%1]:53", "[fe80::2%7]:53"];
        let expected: Vec<SocketAddr> = expected.iter().map(|item| item.parse().unwrap()).collect();
        assert_eq!(parse_servers(&texts.map(str::to_owned)), expected);
    }

    #[test]
    fn container_without_external_route_uses_only_on_link_servers() {
        let own = [crate::cidr::parse("10.1.0.2/24").unwrap()];
        let item = |configured: &[&str], has_external_route: bool| {
            let configured: Vec<String> =
                configured.iter().map(|item| (*item).to_owned()).collect();
            select_upstreams(&configured, &own, has_external_route)
        };
        let custom = |usable: &[&str]| {
            let usable = usable
                .iter()
                .map(|item| SocketAddr::new(item.parse().unwrap(), 53));
            Upstreams::Custom(usable.collect())
        };
        let configured = ["192.0.2.53", "10.1.0.9", "127.0.0.1"];
        assert_eq!(item(&configured, true), custom(&configured));
        assert_eq!(item(&configured, false), custom(&configured[1..]));
        assert_eq!(item(&configured[..1], false), Upstreams::Disabled);
        assert_eq!(item(&[], false), Upstreams::Disabled);
        let empty_lists: [&[&str]; 2] = [&[], &["127.0.0.11"]];
        for none in empty_lists {
            assert_eq!(item(none, true), Upstreams::Node, "{none:?}");
        }
    }

    #[test]
    fn the_file_is_read_again_when_it_has_changed() {
        let name = format!("skep-resolv-{}", crate::random::random_hex::<6>());
        let path = std::env::temp_dir().join(name);
        let resolvers = NodeResolvers::new(path.clone());
        assert!(resolvers.current().is_empty());
        std::fs::write(&path, "nameserver 192.0.2.53\nnameserver bad\n").unwrap();
        assert_eq!(resolvers.current(), ["192.0.2.53:53".parse().unwrap()]);
        std::fs::remove_file(&path).unwrap();
        assert!(resolvers.current().is_empty());
    }
}
