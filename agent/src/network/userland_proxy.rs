//! A userspace proxy for published ports, for traffic that no DNAT rule can forward: UDP
//! broadcasts, IPv6 clients of a container without IPv6, and local clients at `::1`, which the
//! kernel cannot route elsewhere. As with dockerd's proxy, the container sees the node's address as
//! the source.
//!
//! The proxy owns the port's socket and all proxied flows. They end when the port is released or
//! the agent exits.
//!
//! Invariant: DNAT runs first, so the proxy gets only the three kinds of traffic listed above.

use super::nft::Protocol;
use rustix::net::{Shutdown, sockopt};
use smol::channel::{Receiver, Sender, bounded};
use smol::future::{or, try_zip};
use smol::lock::Semaphore;
use smol::{Async, Timer};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The limit on concurrent connections per port. Each uses 16 KiB while active. Further connections
/// wait in the listen backlog.
const CONNECTIONS_MAX: usize = 256;
const BACKLOG: i32 = 128;
/// The timeout for connecting to a container.
const CONNECTING: Duration = Duration::from_secs(5);
/// The number of backends tried per connection, since some may have just exited.
const TRIES_MAX: usize = 3;
/// The TCP keepalive idle time, probe interval and probe count. A dead peer is detected after 30
/// seconds in total.
const ALIVE_AFTER: Duration = Duration::from_secs(15);
const ALIVE_EVERY: Duration = Duration::from_secs(5);
const ALIVE_ASKED: u32 = 3;
/// The pause after a socket error, such as running out of file descriptors.
const PAUSE: Duration = Duration::from_millis(200);

/// The limit on concurrent UDP clients per port. Datagrams from further clients are dropped.
const TALKS_MAX: usize = 256;
/// The idle timeout of a UDP flow, as in dockerd.
const TALK_SILENCE: Duration = Duration::from_secs(90);
/// The largest datagram, bytes.
const DATAGRAM_MAX: usize = 65_535;

type Target = (IpAddr, u16);

/// The proxy for one bound port.
pub(super) struct Relay {
    socket: Arc<Socket>,
    targets: Arc<Targets>,
    /// Dropping this ends all proxied flows.
    _life: Sender<()>,
}

enum Socket {
    Tcp(Async<TcpListener>),
    Udp(Async<UdpSocket>),
}

/// The backends and the round-robin counter.
#[derive(Default)]
struct Targets(Mutex<(Vec<Target>, usize)>);

impl Relay {
    /// Starts proxying on a bound TCP or UDP socket.
    pub(super) fn start(protocol: Protocol, socket: OwnedFd) -> io::Result<Self> {
        let socket = if protocol == Protocol::Udp {
            Socket::Udp(Async::new(UdpSocket::from(socket))?)
        } else {
            rustix::net::listen(&socket, BACKLOG)?;
            Socket::Tcp(Async::new(TcpListener::from(socket))?)
        };
        let (socket, targets) = (Arc::new(socket), Arc::new(Targets::default()));
        let (life, end) = bounded(1);
        let serving = serve(socket.clone(), targets.clone(), end.clone());
        crate::threads::spawn(or(serving, ended(end))).detach();
        Ok(Self {
            socket,
            targets,
            _life: life,
        })
    }

    /// Sets the backends for new clients.
    pub(super) fn lead_to(&self, targets: &[Target]) {
        let mut known = self.targets.lock();
        if known.0 != targets {
            known.0 = targets.to_vec();
        }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        // The serving task closes the socket slightly later, so make the port reusable now.
        let freed = match &*self.socket {
            Socket::Tcp(listener) => rustix::net::shutdown(listener, Shutdown::Both),
            Socket::Udp(socket) => sockopt::set_socket_reuseaddr(socket, true),
        };
        if let Err(e) = freed {
            log::debug!("network: a port is let go of later: {e}");
        }
    }
}

impl Targets {
    fn lock(&self) -> MutexGuard<'_, (Vec<Target>, usize)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn next(&self) -> Option<SocketAddr> {
        let mut known = self.lock();
        known.1 = known.1.wrapping_add(1);
        let (targets, turn) = &*known;
        let target = targets.get(turn.checked_rem(targets.len())?)?;
        Some((*target).into())
    }
}

async fn ended(end: Receiver<()>) {
    // Nothing is ever sent. Closing the channel is the signal.
    let _ = end.recv().await;
}

