//! A userspace proxy for published ports, for traffic that no DNAT rule can forward: UDP
//! broadcasts, IPv6 clients of a container without IPv6, and local clients at `::1`, which the
//! kernel cannot route elsewhere. As with dockerd's proxy, the container sees the node's address as
//! the source.
//!
//! The proxy owns the port's socket and all proxied flows. They end when the port is released or
//! the agent exits.
//!
//! Invariant: DNAT runs first, so the proxy gets only the three kinds of traffic listed above.

use crate::kernel::nft::Protocol;
use crate::kernel::{host_routes, tcp};
use rustix::net::{AddressFamily, Shutdown, SocketFlags, SocketType, sockopt};
use skep_base::datagram::{self, Arrival};
use skep_base::mutex::lock;
use smol::channel::{Receiver, Sender, bounded};
use smol::future::{or, try_zip};
use smol::lock::Semaphore;
use smol::{Async, Timer};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// The limit on concurrent connections per port. Each uses 16 KiB while active. Further connections
/// wait in the listen backlog.
const CONNECTIONS_MAX: usize = 256;
const BACKLOG: i32 = 128;
/// The timeout for connecting to a container.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of backends tried per connection, since some may have just exited.
const TRIES_MAX: usize = 3;
/// The TCP keepalive idle time, probe interval and probe count. A dead peer is detected after 30
/// seconds in total.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(15);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_PROBES: u32 = 3;
/// The pause after a socket error, such as running out of file descriptors.
const ERROR_BACKOFF: Duration = Duration::from_millis(200);

/// The limit on concurrent UDP clients per port. Datagrams from further clients are dropped.
const UDP_FLOWS_MAX: usize = 256;
/// The idle timeout of a UDP flow, as in dockerd.
const UDP_IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// The largest datagram, bytes.
const DATAGRAM_MAX: usize = 65_535;

type Target = (IpAddr, u16);

/// The proxy for one bound port.
pub(super) struct UserlandProxy {
    socket: Arc<Socket>,
    targets: Arc<Targets>,
    /// Dropping this ends all proxied flows.
    _shutdown: Sender<()>,
}

enum Socket {
    Tcp(Async<TcpListener>),
    Udp(Async<UdpSocket>),
}

/// The backends and the round-robin counter.
#[derive(Default)]
struct Targets {
    rotation: Mutex<(Vec<Target>, usize)>,
}

impl UserlandProxy {
    /// Starts proxying on a bound TCP or UDP socket.
    pub(super) fn start(protocol: Protocol, socket: OwnedFd) -> io::Result<Self> {
        let socket = if protocol == Protocol::Udp {
            let socket = UdpSocket::from(socket);
            // A client accepts replies only from the address that it has asked.
            if socket.local_addr()?.is_ipv6() {
                datagram::report_arrivals(&socket)?;
            }
            Socket::Udp(Async::new(socket)?)
        } else {
            rustix::net::listen(&socket, BACKLOG)?;
            Socket::Tcp(Async::new(TcpListener::from(socket))?)
        };
        let socket = Arc::new(socket);
        let targets = Arc::new(Targets::default());
        let (shutdown_tx, shutdown) = bounded(1);
        let serving = serve(socket.clone(), targets.clone(), shutdown.clone());
        skep_base::threads::spawn(or(serving, wait_for_shutdown(shutdown))).detach();
        Ok(Self {
            socket,
            targets,
            _shutdown: shutdown_tx,
        })
    }

    /// Sets the backends for new clients.
    pub(super) fn set_targets(&self, targets: &[Target]) {
        let mut state = self.targets.lock();
        if state.0 != targets {
            state.0 = targets.to_vec();
        }
    }
}

impl Drop for UserlandProxy {
    fn drop(&mut self) {
        // The serving task closes the socket slightly later, so make the port reusable now.
        let freed = match &*self.socket {
            Socket::Tcp(listener) => rustix::net::shutdown(listener, Shutdown::Both),
            Socket::Udp(socket) => sockopt::set_socket_reuseaddr(socket, true),
        };
        if let Err(e) = freed {
            log::debug!("network: cannot release a port immediately: {e}");
        }
    }
}

impl Targets {
    fn lock(&self) -> MutexGuard<'_, (Vec<Target>, usize)> {
        lock(&self.rotation)
    }

    fn pick(&self) -> Option<SocketAddr> {
        let mut state = self.lock();
        state.1 = state.1.wrapping_add(1);
        let (targets, counter) = &*state;
        let target = targets.get(counter.checked_rem(targets.len())?)?;
        Some((*target).into())
    }
}

async fn wait_for_shutdown(shutdown: Receiver<()>) {
    // Nothing is ever sent. Closing the channel is the signal.
    let _ = shutdown.recv().await;
}

