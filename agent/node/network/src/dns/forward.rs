//! Forwards DNS queries for non-local names to upstream resolvers.
//!
//! Invariant: a query is answered or abandoned within [`QUERY_TIMEOUT`]. It fails immediately if
//! the network reports the upstreams as unreachable, and quickly if all of them have recently been
//! unresponsive. The query is forwarded unchanged, except for a new random ID.

use super::response::{Transport, UDP_BYTES_MAX};
use super::upstream_health::UpstreamHealth;
use crate::kernel::netns::run_in_netns;
use crate::kernel::tcp;
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use skep_base::mutex::lock;
use smol::Async;
use smol::future::FutureExt;
use smol::io::{AsyncReadExt, AsyncWriteExt};
use smol::lock::Semaphore;
use smol::net::{TcpStream, UdpSocket};
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// The overall timeout of a forwarded query. It is below the client's own timeout of 5 s.
const QUERY_TIMEOUT: Duration = Duration::from_secs(4);
/// The maximum number of upstreams used, as in libc.
const UPSTREAMS_MAX: usize = 3;
/// Attempts per upstream, so that one lost datagram does not fail the query.
const ATTEMPTS: usize = 2;
/// How long to keep listening in the background for a late response.
const LATE_RESPONSE_WINDOW: Duration = Duration::from_secs(3);
/// The limit on concurrent background listeners. Each holds a socket and a buffer.
const LATE_LISTENERS_MAX: usize = 16;

/// The health of the upstreams that are queried from one network namespace.
#[derive(Debug)]
pub(super) struct UpstreamState {
    health: Mutex<UpstreamHealth>,
    late_listeners: Semaphore,
}

impl Default for UpstreamState {
    fn default() -> Self {
        Self {
            health: Mutex::default(),
            late_listeners: Semaphore::new(LATE_LISTENERS_MAX),
        }
    }
}

impl UpstreamState {
    fn health(&self) -> MutexGuard<'_, UpstreamHealth> {
        lock(&self.health)
    }

    fn is_unresponsive(&self, upstream: SocketAddr) -> bool {
        self.health().is_unresponsive(upstream, Instant::now())
    }

    /// Marks `upstream` as responsive, unless the response is a failure, which is not worth a
    /// longer timeout.
    fn record_response(&self, upstream: SocketAddr, response: &[u8]) {
        if !is_failure(response) {
            self.health().record_response(upstream, Instant::now());
        }
    }
}

/// An upstream query in flight. It owns its data, so it can outlive the client's request.
type Exchange = Pin<Box<dyn Future<Output = io::Result<Vec<u8>>> + Send>>;

/// Returns the first successful response, or else the first failure response, or `None` if no
/// upstream responded. Queries are sent from the network namespace at `netns`, or from the host's
/// if it is `None`.
pub(super) async fn forward(
    query: &[u8],
    upstreams: &[SocketAddr],
    netns: Option<&Path>,
    transport: Transport,
    state: &Arc<UpstreamState>,
) -> Option<Vec<u8>> {
    let exchange = |upstream| start_exchange(query.to_vec(), upstream, netns, transport);
    let candidates = upstreams.iter().take(UPSTREAMS_MAX).copied();
    let (unresponsive, responsive): (Vec<_>, Vec<_>) =
        candidates.partition(|address| state.is_unresponsive(*address));
    if !responsive.is_empty() {
        // Probe unresponsive upstreams in the background to detect their recovery.
        for upstream in &unresponsive {
            listen_in_background(exchange(*upstream), *upstream, state);
        }
    }
    let order = [responsive, unresponsive].concat();
    let mut failed: Vec<(SocketAddr, Vec<u8>)> = Vec::new();
    let candidates = async {
        for round in 0..ATTEMPTS {
            for upstream in &order {
                let has_failed = failed.iter().any(|(address, _)| address == upstream);
                if has_failed || (round > 0 && state.is_unresponsive(*upstream)) {
                    continue;
                }
                match await_response(exchange(*upstream), *upstream, transport, state).await {
                    Some(response) if is_failure(&response) => failed.push((*upstream, response)),
                    Some(response) => return Some(response),
                    None => {}
                }
            }
        }
        None
    };
    let response = candidates.or(none_after(QUERY_TIMEOUT)).await;
    response.or_else(|| failed.into_iter().next().map(|(_, response)| response))
}

