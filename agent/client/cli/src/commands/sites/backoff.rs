//! Repeats the requests that a server turns away, as it does above its rate or connection limit.
//!
//! Invariant: the threads go on only while the server serves some of their requests.

use skep_base::mutex::lock;
use skep_http::FileError;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// The pause before a request is repeated. It doubles.
const PAUSE_MIN: Duration = Duration::from_millis(125);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// A server that turns every request away for this long is out of order.
const OUTAGE_MAX: Duration = Duration::from_secs(10);

/// Shared by the threads that read from one server.
#[derive(Default)]
pub(super) struct Backoff {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Since when the server has turned every request away.
    outage_since: Option<Instant>,
    last_reason: Option<String>,
}

impl Backoff {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Returns why the server has last turned a request away.
    pub(super) fn last_reason(&self) -> Option<String> {
        self.state().last_reason.clone()
    }

    /// Returns the result of the last try. Blocks.
    pub(super) fn run<T>(
        &self,
        request: impl Fn() -> Result<T, FileError>,
    ) -> Result<T, FileError> {
        let mut pause = PAUSE_MIN;
        let mut may_reconnect = true;
        loop {
            let result = request();
            match &result {
                // Among thousands of connections, one fails now and then.
                Err(FileError::Unreachable(_)) if may_reconnect => may_reconnect = false,
                Err(FileError::Unreachable(_) | FileError::Unauthorized(_)) => return result,
                Err(FileError::Busy(reason) | FileError::Unavailable(reason)) => {
                    if self.note_outage(reason) > OUTAGE_MAX {
                        return result;
                    }
                    std::thread::sleep(pause);
                    pause = PAUSE_MAX.min(pause * 2);
                }
                Ok(_) | Err(FileError::NotFound(_) | FileError::Refused(_)) => {
                    self.state().outage_since = None;
                    return result;
                }
            }
        }
    }

    /// Returns for how long the server has turned every request away.
    fn note_outage(&self, reason: &str) -> Duration {
        let mut state = self.state();
        state.last_reason = Some(reason.to_owned());
        state
            .outage_since
            .get_or_insert_with(Instant::now)
            .elapsed()
    }
}
