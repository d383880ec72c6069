//! Allocates host ports to containers and services.
//!
//! Invariant: the agent binds a socket to each published port for as long as it is published, so
//! that neither a host process nor another container can take it unnoticed. DNAT redirects packets
//! before they reach that socket. Traffic that DNAT misses, such as IPv6 clients and UDP
//! broadcasts, is proxied to the container (see [`super::userland_proxy`]).

use super::owner_lookup::{is_held_by_agent, is_only_on_loopback, owning_process};
use super::userland_proxy::UserlandProxy;
use crate::firewall::PublishedPort;
use crate::kernel::nft::Protocol;
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, sockopt};
use rustix::process::{Resource, getrlimit};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::{Duration, Instant};

/// The range for dynamically assigned host ports.
pub(super) const EPHEMERAL: RangeInclusive<u16> = 32768..=60999;

/// This file exists if the kernel has SCTP connection tracking, which DNAT of SCTP ports requires.
const SCTP_CONNTRACK_SYSCTL: &str = "/proc/sys/net/netfilter/nf_conntrack_sctp_timeout_established";

/// The prefix of an owner that is a swarm service. A service's port is bound on every node, even at
/// an address that the node does not have, or not yet.
pub(crate) const SERVICE_OWNER_PREFIX: &str = "service ";

/// How long a port that a host process used must stay free before a service takes it. Otherwise a
/// restarting sshd could lose its port.
const PORT_COOLDOWN: Duration = Duration::from_secs(60);

/// The reason why a port cannot be allocated, displayed with Docker's error text.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PortError {
    /// The port is bound by a socket that this allocator does not manage.
    InUse(Protocol, SocketAddr),
    Other(String),
}

struct Allocation {
    owner: String,
    host: IpAddr,
    reservation: Reservation,
}

/// How a port is reserved.
enum Reservation {
    /// No socket is bound: the kernel lacks the socket type, or the agent is short of file
    /// descriptors.
    Unbound,
    /// A process of the host listens at a loopback address, such as 127.0.0.53:53. It
    /// keeps that address, and a service has all others.
    SharedWithLoopback,
    Bound {
        socket: OwnedFd,
    },
    Proxied(UserlandProxy),
}

impl Drop for Reservation {
    fn drop(&mut self) {
        // A child of the agent keeps a copy of the socket until its `exec`, so make the port
        // reusable now.
        if let Self::Bound { socket } = self
            && let Err(error) = sockopt::set_socket_reuseaddr(socket, true)
        {
            log::debug!("network: cannot release a port immediately: {error}");
        }
    }
}

pub(super) struct PortAllocator {
    allocations: BTreeMap<(Protocol, u16), Vec<Allocation>>,
    /// The total number of entries in `allocations`.
    count: usize,
    /// Ports that a service wants but a host process uses or recently used, with the time when that
    /// was last observed.
    last_in_use: BTreeMap<(Protocol, IpAddr, u16), Instant>,
    /// The next ephemeral port to try.
    next: u16,
}

impl Default for PortAllocator {
    fn default() -> Self {
        Self {
            allocations: BTreeMap::new(),
            count: 0,
            last_in_use: BTreeMap::new(),
            next: *EPHEMERAL.start(),
        }
    }
}

