//! Serves DNS on the sockets at 127.0.0.11 in one container's namespace.
//!
//! Invariant: each container has a limit on queries and connections in flight. A container that
//! floods its resolver costs the others no more than its share of one CPU core.

use super::SharedZone;
use super::answer::{Outcome, Transport, answer, failure};
use super::forward::{Experience, forward, read_message, write_message};
use super::upstream::NodeResolvers;
use super::zone::{Asker, Upstreams};
use crate::error::{Error, Result};
use crate::network::rules::RESOLVER;
use simple_dns::RCODE;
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
const IDLE: Duration = Duration::from_secs(10);
/// Largest query accepted, bytes.
const QUERY_BYTES_MAX: usize = 4096;
/// Wait after an error of a socket, so that a persistent one does not spin.
const ERROR_PAUSE: Duration = Duration::from_millis(100);
/// The rate limit. After a burst worth `BURST`, one container's resolver gets at most
/// 1/`PART_OF_TIME` of the core that all resolvers share. On a small node that is a few thousand
/// responses per second. Excess queries queue in the container's own socket and are dropped there.
const PART_OF_TIME: u32 = 4;
const BURST: Duration = Duration::from_millis(20);
/// The port range for the resolver's sockets. The first port tried is derived from the container
/// ID, so it is the same after an agent restart and conntrack entries stay valid.
const FIRST_PORT: u16 = 33000;
const PORT_SPAN: u16 = 20000;
const PORT_TRIES: u16 = 50;

/// Bound sockets, not served yet.
pub(in crate::network) struct Sockets {
    udp: std::net::UdpSocket,
    tcp: std::net::TcpListener,
}

impl Sockets {
    /// Opens the sockets in the caller's network namespace. Loopback must be up.
    pub(in crate::network) fn open(container: &str) -> Result<Self> {
        let mut hasher = DefaultHasher::new();
        container.hash(&mut hasher);
        let start = (hasher.finish() % u64::from(PORT_SPAN)) as u16;
        let mut last = std::io::Error::from(std::io::ErrorKind::AddrInUse);
        for step in 0..PORT_TRIES {
            let address = (RESOLVER, FIRST_PORT + (start + step) % PORT_SPAN);
            let opened = std::net::UdpSocket::bind(address)
                .and_then(|udp| Ok((udp, std::net::TcpListener::bind(address)?)));
            match opened {
                Ok((udp, tcp)) => return Ok(Self { udp, tcp }),
                Err(e) => last = e,
            }
        }
        Err(Error::internal(format!(
            "network: cannot bind the resolver's sockets at {RESOLVER}: {last}"
        )))
    }

    /// Reuses the sockets kept open from the previous agent. Requires one UDP and one TCP socket,
    /// both bound to the resolver's address.
    pub(in crate::network) fn kept(held: Vec<OwnedFd>) -> Option<Self> {
        use rustix::net::{SocketType, sockopt::socket_type};
        let (mut udp, mut tcp) = (None, None);
        for socket in held {
            match socket_type(&socket).ok()? {
                SocketType::DGRAM => udp = Some(std::net::UdpSocket::from(socket)),
                SocketType::STREAM => tcp = Some(std::net::TcpListener::from(socket)),
                _ => {}
            }
        }
        let (udp, tcp) = (udp?, tcp?);
        let is_right = |address: std::io::Result<SocketAddr>| {
            address.is_ok_and(|address| address.ip() == RESOLVER)
        };
        (is_right(udp.local_addr()) && is_right(tcp.local_addr())).then_some(Self { udp, tcp })
    }

    /// Returns the UDP and the TCP port.
    pub(in crate::network) fn ports(&self) -> Result<(u16, u16)> {
        Ok((self.udp.local_addr()?.port(), self.tcp.local_addr()?.port()))
    }
}

struct Shared {
    zone: SharedZone,
    node: Arc<NodeResolvers>,
    asker: RwLock<Asker>,
    /// The container's namespace.
    netns: PathBuf,
    /// The health of the upstreams that are queried from the container's namespace.
    experience: Arc<Experience>,
    pace: Mutex<Pace>,
    /// Counts queries, to rotate the addresses in responses.
    turn: AtomicUsize,
    forwarded: Arc<Semaphore>,
}

