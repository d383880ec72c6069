//! Detects that a client has disconnected.
//!
//! A client may half-close the connection and still wait for the response, as `nc -N` and `docker
//! attach` without stdin do. EOF therefore does not imply a disconnect; only `POLLHUP` does.

use rustix::event::{PollFd, PollFlags, Timespec};
use smol::Async;
use smol::net::unix::UnixStream;
use std::sync::Arc;
use std::time::Duration;

/// Poll interval once the socket is readable (data or EOF). Pending data is consumed in the
/// meantime.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

type Socket = Async<std::os::unix::net::UnixStream>;

/// Resolves when the client has disconnected. Does not poll while the client is idle.
pub(super) async fn wait_for_disconnect(socket: UnixStream) {
    let socket: Arc<Socket> = socket.into();
    while socket.readable().await.is_ok() {
        smol::Timer::after(POLL_INTERVAL).await;
        if is_disconnected(&socket) {
            return;
        }
    }
}

/// Returns true if the socket is closed in both directions and has no unread data.
fn is_disconnected(socket: &Socket) -> bool {
    let no_wait = Timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // `poll` reports HUP even if no events are requested.
    let mut poll_fd = [PollFd::new(socket, PollFlags::empty())];
    let result = rustix::event::poll(&mut poll_fd, Some(&no_wait));
    let [poll_fd] = poll_fd;
    let is_closed = result.is_ok() && poll_fd.revents().contains(PollFlags::HUP);
    is_closed && rustix::io::ioctl_fionread(socket).is_ok_and(|unread| unread == 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Shutdown;

    #[test]
    fn a_half_closed_client_is_still_connected() {
        let (server, client) = UnixStream::pair().unwrap();
        let server: Arc<Socket> = server.into();
        assert!(!is_disconnected(&server));
        client.shutdown(Shutdown::Write).unwrap();
        assert!(!is_disconnected(&server));
        drop(client);
        assert!(is_disconnected(&server));
    }

    #[test]
    fn detects_a_disconnect_without_any_data() {
        let (server, client) = UnixStream::pair().unwrap();
        drop(client);
        smol::future::block_on(wait_for_disconnect(server));
    }
}