impl PortAllocator {
    /// Allocates the first port in `range` that is free on all of `hosts`. `None` selects an
    /// ephemeral port.
    pub(super) fn allocate(
        &mut self,
        owner: &str,
        protocol: Protocol,
        hosts: &[IpAddr],
        range: Option<RangeInclusive<u16>>,
    ) -> Result<u16, PortError> {
        let Some(range) = range else {
            return self.allocate_ephemeral(owner, protocol, hosts);
        };
        let mut last = PortError::Other("no port was requested".into());
        for port in range {
            match self.allocate_exact(owner, protocol, hosts, port) {
                Ok(()) => return Ok(port),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    fn allocate_ephemeral(
        &mut self,
        owner: &str,
        protocol: Protocol,
        hosts: &[IpAddr],
    ) -> Result<u16, PortError> {
        for _ in EPHEMERAL {
            let port = self.next;
            self.next = match port {
                port if port >= *EPHEMERAL.end() => *EPHEMERAL.start(),
                port => port + 1,
            };
            if self.allocate_exact(owner, protocol, hosts, port).is_ok() {
                return Ok(port);
            }
        }
        Err(PortError::Other("all ports are allocated".into()))
    }

    fn allocate_exact(
        &mut self,
        owner: &str,
        protocol: Protocol,
        hosts: &[IpAddr],
        port: u16,
    ) -> Result<(), PortError> {
        let mut allocated = Vec::new();
        for host in hosts {
            let collides = |allocation: &Allocation| {
                allocation.host.is_ipv4() == host.is_ipv4()
                    && (allocation.host == *host
                        || allocation.host.is_unspecified()
                        || host.is_unspecified())
            };
            if let Some(allocation) = self
                .allocations_at(protocol, port)
                .find(|allocation| collides(allocation))
            {
                let holder = match &allocation.owner {
                    service if service.starts_with(SERVICE_OWNER_PREFIX) => service.clone(),
                    id => format!("container {}", id.get(..12).unwrap_or(id)),
                };
                return Err(PortError::Other(format!(
                    "Bind for {} failed: port is already allocated to {holder}",
                    SocketAddr::new(*host, port)
                )));
            }
            let is_service = owner.starts_with(SERVICE_OWNER_PREFIX);
            let reservation = match reserve(protocol, *host, port, is_service) {
                Err(PortError::InUse(..))
                    if is_service
                        && host.is_unspecified()
                        && is_only_on_loopback(protocol, port) =>
                {
                    Reservation::SharedWithLoopback
                }
                reservation => reservation?,
            };
            allocated.push(Allocation {
                owner: owner.to_owned(),
                host: *host,
                reservation: if matches!(reservation, Reservation::SharedWithLoopback)
                    || self.has_spare_fds()
                {
                    reservation
                } else {
                    Reservation::Unbound
                },
            });
        }
        self.count += allocated.len();
        self.allocations
            .entry((protocol, port))
            .or_default()
            .extend(allocated);
        Ok(())
    }

    fn allocations_at(&self, protocol: Protocol, port: u16) -> impl Iterator<Item = &Allocation> {
        self.allocations
            .get(&(protocol, port))
            .into_iter()
            .flatten()
    }

    /// Returns whether another socket may be bound. Ports may use half of the agent's file
    /// descriptors. Further ports are published by DNAT alone, without a reservation or the IPv6
    /// proxy.
    fn has_spare_fds(&self) -> bool {
        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / 2;
        if self.count as u64 == limit {
            log::warn!(
                "network: published ports use {limit} file descriptors; further ports are \
                 not reachable over IPv6: raise LimitNOFILE"
            );
        }
        (self.count as u64) < limit
    }

    /// Allocates a port for a service, unless a host process uses it or used it recently.
    pub(super) fn allocate_after_cooldown(
        &mut self,
        owner: &str,
        protocol: Protocol,
        host: IpAddr,
        port: u16,
        now: Instant,
    ) -> Result<(), PortError> {
        let key = (protocol, host, port);
        let is_recent = |at: &&mut Instant| now.saturating_duration_since(**at) < PORT_COOLDOWN;
        if let Some(last) = self.last_in_use.get_mut(&key).filter(is_recent) {
            if bind_socket(protocol, host, port, true).is_err()
                && !is_only_on_loopback(protocol, port)
            {
                *last = now;
            }
            return Err(PortError::InUse(protocol, SocketAddr::new(host, port)));
        }
        let allocated = self.allocate_exact(owner, protocol, &[host], port);
        match allocated {
            Err(PortError::InUse(..)) => self.last_in_use.insert(key, now),
            _ => self.last_in_use.remove(&key),
        };
        allocated
    }

    /// Returns whether `owner` holds this port on exactly this address.
    pub(super) fn holds(&self, owner: &str, protocol: Protocol, host: IpAddr, port: u16) -> bool {
        let mut allocation = self.allocations_at(protocol, port);
        allocation.any(|allocation| allocation.owner == owner && allocation.host == host)
    }

    /// Returns the ports that `owner` holds on any address.
    pub(super) fn owned_by(&self, owner: &str) -> BTreeSet<(u16, Protocol)> {
        let own = self
            .allocations
            .iter()
            .filter(|(_, all)| all.iter().any(|allocation| allocation.owner == owner));
        own.map(|((protocol, port), _)| (*port, *protocol))
            .collect()
    }

    /// The ports whose IPv4 loopback addresses belong to a process of the host.
    pub(super) fn shared_with_loopback(&self) -> impl Iterator<Item = (Protocol, u16)> {
        let is_shared = |allocation: &Allocation| {
            allocation.host.is_ipv4()
                && matches!(allocation.reservation, Reservation::SharedWithLoopback)
        };
        let shared = self
            .allocations
            .iter()
            .filter(move |(_, all)| all.iter().any(is_shared));
        shared.map(|(port, _)| *port)
    }

    /// Returns whether this port is allocated to any owner on any address.
    pub(super) fn is_allocated(&self, protocol: Protocol, port: u16) -> bool {
        self.allocations_at(protocol, port).next().is_some()
    }

    /// Sets the targets of the userspace proxies, which handle the traffic that DNAT misses.
    pub(super) fn set_proxy_targets(&self, published: &[PublishedPort]) {
        let targets = published
            .iter()
            .rev()
            .map(|entry| ((entry.protocol, entry.port, entry.host), &entry.targets[..]));
        let targets: BTreeMap<_, _> = targets.collect();
        for ((protocol, port), all) in &self.allocations {
            for allocation in all {
                if let Reservation::Proxied(proxy) = &allocation.reservation {
                    proxy.set_targets(
                        targets
                            .get(&(*protocol, *port, allocation.host))
                            .unwrap_or(&&[][..]),
                    );
                }
            }
        }
    }

    /// Releases the owner's ports for which `keep` returns false.
    pub(super) fn release(&mut self, owner: &str, keep: impl Fn(Protocol, IpAddr, u16) -> bool) {
        self.retain(|holder, (protocol, host, port)| holder != owner || keep(protocol, host, port));
    }

    /// Releases all ports for which `keep` returns false. `keep` receives the owner and the port.
    pub(super) fn retain(&mut self, keep: impl Fn(&str, (Protocol, IpAddr, u16)) -> bool) {
        self.allocations.retain(|(protocol, port), all| {
            all.retain(|allocation| keep(&allocation.owner, (*protocol, allocation.host, *port)));
            !all.is_empty()
        });
        self.count = self.allocations.values().map(Vec::len).sum();
    }
}

impl fmt::Display for PortError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InUse(protocol, address) => f.write_str(&bind_error_text(
                *protocol,
                *address,
                "address already in use",
            )),
            Self::Other(reason) => f.write_str(reason),
        }
    }
}

