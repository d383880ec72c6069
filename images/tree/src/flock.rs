//! Waits a limited time for a file lock, which flock(2) alone cannot do.

use rustix::fs::{FlockOperation, flock};
use std::fs::File;
use std::io;
use std::time::Duration;

const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Takes an exclusive lock on `file`. With a `timeout` of zero, it tries once.
///
/// # Errors
/// The lock cannot be taken within `timeout`.
pub fn lock_file(file: &File, timeout: Duration) -> io::Result<()> {
    let mut waited = Duration::ZERO;
    while let Err(errno) = flock(file, FlockOperation::NonBlockingLockExclusive) {
        if waited >= timeout {
            return Err(errno.into());
        }
        std::thread::sleep(RETRY_DELAY);
        waited += RETRY_DELAY;
    }
    Ok(())
}
