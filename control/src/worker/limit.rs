//! Limits how long a task may take to start. Enabled by a service label.

use crate::model::*;
use crate::units;

/// Error text for a task that did not start in time.
pub(super) const TOO_SLOW: &str = "not up within its skep.start-timeout";

/// Counts the time that an attempt spends preparing and starting. Time spent waiting in `Ready` is
/// excluded.
#[derive(Debug, Default)]
pub(super) struct StartLimit {
    /// `None` if there is no limit.
    most_ms: Option<u64>,
    spent_ms: u64,
    busy_since: Option<Millis>,
}

impl StartLimit {
    pub(super) fn of(labels: &Labels) -> Self {
        let limit = labels.get(START_TIMEOUT_LABEL);
        // Invalid durations were rejected on submission.
        let nanos = limit.and_then(|text| units::parse_duration(text).ok());
        Self {
            most_ms: nanos.map(|nanos| Millis(0).plus_nanos(nanos).0),
            ..Self::default()
        }
    }

    /// Resets the timer for a new attempt.
    pub(super) fn begin(&mut self) {
        (self.spent_ms, self.busy_since) = (0, None);
    }

    /// Starts or pauses the timer according to the attempt's new state.
    pub(super) fn note(&mut self, now: Millis, state: TaskState) {
        if matches!(state, TaskState::Preparing | TaskState::Starting) {
            self.busy_since.get_or_insert(now);
        } else if let Some(since) = self.busy_since.take() {
            self.spent_ms += now.since(since);
        }
    }

    /// Returns when the limit expires, if the timer is running.
    pub(super) fn due(&self) -> Option<Millis> {
        let left = self.most_ms?.saturating_sub(self.spent_ms);
        self.busy_since.map(|since| since.plus(left))
    }

    pub(super) fn is_over(&self, now: Millis) -> bool {
        self.due().is_some_and(|due| due <= now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_preparing_and_starting_count_toward_the_limit() {
        let labels = Labels::from([(START_TIMEOUT_LABEL.into(), "10s".into())]);
        let mut limit = StartLimit::of(&labels);
        assert_eq!(limit.due(), None);
        limit.note(Millis(1_000), TaskState::Preparing);
        assert_eq!(limit.due(), Some(Millis(11_000)));
        limit.note(Millis(7_000), TaskState::Ready);
        assert!(!limit.is_over(Millis(100_000)));
        limit.note(Millis(50_000), TaskState::Starting);
        assert!(!limit.is_over(Millis(53_999)) && limit.is_over(Millis(54_000)));
        limit.note(Millis(53_000), TaskState::Running);
        assert_eq!(limit.due(), None);
        let mut none = StartLimit::of(&Labels::new());
        none.note(Millis(1), TaskState::Preparing);
        assert_eq!(none.due(), None);
    }
}
