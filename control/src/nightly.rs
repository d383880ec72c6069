//! Decides when the leader makes the nightly backup.
//!
//! Invariant: a fleet that runs gets a backup each day, whatever its clock shows.

use crate::state::State;
use crate::view::View;
use skep_model::calendar::trusted_time;
use skep_model::data_restore::DataRestore;
use skep_model::nightly::NightlyBackup;
use skep_model::replication::{LocalPoint, PointOrder};
use skep_model::site::Site;
use skep_model::{Millis, WallTime};

const DAY_SECONDS: i64 = 86_400;
/// A new leader waits this many ms before it catches up, so that boards and disks can come up.
const SETTLE_MS: u64 = 30_000;
/// Without a clock, it waits this many ms, in which NTP may still set that.
const SETTLE_WITHOUT_CLOCK_MS: u64 = 600_000;
/// The pause after a failed attempt, in ms. It doubles.
const RETRY_MS_MIN: u64 = 60_000;
const RETRY_MS_MAX: u64 = 4 * 3_600_000;
/// A night that is caught up late and takes hours stays below this age, in seconds.
const AGE_SECONDS_MAX: i64 = 36 * 3_600;

/// Returns this manager's time in Unix seconds, unless its clock was never set.
pub fn time(view: View<'_>, wall: WallTime) -> Option<i64> {
    let state = view.state();
    let own = view.node_id().and_then(|id| state.node(id));
    trusted_time(wall, state.time(), own.map(|node| &node.description))
}

/// Returns true while a site that has never run anything has yet to get the data of its last backup. Its first
/// release waits for that, because a service that starts without its data does more harm than one that waits.
pub fn awaits_data(state: &State) -> bool {
    let is_new = state.services().next().is_none()
        && state
            .record::<Site>("")
            .is_some_and(|site| site.progress.releases.is_empty());
    is_new
        && state.record::<NightlyBackup>("").is_some_and(|record| {
            let is_ordered = record.next().is_some_and(|schedule| schedule.is_ordered);
            is_ordered && record.is_active() && !record.has_filled_card
        })
}

/// Returns true if tasks may be stopped until the next night has ended.
pub fn is_urgent(state: &State) -> bool {
    state
        .records::<PointOrder>()
        .any(|(_, order)| order.takes_night)
}

/// Returns the backups that must stay whatever the retention says, each as `DEST#NAME`.
pub fn points(state: &State) -> Vec<String> {
    let local = state.records::<LocalPoint>();
    let mut names: Vec<String> = local.filter_map(|(_, point)| point.night).collect();
    if let Some(night) = state
        .record::<DataRestore>("")
        .and_then(|restore| restore.night)
    {
        names.push(night.point);
        names.extend(night.displaced);
    }
    names
}

/// Returns the age in seconds of a backup that is too old.
pub(crate) fn overdue_seconds(record: &NightlyBackup, time: i64) -> Option<i64> {
    Some(time - record.current_at.seconds()).filter(|age| *age > AGE_SECONDS_MAX)
}

fn night_of(record: &NightlyBackup, time: i64) -> i64 {
    let settings = record
        .next()
        .map(|schedule| schedule.settings)
        .unwrap_or_default();
    (time - i64::from(settings.minute_of_day()) * 60).div_euclid(DAY_SECONDS)
}

/// What one leader remembers of its own attempts.
#[derive(Debug)]
pub struct Pace {
    leads_since: Millis,
    last_end: Option<Millis>,
    /// The attempts that have failed in a row.
    failures: u32,
}

impl Pace {
    pub fn new(now: Millis) -> Self {
        Self {
            leads_since: now,
            last_end: None,
            failures: 0,
        }
    }

    pub fn note_end(&mut self, now: Millis, has_failed: bool) {
        self.last_end = Some(now);
        self.failures = if has_failed {
            self.failures.saturating_add(1)
        } else {
            0
        };
    }

