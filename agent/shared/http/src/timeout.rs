//! The timeout of one step of a request.

use crate::error::{Error, Result};
use smol::Timer;
use std::time::Duration;

/// Fails after `timeout`. The caller races it against the step.
pub(crate) async fn timeout_after<T>(timeout: Duration) -> Result<T> {
    Timer::after(timeout).await;
    Err(timeout_error())
}

pub(crate) fn timeout_error() -> Error {
    Error::internal("i/o timeout")
}
