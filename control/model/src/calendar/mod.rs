//! Scheduled jobs: parses their labels and computes when the next run is due.
//!
//! **Invariant:** the wall-clock time is always passed in as an argument. If several runs were
//! missed, only one is caught up.

mod cron;
mod update_policy;
mod window;

use crate::labels::{CATCH_UP_LABEL, OVERLAP_LABEL, SCHEDULE_LABEL, ZONE_LABEL};
use crate::{CLOCK_LABEL, CLOCK_UNSET, Labels, NodeDescription, SECOND, WallTime};
pub use cron::CronExpression;
pub use update_policy::{UpdatePolicy, parse_interval_ms};

/// Minimum catch-up time, because a leader may have to be elected first.
const CATCH_UP_SECONDS_MIN: i64 = 60;
/// 2025-01-01 in seconds since 1970. skep did not exist before then, so an earlier clock was never
/// set.
const EARLIEST_VALID_SECS: i64 = 1_735_689_600;
/// How far the clock may be behind the latest time in the cluster state and still be trusted, in
/// seconds.
const BEHIND_SECS_MAX: i64 = 60;
/// A stored time further ahead than this many seconds came from a wrong clock. It is ignored, or it
/// would block jobs indefinitely.
pub const IMPLAUSIBLE_AHEAD_SECS: i64 = 366 * 86_400;

/// Returns a node's time in seconds since 1970, or `None` if its clock is implausible. `recorded` is
/// the latest time in the cluster state.
pub fn trusted_time(
    wall: WallTime,
    recorded: WallTime,
    node: Option<&NodeDescription>,
) -> Option<i64> {
    let now = wall.seconds();
    let ahead = recorded.seconds() - now;
    let label = node.and_then(|description| description.engine.labels.get(CLOCK_LABEL));
    let is_restored = label.is_some_and(|value| value == CLOCK_UNSET);
    let is_set = !is_restored
        && now >= EARLIEST_VALID_SECS
        && !(BEHIND_SECS_MAX + 1..IMPLAUSIBLE_AHEAD_SECS).contains(&ahead);
    is_set.then_some(now)
}

/// A job's schedule.
#[derive(Clone, Debug)]
pub struct CronSchedule {
    expression: CronExpression,
    /// A new run stops the previous one.
    pub replaces_previous: bool,
    catch_up_seconds: i64,
}

/// When the next run is due, in Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextRun {
    Now,
    At(i64),
    Never,
}

/// Returns true if the job runs on a schedule, and not when it is created.
pub fn is_scheduled(labels: &Labels) -> bool {
    labels.contains_key(SCHEDULE_LABEL)
}

impl CronSchedule {
    /// Parses the schedule in a service's labels. Returns `None` if it has none.
    ///
    /// # Errors
    /// The message names the invalid label and the expected format.
    pub fn from_labels(labels: &Labels) -> Result<Option<Self>, String> {
        const KNOWN: [&str; 4] = [SCHEDULE_LABEL, ZONE_LABEL, OVERLAP_LABEL, CATCH_UP_LABEL];
        let mut own = labels
            .keys()
            .filter(|label| label.starts_with(SCHEDULE_LABEL));
        if let Some(unknown) = own.find(|label| !KNOWN.contains(&label.as_str())) {
            return Err(format!(
                "unknown label {unknown}: it is one of {}",
                KNOWN.join(", ")
            ));
        }
        let get = |label| labels.get(label).map(String::as_str);
        let Some(text) = get(SCHEDULE_LABEL) else {
            let lone = KNOWN.into_iter().find(|label| get(label).is_some());
            return match lone {
                Some(label) => Err(format!(
                    "label {label} has no effect without {SCHEDULE_LABEL}"
                )),
                None => Ok(None),
            };
        };
        let expression = CronExpression::parse(text, get(ZONE_LABEL).unwrap_or("UTC"));
        let replaces = match get(OVERLAP_LABEL) {
            None | Some("wait") => false,
            Some("replace") => true,
            Some(other) => {
                return Err(format!(
                    "label {OVERLAP_LABEL} is wait or replace, and not {other:?}"
                ));
            }
        };
        let catch_up = get(CATCH_UP_LABEL).map_or(Ok(0), skep_units::parse_duration);
        let catch_up = catch_up.map_err(|_| {
            format!("label {CATCH_UP_LABEL} is a duration such as 12h: by how much a run may begin too late")
        })?;
        Ok(Some(Self {
            expression: expression.map_err(|reason| format!("label {SCHEDULE_LABEL}: {reason}"))?,
            replaces_previous: replaces,
            catch_up_seconds: (catch_up / SECOND).max(CATCH_UP_SECONDS_MIN),
        }))
    }

