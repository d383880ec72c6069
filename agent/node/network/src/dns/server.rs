//! Serves DNS on the sockets at 127.0.0.11 in one container's namespace.
//!
//! Invariant: each container has a limit on queries and connections in flight. A container that
//! floods its resolver costs the others no more than its share of one CPU core.

use super::forward::{UpstreamState, forward, read_message, write_message};
use super::response::{Outcome, Transport, error_reply, handle_query, mdns_name};
use super::upstream::NodeResolvers;
use super::zone::{ClientView, Upstreams};
use super::{SharedZone, local_names};
use crate::firewall::RESOLVER_IP;
use simple_dns::RCODE;
use skep_base::error::{Error, Result};
use skep_base::mutex::lock;
use skep_base::threads::Task;
use smol::future::FutureExt;
use smol::lock::Semaphore;
use smol::net::{TcpListener, TcpStream, UdpSocket};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

/// The limit on concurrently forwarded queries per container. Further queries get SERVFAIL, and
/// clients retry.
const FORWARDED_MAX: usize = 64;
/// The limit on concurrent TCP connections per container.
const CONNECTIONS_MAX: usize = 16;
/// The idle timeout of a TCP connection.
const TCP_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Largest query accepted, bytes.
const QUERY_BYTES_MAX: usize = 4096;
/// Wait after an error of a socket, so that a persistent one does not spin.
const ERROR_BACKOFF: Duration = Duration::from_millis(100);
/// The rate limit. After a burst worth `BURST`, one container's resolver gets at most
/// 1/`CPU_SHARE_DIVISOR` of the core that all resolvers share. On a small node that is a few
/// thousand responses per second. Excess queries queue in the container's own socket and are
/// dropped there.
const CPU_SHARE_DIVISOR: u32 = 4;
const BURST: Duration = Duration::from_millis(20);
/// The port range for the resolver's sockets. The first port tried is derived from the container
/// ID, so it is the same after an agent restart and conntrack entries stay valid.
const FIRST_PORT: u16 = 33000;
const PORT_SPAN: u16 = 20000;
const PORT_TRIES: u16 = 50;

/// Bound sockets, not served yet.
pub(crate) struct Sockets {
    udp: std::net::UdpSocket,
    tcp: std::net::TcpListener,
}

impl Sockets {
    /// Opens the sockets in the caller's network namespace. Loopback must be up.
    pub(crate) fn open(container: &str) -> Result<Self> {
        let mut hasher = DefaultHasher::new();
        container.hash(&mut hasher);
        let start = (hasher.finish() % u64::from(PORT_SPAN)) as u16;
        let mut last = std::io::Error::from(std::io::ErrorKind::AddrInUse);
        for step in 0..PORT_TRIES {
            let address = (RESOLVER_IP, FIRST_PORT + (start + step) % PORT_SPAN);
            let opened = std::net::UdpSocket::bind(address)
                .and_then(|udp| Ok((udp, std::net::TcpListener::bind(address)?)));
            match opened {
                Ok((udp, tcp)) => return Ok(Self { udp, tcp }),
                Err(e) => last = e,
            }
        }
        Err(Error::internal(format!(
            "network: cannot bind the resolver's sockets at {RESOLVER_IP}: {last}"
        )))
    }

    /// Reuses the sockets kept open from the previous agent. Requires one UDP and one TCP socket,
    /// both bound to the resolver's address.
    pub(crate) fn from_inherited(inherited: Vec<OwnedFd>) -> Option<Self> {
        use rustix::net::{SocketType, sockopt::socket_type};
        let mut udp = None;
        let mut tcp = None;
        for socket in inherited {
            match socket_type(&socket).ok()? {
                SocketType::DGRAM => udp = Some(std::net::UdpSocket::from(socket)),
                SocketType::STREAM => tcp = Some(std::net::TcpListener::from(socket)),
                _ => {}
            }
        }
        let udp = udp?;
        let tcp = tcp?;
        let is_resolver = |address: std::io::Result<SocketAddr>| {
            address.is_ok_and(|address| address.ip() == RESOLVER_IP)
        };
        (is_resolver(udp.local_addr()) && is_resolver(tcp.local_addr()))
            .then_some(Self { udp, tcp })
    }

    /// Returns the UDP and the TCP port.
    pub(crate) fn ports(&self) -> Result<(u16, u16)> {
        Ok((self.udp.local_addr()?.port(), self.tcp.local_addr()?.port()))
    }
}

struct ServerState {
    zone: SharedZone,
    node_resolvers: Arc<NodeResolvers>,
    client: RwLock<ClientView>,
    /// The container's namespace.
    netns: PathBuf,
    /// The health of the upstreams that are queried from the container's namespace.
    upstream_state: Arc<UpstreamState>,
    limiter: Mutex<RateLimiter>,
    /// Counts queries, to rotate the addresses in responses.
    query_count: AtomicUsize,
    forward_permits: Arc<Semaphore>,
}

