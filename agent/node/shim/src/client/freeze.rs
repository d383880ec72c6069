//! Asks a shim to keep its container frozen until a deadline.

use super::{Shim, receive, unexpected_response};
use crate::protocol::{PROTOCOL, Request, Response};
use crate::server::fencing;
use rustix::net::{self, SendFlags};
use skep_base::error::{Error, Result};
use smol::Async;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Instant;

/// One hold on a container's freezer. Dropping it ends the hold.
pub struct FreezeHold {
    socket: Arc<Async<OwnedFd>>,
}

impl Shim {
    /// Starts to freeze the container. The shim ends the hold at `deadline`, or with any signal.
    pub async fn freeze(&self, deadline: Instant) -> Result<FreezeHold> {
        let now = fencing::now();
        let left = deadline.saturating_duration_since(Instant::now());
        let until = now.saturating_add(left.as_millis().try_into().unwrap_or(u64::MAX));
        self.send(&Request::Freeze { until })
            .await
            .map(|socket| FreezeHold { socket })
    }

    /// Ends all holds. Afterwards the freezer's state is that of the user's pause.
    pub async fn end_freeze(&self) {
        // A shim that has exited, or that lacks the request, has no holds.
        let _ = self.call(&Request::EndFreeze).await;
    }
}

impl FreezeHold {
    /// Waits until every process is frozen. Returns false if the hold ended first.
    ///
    /// # Errors
    /// `NotFound` if the container has exited, and `NotImplemented` for a shim up to 0.2.0.
    pub async fn frozen(&self) -> Result<bool> {
        match receive(&self.socket).await? {
            Response::Held(is_frozen) => Ok(is_frozen),
            Response::FreezerError(message) => Err(Error::internal(message)),
            Response::Failed(_) => Err(Error::not_implemented(
                "it was started by an older skep, which cannot limit the pause: restart it once",
            )),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Ends the hold at once. The future tells whether the container has stayed frozen until then.
    pub fn release(self) -> impl Future<Output = bool> + Send {
        let packet = postcard::to_vec(&(PROTOCOL, Request::Thaw));
        let is_sent =
            packet.is_ok_and(|it| net::send(&self.socket, &it, SendFlags::NOSIGNAL).is_ok());
        async move { is_sent && matches!(receive(&self.socket).await, Ok(Response::Held(true))) }
    }
}