async fn serve(socket: Arc<Socket>, targets: Arc<Targets>, shutdown: Receiver<()>) {
    match &*socket {
        Socket::Tcp(listener) => serve_tcp(listener, &targets, &shutdown).await,
        Socket::Udp(_) => serve_udp(&socket, &targets, &shutdown).await,
    }
}

async fn serve_tcp(listener: &Async<TcpListener>, targets: &Arc<Targets>, shutdown: &Receiver<()>) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let permit = permits.acquire_arc().await;
        let Ok((client, _)) = listener.accept().await else {
            Timer::after(ERROR_BACKOFF).await;
            continue;
        };
        let targets = targets.clone();
        let shutdown = shutdown.clone();
        skep_base::threads::spawn(async move {
            let proxied = async {
                if let Err(e) = proxy_tcp(&client, &targets).await {
                    log::debug!("network: a connection through the userland proxy ended: {e}");
                }
            };
            or(proxied, wait_for_shutdown(shutdown)).await;
            drop(permit);
        })
        .detach();
    }
}

/// Proxies a TCP connection in both directions until both reach EOF.
async fn proxy_tcp(client: &Async<TcpStream>, targets: &Targets) -> io::Result<()> {
    let container = connect_backend(targets).await?;
    for stream in [client, &container] {
        stream.get_ref().set_nodelay(true)?;
        sockopt::set_socket_keepalive(stream, true)?;
        sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
        sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
        sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES)?;
    }
    let both = try_zip(copy_half(client, &container), copy_half(&container, client));
    both.await.map(drop)
}

async fn copy_half(from: &Async<TcpStream>, to: &Async<TcpStream>) -> io::Result<()> {
    smol::io::copy(from, to).await?;
    to.get_ref().shutdown(std::net::Shutdown::Write)
}

async fn connect_backend(targets: &Targets) -> io::Result<Async<TcpStream>> {
    let mut last_error = io::ErrorKind::ConnectionRefused.into();
    for _ in 0..TRIES_MAX {
        let Some(target) = targets.pick() else {
            break;
        };
        let timeout = async {
            Timer::after(CONNECT_TIMEOUT).await;
            Err(io::ErrorKind::TimedOut.into())
        };
        let family = match target {
            SocketAddr::V4(_) => AddressFamily::INET,
            SocketAddr::V6(_) => AddressFamily::INET6,
        };
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = rustix::net::socket_with(family, SocketType::STREAM, flags, None)?;
        host_routes::prefer_containers(&socket);
        match or(tcp::connect(socket, target), timeout).await {
            Ok(stream) => return Ok(stream),
            Err(e) => last_error = e,
        }
    }
    Err(last_error)
}

/// A proxied UDP flow: its socket to the container and the time of its last activity.
struct ProxyFlow {
    container: Async<UdpSocket>,
    last_active: Mutex<Instant>,
}

impl ProxyFlow {
    fn last_active(&self) -> MutexGuard<'_, Instant> {
        lock(&self.last_active)
    }
}

async fn serve_udp(socket: &Arc<Socket>, targets: &Targets, shutdown: &Receiver<()>) {
    let Socket::Udp(port) = &**socket else {
        return;
    };
    let mut flows: BTreeMap<Arrival, Arc<ProxyFlow>> = BTreeMap::new();
    loop {
        let Ok((datagram, client)) = port.read_with(recv_datagram).await else {
            Timer::after(ERROR_BACKOFF).await;
            continue;
        };
        // Drop flows whose reply task, which holds the other reference, has ended.
        flows.retain(|_, flow| Arc::strong_count(flow) > 1);
        let flow = match flows.get(&client) {
            Some(flow) => flow.clone(),
            None if flows.len() >= UDP_FLOWS_MAX => continue,
            None => {
                let Ok(flow) = open_flow(targets) else {
                    continue;
                };
                let replies = forward_replies(socket.clone(), flow.clone(), client);
                skep_base::threads::spawn(or(replies, wait_for_shutdown(shutdown.clone())))
                    .detach();
                flows.insert(client, flow.clone());
                flow
            }
        };
        *flow.last_active() = Instant::now();
        let _ = flow.container.send(&datagram).await;
    }
}

/// Receives one datagram. Allocates the buffer per call, so an idle socket holds none.
fn recv_datagram(socket: &UdpSocket) -> io::Result<(Vec<u8>, Arrival)> {
    let mut datagram = vec![0; DATAGRAM_MAX];
    let (length, from) = datagram::receive(socket, &mut datagram)?;
    datagram.truncate(length);
    Ok((datagram, from))
}

