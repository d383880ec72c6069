//! Blocks a dedicated thread on a future by parking the thread.
//!
//! With smol's `block_on`, every blocked thread takes turns running the reactor, and each new timer
//! wakes the thread that is running it. A thread without sockets can avoid that cost.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Instant;

/// Blocks this thread until `future` completes. Returns `None` if the deadline `deadline` passes
/// first.
pub(super) fn block_until<T>(
    future: impl Future<Output = T>,
    deadline: Option<Instant>,
) -> Option<T> {
    let waker = Waker::from(Arc::new(ThreadWaker {
        thread: thread::current(),
    }));
    let mut context = Context::from_waker(&waker);
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(value) = future.as_mut().poll(&mut context) {
            return Some(value);
        }
        // `park` returns immediately if the waker was called since the poll.
        match deadline.map(|deadline| deadline.saturating_duration_since(Instant::now())) {
            None => thread::park(),
            Some(left) if left.is_zero() => return None,
            Some(left) => thread::park_timeout(left),
        }
    }
}

/// A waker that unparks a thread.
struct ThreadWaker {
    thread: Thread,
}

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.thread.unpark();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.thread.unpark();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn wait_ends_when_the_future_completes_or_the_deadline_passes() {
        let soon = Instant::now() + Duration::from_millis(20);
        assert_eq!(block_until(std::future::pending::<()>(), Some(soon)), None);
        assert!(Instant::now() >= soon);
        let late = Instant::now() + Duration::from_secs(600);
        let (tx, rx) = smol::channel::bounded(1);
        let sender = thread::spawn(move || {
            thread::sleep(Duration::from_millis(20));
            tx.send_blocking(7)
        });
        assert_eq!(block_until(rx.recv(), Some(late)), Some(Ok(7)));
        assert!(sender.join().is_ok_and(|sent| sent.is_ok()));
    }
}
