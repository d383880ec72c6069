//! Docker's exit codes and messages for a container or an exec that does not start.

use crate::protocol::StartFailure;
use std::io;

/// The prefixes that dockerd and runc put before the reason for a failed start.
const CREATE_PREFIX: &str = "failed to create task for container: failed to create shim task: \
                             OCI runtime create failed: unable to start container process: ";
const EXEC_PREFIX: &str =
    "OCI runtime exec failed: exec failed: unable to start container process: ";

/// Formats a start failure as Docker does. `is_exec` is true for an exec.
pub(crate) fn start_failure(is_exec: bool, exit_code: i32, reason: &str) -> StartFailure {
    let prefix = if is_exec { EXEC_PREFIX } else { CREATE_PREFIX };
    StartFailure {
        exit_code,
        message: format!("{prefix}{reason}: unknown"),
    }
}

/// Formats a start failure that `error` caused, with the exit code that dockerd gives its errno.
pub(crate) fn io_failure(is_exec: bool, error: &io::Error, reason: &str) -> StartFailure {
    let exit_code = match error.raw_os_error() {
        Some(libc::ENOENT) => 127,
        Some(libc::EACCES | libc::ENOTDIR) => 126,
        _ => 128,
    };
    start_failure(is_exec, exit_code, reason)
}

/// Returns the OS error text in lower case, without Rust's "(os error 8)" suffix.
pub(crate) fn os_error_text(error: &io::Error) -> String {
    let text = error.to_string();
    let bare = text.split(" (os error").next().unwrap_or_default();
    bare.to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_errno_determines_the_exit_code() {
        for (errno, exit_code) in [
            (libc::ENOENT, 127),
            (libc::EACCES, 126),
            (libc::ENOTDIR, 126),
            (libc::EPERM, 128),
        ] {
            let error = io::Error::from_raw_os_error(errno);
            assert_eq!(io_failure(false, &error, "reason").exit_code, exit_code);
        }
    }
}
