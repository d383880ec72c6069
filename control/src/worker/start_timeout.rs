//! Limits how long a task may take to start. Enabled by a service label.

use skep_model::*;

/// Error text for a task that did not start in time.
pub(super) const START_TIMEOUT_ERROR: &str = "not up within its skep.start-timeout";

/// Counts the time that an attempt spends preparing and starting. Time spent waiting in `Ready` is
/// excluded.
#[derive(Debug, Default)]
pub(super) struct StartTimer {
    /// `None` if there is no limit.
    limit_ms: Option<u64>,
    spent_ms: u64,
    busy_since: Option<Millis>,
}

impl StartTimer {
    pub(super) fn from_labels(labels: &Labels) -> Self {
        let label = labels.get(START_TIMEOUT_LABEL);
        // Invalid durations were rejected on submission.
        let nanos = label.and_then(|text| skep_units::parse_duration(text).ok());
        Self {
            limit_ms: nanos.map(|nanos| Millis(0).plus_nanos(nanos).0),
            ..Self::default()
        }
    }

    /// Resets the timer for a new attempt.
    pub(super) fn reset(&mut self) {
        self.spent_ms = 0;
        self.busy_since = None;
    }

    /// Starts or pauses the timer according to the attempt's new state.
    pub(super) fn on_state(&mut self, now: Millis, state: TaskState) {
        if matches!(state, TaskState::Preparing | TaskState::Starting) {
            self.busy_since.get_or_insert(now);
        } else if let Some(since) = self.busy_since.take() {
            self.spent_ms += now.since(since);
        }
    }

    /// Returns when the limit expires, if the timer is running.
    pub(super) fn deadline(&self) -> Option<Millis> {
        let left = self.limit_ms?.saturating_sub(self.spent_ms);
        self.busy_since.map(|since| since.plus(left))
    }

    pub(super) fn is_expired(&self, now: Millis) -> bool {
        self.deadline().is_some_and(|due| due <= now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_preparing_and_starting_count_toward_the_limit() {
        let labels = Labels::from([(START_TIMEOUT_LABEL.into(), "10s".into())]);
        let mut timer = StartTimer::from_labels(&labels);
        assert_eq!(timer.deadline(), None);
        timer.on_state(Millis(1_000), TaskState::Preparing);
        assert_eq!(timer.deadline(), Some(Millis(11_000)));
        timer.on_state(Millis(7_000), TaskState::Ready);
        assert!(!timer.is_expired(Millis(100_000)));
        timer.on_state(Millis(50_000), TaskState::Starting);
        assert!(!timer.is_expired(Millis(53_999)) && timer.is_expired(Millis(54_000)));
        timer.on_state(Millis(53_000), TaskState::Running);
        assert_eq!(timer.deadline(), None);
        let mut none = StartTimer::from_labels(&Labels::new());
        none.on_state(Millis(1), TaskState::Preparing);
        assert_eq!(none.deadline(), None);
    }
}