/// A container's DNS server. It stops when dropped.
pub(crate) struct Server {
    shared: Arc<ServerState>,
    sockets: (UdpSocket, TcpListener),
    _tasks: [Task<()>; 2],
}

impl Server {
    pub(crate) fn start(
        sockets: Sockets,
        zone: SharedZone,
        node_resolvers: Arc<NodeResolvers>,
        client: ClientView,
        netns: PathBuf,
    ) -> Result<Self> {
        sockets.udp.set_nonblocking(true)?;
        sockets.tcp.set_nonblocking(true)?;
        let udp = UdpSocket::from(smol::Async::new(sockets.udp)?);
        let tcp = TcpListener::from(smol::Async::new(sockets.tcp)?);
        let shared = Arc::new(ServerState {
            zone,
            node_resolvers,
            client: RwLock::new(client),
            netns,
            upstream_state: Arc::default(),
            limiter: Mutex::new(RateLimiter::new()),
            query_count: AtomicUsize::new(0),
            forward_permits: Arc::new(Semaphore::new(FORWARDED_MAX)),
        });
        Ok(Self {
            sockets: (udp.clone(), tcp.clone()),
            _tasks: [
                skep_base::threads::spawn(serve_udp(udp, Arc::clone(&shared))),
                skep_base::threads::spawn(serve_tcp(tcp, Arc::clone(&shared))),
            ],
            shared,
        })
    }

    /// Returns duplicates of the server's sockets.
    pub(crate) fn sockets(&self) -> Vec<OwnedFd> {
        let (udp, tcp) = &self.sockets;
        let copies = [udp.as_fd(), tcp.as_fd()].map(|socket| socket.try_clone_to_owned());
        copies.into_iter().flatten().collect()
    }

    /// Updates the container's view after it joined or left a network, or was renamed.
    pub(crate) fn set_client(&self, client: ClientView) {
        *self
            .shared
            .client
            .write()
            .unwrap_or_else(PoisonError::into_inner) = client;
    }
}

impl ServerState {
    fn handle(&self, query: &[u8], transport: Transport) -> Outcome {
        let zone = self.zone.read().unwrap_or_else(PoisonError::into_inner);
        let client = self.client.read().unwrap_or_else(PoisonError::into_inner);
        // Hash the counter, or a client alternating A and AAAA would see only half the rotations.
        let count = self.query_count.fetch_add(1, Ordering::Relaxed);
        let rotation = BuildHasherDefault::<DefaultHasher>::new().hash_one(count);
        handle_query(query, &zone, &client, transport, rotation as usize)
    }

    /// Returns the upstreams, the namespace to query them from (`None` for the host's), and their
    /// health state.
    fn upstreams(&self) -> (Vec<SocketAddr>, Option<&Path>, &Arc<UpstreamState>) {
        let client = self.client.read().unwrap_or_else(PoisonError::into_inner);
        match &client.upstreams {
            Upstreams::Node => (
                self.node_resolvers.current(),
                None,
                &self.node_resolvers.state,
            ),
            Upstreams::Custom(servers) => (
                servers.clone(),
                Some(self.netns.as_path()),
                &self.upstream_state,
            ),
            Upstreams::Disabled => (Vec::new(), None, &self.upstream_state),
        }
    }

    /// Yields after a query, or sleeps if the container has exceeded its rate limit.
    async fn throttle(&self, started: Instant) {
        let delay = {
            let mut limiter = lock(&self.limiter);
            limiter.charge(started, started.elapsed())
        };
        match delay {
            Some(delay) => drop(smol::Timer::after(delay).await),
            None => smol::future::yield_now().await,
        }
    }

    fn may_reach_lan(&self) -> bool {
        let client = self.client.read().unwrap_or_else(PoisonError::into_inner);
        !matches!(client.upstreams, Upstreams::Disabled)
    }

    async fn forward_query(&self, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let (upstreams, netns, state) = self.upstreams();
        let forwarded = forward(query, &upstreams, netns, transport, state);
        // A container on internal networks alone learns nothing about the LAN.
        let response = match mdns_name(query).filter(|_| self.may_reach_lan()) {
            Some(name) => Box::pin(local_names::resolve(&name, query, transport, forwarded)).await,
            None => forwarded.await,
        };
        response.or_else(|| servfail(query))
    }
}

fn servfail(query: &[u8]) -> Option<Vec<u8>> {
    match error_reply(query, RCODE::ServerFailure) {
        Outcome::Reply(bytes) => Some(bytes),
        Outcome::Forward | Outcome::Ignore => None,
    }
}

/// A rate limiter based on the time recently spent on a container's queries.
struct RateLimiter {
    debt: Duration,
    last: Instant,
}

