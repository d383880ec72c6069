//! The timeout and the errors of the dashboard's requests to the node.

use crate::client::{RequestError, RequestResult};
use skep_base::clock::with_timeout;
use std::time::Duration;

/// Timeout for a request to the node. It outlasts ssh's own, and the node's wait for a leader.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(40);

/// Fails a request to the node that takes longer than `timeout`.
pub(super) async fn within<T>(
    timeout: Duration,
    request: impl Future<Output = RequestResult<T>>,
) -> RequestResult<T> {
    let expired = || RequestError::local(format!("The node has not answered for {timeout:?}."));
    with_timeout(timeout, request).await.ok_or_else(expired)?
}

/// Returns an error's message as the node has worded it.
pub(super) fn reason(error: &RequestError) -> &str {
    error
        .message
        .trim_start_matches("Error response from daemon: ")
}
