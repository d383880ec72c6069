//! Reads from `/proc` whether a container's process is ready for a signal.

use skep_control::catalog::reload::Handler;
use skep_model::Millis;
use std::fs::read_to_string;

/// The length of a tick in `/proc/PID/stat`, in ms. It is the same on all of skep's targets.
const TICK_MS: u64 = 10;
/// The position of `starttime` among the fields after the command's name.
const START_FIELD: usize = 19;
/// Maximum number of children that are examined. An init has one.
const CHILDREN_MAX: usize = 8;

/// Returns when the process started, on the boot-time clock, and who would handle `signal`.
/// Returns `None` if the process is gone.
pub(super) fn examine(pid: u32, signal: i32) -> Option<(Millis, Handler)> {
    let started = start_time(&read_to_string(format!("/proc/{pid}/stat")).ok()?)?;
    let catches = |pid: &str| {
        let status = read_to_string(format!("/proc/{pid}/status"));
        status.is_ok_and(|status| is_caught(&status, signal))
    };
    if catches(&pid.to_string()) {
        return Some((started, Handler::Main));
    }
    let children = read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    if children.split_whitespace().take(CHILDREN_MAX).any(catches) {
        Some((started, Handler::Child))
    } else {
        Some((started, Handler::Missing))
    }
}

fn start_time(stat: &str) -> Option<Millis> {
    let (_, fields) = stat.rsplit_once(')')?;
    let ticks: u64 = fields.split_whitespace().nth(START_FIELD)?.parse().ok()?;
    Some(Millis(ticks.saturating_mul(TICK_MS)))
}

fn is_caught(status: &str, signal: i32) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    let bit = u32::try_from(signal.saturating_sub(1)).ok();
    let shifted = mask.zip(bit).and_then(|(mask, bit)| mask.checked_shr(bit));
    shifted.is_some_and(|mask| mask & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_start_time_and_the_handlers() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 9 0 0 0 1 2 0 0 20 0 1 0 1234 56 78";
        assert_eq!(start_time(stat), Some(Millis(12_340)));
        let status = "SigIgn:\t0000000000000002\nSigCgt:\t8000000000000801\n";
        let caught: Vec<i32> = (0..=65).filter(|it| is_caught(status, *it)).collect();
        assert_eq!(caught, [1, 12, 64]);
    }
}
