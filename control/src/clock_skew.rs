//! Translates the wall times in a node's reports to the leader's clock.
//!
//! A node without an RTC or NTP can be hours behind, and `service ps` would show a new task as
//! hours old. These times are for display only.

use skep_model::*;

/// Clock differences up to this many nanoseconds are not corrected.
const TOLERATED_NANOS: i64 = 30 * SECOND;
const NANOS_PER_MS: i64 = SECOND / 1_000;

/// By how much a node's clock is behind the leader's, in nanoseconds.
#[derive(Debug, Default)]
pub(crate) struct Skew {
    nanos: i64,
}

impl Skew {
    /// Corrects the times in `observed`. `previous` is the previous report of the same task.
    /// With the leader's `clocks`, the skew is measured again first.
    pub(crate) fn correct(
        &mut self,
        observed: &mut Observed,
        previous: Option<&Observed>,
        clocks: Option<(Millis, WallTime)>,
    ) {
        if let Some((now, wall)) = clocks {
            self.measure(now, wall, observed, previous);
        }
        self.apply(observed, previous);
    }

    /// Measures the skew from an attempt that has just started or ended, because that event has
    /// both a monotonic and a wall time. The monotonic times in `observed` are already on the
    /// leader's clock.
    fn measure(
        &mut self,
        now: Millis,
        wall: WallTime,
        observed: &Observed,
        previous: Option<&Observed>,
    ) {
        for attempt in &observed.attempts {
            let at = attempt.ended.or(attempt.running_since);
            let is_new = same_state(previous, attempt).is_none();
            let Some(at) = at.filter(|at| is_new && *at != Millis(0)) else {
                continue;
            };
            let age_ms = i64::try_from(now.since(at)).unwrap_or(0);
            let event_time = wall.0.saturating_sub(age_ms.saturating_mul(NANOS_PER_MS));
            let skew = event_time.saturating_sub(attempt.status.timestamp.0);
            self.nanos = if skew.saturating_abs() > TOLERATED_NANOS {
                skew
            } else {
                0
            };
        }
    }

    /// Corrects the times of new states, and keeps those of states in `previous`.
    fn apply(&self, observed: &mut Observed, previous: Option<&Observed>) {
        for attempt in &mut observed.attempts {
            let shift = |time: WallTime| WallTime(time.0.saturating_add(self.nanos));
            (attempt.created_at, attempt.status.timestamp) = match same_state(previous, attempt) {
                Some(same) => (same.created_at, same.status.timestamp),
                None => (shift(attempt.created_at), shift(attempt.status.timestamp)),
            };
        }
    }
}

fn same_state<'a>(previous: Option<&'a Observed>, attempt: &Attempt) -> Option<&'a Attempt> {
    let is_same = |other: &&Attempt| {
        other.number == attempt.number && other.status.state == attempt.status.state
    };
    previous?.attempts.iter().find(is_same)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_from_a_slow_clock_are_shifted_to_the_leaders() {
        let theirs = WallTime(1_000 * SECOND);
        let ours = WallTime(4_000 * SECOND);
        let mut attempt = Attempt {
            created_at: theirs,
            running_since: Some(Millis(8_000)),
            ..Attempt::default()
        };
        attempt.status.state = TaskState::Running;
        attempt.status.timestamp = theirs;
        let reported = Observed {
            attempts: vec![attempt],
            ..Observed::default()
        };
        let mut skew = Skew::default();
        let mut observed = reported.clone();
        skew.measure(Millis(10_000), ours, &observed, None);
        skew.apply(&mut observed, None);
        assert_eq!(
            observed.attempts[0].status.timestamp,
            WallTime(3_998 * SECOND)
        );

        // The node's clock is set, and it reports the same attempt again.
        let mut again = reported;
        Skew { nanos: 0 }.apply(&mut again, Some(&observed));
        assert_eq!(again, observed);
    }
}