async fn serve(socket: Arc<Socket>, targets: Arc<Targets>, end: Receiver<()>) {
    match &*socket {
        Socket::Tcp(listener) => accept(listener, &targets, &end).await,
        Socket::Udp(_) => hear(&socket, &targets, &end).await,
    }
}

async fn accept(listener: &Async<TcpListener>, targets: &Arc<Targets>, end: &Receiver<()>) {
    let room = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let place = room.acquire_arc().await;
        let Ok((client, _)) = listener.accept().await else {
            Timer::after(PAUSE).await;
            continue;
        };
        let (targets, end) = (targets.clone(), end.clone());
        crate::threads::spawn(async move {
            let carried = async {
                if let Err(e) = carry(&client, &targets).await {
                    log::debug!("network: a connection through the userland proxy ended: {e}");
                }
            };
            or(carried, ended(end)).await;
            drop(place);
        })
        .detach();
    }
}

/// Proxies a TCP connection in both directions until both reach EOF.
async fn carry(client: &Async<TcpStream>, targets: &Targets) -> io::Result<()> {
    let container = reach(targets).await?;
    for stream in [client, &container] {
        stream.get_ref().set_nodelay(true)?;
        sockopt::set_socket_keepalive(stream, true)?;
        sockopt::set_tcp_keepidle(stream, ALIVE_AFTER)?;
        sockopt::set_tcp_keepintvl(stream, ALIVE_EVERY)?;
        sockopt::set_tcp_keepcnt(stream, ALIVE_ASKED)?;
    }
    let both = try_zip(one_way(client, &container), one_way(&container, client));
    both.await.map(drop)
}

async fn one_way(from: &Async<TcpStream>, to: &Async<TcpStream>) -> io::Result<()> {
    smol::io::copy(from, to).await?;
    to.get_ref().shutdown(std::net::Shutdown::Write)
}

async fn reach(targets: &Targets) -> io::Result<Async<TcpStream>> {
    let mut why = io::ErrorKind::ConnectionRefused.into();
    for _ in 0..TRIES_MAX {
        let Some(target) = targets.next() else {
            break;
        };
        let late = async {
            Timer::after(CONNECTING).await;
            Err(io::ErrorKind::TimedOut.into())
        };
        match or(Async::<TcpStream>::connect(target), late).await {
            Ok(stream) => return Ok(stream),
            Err(e) => why = e,
        }
    }
    Err(why)
}

/// A proxied UDP flow: its socket to the container and the time of its last activity.
struct Talk {
    container: Async<UdpSocket>,
    spoke: Mutex<Instant>,
}