impl RateLimiter {
    fn new() -> Self {
        Self {
            debt: Duration::ZERO,
            last: Instant::now(),
        }
    }

    /// Accounts for a query that started at `started` and took `cost`. Returns how long to sleep,
    /// if at all.
    fn charge(&mut self, started: Instant, cost: Duration) -> Option<Duration> {
        let credit = started.saturating_duration_since(self.last) / CPU_SHARE_DIVISOR;
        self.debt = self.debt.saturating_sub(credit) + cost;
        self.last = started;
        (self.debt > BURST).then(|| self.debt * CPU_SHARE_DIVISOR / 2)
    }
}

async fn serve_udp(socket: UdpSocket, shared: Arc<ServerState>) {
    let mut bytes = vec![0; QUERY_BYTES_MAX];
    loop {
        let (length, from) = match socket.recv_from(&mut bytes).await {
            Ok(received) => received,
            Err(e) => {
                log::debug!("network: resolver's UDP socket: {e}");
                smol::Timer::after(ERROR_BACKOFF).await;
                continue;
            }
        };
        let started = Instant::now();
        let query = bytes.get(..length).unwrap_or_default();
        let reply = match shared.handle(query, Transport::Udp) {
            Outcome::Ignore => None,
            Outcome::Reply(reply) => Some(reply),
            Outcome::Forward => match shared.forward_permits.try_acquire_arc() {
                None => servfail(query),
                Some(permit) => {
                    let query = query.to_vec();
                    let socket = socket.clone();
                    let shared = Arc::clone(&shared);
                    skep_base::threads::spawn(async move {
                        if let Some(reply) = shared.forward_query(&query, Transport::Udp).await {
                            let _ = socket.send_to(&reply, from).await;
                        }
                        drop(permit);
                    })
                    .detach();
                    None
                }
            },
        };
        if let Some(reply) = reply {
            // Ignore errors: the client is gone or is not reading.
            let _ = socket.send_to(&reply, from).await;
        }
        shared.throttle(started).await;
    }
}

async fn serve_tcp(listener: TcpListener, shared: Arc<ServerState>) {
    let connections = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        // Accept only up to the limit. Other connections wait in the listen backlog.
        let permit = connections.acquire_arc().await;
        match listener.accept().await {
            Ok((stream, _)) => {
                let shared = Arc::clone(&shared);
                skep_base::threads::spawn(async move {
                    let _ = serve_connection(stream, &shared).await;
                    drop(permit);
                })
                .detach();
            }
            Err(e) => {
                log::debug!("network: resolver's TCP socket: {e}");
                smol::Timer::after(ERROR_BACKOFF).await;
            }
        }
    }
}

async fn serve_connection(mut stream: TcpStream, shared: &ServerState) -> std::io::Result<()> {
    loop {
        let idle = async {
            smol::Timer::after(TCP_IDLE_TIMEOUT).await;
            Err(std::io::ErrorKind::TimedOut.into())
        };
        let query = read_message(&mut stream).or(idle).await?;
        let started = Instant::now();
        let outcome = shared.handle(&query, Transport::Tcp);
        shared.throttle(started).await;
        let reply = match outcome {
            Outcome::Ignore => return Ok(()),
            Outcome::Reply(reply) => Some(reply),
            Outcome::Forward => match shared.forward_permits.try_acquire() {
                Some(_permit) => shared.forward_query(&query, Transport::Tcp).await,
                None => servfail(&query),
            },
        };
        let Some(reply) = reply else {
            return Ok(());
        };
        let slow = async {
            smol::Timer::after(TCP_IDLE_TIMEOUT).await;
            Err(std::io::ErrorKind::TimedOut.into())
        };
        write_message(&mut stream, &reply).or(slow).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flooding_client_is_limited_to_its_share_of_time() {
        let start = Instant::now();
        let mut limiter = RateLimiter {
            debt: Duration::ZERO,
            last: start,
        };
        let charge = |limiter: &mut RateLimiter, at: Duration| {
            limiter.charge(start + at, Duration::from_millis(1))
        };
        let burst = (0..=20).map(|ms| charge(&mut limiter, Duration::from_millis(ms)));
        let delays: Vec<Option<Duration>> = burst.collect();
        assert!(delays.iter().all(Option::is_none), "a burst is free");
        let mut at = Duration::from_millis(21);
        let mut worked = 0;
        while at < Duration::from_secs(10) {
            at += Duration::from_millis(1);
            worked += 1;
            at += charge(&mut limiter, at).unwrap_or_default();
        }
        assert!((2000..3000).contains(&worked), "{worked} ms of 10 s");
        let idle = charge(&mut limiter, at + Duration::from_secs(1));
        assert_eq!(idle, None, "the debt decays while the client is idle");
    }
}
