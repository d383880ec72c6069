//! Observes what the board reaches, in the same way before and after a change.
//!
//! Invariant: it contacts only servers that the board uses anyway.

use crate::program::run;
use crate::{Agent, gateway};
use skep_base::interfaces;
use skep_base::resolver::resolve_host;
use skep_model::os::Loss;
use skep_uplink::{NameService, Protocol, Reach, Server};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::path::Path;
use std::time::{Duration, Instant};

/// The most of the agent's own servers that are checked.
const SERVERS_MAX: usize = 8;
/// The C library uses no more.
const NAME_SERVERS_MAX: usize = 3;
const ADDRESSES_MAX: usize = 3;
const DNS_PORT: u16 = 53;
const NTP_PORT: u16 = 123;
const DATAGRAM_ATTEMPTS: u32 = 3;
const DATAGRAM_TIMEOUT: Duration = Duration::from_millis(1500);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// The header of a query with one question, for which the server may ask others.
const DNS_HEADER: [u8; 12] = [b's', b'k', 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];

pub(crate) fn before_change(agent: &dyn Agent) -> Reach {
    let mut servers = agent.servers();
    servers.truncate(SERVERS_MAX);
    let time_server = run(
        "timedatectl",
        ["show-timesync", "--value", "--property=ServerName"],
    );
    let time_server = time_server.unwrap_or_default();
    let time_servers = time_server.split_whitespace();
    servers.extend(time_servers.map(|host| Server::new(host, NTP_PORT, Protocol::Ntp)));
    servers.extend(name_servers());
    observe(agent, &servers)
}

/// Waits until all of `before` works again, but begins no look after `deadline`.
pub(crate) fn check(
    agent: &dyn Agent,
    before: &Reach,
    accepted: &BTreeSet<Loss>,
    deadline: Instant,
) -> Result<(), String> {
    loop {
        let verdict = before.check(&observe(agent, &before.servers), accepted);
        if verdict.is_ok() || Instant::now() >= deadline {
            return verdict;
        }
        std::thread::sleep(RETRY_DELAY);
    }
}

fn observe(agent: &dyn Agent, servers: &[Server]) -> Reach {
    let named = servers.iter().find(|server| is_name(&server.host));
    let query = query(named.map_or("", |server| &server.host));
    let services = in_parallel(&name_servers(), |server| {
        let address = resolve_host(&server.host, DNS_PORT)
            .unwrap_or_default()
            .pop();
        match address.and_then(|address| exchange(address, &query)) {
            // The codes are NOERROR and NXDOMAIN.
            Some([_, _, _, flags]) if [0, 3].contains(&(flags & 0x0f)) => NameService::Answers,
            Some(_) => NameService::Declines,
            None => NameService::Silent,
        }
    });
    let name_service = services.into_iter().max().unwrap_or_default();
    let is_physical = |interface: &str| {
        Path::new("/sys/class/net")
            .join(interface)
            .join("device")
            .exists()
    };
    Reach {
        has_address: interfaces::addresses()
            .iter()
            .any(|address| is_physical(&address.interface)),
        has_fleet: agent.has_fleet(),
        gateway: gateway::in_use(),
        name_service,
        servers: in_parallel(servers, |server| contact(server, name_service, &query)),
    }
}

/// Each server that is gone costs its timeouts. Without a thread, one is contacted in turn.
fn in_parallel<T: Send>(servers: &[Server], look: impl Fn(&Server) -> T + Sync) -> Vec<T> {
    let look = &look;
    std::thread::scope(|scope| {
        let start = |server| std::thread::Builder::new().spawn_scoped(scope, move || look(server));
        let threads: Vec<_> = servers.iter().map(start).collect();
        let results = threads.into_iter().map(|thread| thread.ok()?.join().ok());
        results
            .zip(servers)
            .map(|(result, server)| result.unwrap_or_else(|| look(server)))
            .collect()
    })
}

fn is_name(host: &str) -> bool {
    host.parse::<IpAddr>().is_err() && !host.contains(':')
}

fn name_servers() -> Vec<Server> {
    let text = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let hosts = text
        .lines()
        .filter_map(|line| line.strip_prefix("nameserver")?.split_whitespace().next());
    let servers = hosts.map(|host| Server::new(host, DNS_PORT, Protocol::Dns));
    servers.take(NAME_SERVERS_MAX).collect()
}

/// Returns a query for the address of `name`. The empty name is the root.
fn query(name: &str) -> Vec<u8> {
    let mut query = DNS_HEADER.to_vec();
    for label in name
        .split('.')
        .filter(|label| (1..64).contains(&label.len()))
    {
        query.push(label.len() as u8);
        query.extend(label.bytes());
    }
    query.extend([0, 0, 1, 0, 1]);
    query
}

/// Returns the first bytes of the response.
fn exchange(to: SocketAddr, request: &[u8]) -> Option<[u8; 4]> {
    let any = match to {
        SocketAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
        SocketAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(to).ok()?;
    socket.set_read_timeout(Some(DATAGRAM_TIMEOUT)).ok()?;
    (0..DATAGRAM_ATTEMPTS).find_map(|_| {
        let mut start = [0; 4];
        socket.send(request).ok()?;
        socket.recv(&mut start).ok().map(|_| start)
    })
}

fn contact(server: &Server, name_service: NameService, query: &[u8]) -> Server {
    // The C library would wait for silent name servers for up to a minute.
    let mut addresses = if is_name(&server.host) && name_service == NameService::Silent {
        Vec::new()
    } else {
        resolve_host(&server.host, server.port).unwrap_or_default()
    };
    let resolves = is_name(&server.host) && !addresses.is_empty();
    addresses.retain(|address| Some(*address) != server.reached_at);
    let mut ntp_request = [0; 48];
    // That is a client of version 4.
    ntp_request[0] = 0x23;
    let responds = |address: &SocketAddr| match server.protocol {
        Protocol::Tcp => TcpStream::connect_timeout(address, CONNECT_TIMEOUT).is_ok(),
        Protocol::Ntp => exchange(*address, &ntp_request).is_some(),
        Protocol::Dns => exchange(*address, query).is_some(),
    };
    let known = server.reached_at.into_iter().chain(addresses);
    let reached_at = known.take(ADDRESSES_MAX).find(responds);
    let route =
        reached_at.and_then(|address| run("ip", ["route", "get", &address.ip().to_string()]).ok());
    Server {
        resolves,
        reached_at,
        is_beyond_lan: route.is_some_and(|route| route.contains(" via ")),
        ..server.clone()
    }
}
