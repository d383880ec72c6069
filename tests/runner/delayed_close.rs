//! A library for `LD_PRELOAD` that delays some calls of `close` in skep and in its test programs.
//!
//! A descriptor that stays open a little longer is more often copied into a starting child, and its
//! port, lock or disk is more often still in use. `tests/run races` looks for the races that follow.

use std::ffi::{CStr, c_char, c_int};
use std::time::{Duration, UNIX_EPOCH};

/// One call in this many is delayed. Delaying all would only make every test time out.
const CALLS_PER_DELAY: u32 = 251;
/// Longer than a time slice, so that the other threads and processes get to run.
const DELAY: Duration = Duration::from_millis(30);

unsafe extern "C" {
    /// glibc's copy of `argv[0]`.
    static program_invocation_name: *const c_char;
}

fn is_built_by_cargo() -> bool {
    // SAFETY: glibc initialises the variable with an empty string, and sets it before `main`.
    let name = unsafe { CStr::from_ptr(program_invocation_name) };
    name.to_str().is_ok_and(|name| name.contains("/debug/"))
}

/// Replaces libc's `close`. It neither locks nor allocates, so a child may call it after `fork`.
///
/// # Safety
/// The caller must own the descriptor.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn close(descriptor: c_int) -> c_int {
    let noise = UNIX_EPOCH.elapsed().unwrap_or_default().subsec_micros();
    if noise.is_multiple_of(CALLS_PER_DELAY) && is_built_by_cargo() {
        std::thread::sleep(DELAY);
    }
    // SAFETY: the caller owns the descriptor.
    unsafe { libc::syscall(libc::SYS_close, descriptor) as c_int }
}
