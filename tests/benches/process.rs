//! What the kernel reports about a process: its CPU time, memory and disk writes.

use std::fs;
use std::time::Duration;

/// A process is idle if it uses at most [`IDLE_CPU_MAX`] in this time.
const IDLE_WINDOW: Duration = Duration::from_millis(700);
const IDLE_CPU_MAX: Duration = Duration::from_millis(20);

/// Returns a process's CPU time so far, as the scheduler counts it. Unlike the sum over
/// /proc/PID/task/*/schedstat, this includes the threads that have ended.
pub(crate) fn cpu_time(pid: u32) -> Duration {
    let mut clock = 0;
    // SAFETY: all-zero is a valid `timespec`, and both pointers are to live values.
    let time = unsafe {
        let mut time: libc::timespec = std::mem::zeroed();
        let is_read = libc::clock_getcpuclockid(pid.cast_signed(), &mut clock) == 0
            && libc::clock_gettime(clock, &mut time) == 0;
        is_read.then_some(time)
    };
    let time = time.unwrap_or_else(|| panic!("process {pid} has ended"));
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Waits until these processes are idle, and returns the sum of their CPU times.
pub(crate) fn cpu_time_when_idle(pids: &[u32]) -> Duration {
    let total = || pids.iter().copied().map(cpu_time).sum::<Duration>();
    loop {
        let before = total();
        std::thread::sleep(IDLE_WINDOW);
        let after = total();
        if after - before <= IDLE_CPU_MAX {
            return after;
        }
    }
}

/// Returns the CPU time of the programs that this process has run and waited for.
pub(crate) fn children_cpu_time() -> Duration {
    // SAFETY: all-zero is a valid `rusage`, and the pointer is to a live value.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        assert_eq!(libc::getrusage(libc::RUSAGE_CHILDREN, &mut usage), 0);
        usage
    };
    [usage.ru_utime, usage.ru_stime]
        .map(|time| Duration::new(time.tv_sec as u64, time.tv_usec as u32 * 1000))
        .into_iter()
        .sum()
}

/// Returns a process's proportional set size in MiB.
pub(crate) fn pss(pid: u32) -> f64 {
    proc_number(pid, "smaps_rollup", "Pss:") / 1024.0
}

/// Returns a process's anonymous memory in MiB. Without swap, the kernel cannot reclaim it.
pub(crate) fn anonymous(pid: u32) -> f64 {
    proc_number(pid, "smaps_rollup", "Anonymous:") / 1024.0
}

/// Like [`anonymous`], for a process that may have ended.
pub(crate) fn anonymous_if_running(pid: u32) -> Option<f64> {
    try_proc_number(pid, "smaps_rollup", "Anonymous:").map(|kibibytes| kibibytes / 1024.0)
}

/// Returns the bytes that a process has written to disk so far. The kernel counts entire pages, so
/// this overestimates. `flash` measures at the device instead, but only for skep.
pub(crate) fn bytes_written(pid: u32) -> f64 {
    proc_number(pid, "io", "write_bytes:")
}

fn proc_number(pid: u32, file: &str, key: &str) -> f64 {
    let number = try_proc_number(pid, file, key);
    number.unwrap_or_else(|| panic!("/proc/{pid}/{file} has no line {key}"))
}

fn try_proc_number(pid: u32, file: &str, key: &str) -> Option<f64> {
    let text = fs::read_to_string(format!("/proc/{pid}/{file}")).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(key))?;
    line.split_whitespace().next()?.parse().ok()
}
