//! A request body that is drained even if the handler does not read it.
//!
//! A request is often rejected before its body is read. Closing the connection then fails the
//! client's write, and many clients report the broken pipe instead of the error response. The rest
//! of the body is therefore read and discarded in the background, within limits.

use hyper::body::{Body as _, Buf as _, Bytes, Frame, Incoming};
use smol::future::FutureExt as _;
use smol::lock::{Semaphore, SemaphoreGuard};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

/// Time and byte limits for draining. A client that keeps sending beyond them is disconnected.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
const DRAIN_BYTES_MAX: usize = 256 << 20;

/// Moves as many bytes as fit into `to` and returns the count.
pub(super) fn copy_into(from: &mut Bytes, to: &mut [u8]) -> usize {
    let count = to.len().min(from.len());
    from.copy_to_slice(to.get_mut(..count).unwrap_or_default());
    count
}

/// Limits how many requests with a large in-memory body are handled concurrently.
static LARGE_REQUESTS: Semaphore = Semaphore::new(4);

pub(crate) struct RequestBody {
    source: Source,
    permit: Option<SemaphoreGuard<'static>>,
}

enum Source {
    Request(Incoming),
    /// Another node's response. It is not drained on drop.
    PeerResponse(Incoming),
    /// A buffered body, to be read again.
    Buffered(Bytes),
    Taken,
}

impl RequestBody {
    pub(crate) fn new(body: Incoming) -> Self {
        Self {
            source: Source::Request(body),
            permit: None,
        }
    }

    /// Wraps another node's response body, which is aborted on drop.
    pub(crate) fn from_response(body: Incoming) -> Self {
        Self {
            source: Source::PeerResponse(body),
            permit: None,
        }
    }

    /// Wraps a buffered body.
    pub(crate) fn from_bytes(bytes: Bytes) -> Self {
        Self {
            source: Source::Buffered(bytes),
            permit: None,
        }
    }

    /// Acquires a permit to buffer a large body. The permit is held until this body is dropped,
    /// which happens when the request is answered.
    pub(super) async fn acquire_large_permit(&mut self) {
        if self.permit.is_none() && matches!(self.source, Source::Request(_)) {
            self.permit = Some(LARGE_REQUESTS.acquire().await);
        }
    }

    /// Returns true if no data remains.
    pub(crate) fn is_ended(&self) -> bool {
        match &self.source {
            Source::Request(body) | Source::PeerResponse(body) => body.is_end_stream(),
            Source::Buffered(bytes) => bytes.is_empty(),
            Source::Taken => true,
        }
    }

    /// Polls for the next chunk of data. Yields `None` at the end.
    pub(super) fn poll_chunk(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Bytes>>> {
        match &mut self.source {
            Source::Request(body) | Source::PeerResponse(body) => poll_data(body, context),
            Source::Buffered(bytes) if !bytes.is_empty() => {
                Poll::Ready(Some(Ok(std::mem::take(bytes))))
            }
            Source::Buffered(_) | Source::Taken => Poll::Ready(None),
        }
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        if let Source::Request(body) = std::mem::replace(&mut self.source, Source::Taken)
            && !body.is_end_stream()
        {
            skep_base::threads::spawn(drain(body)).detach();
        }
    }
}

fn poll_data(body: &mut Incoming, context: &mut Context<'_>) -> Poll<Option<hyper::Result<Bytes>>> {
    loop {
        let next = ready!(Pin::new(&mut *body).poll_frame(context));
        match next.map(|frame| frame.map(Frame::into_data)) {
            None => return Poll::Ready(None),
            Some(Ok(Ok(data))) => return Poll::Ready(Some(Ok(data))),
            // Ignore trailers.
            Some(Ok(Err(_))) => {}
            Some(Err(error)) => return Poll::Ready(Some(Err(error))),
        }
    }
}

async fn drain(mut body: Incoming) {
    let reading = async {
        let mut total = 0;
        while let Some(Ok(data)) =
            std::future::poll_fn(|context| poll_data(&mut body, context)).await
        {
            total += data.len();
            if total > DRAIN_BYTES_MAX {
                return;
            }
        }
    };
    let timeout = async {
        smol::Timer::after(DRAIN_TIMEOUT).await;
    };
    reading.or(timeout).await;
}
