//! Decides whether the window of a site or of an update is open.

use super::CronExpression;
use crate::site::Window;

impl Window {
    /// # Errors
    /// Names the field of the schedule, or the zone, that is invalid.
    pub fn check(&self) -> Result<(), String> {
        CronExpression::parse(&self.cron, &self.zone).map(drop)
    }

    /// Returns the seconds from the Unix time `now` until it opens, or 0 while it is open.
    pub fn seconds_until_open(&self, now: i64) -> Result<u64, String> {
        let expression = CronExpression::parse(&self.cron, &self.zone)?;
        let opening = expression.next_after(now.saturating_sub_unsigned(self.seconds));
        let opening = opening.ok_or_else(|| format!("{:?} never comes", self.cron))?;
        Ok(u64::try_from(opening - now).unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_is_open_for_its_length_in_its_zone() {
        // Midnight UTC on 1 January 2026, which is 01:00 in Berlin.
        const MIDNIGHT: i64 = 1_767_225_600;
        let window = Window {
            cron: "0 2 * * *".to_owned(),
            zone: "Europe/Berlin".to_owned(),
            seconds: 3600,
        };
        for (after, wait) in [(0, 3600), (3599, 1), (3600, 0), (7199, 0), (7200, 82_800)] {
            assert_eq!(window.seconds_until_open(MIDNIGHT + after), Ok(wait));
        }
    }
}