/// A container's DNS server. It stops when dropped.
pub(in crate::network) struct Server {
    shared: Arc<Shared>,
    sockets: (UdpSocket, TcpListener),
    _tasks: [smol::Task<()>; 2],
}

impl Server {
    pub(in crate::network) fn start(
        sockets: Sockets,
        zone: SharedZone,
        node: Arc<NodeResolvers>,
        asker: Asker,
        netns: PathBuf,
    ) -> Result<Self> {
        sockets.udp.set_nonblocking(true)?;
        sockets.tcp.set_nonblocking(true)?;
        let udp = UdpSocket::from(smol::Async::new(sockets.udp)?);
        let tcp = TcpListener::from(smol::Async::new(sockets.tcp)?);
        let shared = Arc::new(Shared {
            zone,
            node,
            asker: RwLock::new(asker),
            netns,
            experience: Arc::default(),
            pace: Mutex::new(Pace::new()),
            turn: AtomicUsize::new(0),
            forwarded: Arc::new(Semaphore::new(FORWARDED_MAX)),
        });
        Ok(Self {
            sockets: (udp.clone(), tcp.clone()),
            _tasks: [
                crate::threads::spawn(serve_udp(udp, Arc::clone(&shared))),
                crate::threads::spawn(serve_tcp(tcp, Arc::clone(&shared))),
            ],
            shared,
        })
    }

    /// Returns duplicates of the server's sockets.
    pub(in crate::network) fn sockets(&self) -> Vec<OwnedFd> {
        let (udp, tcp) = &self.sockets;
        let copies = [udp.as_fd(), tcp.as_fd()].map(|socket| socket.try_clone_to_owned());
        copies.into_iter().flatten().collect()
    }

    /// Updates the container's view after it joined or left a network, or was renamed.
    pub(in crate::network) fn set_asker(&self, asker: Asker) {
        *self
            .shared
            .asker
            .write()
            .unwrap_or_else(PoisonError::into_inner) = asker;
    }
}

impl Shared {
    fn outcome(&self, query: &[u8], transport: Transport) -> Outcome {
        let zone = self.zone.read().unwrap_or_else(PoisonError::into_inner);
        let asker = self.asker.read().unwrap_or_else(PoisonError::into_inner);
        // Hash the counter, or a client alternating A and AAAA would see only half the rotations.
        let count = self.turn.fetch_add(1, Ordering::Relaxed);
        let turn = BuildHasherDefault::<DefaultHasher>::new().hash_one(count);
        answer(query, &zone, &asker, transport, turn as usize)
    }

    /// Returns the upstreams, the namespace to query them from (`None` for the host's), and their
    /// health state.
    fn upstreams(&self) -> (Vec<SocketAddr>, Option<&Path>, &Arc<Experience>) {
        let asker = self.asker.read().unwrap_or_else(PoisonError::into_inner);
        match &asker.upstreams {
            Upstreams::Node => (self.node.now(), None, &self.node.experience),
            Upstreams::These(servers) => (
                servers.clone(),
                Some(self.netns.as_path()),
                &self.experience,
            ),
            Upstreams::Nowhere => (Vec::new(), None, &self.experience),
        }
    }

    /// Yields after a query, or sleeps if the container has exceeded its rate limit.
    async fn rest(&self, begun: Instant) {
        let rest = {
            let mut pace = self.pace.lock().unwrap_or_else(PoisonError::into_inner);
            pace.pay(begun, begun.elapsed())
        };
        match rest {
            Some(rest) => drop(smol::Timer::after(rest).await),
            None => smol::future::yield_now().await,
        }
    }

    async fn forwarded(&self, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let (upstreams, from, experience) = self.upstreams();
        let answer = forward(query, &upstreams, from, transport, experience).await;
        answer.or_else(|| refusal(query))
    }
}

fn refusal(query: &[u8]) -> Option<Vec<u8>> {
    match failure(query, RCODE::ServerFailure) {
        Outcome::Reply(bytes) => Some(bytes),
        Outcome::Forward | Outcome::Ignore => None,
    }
}

