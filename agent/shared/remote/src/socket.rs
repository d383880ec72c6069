//! The client's UDP sockets.

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Runtime as _, SmolRuntime, UdpPoller};
use rustix::net::sockopt::set_socket_recv_buffer_size;
use smol::Async;
use std::io::{self, ErrorKind, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// The receive buffer holds all that a manager sends before it waits for an acknowledgement.
const RECEIVE_BUFFER_BYTES: usize = 1 << 20;

/// Opens a socket for one QUIC connection. Where it can, the kernel segments and coalesces its
/// packets (GSO and GRO), so that a transfer needs few system calls on both sides.
pub(crate) fn for_quic(is_v4: bool) -> io::Result<Arc<dyn AsyncUdpSocket>> {
    let socket = bind(is_v4)?;
    // With a smaller buffer, a transfer only loses more packets.
    let _ = set_socket_recv_buffer_size(&socket, RECEIVE_BUFFER_BYTES);
    match SmolRuntime.wrap_udp_socket(socket.into_inner()?) {
        Ok(socket) => Ok(socket),
        // quinn's socket needs options that Wine lacks.
        Err(_) => Ok(Arc::new(PlainSocket {
            socket: bind(is_v4)?,
        })),
    }
}

/// A socket for QUIC that sets no option.
#[derive(Debug)]
struct PlainSocket {
    socket: Async<UdpSocket>,
}

/// Opens a socket on a free port.
pub(crate) fn bind(is_v4: bool) -> io::Result<Async<UdpSocket>> {
    let any: IpAddr = if is_v4 {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    Async::<UdpSocket>::bind((any, 0))
}

#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl AsyncUdpSocket for PlainSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        // A full buffer or a missing route is a lost packet, on which QUIC slows down and repeats.
        let _ = self
            .socket
            .get_ref()
            .send_to(transmit.contents, transmit.destination);
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            match self.socket.get_ref().recv_from(&mut buffers[0]) {
                Ok((length, from)) => {
                    let meta = &mut metas[0];
                    meta.addr = from;
                    meta.len = length;
                    meta.stride = length;
                    return Poll::Ready(Ok(1));
                }
                Err(e) if e.kind() == ErrorKind::WouldBlock => {
                    ready!(self.socket.poll_readable(context))?
                }
                Err(e) => return Poll::Ready(Err(e)),
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.get_ref().local_addr()
    }
}