/// Waits for a response, with a timeout that depends on the health of `upstream`.
async fn await_response(
    mut exchange: Exchange,
    upstream: SocketAddr,
    transport: Transport,
    state: &Arc<UpstreamState>,
) -> Option<Vec<u8>> {
    let sent_at = Instant::now();
    let timeout = state.health().timeout(upstream, sent_at);
    let in_time = async { Some(exchange.as_mut().await) };
    let response = in_time.or(none_after(timeout)).await;
    let Some(response) = response else {
        // A TCP timeout does not count: many resolvers and firewalls block TCP.
        if transport == Transport::Udp {
            let now = Instant::now();
            state.health().record_timeout(upstream, sent_at, now);
        }
        listen_in_background(exchange, upstream, state);
        return None;
    };
    let response = response.ok()?;
    state.record_response(upstream, &response);
    Some(response)
}

/// Listens in the background for a response, which marks `upstream` as responsive.
fn listen_in_background(exchange: Exchange, upstream: SocketAddr, state: &Arc<UpstreamState>) {
    let state = Arc::clone(state);
    let listening = async move {
        let Some(_permit) = state.late_listeners.try_acquire() else {
            return;
        };
        let in_time = async { Some(exchange.await) };
        if let Some(Ok(response)) = in_time.or(none_after(LATE_RESPONSE_WINDOW)).await {
            state.record_response(upstream, &response);
        }
    };
    skep_base::threads::spawn(listening).detach();
}

async fn none_after<T>(time: Duration) -> Option<T> {
    smol::Timer::after(time).await;
    None
}

fn start_exchange(
    query: Vec<u8>,
    upstream: SocketAddr,
    netns: Option<&Path>,
    transport: Transport,
) -> Exchange {
    let netns: Option<PathBuf> = netns.map(Path::to_owned);
    Box::pin(async move {
        match transport {
            Transport::Udp => query_udp(&query, upstream, netns.as_deref()).await,
            Transport::Tcp => query_tcp(&query, upstream, netns.as_deref()).await,
        }
    })
}

fn with_id(bytes: &[u8], id: [u8; 2]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    if let Some(at) = bytes.get_mut(..2) {
        at.copy_from_slice(&id);
    }
    bytes
}

fn message_id(bytes: &[u8]) -> Option<[u8; 2]> {
    bytes.get(..2)?.try_into().ok()
}

/// Opens a socket for querying `upstream`. The socket stays in the namespace where it was created,
/// whichever thread uses it.
async fn open_socket(
    kind: SocketType,
    upstream: SocketAddr,
    netns: Option<&Path>,
) -> io::Result<OwnedFd> {
    let family = match upstream {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    };
    let open = move || -> io::Result<OwnedFd> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        Ok(rustix::net::socket_with(family, kind, flags, None)?)
    };
    let Some(netns) = netns.map(Path::to_owned) else {
        return open();
    };
    let opened = skep_base::threads::unblock(move || run_in_netns(&netns, || Ok(open()?))).await;
    opened.map_err(|e| io::Error::other(e.message))
}

async fn query_udp(
    query: &[u8],
    upstream: SocketAddr,
    netns: Option<&Path>,
) -> io::Result<Vec<u8>> {
    let socket = open_socket(SocketType::DGRAM, upstream, netns).await?;
    let socket = UdpSocket::from(Async::new(std::net::UdpSocket::from(socket))?);
    // A connected socket accepts only this upstream's packets and reports ICMP errors.
    socket.connect(upstream).await?;
    let id = crate::random::random_bytes::<2>();
    socket.send(&with_id(query, id)).await?;
    let mut bytes = vec![0; UDP_BYTES_MAX];
    loop {
        let length = socket.recv(&mut bytes).await?;
        let response = bytes.get(..length).unwrap_or_default();
        if message_id(response) == Some(id) && is_response(response) {
            return Ok(with_id(response, message_id(query).unwrap_or_default()));
        }
    }
}

async fn connect(upstream: SocketAddr, netns: Option<&Path>) -> io::Result<TcpStream> {
    let socket = open_socket(SocketType::STREAM, upstream, netns).await?;
    Ok(tcp::connect(socket, upstream).await?.into())
}

