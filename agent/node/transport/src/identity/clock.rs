//! The clock used to validate certificates, called certificate time.
//!
//! A node without an RTC boots in 1970, and an offline cluster has no NTP server. Certificate time
//! is therefore the latest of the wall clock, the build time, and the latest time that the cluster
//! is known to have reached. The last one comes from the signing times of trusted certificates,
//! which cannot be in the future.
//!
//! A node whose clock is ahead of the leader's would reject every peer. A newly issued certificate
//! shows the leader's time, so such a node counts on from there.
//!
//! **Invariant:** certificate time is never before the signing time of this node's certificate, or
//! of one that it has verified since its start.

use crate::lock;
use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;
use serde::{Deserialize, Serialize};
use skep_base::disk::{self, Durability};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// A newly seen time is stored only if it is more than this many seconds past the stored one.
/// Certificates are signed months apart, so an idle node writes nothing.
const PERSIST_THRESHOLD: u64 = 24 * 3600;
/// The latest accepted time, in seconds since 1970. This is the end of the year 9999, the latest
/// that a certificate can express.
const TIME_MAX: u64 = 253_402_300_799;
/// By how many seconds a clock may be ahead of the leader's. The shortest certificate has 20
/// minutes left when it is renewed.
const SKEW_MAX: u64 = 600;

/// Certificate time, in seconds since 1970.
pub struct Clock {
    wall: fn() -> u64,
    /// The time that was stored before this start.
    restored: u64,
    /// The latest signing time seen since this start.
    observed: AtomicU64,
    /// The issuer's time and when it was learned, if this node's own was ahead of it.
    issuer: Mutex<Option<(u64, Instant)>>,
    is_doubted: AtomicBool,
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
            restored: observed,
            observed: 0.into(),
            issuer: Mutex::default(),
            is_doubted: false.into(),
            written: observed.into(),
            path: Some(path.to_owned()),
        }
    }

    /// Creates an in-memory clock that uses `wall` as its wall clock.
    #[cfg(test)]
    pub(crate) fn in_memory(wall: fn() -> u64) -> Self {
        Self {
            wall,
            restored: 0,
            observed: 0.into(),
            issuer: Mutex::default(),
            is_doubted: false.into(),
            written: 0.into(),
            path: None,
        }
    }

    /// Returns certificate time, in seconds since 1970.
    pub fn now(&self) -> u64 {
        let limit = self.issuer_time().unwrap_or(TIME_MAX);
        self.own_time().min(limit).max(self.proven())
    }

    fn own_time(&self) -> u64 {
        (self.wall)().max(build_time()).max(self.restored)
    }

    fn issuer_time(&self) -> Option<u64> {
        lock(&self.issuer).map(|(time, at)| (time + at.elapsed().as_secs()).min(TIME_MAX))
    }

    /// Returns the latest verified signing time, which is independent of this node's clock.
    pub(crate) fn proven(&self) -> u64 {
        self.observed.load(Ordering::Relaxed)
    }

    /// Takes the signing time of a certificate that was just issued to this node as the present.
    pub fn follow_issuer(&self, signed_at: u64) {
        let time = signed_at.min(TIME_MAX);
        let is_ahead = self.own_time() > time + SKEW_MAX;
        *lock(&self.issuer) = is_ahead.then(|| (time, Instant::now()));
        self.is_doubted.store(false, Ordering::Relaxed);
    }

    /// Returns by how many seconds the wall clock is ahead of certificate time.
    pub fn wall_lead(&self) -> u64 {
        (self.wall)().saturating_sub(self.now())
    }

    /// Records that a member's certificate has expired by this node's clock alone.
    pub(crate) fn doubt(&self) {
        self.is_doubted.store(true, Ordering::Relaxed);
    }

    /// Returns whether this node needs a new certificate to learn whose clock is right.
    pub fn is_doubted(&self) -> bool {
        self.is_doubted.load(Ordering::Relaxed)
    }

    /// Forgets the time of a cluster that this node has left.
    pub(super) fn forget_cluster(&self) {
        self.observed.store(0, Ordering::Relaxed);
        self.is_doubted.store(false, Ordering::Relaxed);
        *lock(&self.issuer) = None;
    }

    /// Advances the clock to `time`, at which a trusted CA signed a certificate.
    pub(crate) fn observe(&self, time: u64) {
        let time = time.min(TIME_MAX);
        let before = self.observed.fetch_max(time, Ordering::Relaxed);
        if time <= before {
            return;
        }
        if self.issuer_time().is_some_and(|it| time > it + SKEW_MAX) {
            // The issuer's clock has been set since.
            *lock(&self.issuer) = None;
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
