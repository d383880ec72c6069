//! Locks a mutex without handling poisoning at every call.

use std::sync::{Mutex, MutexGuard, PoisonError};

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Poisoning can be ignored, because a panic ends the agent anyway.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