async fn query_tcp(
    query: &[u8],
    upstream: SocketAddr,
    netns: Option<&Path>,
) -> io::Result<Vec<u8>> {
    let mut stream = connect(upstream, netns).await?;
    let id = crate::random::random_bytes::<2>();
    write_message(&mut stream, &with_id(query, id)).await?;
    let response = read_message(&mut stream).await?;
    if message_id(&response) != Some(id) || !is_response(&response) {
        return Err(io::ErrorKind::InvalidData.into());
    }
    Ok(with_id(&response, message_id(query).unwrap_or_default()))
}

fn is_response(bytes: &[u8]) -> bool {
    bytes.get(2).is_some_and(|flags| flags & 0x80 != 0)
}

/// Returns whether the response code means that the next upstream should be tried, as in libc.
/// NXDOMAIN is a valid answer.
fn is_failure(bytes: &[u8]) -> bool {
    const SERVER_FAILURE: u8 = 2;
    const NOT_IMPLEMENTED: u8 = 4;
    const REFUSED: u8 = 5;
    let code = bytes.get(3).map(|flags| flags & 0x0f);
    matches!(code, Some(SERVER_FAILURE | NOT_IMPLEMENTED | REFUSED))
}

/// Writes a DNS message over TCP, with its two-byte length prefix.
pub(super) async fn write_message(stream: &mut TcpStream, bytes: &[u8]) -> io::Result<()> {
    let length = u16::try_from(bytes.len()).map_err(|_| io::ErrorKind::InvalidData)?;
    let mut framed = length.to_be_bytes().to_vec();
    framed.extend_from_slice(bytes);
    stream.write_all(&framed).await
}