fn open_flow(targets: &Targets) -> io::Result<Arc<ProxyFlow>> {
    let target = targets.pick().ok_or(io::ErrorKind::ConnectionRefused)?;
    let any: IpAddr = match target {
        SocketAddr::V4(_) => std::net::Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => std::net::Ipv6Addr::UNSPECIFIED.into(),
    };
    let container = UdpSocket::bind((any, 0))?;
    host_routes::prefer_containers(&container);
    container.connect(target)?;
    Ok(Arc::new(ProxyFlow {
        container: Async::new(container)?,
        last_active: Mutex::new(Instant::now()),
    }))
}

/// Forwards a container's replies to the client until the flow's idle timeout.
async fn forward_replies(socket: Arc<Socket>, flow: Arc<ProxyFlow>, client: Arrival) {
    let Socket::Udp(port) = &*socket else {
        return;
    };
    loop {
        let remaining = UDP_IDLE_TIMEOUT.saturating_sub(flow.last_active().elapsed());
        if remaining.is_zero() {
            return;
        }
        let received = async { Some(flow.container.read_with(recv_datagram).await) };
        let timeout = async {
            Timer::after(remaining).await;
            None
        };
        match or(received, timeout).await {
            None => {}
            Some(Ok((datagram, _))) => {
                *flow.last_active() = Instant::now();
                let _ = port
                    .write_with(|port| datagram::reply(port, &datagram, &client))
                    .await;
            }
            // The container's port is closed. The next datagram may go to another backend.
            Some(Err(_)) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::firewall::PublishedPort;
    use crate::ports::reservation::PortAllocator;
    use std::io::{Read, Write};
    use std::net::{Ipv4Addr, Ipv6Addr};

    const LOOPBACK_V6: IpAddr = IpAddr::V6(Ipv6Addr::LOCALHOST);
    const IO_TIMEOUT: Option<Duration> = Some(Duration::from_secs(20));

    /// Publishes a port at `::1` that is proxied to `target` at 127.0.0.1.
    fn publish_port(
        ports: &mut PortAllocator,
        protocol: Protocol,
        target: SocketAddr,
    ) -> SocketAddr {
        let port = ports.allocate("a", protocol, &[LOOPBACK_V6], None).unwrap();
        let published = PublishedPort {
            host: LOOPBACK_V6,
            port,
            protocol,
            targets: vec![(target.ip(), target.port())],
        };
        ports.set_proxy_targets(&[published]);
        (LOOPBACK_V6, port).into()
    }

    /// Asserts that a released port can be reallocated immediately, even with open flows.
    fn assert_reusable(mut ports: PortAllocator, protocol: Protocol, port: u16) {
        ports.release("a", |_, _, _| false);
        let taken = ports.allocate("b", protocol, &[LOOPBACK_V6], Some(port..=port));
        assert_eq!(taken, Ok(port));
        let others = ports.allocate("c", protocol, &[LOOPBACK_V6], Some(port..=port));
        assert!(others.is_err());
    }

    #[test]
    fn tcp_is_proxied_until_both_directions_close() {
        let server = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let mut ports = PortAllocator::default();
        let port = publish_port(&mut ports, Protocol::Tcp, server.local_addr().unwrap());
        let serving = std::thread::spawn(move || {
            let (mut stream, _) = server.accept().unwrap();
            let mut request = String::new();
            stream.read_to_string(&mut request).unwrap();
            stream.write_all(request.to_uppercase().as_bytes()).unwrap();
        });
        let mut client = TcpStream::connect(port).unwrap();
        client.set_read_timeout(IO_TIMEOUT).unwrap();
        client.write_all(b"asked").unwrap();
        client.shutdown(std::net::Shutdown::Write).unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).unwrap();
        assert_eq!(response, "ASKED");
        serving.join().unwrap();
        let lasting = TcpStream::connect(port).unwrap();
        assert_reusable(ports, Protocol::Tcp, port.port());
        drop(lasting);
    }

    #[test]
    fn udp_replies_reach_the_original_client() {
        let server = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let mut ports = PortAllocator::default();
        let port = publish_port(&mut ports, Protocol::Udp, server.local_addr().unwrap());
        server.set_read_timeout(IO_TIMEOUT).unwrap();
        let serving = std::thread::spawn(move || {
            for _ in 0..4 {
                let mut request = [0; 16];
                let (length, from) = server.recv_from(&mut request).unwrap();
                server.send_to(&request[..length], from).unwrap();
            }
        });
        let clients = [0, 1].map(|_| UdpSocket::bind((LOOPBACK_V6, 0)).unwrap());
        for payload in [*b"one", *b"two"] {
            for client in &clients {
                client.set_read_timeout(IO_TIMEOUT).unwrap();
                client.send_to(&payload, port).unwrap();
            }
            for client in &clients {
                let mut response = [0; 16];
                let (length, from) = client.recv_from(&mut response).unwrap();
                assert_eq!((&response[..length], from), (&payload[..], port));
            }
        }
        serving.join().unwrap();
        assert_reusable(ports, Protocol::Udp, port.port());
    }
}