/// A rate limiter based on the time recently spent on a container's queries.
struct Pace {
    debt: Duration,
    last: Instant,
}

impl Pace {
    fn new() -> Self {
        Self {
            debt: Duration::ZERO,
            last: Instant::now(),
        }
    }

    /// Accounts for a query that started at `begun` and took `cost`. Returns how long to sleep, if
    /// at all.
    fn pay(&mut self, begun: Instant, cost: Duration) -> Option<Duration> {
        let paid = begun.saturating_duration_since(self.last) / PART_OF_TIME;
        self.debt = self.debt.saturating_sub(paid) + cost;
        self.last = begun;
        (self.debt > BURST).then(|| self.debt * PART_OF_TIME / 2)
    }
}

async fn serve_udp(socket: UdpSocket, shared: Arc<Shared>) {
    let mut bytes = vec![0; QUERY_BYTES_MAX];
    loop {
        let (length, from) = match socket.recv_from(&mut bytes).await {
            Ok(received) => received,
            Err(e) => {
                log::debug!("network: resolver's UDP socket: {e}");
                smol::Timer::after(ERROR_PAUSE).await;
                continue;
            }
        };
        let begun = Instant::now();
        let query = bytes.get(..length).unwrap_or_default();
        let reply = match shared.outcome(query, Transport::Udp) {
            Outcome::Ignore => None,
            Outcome::Reply(reply) => Some(reply),
            Outcome::Forward => match shared.forwarded.try_acquire_arc() {
                None => refusal(query),
                Some(permit) => {
                    let (query, socket) = (query.to_vec(), socket.clone());
                    let shared = Arc::clone(&shared);
                    crate::threads::spawn(async move {
                        if let Some(reply) = shared.forwarded(&query, Transport::Udp).await {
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
        shared.rest(begun).await;
    }
}

async fn serve_tcp(listener: TcpListener, shared: Arc<Shared>) {
    let connections = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        // Accept only up to the limit. Other connections wait in the listen backlog.
        let permit = connections.acquire_arc().await;
        match listener.accept().await {
            Ok((stream, _)) => {
                let shared = Arc::clone(&shared);
                crate::threads::spawn(async move {
                    let _ = serve_connection(stream, &shared).await;
                    drop(permit);
                })
                .detach();
            }
            Err(e) => {
                log::debug!("network: resolver's TCP socket: {e}");
                smol::Timer::after(ERROR_PAUSE).await;
            }
        }
    }
}

async fn serve_connection(mut stream: TcpStream, shared: &Shared) -> std::io::Result<()> {
    loop {
        let idle = async {
            smol::Timer::after(IDLE).await;
            Err(std::io::ErrorKind::TimedOut.into())
        };
        let query = read_message(&mut stream).or(idle).await?;
        let begun = Instant::now();
        let outcome = shared.outcome(&query, Transport::Tcp);
        shared.rest(begun).await;
        let reply = match outcome {
            Outcome::Ignore => return Ok(()),
            Outcome::Reply(reply) => Some(reply),
            Outcome::Forward => match shared.forwarded.try_acquire() {
                Some(_permit) => shared.forwarded(&query, Transport::Tcp).await,
                None => refusal(&query),
            },
        };
        let Some(reply) = reply else {
            return Ok(());
        };
        let slow = async {
            smol::Timer::after(IDLE).await;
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
        let mut pace = Pace {
            debt: Duration::ZERO,
            last: start,
        };
        let answer = |pace: &mut Pace, at: Duration| pace.pay(start + at, Duration::from_millis(1));
        let burst = (0..=20).map(|ms| answer(&mut pace, Duration::from_millis(ms)));
        let rests: Vec<Option<Duration>> = burst.collect();
        assert!(rests.iter().all(Option::is_none), "a burst is free");
        let mut at = Duration::from_millis(21);
        let mut worked = 0;
        while at < Duration::from_secs(10) {
            at += Duration::from_millis(1);
            worked += 1;
            at += answer(&mut pace, at).unwrap_or_default();
        }
        assert!((2000..3000).contains(&worked), "{worked} ms of 10 s");
        let idle = answer(&mut pace, at + Duration::from_secs(1));
        assert_eq!(idle, None, "what was paid off is forgotten");
    }
}
