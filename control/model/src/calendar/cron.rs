//! Parses crontab schedules and computes their next run in a time zone.
//!
//! All managers must compute the same result, so the system's time zone database is not used.
//! `zones.txt` has the rules of all zones as of 2025, each followed by the names of the zones that
//! use it.
//!
//! **Invariant:** across a daylight saving change, a job with a fixed hour runs exactly once: right
//! after a skipped hour, or in the first of two repeated hours. Jobs whose hour field starts with
//! `*` get no special handling.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::{Offset, TimeZone};

const MINUTE: i64 = 60;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;
/// The largest daylight saving shift, in seconds.
const SHIFT_MAX: i64 = 3 * HOUR;
/// How far ahead to search, in seconds: the longest gap between two 29 Februaries.
const SEARCH_HORIZON: i64 = 8 * 366 * DAY;
/// Maximum length of a time zone rule: twice the longest real one.
const ZONE_LEN_MAX: usize = 100;

/// A cron schedule with a resolution of one minute.
#[derive(Clone, Debug)]
pub struct CronExpression {
    /// Bit sets of the matching values.
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    weekdays: u64,
    /// The hour field starts with `*`.
    is_hourly: bool,
    /// Both day of month and day of week are restricted, so a match of either is enough.
    matches_either_day: bool,
    zone: TimeZone,
}

