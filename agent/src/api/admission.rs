//! Limits the API's connections without shutting out short requests.
//!
//! Streams such as `events` and `logs -f` hold a connection for long. Beyond the
//! limit, a connection is served for one request, and a stream is refused with 503.

use crate::error::{Error, Result};
use hyper::http::Extensions;
use smol::lock::{Semaphore, SemaphoreGuardArc};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Maximum concurrent connections. Each costs one descriptor and about 100 KiB.
pub(super) const CONNECTIONS_MAX: usize = 512;
/// Maximum concurrent TCP connections. Each also costs a thread.
pub(super) const FAR_CONNECTIONS_MAX: usize = 64;
/// Connections beyond the limit. More wait in the kernel's listen backlog.
const OVERFLOW_MAX: usize = 32;
/// Suffixes of the route patterns whose responses can stream indefinitely.
const STREAMS: [&str; 6] = [
    "/attach",
    "/events",
    "/logs",
    "/stats",
    "/wait",
    "/exec/{id}/start",
];

/// Connection slots of one group of listeners. Clones share the slots.
#[derive(Clone)]
pub(super) struct Places {
    limit: usize,
    regular: Arc<Semaphore>,
    overflow: Arc<Semaphore>,
    is_logged: Arc<AtomicBool>,
}

/// A connection slot, held until the connection closes.
pub(super) struct Place {
    _guard: SemaphoreGuardArc,
    overflow: Option<Overflow>,
}

/// Marks the requests of a connection beyond the limit. The field is that limit.
#[derive(Clone, Copy)]
pub(super) struct Overflow(usize);

impl Places {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            limit,
            regular: Arc::new(Semaphore::new(limit)),
            overflow: Arc::new(Semaphore::new(OVERFLOW_MAX)),
            is_logged: Arc::default(),
        }
    }

    pub(super) async fn take(&self) -> Place {
        if let Some(guard) = self.regular.try_acquire_arc() {
            self.is_logged.store(false, Ordering::Relaxed);
            return Place {
                _guard: guard,
                overflow: None,
            };
        }
        let overflow = Overflow(self.limit);
        if !self.is_logged.swap(true, Ordering::Relaxed) {
            log::warn!("{}", overflow.refusal());
        }
        Place {
            _guard: self.overflow.acquire_arc().await,
            overflow: Some(overflow),
        }
    }
}

impl Place {
    pub(super) fn mark(&self, about: &mut Extensions) {
        if let Some(overflow) = self.overflow {
            about.insert(overflow);
        }
    }
}

impl Overflow {
    /// Time to send a request's head, so that idle clients do not use the overflow up.
    pub(super) const HEAD_TIMEOUT: Duration = Duration::from_secs(2);

    /// Refuses a route that streams.
    pub(super) fn check(self, pattern: &str) -> Result<()> {
        match STREAMS.iter().any(|end| pattern.ends_with(end)) {
            true => Err(self.refusal()),
            false => Ok(()),
        }
    }

    fn refusal(self) -> Error {
        Error::unavailable(format!(
            "the limit \"API connections\" is {}, and further streams are refused: end clients that follow events, logs or stats",
            self.0
        ))
    }
}