impl PortError {
    /// Returns the error text, prefixed with the name of the process that holds the port.
    pub(super) fn with_holder(&self) -> String {
        let holder = match self {
            Self::InUse(protocol, address) => owning_process(*protocol, *address),
            Self::Other(_) => None,
        };
        holder.map_or_else(
            || self.to_string(),
            |holder| format!("the port is in use by process {holder}: {self}"),
        )
    }
}

fn bind_error_text(protocol: Protocol, address: SocketAddr, reason: &str) -> String {
    let version = if address.is_ipv4() { 4 } else { 6 };
    let protocol = protocol.as_str();
    format!("listen {protocol}{version} {address}: bind: {reason}")
}

fn reserve(
    protocol: Protocol,
    host: IpAddr,
    port: u16,
    freebind: bool,
) -> Result<Reservation, PortError> {
    let Some(socket) = bind_socket(protocol, host, port, freebind)? else {
        return Ok(Reservation::Unbound);
    };
    // Every node holds a service's port, so each would answer the same broadcast.
    let gets_broadcasts = protocol == Protocol::Udp && host.is_unspecified() && !freebind;
    if (host.is_ipv4() && !gets_broadcasts) || protocol == Protocol::Sctp {
        return Ok(Reservation::Bound { socket });
    }
    let address = SocketAddr::new(host, port);
    match UserlandProxy::start(protocol, socket) {
        Ok(proxy) => Ok(Reservation::Proxied(proxy)),
        Err(e) if e.kind() == ErrorKind::AddrInUse => Err(PortError::InUse(protocol, address)),
        Err(e) => Err(PortError::Other(bind_error_text(
            protocol,
            address,
            &e.to_string(),
        ))),
    }
}

