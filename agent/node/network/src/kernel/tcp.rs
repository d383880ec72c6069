//! Connects a TCP socket that the caller has opened, in a namespace or with options of its choice.

use rustix::io::Errno;
use smol::Async;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::OwnedFd;

/// Connects a non-blocking socket.
pub(crate) async fn connect(socket: OwnedFd, to: SocketAddr) -> io::Result<Async<TcpStream>> {
    match rustix::net::connect(&socket, &to) {
        Ok(()) | Err(Errno::INPROGRESS) => {}
        Err(e) => return Err(e.into()),
    }
    let stream = Async::new(TcpStream::from(socket))?;
    // The socket becomes writable once the connect has succeeded or failed.
    stream.writable().await?;
    match stream.get_ref().take_error()? {
        Some(e) => Err(e),
        None => Ok(stream),
    }
}
