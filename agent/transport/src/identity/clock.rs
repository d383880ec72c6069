//! The clock used to validate certificates, called certificate time.
//!
//! A node without an RTC boots in 1970, and an offline cluster has no NTP server. Certificate time
//! is therefore the latest of the wall clock, the build time, and the latest time that the cluster
//! is known to have reached. The last one comes from the signing times of trusted certificates,
//! which cannot be in the future.
//!
//! **Invariant:** the time learned from certificates never goes back, except by at most one day
//! across a restart.

use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;
use serde::{Deserialize, Serialize};
use skep_base::disk::{self, Durability};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A newly seen time is stored only if it is more than this many seconds past the stored one.
/// Certificates are signed months apart, so an idle node writes nothing.
const PERSIST_THRESHOLD: u64 = 24 * 3600;
/// The latest accepted time, in seconds since 1970. This is the end of the year 9999, the latest
/// that a certificate can express.
const TIME_MAX: u64 = 253_402_300_799;

/// Certificate time, in seconds since 1970.
pub struct Clock {
    wall: fn() -> u64,
    observed: AtomicU64,
    written: AtomicU64,
    /// `None` keeps the time in memory only.
    path: Option<PathBuf>,
}

#[derive(Serialize, Deserialize)]
struct ClockRecord {
    #[serde(rename = "seen")]
    observed: u64,
}

impl Clock {
    /// Loads the stored time. A corrupt record is treated as missing.
    pub(super) fn open(path: &Path) -> Self {
        let stored = disk::read_record::<ClockRecord>(path).unwrap_or_else(|e| {
            log::warn!("{e}");
            let _ = std::fs::remove_file(path);
            skep_base::damage::repaired(path, "the time is taken from certificates again");
            None
        });
        let observed = stored.map_or(0, |stored| stored.observed.min(TIME_MAX));
        Self {
            wall: system_time,
            observed: observed.into(),
            written: observed.into(),
            path: Some(path.to_owned()),
        }
    }

    /// Creates an in-memory clock that uses `wall` as its wall clock.
    #[cfg(test)]
    pub(crate) fn in_memory(wall: fn() -> u64) -> Self {
        Self {
            wall,
            observed: 0.into(),
            written: 0.into(),
            path: None,
        }
    }

    /// Returns certificate time, in seconds since 1970.
    pub fn now(&self) -> u64 {
        let observed = self.observed.load(Ordering::Relaxed);
        (self.wall)().max(build_time()).max(observed).min(TIME_MAX)
    }

    /// Advances the clock to `time`, at which a trusted CA signed a certificate.
    pub(crate) fn observe(&self, time: u64) {
        let time = time.min(TIME_MAX);
        let before = self.observed.fetch_max(time, Ordering::Relaxed);
        if time <= before {
            return;
        }
        let written = self.written.load(Ordering::Relaxed);
        if let Some(path) = &self.path
            && time > written.saturating_add(PERSIST_THRESHOLD)
        {
            self.written.store(time, Ordering::Relaxed);
            let stored = ClockRecord { observed: time };
            // No fsync: if a power failure loses this, the next certificate restores it.
            if let Err(e) = disk::write_record(path, &stored, Durability::Cached) {
                log::warn!("{e}");
            }
        }
    }
}

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs(self.now())))
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Clock({})", self.now())
    }
}

fn system_time() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_secs())
}

/// Returns the build time, in seconds since 1970.
fn build_time() -> u64 {
    env!("SKEP_BUILD_TIME").parse().unwrap_or(0)
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::json::<ClockRecord>("node-clock");
    }
}
