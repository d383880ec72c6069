//! Blocks a dedicated thread on a future by parking the thread.
//!
//! With smol's `block_on`, every blocked thread takes turns running the reactor, and each new timer
//! wakes the thread that is running it. A thread without sockets can avoid that cost.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Instant;

/// Blocks this thread until `future` completes. Returns `None` if the deadline `until` passes
/// first.
pub(super) fn wait<T>(future: impl Future<Output = T>, until: Option<Instant>) -> Option<T> {
    let waker = Waker::from(Arc::new(Sleeping(thread::current())));
    let mut context = Context::from_waker(&waker);
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(value) = future.as_mut().poll(&mut context) {
            return Some(value);
        }
        // `park` returns immediately if the waker was called since the poll.
        match until.map(|until| until.saturating_duration_since(Instant::now())) {
            None => thread::park(),
            Some(left) if left.is_zero() => return None,
            Some(left) => thread::park_timeout(left),
        }
    }
}

/// A waker that unparks a thread.
struct Sleeping(Thread);

impl Wake for Sleeping {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.0.unpark();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn wait_ends_when_the_future_completes_or_the_deadline_passes() {
        let soon = Instant::now() + Duration::from_millis(20);
        assert_eq!(wait(std::future::pending::<()>(), Some(soon)), None);
        assert!(Instant::now() >= soon);
        let late = Instant::now() + Duration::from_secs(600);
        let (to, from) = smol::channel::bounded(1);
        let teller = thread::spawn(move || {
            thread::sleep(Duration::from_millis(20));
            to.send_blocking(7)
        });
        assert_eq!(wait(from.recv(), Some(late)), Some(Ok(7)));
        assert!(teller.join().is_ok_and(|told| told.is_ok()));
    }
}
