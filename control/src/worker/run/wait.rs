//! Shows what the executor waits for while it prepares or starts an attempt.
//!
//! The reason is the status's message and also its error, which is all that `service ps` prints. It
//! lasts until the executor withdraws it or the attempt's state changes.

use super::*;

impl Run {
    /// Sets the reason for which the latest attempt waits. An empty one ends the wait.
    pub(super) fn set_wait_reason(&mut self, reason: String) {
        let Some(Attempt { status, .. }) = self.observed.attempts.last_mut() else {
            return;
        };
        if !matches!(
            status.state,
            TaskState::Preparing | TaskState::Ready | TaskState::Starting
        ) {
            return;
        }
        end(status);
        // The error of a catalogue config says more.
        if status.err.is_empty() {
            status.err.clone_from(&reason);
        }
        status.message = if reason.is_empty() {
            status.state.as_str().to_owned()
        } else {
            reason
        };
        self.is_changed = true;
    }
}

/// Returns true if a status has no error other than the reason for a wait.
pub(super) fn is_shown(status: &TaskStatus) -> bool {
    status.err == status.message
}

/// Takes the reason for a wait out of a status's error.
pub(super) fn end(status: &mut TaskStatus) {
    if is_shown(status) {
        status.err.clear();
    }
}
