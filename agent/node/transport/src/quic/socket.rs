//! The QUIC endpoint and its UDP socket.
//!
//! Packets for a previous process's connections get a stateless reset, with a token derived from
//! the node's key. Peers of a killed agent thus notice the restart with their first packet.
//!
//! quinn sees only IPv6 addresses, with IPv4 mapped, so connections survive a rebind from a
//! single-family to a dual-stack socket. All other code reads addresses through [`unmapped`] or
//! [`remote`].
//!
//! The kernel segments and coalesces packets (GSO and GRO), so that a transfer needs few system
//! calls. If a driver refuses GSO, the socket sends packets one by one from then on.

use super::receive_buffer::ReceiveBuffer;
use super::runtime::TimerRuntime;
use crate::identity::NodeKey;
use crate::{limits, lock};
use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{
    AsyncUdpSocket, Connection, ConnectionId, ConnectionIdGenerator, Endpoint, EndpointConfig,
    Runtime, SmolRuntime, UdpPoller,
};
use ring::hmac;
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrV6, SocketFlags, SocketType, sockopt};
use skep_base::error::{Error, Result};
use skep_base::reactor::Source;
use skep_base::socket_options::set_int;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

/// Length of a connection ID. It is long enough for 1000 random IDs not to collide, and short
/// because every packet carries one.
const CID_BYTES: usize = 6;
/// The node's signature of this text is the secret for stateless reset tokens. The signature is
/// never disclosed.
const RESET_SECRET: &[u8] = b"skep stateless reset 1";

/// Creates an endpoint on `listen`. It does not accept connections yet.
pub(crate) fn endpoint(listen: SocketAddr, key: &NodeKey) -> Result<Endpoint> {
    let socket = bind(listen).map_err(|e| {
        Error::internal(format!(
            "cannot listen on UDP {listen}: {e}; specify another --listen address"
        ))
    })?;
    let secret = hmac::Key::new(hmac::HMAC_SHA256, &key.sign(RESET_SECRET)?);
    let mut config = EndpointConfig::new(Arc::new(secret));
    config.cid_generator(|| Box::new(RandomCidGenerator));
    Endpoint::new_with_abstract_socket(config, None, Arc::new(socket), Arc::new(TimerRuntime))
        .map_err(|e| Error::internal(format!("UDP {listen}: {e}")))
}

/// Moves an endpoint and all its connections to another local address.
pub(crate) fn rebind(endpoint: &Endpoint, listen: SocketAddr) -> io::Result<()> {
    endpoint.rebind_abstract(Arc::new(bind(listen)?))
}

/// Frees the port, even if the closed endpoint is still referenced, so that the next endpoint can
/// bind it.
pub(crate) async fn release(endpoint: &Endpoint) {
    let Ok(listen) = endpoint.local_addr() else {
        return;
    };
    // Rebind twice: quinn keeps the previous socket open for late packets.
    for _ in 0..2 {
        let throwaway = (Ipv4Addr::LOCALHOST, 0).into();
        if let Err(e) = rebind(endpoint, throwaway) {
            log::debug!("cannot release the UDP port yet: {e}");
        }
    }
    // A draining connection holds the socket until its task next runs, and a forked child until
    // it calls exec.
    let deadline = Instant::now() + limits::PORT_RELEASE_TIMEOUT;
    while UdpSocket::bind(listen).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
        && Instant::now() < deadline
    {
        smol::Timer::after(limits::PORT_RELEASE_POLL).await;
    }
}

/// Converts an IPv4-mapped address to plain IPv4, for other nodes and for display.
pub(crate) fn unmapped(addr: SocketAddr) -> SocketAddr {
    match addr.ip().to_canonical() {
        IpAddr::V4(v4) => (v4, addr.port()).into(),
        // Keep the scope ID, if any.
        IpAddr::V6(_) => addr,
    }
}

/// Returns the peer's address, unmapped.
pub(crate) fn remote(connection: &Connection) -> SocketAddr {
    unmapped(connection.remote_address())
}

fn mapped(addr: SocketAddr) -> SocketAddr {
    match addr {
        SocketAddr::V4(v4) => (v4.ip().to_ipv6_mapped(), v4.port()).into(),
        SocketAddr::V6(_) => addr,
    }
}

