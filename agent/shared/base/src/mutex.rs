//! Locks a mutex without a check for poisoning.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks `mutex`. The binary aborts on a panic, so none of its threads can find a poisoned mutex.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
