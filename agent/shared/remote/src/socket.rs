//! A UDP socket for QUIC that sets no option. quinn's own needs some that Wine lacks.

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use smol::Async;
use std::io::{self, ErrorKind, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

#[derive(Debug)]
pub(crate) struct PlainSocket {
    pub(crate) socket: Async<UdpSocket>,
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