/// Returns the wildcard address with the same family and port.
pub(crate) fn wildcard(addr: SocketAddr) -> SocketAddr {
    let ip: IpAddr = match addr {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    (ip, addr.port()).into()
}

fn bind(addr: SocketAddr) -> io::Result<Socket> {
    let socket = if addr.ip().is_unspecified() {
        bind_dual_stack(addr.port())?
    } else {
        UdpSocket::bind(addr)?
    };
    let is_v4 = socket.local_addr()?.is_ipv4();
    let reader = socket.try_clone()?;
    reader.set_nonblocking(true)?;
    let recv_state = UdpSocketState::new((&reader).into())?;
    let inner = SmolRuntime.wrap_udp_socket(socket)?;
    for (buffer, size) in [
        (libc::SO_RCVBUFFORCE, limits::SOCKET_RECV_BUFFER),
        (libc::SO_SNDBUFFORCE, limits::SOCKET_SEND_BUFFER),
    ] {
        if let Err(e) = set_int(&reader, libc::SOL_SOCKET, buffer, size) {
            log::debug!("failed to increase the socket buffer size: {e}");
        }
    }
    Ok(Socket {
        inner,
        is_v4,
        is_full: AtomicBool::new(false),
        reader: Source::new(reader)?,
        recv_state,
        received: Mutex::new(ReceiveBuffer::new()?),
    })
}

/// Binds to all IPv4 and IPv6 addresses, as dockerd does for `0.0.0.0`.
fn bind_dual_stack(port: u16) -> io::Result<UdpSocket> {
    let flags = SocketFlags::CLOEXEC;
    match rustix::net::socket_with(AddressFamily::INET6, SocketType::DGRAM, flags, None) {
        // A kernel without IPv6.
        Err(Errno::AFNOSUPPORT) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)),
        socket => {
            let socket = socket?;
            sockopt::set_ipv6_v6only(&socket, false)?;
            let all = SocketAddrV6::new(Ipv6Addr::UNSPECIFIED, port, 0, 0);
            rustix::net::bind(&socket, &all)?;
            Ok(socket.into())
        }
    }
}

/// Generates purely random connection IDs, so that any ID may belong to a previous process.
struct RandomCidGenerator;

impl ConnectionIdGenerator for RandomCidGenerator {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut bytes = [0; CID_BYTES];
        // If `getrandom` fails, IDs collide and quinn requests another.
        let _ = rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty());
        ConnectionId::new(&bytes)
    }

    fn cid_len(&self) -> usize {
        CID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// A UDP socket that is assumed writable until a send would block. quinn polls before every packet,
/// which would otherwise cost a round trip through the reactor.
#[derive(Debug)]
struct Socket {
    inner: Arc<dyn AsyncUdpSocket>,
    /// The socket is IPv4-only and rejects IPv6 addresses, even mapped ones.
    is_v4: bool,
    is_full: AtomicBool,
    /// A duplicate of the socket, used for reading.
    reader: Source<UdpSocket>,
    recv_state: UdpSocketState,
    received: Mutex<ReceiveBuffer>,
}

/// Waits for writability only after a send would have blocked.
#[derive(Debug)]
struct WritePoller {
    socket: Arc<Socket>,
    inner: Pin<Box<dyn UdpPoller>>,
}

impl UdpPoller for WritePoller {
    fn poll_writable(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.socket.is_full.load(Ordering::Relaxed) {
            return Poll::Ready(Ok(()));
        }
        let writable = ready!(self.inner.as_mut().poll_writable(context));
        self.socket.is_full.store(false, Ordering::Relaxed);
        Poll::Ready(writable)
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        let inner = self.inner.clone().create_io_poller();
        Box::pin(WritePoller {
            socket: self,
            inner,
        })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let sent = if self.is_v4 {
            self.inner.try_send(&Transmit {
                destination: unmapped(transmit.destination),
                ..transmit.clone()
            })
        } else {
            self.inner.try_send(transmit)
        };
        if let Err(e) = &sent
            && e.kind() == io::ErrorKind::WouldBlock
        {
            self.is_full.store(true, Ordering::Relaxed);
        }
        sent
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut received = lock(&self.received);
        let count = ready!(self.reader.poll_read(context, |socket| {
            received.read(buffers, meta, |slots, messages| {
                self.recv_state.recv(socket.into(), slots, messages)
            })
        }));
        for meta in meta.iter_mut().take(count) {
            meta.addr = mapped(meta.addr);
        }
        Poll::Ready(Ok(count))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr().map(mapped)
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.max_transmit_segments()
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::Waker;

    #[test]
    fn a_queued_packet_is_read_on_the_first_poll() {
        let loopback = (Ipv4Addr::LOCALHOST, 0).into();
        let socket = bind(loopback).unwrap();
        let sender = UdpSocket::bind(loopback).unwrap();
        let to = unmapped(socket.local_addr().unwrap());
        sender.send_to(b"x", to).unwrap();
        while socket.reader.get_ref().peek(&mut [0]).is_err() {
            std::thread::yield_now();
        }
        let mut context = Context::from_waker(Waker::noop());
        let mut bytes = [0; 8];
        let mut meta = [RecvMeta::default()];
        let mut buffers = [IoSliceMut::new(&mut bytes)];
        let read = socket.poll_recv(&mut context, &mut buffers, &mut meta);
        assert!(matches!(read, Poll::Ready(Ok(1))), "at the first try");
        assert_eq!((meta[0].len, bytes[0]), (1, b'x'));
    }
}
