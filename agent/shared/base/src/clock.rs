//! Reads the monotonic clock, times futures out, and detects whether the wall clock can be trusted.
//!
//! A Raspberry Pi without an RTC boots with the time of its last shutdown, which looks plausible
//! and may be weeks behind.

use crate::disk::{self, Durability};
use crate::error::Result;
use rustix::time::{ClockId, Timespec, clock_gettime, clock_settime};
use skep_model::{Millis, SECOND, WallTime};
use std::path::Path;

pub use crate::timeout::{with_timeout, with_timeout_or_else};

/// Files from which fake-hwclock and systemd-timesyncd restore the time at boot.
const SAVED_TIME_FILES: [&str; 2] = ["/etc/fake-hwclock.data", "/var/lib/systemd/timesync/clock"];
/// The real-time clock from which the kernel takes the time at boot.
const RTC_DIR: &str = "/sys/class/rtc/rtc0";
const RTC_DEVICE: &str = "/dev/rtc0";
/// The start of 2025, in seconds since 1970. A clock that shows less was never set, or has lost its
/// power.
pub const TIME_MIN: i64 = 1_735_689_600;
/// By how many seconds an RTC may differ from the system time that was taken from it.
const RTC_DRIFT_MAX: u64 = 60;
/// A jump of more than this many seconds relative to the boot-time clock means that the time was
/// set.
const STEP_SECONDS: i64 = 2;

/// Returns the engine's clock in milliseconds. This is `CLOCK_BOOTTIME`, which keeps running during
/// suspend.
pub fn monotonic() -> Millis {
    let at = clock_gettime(ClockId::Boottime);
    let millis = i128::from(at.tv_sec) * 1000 + i128::from(at.tv_nsec) / 1_000_000;
    Millis(u64::try_from(millis).unwrap_or(0))
}

/// Returns whether the kernel's clock is synchronized by NTP.
pub fn is_synchronized() -> bool {
    // SAFETY: all zeros is a valid `timex`, and with `modes` 0 the call only reads.
    let state = unsafe { libc::adjtimex(&mut std::mem::zeroed()) };
    state >= 0 && state != libc::TIME_ERROR
}

/// Returns whether the time was only restored from disk, and not set since the first
/// call after the boot. That call leaves a record in `run_dir`.
pub fn is_restored(run_dir: &Path) -> bool {
    if !SAVED_TIME_FILES.iter().any(|file| Path::new(file).exists()) {
        return false;
    }
    let boot_time =
        clock_gettime(ClockId::Realtime).tv_sec - clock_gettime(ClockId::Boottime).tv_sec;
    !was_set(
        &run_dir.join("clock"),
        boot_time,
        is_synchronized() || has_time_from_rtc(),
    )
}

/// Sets the wall clock, and the RTC if there is one. [`is_restored`] is false from then on, however
/// small the step was.
///
/// # Errors
/// The kernel refuses the time, or `run_dir` takes no record.
pub fn set(run_dir: &Path, time: WallTime) -> Result<()> {
    let timespec = Timespec {
        tv_sec: time.seconds(),
        tv_nsec: time.0.rem_euclid(SECOND) as _,
    };
    clock_settime(ClockId::Realtime, timespec).map_err(std::io::Error::from)?;
    // Only under NTP does the kernel copy the time there itself.
    match set_rtc(time) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            log::warn!("the RTC keeps its old time: {RTC_DEVICE}: {error}");
        }
        _ => {}
    }
    disk::write_record(&run_dir.join("clock"), &None::<i64>, Durability::Cached)
}

fn set_rtc(time: WallTime) -> std::io::Result<()> {
    /// `RTC_SET_TIME`, whose `struct rtc_time` is the first nine fields of `struct tm`.
    const SET_TIME: rustix::ioctl::Opcode = rustix::ioctl::opcode::write::<[i32; 9]>(b'p', 0x0a);
    let device = std::fs::File::open(RTC_DEVICE)?;
    let utc = jiff::tz::Offset::UTC.to_datetime(time.timestamp());
    let [second, minute, hour, day, month] = [
        utc.second(),
        utc.minute(),
        utc.hour(),
        utc.day(),
        utc.month() - 1,
    ]
    .map(i32::from);
    let year = i32::from(utc.year()) - 1900;
    let fields = [second, minute, hour, day, month, year, 0, 0, 0];
    // SAFETY: the opcode reads exactly these nine integers.
    unsafe { rustix::ioctl::ioctl(device, rustix::ioctl::Setter::<SET_TIME, _>::new(fields)) }?;
    Ok(())
}

/// Reads the RTC only once: the result describes the boot, and a read can be an I2C transfer.
fn has_time_from_rtc() -> bool {
    static ANSWER: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| {
        let read = |name| {
            let text = std::fs::read_to_string(Path::new(RTC_DIR).join(name)).ok()?;
            text.trim().parse::<i64>().ok()
        };
        let now = clock_gettime(ClockId::Realtime).tv_sec;
        is_rtc_trusted(read("hctosys"), read("since_epoch"), now)
    });
    *ANSWER
}

/// `hctosys` is 1 if the kernel could read the RTC, as it can on a Pi 5 without a battery.
fn is_rtc_trusted(hctosys: Option<i64>, rtc: Option<i64>, now: i64) -> bool {
    hctosys == Some(1) && rtc.is_some_and(|it| it >= TIME_MIN && it.abs_diff(now) <= RTC_DRIFT_MAX)
}

/// Returns whether the clock has been set since boot, and updates `record`. The record holds the
/// wall time of the boot, or null once the clock was set.
fn was_set(record: &Path, boot_time: i64, is_synchronized: bool) -> bool {
    let recorded: Option<Option<i64>> = disk::read_record(record).unwrap_or_default();
    let unset = recorded.unwrap_or(Some(boot_time));
    let unset = unset.filter(|first| !is_synchronized && (boot_time - first).abs() <= STEP_SECONDS);
    if recorded != Some(unset)
        && let Err(error) = disk::write_record(record, &unset, Durability::Cached)
    {
        log::warn!("{error}");
    }
    unset.is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_rtc_is_trusted_only_if_it_kept_the_time() {
        const NOW: i64 = 1_800_000_000;
        for (case, hctosys, rtc, now, is_trusted) in [
            ("a battery", Some(1), Some(NOW - 1), NOW, true),
            ("no battery", Some(1), Some(40), NOW, false),
            ("nothing restored yet", Some(1), Some(40), 40, false),
            (
                "behind the saved time",
                Some(1),
                Some(NOW - 9000),
                NOW,
                false,
            ),
            ("unreadable", Some(1), None, NOW, false),
            ("not used at boot", Some(0), Some(NOW), NOW, false),
        ] {
            assert_eq!(is_rtc_trusted(hctosys, rtc, now), is_trusted, "{case}");
        }
    }

    #[test]
    fn clock_counts_as_set_after_a_step_or_ntp_sync() {
        let record = std::env::temp_dir().join(format!("skep-clock-{}", std::process::id()));
        for (boot_time, is_synchronized) in [(5_000, false), (1_000, true)] {
            assert!(!was_set(&record, 1_000, false) && !was_set(&record, 1_001, false));
            assert!(was_set(&record, boot_time, is_synchronized));
            assert!(was_set(&record, 1_000, false));
            std::fs::remove_file(&record).unwrap();
        }
    }
}