/// Binds a socket to the port. Returns `None` if the kernel does not support that protocol or IP
/// family.
fn bind_socket(
    protocol: Protocol,
    host: IpAddr,
    port: u16,
    freebind: bool,
) -> Result<Option<OwnedFd>, PortError> {
    let (kind, number) = match protocol {
        Protocol::Tcp => (SocketType::STREAM, None),
        Protocol::Udp => (SocketType::DGRAM, None),
        Protocol::Sctp => (SocketType::STREAM, Some(ipproto::SCTP)),
    };
    if protocol == Protocol::Sctp && !Path::new(SCTP_CONNTRACK_SYSCTL).exists() {
        return Err(PortError::Other(
            "cannot publish an SCTP port: this node's kernel has no SCTP connection \
             tracking (CONFIG_NF_CT_PROTO_SCTP)"
                .into(),
        ));
    }
    let family = match host {
        IpAddr::V4(_) => AddressFamily::INET,
        IpAddr::V6(_) => AddressFamily::INET6,
    };
    let address = SocketAddr::new(host, port);
    let open = || -> rustix::io::Result<OwnedFd> {
        let socket = rustix::net::socket_with(family, kind, SocketFlags::CLOEXEC, number)?;
        if host.is_ipv4() {
            sockopt::set_ip_freebind(&socket, freebind)?;
        } else {
            sockopt::set_ipv6_v6only(&socket, true)?;
            sockopt::set_ipv6_freebind(&socket, freebind)?;
        }
        if host.is_ipv6() && protocol != Protocol::Udp {
            // Set `SO_REUSEADDR` to bind despite leftovers of earlier proxied connections. No other
            // socket can use this to bind, because the proxy listens immediately.
            sockopt::set_socket_reuseaddr(&socket, true)?;
            rustix::net::bind(&socket, &address)?;
        } else {
            bind_exclusively(&socket, protocol, address)?;
        }
        Ok(socket)
    };
    let error = |reason: &str| Err(PortError::Other(bind_error_text(protocol, address, reason)));
    match open() {
        Ok(socket) => Ok(Some(socket)),
        Err(Errno::PROTONOSUPPORT | Errno::SOCKTNOSUPPORT | Errno::AFNOSUPPORT) => Ok(None),
        Err(Errno::ADDRINUSE) => Err(PortError::InUse(protocol, address)),
        Err(Errno::ADDRNOTAVAIL) => error("cannot assign requested address"),
        Err(Errno::ACCESS) => error("permission denied"),
        Err(other) => error(&other.to_string()),
    }
}

/// Binds a socket so that it shares its address with no host process.
fn bind_exclusively(
    socket: &OwnedFd,
    protocol: Protocol,
    address: SocketAddr,
) -> rustix::io::Result<()> {
    match rustix::net::bind(socket, &address) {
        // A released socket stays open for a moment, with `SO_REUSEADDR`, in a proxy's task or in a
        // child of the agent.
        Err(Errno::ADDRINUSE) if is_held_by_agent(protocol, address) => {
            sockopt::set_socket_reuseaddr(socket, true)?;
            rustix::net::bind(socket, &address)?;
            sockopt::set_socket_reuseaddr(socket, false)
        }
        bound => bound,
    }
}

/// Returns whether this host supports IPv6, at least on loopback.
pub(super) fn has_v6() -> bool {
    std::net::UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).is_ok()
}