pub(super) async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut length = [0; 2];
    stream.read_exact(&mut length).await?;
    let mut bytes = vec![0; usize::from(u16::from_be_bytes(length))];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dns::upstream_health::ATTEMPT_TIMEOUT;

    fn spawn_responder(upstream: UdpSocket, code: u8) -> skep_base::threads::Task<()> {
        skep_base::threads::spawn(async move {
            let mut bytes = [0; 64];
            while let Ok((length, from)) = upstream.recv_from(&mut bytes).await {
                bytes[2] |= 0x80;
                bytes[3] = code;
                upstream.send_to(&bytes[..length], from).await.unwrap();
            }
        })
    }

    fn record_timeouts(state: &UpstreamState, upstream: SocketAddr, times: usize) {
        let now = Instant::now();
        for _ in 0..times {
            state.health().record_timeout(upstream, now, now);
        }
    }

    async fn wait_until_responsive(state: &UpstreamState, upstream: SocketAddr) {
        let start = Instant::now();
        while state.is_unresponsive(upstream) {
            assert!(
                start.elapsed() < LATE_RESPONSE_WINDOW,
                "the late response was not recorded"
            );
            smol::Timer::after(Duration::from_millis(10)).await;
        }
    }

    #[test]
    fn upstream_response_is_returned_with_the_client_id() {
        smol::future::block_on(async {
            let upstream = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            let address = upstream.local_addr().unwrap();
            let serve = skep_base::threads::spawn(async move {
                let mut bytes = [0; 64];
                let (length, from) = upstream.recv_from(&mut bytes).await.unwrap();
                // Send a forged response first. It must be ignored.
                upstream.send_to(&[0, 0, 0x80], from).await.unwrap();
                bytes[2] |= 0x80;
                upstream.send_to(&bytes[..length], from).await.unwrap();
            });
            let query = [7, 7, 1, 0, 9];
            let response = forward(&query, &[address], None, Transport::Udp, &Arc::default())
                .await
                .unwrap();
            assert_eq!(response, [7, 7, 0x81, 0, 9]);
            serve.await;
        });
    }

    #[test]
    fn lost_query_is_retried() {
        smol::future::block_on(async {
            let upstream = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            let address = upstream.local_addr().unwrap();
            let serve = skep_base::threads::spawn(async move {
                let mut bytes = [0; 64];
                // Drop the first query.
                upstream.recv_from(&mut bytes).await.unwrap();
                let (length, from) = upstream.recv_from(&mut bytes).await.unwrap();
                bytes[2] |= 0x80;
                upstream.send_to(&bytes[..length], from).await.unwrap();
            });
            let query = [7, 7, 1, 0, 9];
            let response = forward(&query, &[address], None, Transport::Udp, &Arc::default()).await;
            assert_eq!(response.unwrap(), [7, 7, 0x81, 0, 9]);
            serve.await;
        });
    }

    #[test]
    fn tcp_query_is_forwarded_over_tcp() {
        smol::future::block_on(async {
            let upstream = smol::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = upstream.local_addr().unwrap();
            let serve = skep_base::threads::spawn(async move {
                let (mut stream, _) = upstream.accept().await.unwrap();
                let mut bytes = read_message(&mut stream).await.unwrap();
                bytes[2] |= 0x80;
                write_message(&mut stream, &bytes).await.unwrap();
            });
            let query = [7, 7, 1, 0, 9];
            let response = forward(&query, &[address], None, Transport::Tcp, &Arc::default()).await;
            assert_eq!(response.unwrap(), [7, 7, 0x81, 0, 9]);
            serve.await;
        });
    }

    #[test]
    fn failure_is_returned_only_if_all_upstreams_fail() {
        smol::future::block_on(async {
            let mut addresses = Vec::new();
            let mut serving = Vec::new();
            for code in [5, 2, 3] {
                let upstream = UdpSocket::bind("127.0.0.1:0").await.unwrap();
                addresses.push(upstream.local_addr().unwrap());
                serving.push(spawn_responder(upstream, code));
            }
            let query = [7, 7, 1, 0, 9];
            for (candidates, code) in [(&addresses[..], 3), (&addresses[..2], 5)] {
                let response = forward(&query, candidates, None, Transport::Udp, &Arc::default())
                    .await
                    .unwrap();
                assert_eq!(response, [7, 7, 0x81, code, 9]);
            }
            drop(serving);
        });
    }

    #[test]
    fn unresponsive_upstream_has_a_short_timeout_until_a_late_response() {
        smol::future::block_on(async {
            let upstream = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            let upstreams = [upstream.local_addr().unwrap()];
            let state: Arc<UpstreamState> = Arc::default();
            let query = [7, 7, 1, 0, 9];
            let resolve = || forward(&query, &upstreams, None, Transport::Udp, &state);
            record_timeouts(&state, upstreams[0], 2);
            assert_eq!(resolve().await, None);
            assert!(state.health().timeout(upstreams[0], Instant::now()) < ATTEMPT_TIMEOUT);
            assert_eq!(resolve().await, None);
            // Each query was sent once. Drop both.
            for _ in 0..2 {
                upstream.recv_from(&mut [0; 64]).await.unwrap();
            }
            // The upstream is reachable again, but answers after the client has had its failure.
            assert_eq!(resolve().await, None);
            let serving = spawn_responder(upstream, 0);
            wait_until_responsive(&state, upstreams[0]).await;
            assert_eq!(resolve().await.unwrap(), [7, 7, 0x81, 0, 9]);
            drop(serving);
        });
    }

    #[test]
    fn unresponsive_upstream_regains_its_priority_after_responding() {
        smol::future::block_on(async {
            let first = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            let second = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            let upstreams = [first.local_addr().unwrap(), second.local_addr().unwrap()];
            let state: Arc<UpstreamState> = Arc::default();
            let query = [7, 7, 1, 0, 9];
            let resolve = || forward(&query, &upstreams, None, Transport::Udp, &state);
            record_timeouts(&state, upstreams[0], 3);
            let mut serving = vec![spawn_responder(second, 3)];
            assert_eq!(resolve().await.unwrap(), [7, 7, 0x81, 3, 9]);
            // The first upstream was also queried, in the background.
            serving.push(spawn_responder(first, 0));
            wait_until_responsive(&state, upstreams[0]).await;
            assert_eq!(resolve().await.unwrap(), [7, 7, 0x81, 0, 9]);
            drop(serving);
        });
    }

    #[test]
    fn refused_query_fails_immediately() {
        // A loopback port that was just closed refuses packets.
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap();
        drop(socket);
        let state: Arc<UpstreamState> = Arc::default();
        let resolve = |upstreams: &[SocketAddr]| {
            let candidates = forward(&[0; 12], upstreams, None, Transport::Udp, &state);
            smol::future::block_on(candidates)
        };
        // One more timeout would make the upstream unresponsive.
        record_timeouts(&state, address, 2);
        assert_eq!(resolve(&[address]), None);
        assert!(!state.is_unresponsive(address));
        assert_eq!(resolve(&[]), None);
    }
}