    /// Returns whether an attempt begins now. `time` is that of [`time`], and `awaits_data` that of [`awaits_data`].
    pub fn is_due(
        &self,
        record: &NightlyBackup,
        now: Millis,
        time: Option<i64>,
        awaits_data: bool,
    ) -> bool {
        if record.candidate.is_some() {
            return true;
        }
        if !record.is_active() {
            return false;
        }
        if record.answer.is_none() {
            return true;
        }
        let led_ms = now.since(self.leads_since);
        let idle_ms = self.last_end.map(|end| now.since(end));
        if led_ms < SETTLE_MS || idle_ms.is_some_and(|idle| idle < self.pause_ms()) {
            return false;
        }
        let last = record.last.as_ref();
        if awaits_data || last.is_some_and(|night| night.failure.is_some()) {
            return true;
        }
        match (time, idle_ms) {
            // A backup from the future was made under a wrong clock, and does not count either.
            (Some(time), _) => {
                night_of(record, time) != night_of(record, record.current_at.seconds())
            }
            (None, Some(idle)) => idle >= DAY_SECONDS.unsigned_abs() * 1_000,
            // Nothing tells for how long the fleet was off, so each start gets a backup.
            (None, None) => led_ms >= SETTLE_WITHOUT_CLOCK_MS,
        }
    }

    fn pause_ms(&self) -> u64 {
        let factor = 2_u64.saturating_pow(self.failures.saturating_sub(1));
        RETRY_MS_MIN.saturating_mul(factor).min(RETRY_MS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::SECOND;
    use skep_model::nightly::{Night, Schedule};

    const HOUR: i64 = 3_600;
    /// Noon of the day of the last backup.
    const NOON: i64 = 20_000 * DAY_SECONDS + 12 * HOUR;

    fn record() -> NightlyBackup {
        NightlyBackup {
            schedule: Some(Schedule::default()),
            answer: Some(Night::default()),
            last: Some(Night::default()),
            current_at: WallTime(NOON * SECOND),
            ..NightlyBackup::default()
        }
    }

    /// Returns the minutes, within two days of a leader's start, at which attempts begin.
    fn attempts(mut record: NightlyBackup, start: Option<i64>, failures: usize) -> Vec<i64> {
        let mut pace = Pace::new(Millis(0));
        let mut minutes = Vec::new();
        for minute in 0..48 * 60_i64 {
            let now = Millis(minute.unsigned_abs() * 60_000);
            let time = start.map(|start| start + minute * 60);
            if pace.is_due(&record, now, time, false) {
                let has_failed = minutes.len() < failures;
                minutes.push(minute);
                pace.note_end(now, has_failed);
                record.last = Some(Night {
                    failure: has_failed.then(String::new),
                    ..Night::default()
                });
                record.answer = record.last.clone();
                if !has_failed {
                    record.current_at = WallTime(time.unwrap_or(0) * SECOND);
                }
            }
        }
        minutes
    }

    #[test]
    fn each_day_gets_one_backup_whatever_the_clock_shows() {
        for (case, start, failures, expected) in [
            ("it stays on", Some(NOON), 0, &[930, 2_370][..]),
            (
                "off at night",
                Some(NOON + 20 * HOUR),
                0,
                &[1, 1_170, 2_610],
            ),
            (
                "off for a week",
                Some(NOON + 168 * HOUR),
                0,
                &[1, 930, 2_370],
            ),
            (
                "a clock was ahead",
                Some(NOON - 240 * HOUR),
                0,
                &[1, 930, 2_370],
            ),
            ("no clock", None, 0, &[10, 1_450]),
            ("retries", Some(NOON), 3, &[930, 931, 933, 937, 2_370]),
            ("retries without a clock", None, 1, &[10, 11, 1_451]),
        ] {
            assert_eq!(attempts(record(), start, failures), expected, "{case}");
        }
        let failing = attempts(record(), None, usize::MAX);
        assert!(failing.windows(2).all(|pair| pair[1] - pair[0] <= 240));
    }

    #[test]
    fn the_owner_chooses_the_hour() {
        let mut record = record();
        record
            .schedule
            .get_or_insert_default()
            .settings
            .minute_of_day = Some(13 * 60 + 5);
        assert_eq!(attempts(record, Some(NOON), 0), [65, 1_505]);
    }

    #[test]
    fn a_request_is_served_at_once_and_a_restored_schedule_never() {
        let asked = NightlyBackup {
            answer: None,
            ..record()
        };
        assert_eq!(attempts(asked, Some(NOON), 0), [0, 930, 2_370]);
        let restored = NightlyBackup::restored(Schedule::default(), String::new());
        assert!(attempts(restored, Some(NOON), 0).is_empty());
    }

    #[test]
    fn a_backup_is_overdue_after_a_missed_night() {
        assert_eq!(overdue_seconds(&record(), NOON + 30 * HOUR), None);
        assert_eq!(
            overdue_seconds(&record(), NOON + 40 * HOUR),
            Some(40 * HOUR)
        );
    }
}