/// Parses a host port or range, such as `8000` or `8000-8010`. Returns `Some(None)` for an empty
/// string or `0`, meaning any port, and `None` for invalid input.
pub(super) fn parse_range(text: &str) -> Option<Option<RangeInclusive<u16>>> {
    if text.is_empty() || text == "0" {
        return Some(None);
    }
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first: u16 = first.parse().ok()?;
    let last: u16 = last.parse().ok()?;
    (first != 0 && first <= last).then_some(Some(first..=last))
}

/// Parses a container port such as `80/tcp` or `80`.
pub(super) fn parse_port(text: &str) -> Option<(u16, Protocol)> {
    let (port, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let port: u16 = port.parse().ok().filter(|port| *port != 0)?;
    Some((port, Protocol::parse(protocol)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{Ipv4Addr, TcpListener};

    const ANY: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
    const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    #[test]
    fn port_has_one_owner_until_released() {
        let mut ports = PortAllocator::default();
        let port = ports
            .allocate("a", Protocol::Tcp, &[LOOPBACK], None)
            .unwrap();
        let range = Some(port..=port);
        let error = ports.allocate("b", Protocol::Tcp, &[LOOPBACK], range.clone());
        assert_eq!(
            error.unwrap_err().to_string(),
            format!("Bind for 127.0.0.1:{port} failed: port is already allocated to container a")
        );
        assert!(TcpListener::bind((LOOPBACK, port)).is_err());
        assert!(ports.holds("a", Protocol::Tcp, LOOPBACK, port));
        ports.release("a", |_, _, _| false);
        assert!(
            ports
                .allocate("b", Protocol::Tcp, &[LOOPBACK], range)
                .is_ok()
        );
    }

    #[test]
    fn port_of_a_host_process_is_reported_as_in_use_and_skipped() {
        let listener = TcpListener::bind((LOOPBACK, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        let mut ports = PortAllocator::default();
        let error = ports.allocate("a", Protocol::Tcp, &[ANY], Some(port..=port));
        assert_eq!(
            error.unwrap_err().to_string(),
            format!("listen tcp4 0.0.0.0:{port}: bind: address already in use")
        );
        let next = ports.allocate("a", Protocol::Tcp, &[ANY], Some(port..=port + 20));
        assert!(
            next.unwrap() > port,
            "allocation continues past a port in use"
        );
    }

    #[test]
    fn host_process_keeps_its_port_across_a_restart() {
        let listener = TcpListener::bind((ANY, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        let mut ports = PortAllocator::default();
        let start = Instant::now();
        let mut allocates = |after: Duration| {
            let allocated =
                ports.allocate_after_cooldown("service a", Protocol::Tcp, ANY, port, start + after);
            allocated.is_ok()
        };
        assert!(!allocates(Duration::ZERO));
        assert!(
            !allocates(PORT_COOLDOWN / 2),
            "the host process still listens"
        );
        drop(listener);
        assert!(!allocates(PORT_COOLDOWN), "it may come back");
        let listener = TcpListener::bind((ANY, port)).unwrap();
        assert!(!allocates(PORT_COOLDOWN), "it came back");
        drop(listener);
        assert!(!allocates(PORT_COOLDOWN + PORT_COOLDOWN / 2));
        assert!(allocates(PORT_COOLDOWN * 2), "it is gone for good");
    }

    #[test]
    fn parses_docker_port_syntax() {
        assert_eq!(parse_range(""), Some(None));
        assert_eq!(parse_range("80"), Some(Some(80..=80)));
        assert_eq!(parse_range("80-82"), Some(Some(80..=82)));
        for bad in ["x", "82-80", "70000", "1-", "-1"] {
            assert_eq!(parse_range(bad), None, "{bad}");
        }
        assert_eq!(parse_port("53/udp"), Some((53, Protocol::Udp)));
        assert_eq!(parse_port("80"), Some((80, Protocol::Tcp)));
        assert_eq!(parse_port("0/tcp"), None);
        assert_eq!(parse_port("80/icmp"), None);
    }
}
