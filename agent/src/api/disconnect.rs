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
const LOOK_EVERY: Duration = Duration::from_secs(1);

type Socket = Async<std::os::unix::net::UnixStream>;

/// Resolves when the client has disconnected. Does not poll while the client is idle.
pub(super) async fn gone(socket: UnixStream) {
    let socket: Arc<Socket> = socket.into();
    while socket.readable().await.is_ok() {
        smol::Timer::after(LOOK_EVERY).await;
        if is_gone(&socket) {
            return;
        }
    }
}

/// Returns true if the socket is closed in both directions and has no unread data.
fn is_gone(socket: &Socket) -> bool {
    let at_once = Timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // `poll` reports HUP even if no events are requested.
    let mut looked = [PollFd::new(socket, PollFlags::empty())];
    let told = rustix::event::poll(&mut looked, Some(&at_once));
    let [looked] = looked;
    let is_closed = told.is_ok() && looked.revents().contains(PollFlags::HUP);
    is_closed && rustix::io::ioctl_fionread(socket).is_ok_and(|left| left == 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Shutdown;

    #[test]
    fn a_half_closed_client_is_still_connected() {
        let (own, client) = UnixStream::pair().unwrap();
        let own: Arc<Socket> = own.into();
        assert!(!is_gone(&own));
        client.shutdown(Shutdown::Write).unwrap();
        assert!(!is_gone(&own));
        drop(client);
        assert!(is_gone(&own));
    }

    #[test]
    fn detects_a_disconnect_without_any_data() {
        let (own, client) = UnixStream::pair().unwrap();
        drop(client);
        smol::future::block_on(gone(own));
    }
}
