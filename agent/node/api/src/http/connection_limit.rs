//! Limits the API's connections without shutting out short requests.
//!
//! Streams such as `events` and `logs -f` hold a connection for long. Beyond the
//! limit, a connection is served for one request, and a stream is refused with 503.

use hyper::http::Extensions;
use skep_base::error::{Error, Result};
use smol::lock::{Semaphore, SemaphoreGuardArc};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Maximum concurrent connections. Each costs one descriptor and about 100 KiB.
pub(super) const CONNECTIONS_MAX: usize = 512;
/// Maximum concurrent TCP connections. Each also costs a thread.
pub(super) const TCP_CONNECTIONS_MAX: usize = 64;
/// Connections beyond the limit. More wait in the kernel's listen backlog.
const OVERFLOW_MAX: usize = 32;
/// Suffixes of the route patterns whose responses can stream indefinitely.
const STREAMING_ROUTES: [&str; 7] = [
    "/attach",
    "/events",
    "/logs",
    "/overview",
    "/stats",
    "/wait",
    "/exec/{id}/start",
];

/// Connection slots of one group of listeners. Clones share the slots.
#[derive(Clone)]
pub(super) struct ConnectionLimiter {
    limit: usize,
    regular: Arc<Semaphore>,
    overflow: Arc<Semaphore>,
    is_logged: Arc<AtomicBool>,
}

/// A connection slot, held until the connection closes.
pub(super) struct ConnectionPermit {
    _guard: SemaphoreGuardArc,
    overflow: Option<Overflow>,
}

/// Marks the requests of a connection beyond the limit. The field is that limit.
#[derive(Clone, Copy)]
pub(super) struct Overflow {
    connections_max: usize,
}

impl ConnectionLimiter {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            limit,
            regular: Arc::new(Semaphore::new(limit)),
            overflow: Arc::new(Semaphore::new(OVERFLOW_MAX)),
            is_logged: Arc::default(),
        }
    }

    pub(super) async fn acquire(&self) -> ConnectionPermit {
        if let Some(guard) = self.regular.try_acquire_arc() {
            self.is_logged.store(false, Ordering::Relaxed);
            return ConnectionPermit {
                _guard: guard,
                overflow: None,
            };
        }
        let overflow = Overflow {
            connections_max: self.limit,
        };
        if !self.is_logged.swap(true, Ordering::Relaxed) {
            log::warn!("{}", overflow.limit_error());
        }
        ConnectionPermit {
            _guard: self.overflow.acquire_arc().await,
            overflow: Some(overflow),
        }
    }
}

impl ConnectionPermit {
    pub(super) fn mark(&self, extensions: &mut Extensions) {
        if let Some(overflow) = self.overflow {
            extensions.insert(overflow);
        }
    }
}

impl Overflow {
    /// Time to send a request's head, so that idle clients do not use the overflow up.
    pub(super) const HEAD_TIMEOUT: Duration = Duration::from_secs(2);

    /// Refuses a route that streams.
    pub(super) fn check(self, pattern: &str) -> Result<()> {
        if STREAMING_ROUTES
            .iter()
            .any(|suffix| pattern.ends_with(suffix))
        {
            Err(self.limit_error())
        } else {
            Ok(())
        }
    }

    fn limit_error(self) -> Error {
        Error::unavailable(format!(
            "the limit \"API connections\" is {}, and further streams are refused: end clients that follow events, logs or stats",
            self.connections_max
        ))
    }
}
