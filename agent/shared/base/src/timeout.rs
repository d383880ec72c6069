//! Times futures out.

use std::time::Duration;

/// Runs `future` with a timeout. Returns `None` if the timeout expires first.
pub fn with_timeout<T>(
    timeout: Duration,
    future: impl Future<Output = T>,
) -> impl Future<Output = Option<T>> {
    with_timeout_or_else(timeout, async { Some(future.await) }, || None)
}

/// Runs `future` with a timeout. Returns the result of `expired` if the timeout expires first. Not
/// an `async fn`, because that would store the future twice.
pub fn with_timeout_or_else<T>(
    timeout: Duration,
    future: impl Future<Output = T>,
    expired: impl FnOnce() -> T,
) -> impl Future<Output = T> {
    smol::future::or(future, async move {
        smol::Timer::after(timeout).await;
        expired()
    })
}