/// A field's name, minimum, maximum, and value names starting at the minimum.
type Field = (&'static str, u64, u64, &'static [&'static str]);

const FIELDS: [Field; 5] = [
    ("minute", 0, 59, &[]),
    ("hour", 0, 23, &[]),
    ("day of the month", 1, 31, &[]),
    (
        "month",
        1,
        12,
        &[
            "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
        ],
    ),
    // Sunday is 0, and 7 as well.
    (
        "day of the week",
        0,
        7,
        &["sun", "mon", "tue", "wed", "thu", "fri", "sat"],
    ),
];

/// Schedule aliases and their expansions.
const ALIASES: &[(&str, &str)] = &[
    ("@hourly", "0 * * * *"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@weekly", "0 0 * * 0"),
    ("@monthly", "0 0 1 * *"),
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
];

impl CronExpression {
    /// Parses five crontab fields and a time zone. The zone is a name such as `Europe/Berlin` or a
    /// POSIX rule such as `CET-1CEST,M3.5.0,M10.5.0/3`.
    ///
    /// # Errors
    /// The message names the invalid field and the expected format.
    pub fn parse(text: &str, zone: &str) -> Result<Self, String> {
        let alias = ALIASES.iter().find(|(alias, _)| *alias == text.trim());
        let parts: Vec<&str> = alias
            .map_or(text, |(_, fields)| fields)
            .split_whitespace()
            .collect();
        let Ok(parts) = <[&str; 5]>::try_from(parts) else {
            return Err(format!(
                "{text:?} is not a cron schedule: write five fields (minute, hour, day of the month, month, day of the week), such as \"30 3 * * 1-5\""
            ));
        };
        let mut bits = [0; 5];
        for ((part, field), bits) in parts.iter().zip(&FIELDS).zip(&mut bits) {
            *bits = parse_field(part, field)?;
        }
        let [minutes, hours, days, months, weekdays] = bits;
        let is_wildcard = |part: &str| part.starts_with('*');
        let expression = Self {
            minutes,
            hours,
            days,
            months,
            weekdays: weekdays | (weekdays >> 7),
            is_hourly: is_wildcard(parts[1]),
            matches_either_day: !is_wildcard(parts[2]) && !is_wildcard(parts[4]),
            zone: parse_zone(zone)?,
        };
        match expression.next_after(0) {
            Some(_) => Ok(expression),
            None => Err(format!("{text:?} never comes: there is no such date")),
        }
    }

    /// Returns the first scheduled time after `next_after`. Both are Unix seconds.
    pub(crate) fn next_after(&self, after: i64) -> Option<i64> {
        let mut at = (after.div_euclid(MINUTE) + 1) * MINUTE;
        let end = at.checked_add(SEARCH_HORIZON)?;
        let mut before = self.offset(at - MINUTE);
        while at < end {
            let offset = self.offset(at);
            let local = at + offset;
            let is_due =
                self.matches(local) && (self.is_hourly || !self.is_repeated_time(at, offset));
            let skipped = || (local - (offset - before)..local).step_by(MINUTE as usize);
            if is_due || (!self.is_hourly && skipped().any(|local| self.matches(local))) {
                return Some(at);
            }
            before = offset;
            at += self.skip_seconds(at, local, offset);
        }
        None
    }

    /// Returns how many seconds the search can skip. Clock changes happen on quarter hours.
    fn skip_seconds(&self, at: i64, local: i64, offset: i64) -> i64 {
        let to_next = |unit: i64| unit - local.rem_euclid(unit);
        if !self.matches_day(local) {
            // The next day begins earlier if the clocks go forward before then.
            let next = to_next(DAY);
            let forward = self.offset(at + next) - offset;
            return (next - forward.max(0)).max(MINUTE);
        }
        let hour = local.rem_euclid(DAY) / HOUR;
        match self.hours >> hour & 1 {
            0 => to_next(HOUR / 4),
            _ => MINUTE,
        }
    }

    fn matches(&self, local: i64) -> bool {
        let Some(time) = civil_time(local) else {
            return false;
        };
        self.minutes >> time.minute() & 1 == 1
            && self.hours >> time.hour() & 1 == 1
            && self.matches_day(local)
    }

    fn matches_day(&self, local: i64) -> bool {
        let Some(time) = civil_time(local) else {
            return false;
        };
        let day = self.days >> time.day() & 1 == 1;
        let weekday = self.weekdays >> time.weekday().to_sunday_zero_offset() & 1 == 1;
        let has_day = if self.matches_either_day {
            day || weekday
        } else {
            day && weekday
        };
        has_day && self.months >> time.month() & 1 == 1
    }

    /// Returns true if this local time occurs for the second time, after the clocks went back.
    fn is_repeated_time(&self, at: i64, offset: i64) -> bool {
        let back = self.offset(at - SHIFT_MAX) - offset;
        back > 0 && self.offset(at - back) == offset + back
    }

    /// Returns the zone's UTC offset in seconds at time `at`.
    fn offset(&self, at: i64) -> i64 {
        Timestamp::from_second(at).map_or(0, |at| self.zone.to_offset(at).seconds().into())
    }
}

/// Returns the date and time of day of `local`, which is Unix seconds plus the zone's offset.
fn civil_time(local: i64) -> Option<DateTime> {
    Some(Offset::UTC.to_datetime(Timestamp::from_second(local).ok()?))
}

/// Parses a field into a bit set: `*`, `5`, `mon-fri`, `*/15`, `10-20/2`, or a comma-separated list
/// of these.
fn parse_field(text: &str, field: &Field) -> Result<u64, String> {
    let (name, first, last, names) = field;
    let invalid = || {
        format!(
            "{text:?} is no {name}: it is a number from {first} to {last}, a range (1-5), a step (*/15), a list of these, or *"
        )
    };
    let number = |text: &str| {
        let known = names
            .iter()
            .position(|name| name.eq_ignore_ascii_case(text));
        let number = known
            .map(|at| at as u64 + first)
            .or_else(|| text.parse().ok());
        number
            .filter(|number| (first..=last).contains(&number))
            .ok_or_else(invalid)
    };
    let mut bits = 0;
    for part in text.split(',') {
        let (range, step) = match part.split_once('/') {
            Some((range, step)) => (range, Some(step.parse().map_err(|_| invalid())?)),
            None => (part, None),
        };
        let (from, to) = match range.split_once('-') {
            _ if range == "*" => (*first, *last),
            Some((from, to)) => (number(from)?, number(to)?),
            None if step.is_some() => (number(range)?, *last),
            None => (number(range)?, number(range)?),
        };
        let step: usize = step.unwrap_or(1);
        if step == 0 || from > to {
            return Err(invalid());
        }
        for value in (from..=to).step_by(step) {
            bits |= 1 << value;
        }
    }
    Ok(bits)
}

/// Parses a time zone name or POSIX rule.
fn parse_zone(text: &str) -> Result<TimeZone, String> {
    let mut rule = text;
    let mut current = "";
    for line in include_str!("zones.txt").lines() {
        match line.strip_prefix(' ') {
            Some(names) if names.split(' ').any(|name| name.eq_ignore_ascii_case(text)) => {
                rule = current;
                break;
            }
            Some(_) => {}
            None => current = line,
        }
    }
    let zone = (rule.len() <= ZONE_LEN_MAX).then(|| TimeZone::posix(rule.trim_ascii()).ok());
    zone.flatten().ok_or_else(|| {
        format!("{text:?} is no time zone: it is a name such as Europe/Berlin, or a rule such as CET-1CEST,M3.5.0,M10.5.0/3")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(text: &str) -> i64 {
        let at = text.parse::<Timestamp>();
        at.unwrap_or_else(|e| panic!("{text}: {e}")).as_second()
    }

    /// Returns the next `count` scheduled times after `from`, formatted in UTC.
    fn next_runs(cron: &str, zone: &str, from: &str, count: usize) -> Vec<String> {
        let expression =
            CronExpression::parse(cron, zone).unwrap_or_else(|reason| panic!("{reason}"));
        let mut at = seconds(from);
        let next = || {
            at = expression.next_after(at).expect("there is always another");
            let time = civil_time(at).expect("it is a time");
            time.strftime("%m-%d %H:%M").to_string()
        };
        std::iter::repeat_with(next).take(count).collect()
    }

    #[test]
    fn fields_follow_crontab_syntax() {
        let from = "2026-12-30T10:07:30Z";
        for (cron, expected) in [
            (
                "*/15 * * * *",
                ["12-30 10:15", "12-30 10:30", "12-30 10:45"],
            ),
            (
                "30 3 * * mon-fri",
                ["12-31 03:30", "01-01 03:30", "01-04 03:30"],
            ),
            (
                "0 0 1,15 * 7",
                ["01-01 00:00", "01-03 00:00", "01-10 00:00"],
            ),
            (
                "5 4/10 31 jan,MAR *",
                ["01-31 04:05", "01-31 14:05", "03-31 04:05"],
            ),
            ("@yearly", ["01-01 00:00", "01-01 00:00", "01-01 00:00"]),
            ("0 12 29 2 *", ["02-29 12:00", "02-29 12:00", "02-29 12:00"]),
        ] {
            assert_eq!(next_runs(cron, "UTC", from, 3), expected, "{cron}");
        }
        for (cron, reason) in [
            ("* * * *", "write five fields"),
            (
                "60 * * * *",
                "\"60\" is no minute: it is a number from 0 to 59",
            ),
            ("* * 0 * *", "is no day of the month"),
            ("* * * foo *", "is no month"),
            ("*/0 * * * *", "is no minute"),
            ("5-1 * * * *", "is no minute"),
            ("0 0 30 2 *", "there is no such date"),
        ] {
            let error = CronExpression::parse(cron, "UTC").map(|_| ()).unwrap_err();
            assert!(error.contains(reason), "{cron}: {error}");
        }
    }

    #[test]
    fn daylight_saving_changes_neither_skip_nor_repeat_runs() {
        let berlin = |cron, from| next_runs(cron, "Europe/Berlin", from, 3);
        // 02:00 becomes 03:00.
        let spring = "2026-03-28T12:00:00Z";
        assert_eq!(
            berlin("30 2 * * *", spring),
            ["03-29 01:00", "03-30 00:30", "03-31 00:30"]
        );
        assert_eq!(
            berlin("0 3 * * *", spring),
            ["03-29 01:00", "03-30 01:00", "03-31 01:00"]
        );
        // 03:00 becomes 02:00.
        let autumn = "2026-10-24T12:00:00Z";
        assert_eq!(
            berlin("30 2 * * *", autumn),
            ["10-25 00:30", "10-26 01:30", "10-27 01:30"]
        );
        assert_eq!(
            berlin("0 3 * * 0", autumn),
            ["10-25 02:00", "11-01 02:00", "11-08 02:00"]
        );
        let hourly = berlin("30 * * * *", "2026-10-25T00:00:00Z");
        assert_eq!(hourly, ["10-25 00:30", "10-25 01:30", "10-25 02:30"]);
        // Lord Howe shifts by half an hour, and Cairo shifts at midnight.
        let island = next_runs(
            "15 2 * * *",
            "Australia/Lord_Howe",
            "2026-10-03T00:00:00Z",
            2,
        );
        assert_eq!(island, ["10-03 15:30", "10-04 15:15"]);
        let cairo = next_runs("30 0 24 4 *", "Africa/Cairo", "2026-04-20T00:00:00Z", 1);
        assert_eq!(cairo, ["04-23 22:00"]);
    }

    #[test]
    fn every_time_zone_rule_parses() {
        let mut count = 0;
        for line in include_str!("zones.txt").lines() {
            match line.strip_prefix(' ') {
                Some(names) => count += names.split(' ').count(),
                None => assert!(parse_zone(line).is_ok(), "{line}"),
            }
        }
        assert!(count > 500, "{count}");
        let rule = next_runs(
            "0 9 * * *",
            "EST5EDT,M3.2.0,M11.1.0",
            "2026-07-01T00:00:00Z",
            1,
        );
        assert_eq!(
            rule,
            next_runs("0 9 * * *", "america/new_york", "2026-07-01T00:00:00Z", 1)
        );
        for zone in ["", "Europe/Atlantis", "UTC0\nUTC0", &"x".repeat(101)] {
            let error = parse_zone(zone).map(|_| ()).unwrap_err();
            assert!(error.contains("such as Europe/Berlin"), "{error}");
        }
    }
}