    /// Returns when the next run is due, given that the previous one started at `last`.
    pub fn next_run(&self, last: i64, now: i64) -> NextRun {
        let from = last.max(now.saturating_sub(self.catch_up_seconds));
        match self.expression.next_after(from) {
            Some(due) if due <= now => NextRun::Now,
            Some(due) => NextRun::At(due),
            None => NextRun::Never,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(all: &[(&str, &str)]) -> Labels {
        let label =
            |(name, value): &(&str, &str)| (format!("{SCHEDULE_LABEL}{name}"), (*value).into());
        all.iter().map(label).collect()
    }

    fn schedule(all: &[(&str, &str)]) -> CronSchedule {
        let schedule =
            CronSchedule::from_labels(&labels(all)).unwrap_or_else(|reason| panic!("{reason}"));
        schedule.expect("there is a schedule")
    }

    #[test]
    fn labels_are_right_or_say_what_would_be() {
        assert!(CronSchedule::from_labels(&Labels::new()).is_ok_and(|schedule| schedule.is_none()));
        assert!(schedule(&[("", "@daily"), (".overlap", "replace")]).replaces_previous);
        for (all, reason) in [
            (
                &[("", "daily")][..],
                "label skep.schedule: \"daily\" is not a cron schedule",
            ),
            (
                &[("", "@daily"), (".zone", "Berlin")],
                "\"Berlin\" is no time zone",
            ),
            (
                &[("", "@daily"), (".tz", "UTC")],
                "unknown label skep.schedule.tz",
            ),
            (
                &[("", "@daily"), (".overlap", "skip")],
                "is wait or replace",
            ),
            (
                &[("", "@daily"), (".catch-up", "yes")],
                "is a duration such as 12h",
            ),
            (&[(".zone", "UTC")], "has no effect without skep.schedule"),
        ] {
            let error = CronSchedule::from_labels(&labels(all))
                .map(|_| ())
                .unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn one_missed_run_is_caught_up_within_the_catch_up_time() {
        const DAY: i64 = 86_400;
        const HOUR: i64 = 3600;
        let due = |catch_up, last, now| {
            schedule(&[("", "0 3 * * *"), (".catch-up", catch_up)]).next_run(last, now)
        };
        let three = 100 * DAY + 3 * HOUR;
        let last = three - DAY;
        assert_eq!(due("0s", last, three - 1), NextRun::At(three));
        assert_eq!(due("0s", last, three), NextRun::Now);
        assert_eq!(
            due("0s", three, three),
            NextRun::At(three + DAY),
            "it has begun"
        );
        assert_eq!(due("0s", last, three + 59), NextRun::Now);
        assert_eq!(due("0s", last, three + 61), NextRun::At(three + DAY));
        // The cluster was off for five days and is back at 08:00.
        let now = three + 5 * HOUR;
        assert_eq!(due("6h", last - 5 * DAY, now), NextRun::Now);
        assert_eq!(due("6h", now, now + 1), NextRun::At(three + DAY), "once");
        assert_eq!(due("4h", last - 5 * DAY, now), NextRun::At(three + DAY));
        // Setting the clock back does not repeat a run.
        assert_eq!(due("6h", three, three - 10), NextRun::At(three + DAY));
    }
}
