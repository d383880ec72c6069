//! Finds the processes of a container's shim in `/proc`, and kills the helper processes that a
//! killed shim leaves behind. They would wait for it forever, and hold resources that the
//! container's next start needs.

use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::time::Duration;

/// The `argv[0]` of a shim process. Its last argument is the container ID.
const SHIM_ARGV0: &[u8] = b"skep-shim";
/// Number of checks after the kill. A killed process exits within a millisecond, unless it is stuck
/// in the kernel.
const KILL_ATTEMPTS: u32 = 50;
const KILL_RETRY_DELAY: Duration = Duration::from_millis(10);

/// Kills all shim processes of a container. Call it only once the executor considers the run to be
/// over. Blocks.
pub(crate) fn kill(id: &str) {
    for _ in 0..KILL_ATTEMPTS {
        let pids = shim_pids(id);
        if pids.is_empty() {
            return;
        }
        for pid in pids {
            log::warn!(
                "container {id}: killing process {}, orphaned by its shim",
                pid.as_raw_nonzero()
            );
            // The process may have exited already.
            let _ = kill_process(pid, Signal::KILL);
        }
        std::thread::sleep(KILL_RETRY_DELAY);
    }
}

/// Returns whether `pid` is a shim process of the container `id`.
pub(crate) fn is_shim(pid: &str, id: &str) -> bool {
    let cmdline = fs::read(format!("/proc/{pid}/cmdline"));
    is_shim_cmdline(&cmdline.unwrap_or_default(), id)
}

fn shim_pids(id: &str) -> Vec<Pid> {
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let name = entry.file_name();
        let Some(number) = name.to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        let cmdline = fs::read(entry.path().join("cmdline")).unwrap_or_default();
        if is_shim_cmdline(&cmdline, id) {
            found.extend(Pid::from_raw(number));
        }
    }
    found
}

/// Returns whether a NUL-separated command line is `skep-shim shim ID`.
fn is_shim_cmdline(cmdline: &[u8], id: &str) -> bool {
    let mut args = cmdline.split(|byte| *byte == 0);
    args.next() == Some(SHIM_ARGV0) && args.nth(1) == Some(id.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_only_the_shims_of_the_given_container() {
        assert!(is_shim_cmdline(b"skep-shim\0shim\0abc\0", "abc"));
        assert!(!is_shim_cmdline(b"skep-shim\0shim\0abcd\0", "abc"));
        assert!(!is_shim_cmdline(b"sh\0shim\0abc\0", "abc"));
        assert!(!is_shim_cmdline(b"", "abc"));
    }
}
