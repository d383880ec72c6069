//! Published ports for clients whom no rule of the packet filter leads to a
//! container: UDP broadcasts, clients over IPv6 to a container without it, and the node's own
//! at `::1`, from where the kernel leads nowhere else. This process carries what
//! they say, as dockerd's proxy does, and the container sees the node's address.
//!
//! Owns the port's socket and everything that goes through it. Invariant: the
//! packet filter has its turn first, so that only those clients come here. It
//! ends with its port, and with the agent.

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

/// Connections through one port at once: each takes 16 KiB while it speaks. More
/// wait in the kernel.
const CONNECTIONS_MAX: usize = 256;
/// Connections that wait to be taken in.
const BACKLOG: i32 = 128;
/// A container on this network answers within this, or not at all.
const CONNECTING: Duration = Duration::from_secs(5);
/// Containers that are tried for one connection: some may have just ended.
const TRIES_MAX: usize = 3;
/// A silent container is asked for a sign of life after so long, so often, and
/// given up after as many: half a minute in all.
const ALIVE_AFTER: Duration = Duration::from_secs(15);
const ALIVE_EVERY: Duration = Duration::from_secs(5);
const ALIVE_ASKED: u32 = 3;
/// When the process has no room for one more file.
const PAUSE: Duration = Duration::from_millis(200);

/// Clients of UDP at once through one port; what others send is dropped.
const TALKS_MAX: usize = 256;
/// Without a word for so long, a client of UDP is forgotten: dockerd's.
const TALK_SILENCE: Duration = Duration::from_secs(90);
/// The largest datagram, bytes.
const DATAGRAM_MAX: usize = 65_535;

type Target = (IpAddr, u16);

/// A port that is held, and answered.
pub(super) struct Relay {
    socket: Arc<Socket>,
    targets: Arc<Targets>,
    /// All that goes through it ends when this is dropped.
    _life: Sender<()>,
}

enum Socket {
    Tcp(Async<TcpListener>),
    Udp(Async<UdpSocket>),
}

/// Where clients are led, by turns.
#[derive(Default)]
struct Targets(Mutex<(Vec<Target>, usize)>);

impl Relay {
    /// Takes over a socket that is bound, of TCP or UDP.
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

    /// New clients are led there from now on.
    pub(super) fn lead_to(&self, targets: &[Target]) {
        let mut known = self.targets.lock();
        if known.0 != targets {
            known.0 = targets.to_vec();
        }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        // Whoever serves it lets go of it a moment later: the port is free now.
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
    // Nothing is ever sent: the end of the channel is the message.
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
                    log::debug!("network: a connection through this node ended: {e}");
                }
            };
            or(carried, ended(end)).await;
            drop(place);
        })
        .detach();
    }
}

/// Both ways, until both ends have said all.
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

/// A client of UDP, and the socket by which a container knows it.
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
        // Who answers holds the other one.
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

/// What has come; there is no room for it while nothing comes.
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

/// Leads a container's answers back, until both were silent for long.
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
            // The port is closed there: another container may have it next time.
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

    /// A port of this machine at `::1` that leads to one at 127.0.0.1.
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

    /// It is another's at once, though somebody still speaks through it.
    fn is_free_after(mut ports: Ports, protocol: Protocol, port: u16) {
        ports.release("a", |_, _, _| false);
        let taken = ports.take("b", protocol, &[HERE], Some(port..=port));
        assert_eq!(taken, Ok(port));
        let others = ports.take("c", protocol, &[HERE], Some(port..=port));
        assert!(others.is_err());
    }

    #[test]
    fn connections_are_carried_until_both_ends_have_said_all() {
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
    fn datagrams_are_answered_to_who_sent_them() {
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