impl Talk {
    fn spoke(&self) -> MutexGuard<'_, Instant> {
        self.spoke.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn hear(socket: &Arc<Socket>, targets: &Targets, end: &Receiver<()>) {
    let Socket::Udp(port) = &**socket else {
        return;
    };
    let mut talks: BTreeMap<SocketAddr, Arc<Talk>> = BTreeMap::new();
    loop {
        let Ok((datagram, client)) = port.read_with(take).await else {
            Timer::after(PAUSE).await;
            continue;
        };
        // Drop flows whose reply task, which holds the other reference, has ended.
        talks.retain(|_, talk| Arc::strong_count(talk) > 1);
        let talk = match talks.get(&client) {
            Some(talk) => talk.clone(),
            None if talks.len() >= TALKS_MAX => continue,
            None => {
                let Ok(talk) = begin(targets) else {
                    continue;
                };
                let answering = answer(socket.clone(), talk.clone(), client);
                crate::threads::spawn(or(answering, ended(end.clone()))).detach();
                talks.insert(client, talk.clone());
                talk
            }
        };
        *talk.spoke() = Instant::now();
        let _ = talk.container.send(&datagram).await;
    }
}

/// Receives one datagram. Allocates the buffer per call, so an idle socket holds none.
fn take(socket: &UdpSocket) -> io::Result<(Vec<u8>, SocketAddr)> {
    let mut datagram = vec![0; DATAGRAM_MAX];
    let (length, from) = socket.recv_from(&mut datagram)?;
    datagram.truncate(length);
    Ok((datagram, from))
}

fn begin(targets: &Targets) -> io::Result<Arc<Talk>> {
    let target = targets.next().ok_or(io::ErrorKind::ConnectionRefused)?;
    let any: IpAddr = match target {
        SocketAddr::V4(_) => std::net::Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => std::net::Ipv6Addr::UNSPECIFIED.into(),
    };
    let container = UdpSocket::bind((any, 0))?;
    container.connect(target)?;
    Ok(Arc::new(Talk {
        container: Async::new(container)?,
        spoke: Mutex::new(Instant::now()),
    }))
}

/// Forwards a container's replies to the client until the flow's idle timeout.
async fn answer(socket: Arc<Socket>, talk: Arc<Talk>, client: SocketAddr) {
    let Socket::Udp(port) = &*socket else {
        return;
    };
    loop {
        let left = TALK_SILENCE.saturating_sub(talk.spoke().elapsed());
        if left.is_zero() {
            return;
        }
        let heard = async { Some(talk.container.read_with(take).await) };
        let late = async {
            Timer::after(left).await;
            None
        };
        match or(heard, late).await {
            None => {}
            Some(Ok((datagram, _))) => {
                *talk.spoke() = Instant::now();
                let _ = port.send_to(&datagram, client).await;
            }
            // The container's port is closed. The next datagram may go to another backend.
            Some(Err(_)) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::ports::Ports;
    use super::super::rules::Published;
    use super::*;
    use std::io::{Read, Write};
    use std::net::{Ipv4Addr, Ipv6Addr};

    const HERE: IpAddr = IpAddr::V6(Ipv6Addr::LOCALHOST);
    const PATIENCE: Option<Duration> = Some(Duration::from_secs(20));

    /// Publishes a port at `::1` that is proxied to `target` at 127.0.0.1.
    fn published(ports: &mut Ports, protocol: Protocol, target: SocketAddr) -> SocketAddr {
        let port = ports.take("a", protocol, &[HERE], None).unwrap();
        let published = Published {
            host: HERE,
            port,
            protocol,
            targets: vec![(target.ip(), target.port())],
        };
        ports.lead(&[published]);
        (HERE, port).into()
    }

    /// Asserts that a released port can be reallocated immediately, even with open flows.
    fn is_free_after(mut ports: Ports, protocol: Protocol, port: u16) {
        ports.release("a", |_, _, _| false);
        let taken = ports.take("b", protocol, &[HERE], Some(port..=port));
        assert_eq!(taken, Ok(port));
        let others = ports.take("c", protocol, &[HERE], Some(port..=port));
        assert!(others.is_err());
    }

    #[test]
    fn tcp_is_proxied_until_both_directions_close() {
        let server = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let mut ports = Ports::default();
        let port = published(&mut ports, Protocol::Tcp, server.local_addr().unwrap());
        let serving = std::thread::spawn(move || {
            let (mut stream, _) = server.accept().unwrap();
            let mut asked = String::new();
            stream.read_to_string(&mut asked).unwrap();
            stream.write_all(asked.to_uppercase().as_bytes()).unwrap();
        });
        let mut client = TcpStream::connect(port).unwrap();
        client.set_read_timeout(PATIENCE).unwrap();
        client.write_all(b"asked").unwrap();
        client.shutdown(std::net::Shutdown::Write).unwrap();
        let mut told = String::new();
        client.read_to_string(&mut told).unwrap();
        assert_eq!(told, "ASKED");
        serving.join().unwrap();
        let lasting = TcpStream::connect(port).unwrap();
        is_free_after(ports, Protocol::Tcp, port.port());
        drop(lasting);
    }

    #[test]
    fn udp_replies_reach_the_original_client() {
        let server = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let mut ports = Ports::default();
        let port = published(&mut ports, Protocol::Udp, server.local_addr().unwrap());
        server.set_read_timeout(PATIENCE).unwrap();
        let serving = std::thread::spawn(move || {
            for _ in 0..4 {
                let mut asked = [0; 16];
                let (length, from) = server.recv_from(&mut asked).unwrap();
                server.send_to(&asked[..length], from).unwrap();
            }
        });
        let clients = [0, 1].map(|_| UdpSocket::bind((HERE, 0)).unwrap());
        for word in [*b"one", *b"two"] {
            for client in &clients {
                client.set_read_timeout(PATIENCE).unwrap();
                client.send_to(&word, port).unwrap();
            }
            for client in &clients {
                let mut told = [0; 16];
                let (length, from) = client.recv_from(&mut told).unwrap();
                assert_eq!((&told[..length], from), (&word[..], port));
            }
        }
        serving.join().unwrap();
        is_free_after(ports, Protocol::Udp, port.port());
    }
}
