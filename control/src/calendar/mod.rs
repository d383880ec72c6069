//! Scheduled jobs: parses their labels and computes when the next run is due.
//!
//! **Invariant:** the wall-clock time is always passed in as an argument. If several runs were
//! missed, only one is caught up.

mod cron;

use crate::model::{Labels, SECOND};
use crate::units;
use cron::Calendar;

/// Label that makes a job scheduled. Its value is the five fields of a crontab.
const SCHEDULE_LABEL: &str = "skep.schedule";
/// Label for the schedule's time zone. The default is UTC.
const ZONE_LABEL: &str = "skep.schedule.zone";
/// Label for overlapping runs. `replace` stops the previous run. `wait` starts the new run after
/// the previous one, if it is still within the catch-up time.
const OVERLAP_LABEL: &str = "skep.schedule.overlap";
/// Label for the maximum delay with which a missed run may still start.
const CATCH_UP_LABEL: &str = "skep.schedule.catch-up";
/// Minimum catch-up time, because a leader may have to be elected first.
const CATCH_UP_SECONDS_MIN: i64 = 60;

/// A job's schedule.
#[derive(Clone, Debug)]
pub(crate) struct Timetable {
    calendar: Calendar,
    /// A new run stops the previous one.
    pub(crate) replaces: bool,
    late_seconds: i64,
}

/// When the next run is due, in Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Due {
    Now,
    At(i64),
    Never,
}

/// Returns true if the job runs on a schedule, and not when it is created.
pub(crate) fn is_scheduled(labels: &Labels) -> bool {
    labels.contains_key(SCHEDULE_LABEL)
}

impl Timetable {
    /// Parses the schedule in a service's labels. Returns `None` if it has none.
    ///
    /// # Errors
    /// The message names the invalid label and the expected format.
    pub(crate) fn of(labels: &Labels) -> Result<Option<Self>, String> {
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
                    "label {label} says nothing without {SCHEDULE_LABEL}"
                )),
                None => Ok(None),
            };
        };
        let calendar = Calendar::parse(text, get(ZONE_LABEL).unwrap_or("UTC"));
        let replaces = match get(OVERLAP_LABEL) {
            None | Some("wait") => false,
            Some("replace") => true,
            Some(other) => {
                return Err(format!(
                    "label {OVERLAP_LABEL} is wait or replace, and not {other:?}"
                ));
            }
        };
        let late = get(CATCH_UP_LABEL).map_or(Ok(0), units::parse_duration);
        let late = late.map_err(|_| {
            format!("label {CATCH_UP_LABEL} is a duration such as 12h: by how much a run may begin too late")
        })?;
        Ok(Some(Self {
            calendar: calendar.map_err(|why| format!("label {SCHEDULE_LABEL}: {why}"))?,
            replaces,
            late_seconds: (late / SECOND).max(CATCH_UP_SECONDS_MIN),
        }))
    }

    /// Returns when the next run is due, given that the previous one started at `last`.
    pub(crate) fn due(&self, last: i64, now: i64) -> Due {
        let from = last.max(now.saturating_sub(self.late_seconds));
        match self.calendar.after(from) {
            Some(due) if due <= now => Due::Now,
            Some(due) => Due::At(due),
            None => Due::Never,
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

    fn table(all: &[(&str, &str)]) -> Timetable {
        let table = Timetable::of(&labels(all)).unwrap_or_else(|why| panic!("{why}"));
        table.expect("there is a timetable")
    }

    #[test]
    fn labels_are_right_or_say_what_would_be() {
        assert!(Timetable::of(&Labels::new()).is_ok_and(|table| table.is_none()));
        assert!(table(&[("", "@daily"), (".overlap", "replace")]).replaces);
        for (all, why) in [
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
            (&[(".zone", "UTC")], "says nothing without skep.schedule"),
        ] {
            let said = Timetable::of(&labels(all)).map(|_| ()).unwrap_err();
            assert!(said.contains(why), "{said}");
        }
    }

    #[test]
    fn one_missed_run_is_caught_up_within_the_catch_up_time() {
        const DAY: i64 = 86_400;
        const HOUR: i64 = 3600;
        let due = |late, last, now| table(&[("", "0 3 * * *"), (".catch-up", late)]).due(last, now);
        let three = 100 * DAY + 3 * HOUR;
        let last = three - DAY;
        assert_eq!(due("0s", last, three - 1), Due::At(three));
        assert_eq!(due("0s", last, three), Due::Now);
        assert_eq!(
            due("0s", three, three),
            Due::At(three + DAY),
            "it has begun"
        );
        assert_eq!(due("0s", last, three + 59), Due::Now);
        assert_eq!(due("0s", last, three + 61), Due::At(three + DAY));
        // The cluster was off for five days and is back at 08:00.
        let now = three + 5 * HOUR;
        assert_eq!(due("6h", last - 5 * DAY, now), Due::Now);
        assert_eq!(due("6h", now, now + 1), Due::At(three + DAY), "once");
        assert_eq!(due("4h", last - 5 * DAY, now), Due::At(three + DAY));
        // Setting the clock back does not repeat a run.
        assert_eq!(due("6h", three, three - 10), Due::At(three + DAY));
    }
}
