//! Fencing for services that must never run two tasks in one slot, even during a network partition.
//! An isolated node stops such tasks itself. Only after that may the leader start them elsewhere.

use crate::*;

/// Service label that enables fencing if `true`.
pub const FENCE_LABEL: &str = "skep.fence";

/// The environment variable that holds the fencing token. The token increases with each successor
/// in a slot, so that storage can reject the predecessor.
pub const FENCE_VARIABLE: &str = "SKEP_FENCE";

/// A node stops its fenced tasks after this many milliseconds without a response from the leader.
pub const FENCE_LEASE_MS: u64 = 6_000;

/// Interval at which a node with fenced tasks renews its lease, in milliseconds. The rest of the
/// lease outlasts a link stall of 4 s.
pub const FENCE_RENEW_MS: u64 = 1_000;

/// Maximum time for a fenced task to stop, in milliseconds, regardless of its own grace period.
pub const FENCE_GRACE_MS: u64 = 1_000;

/// How long the leader waits after the lease expires, in milliseconds. Covers the grace period, the
/// time a leader without quorum needs to step down, and clock drift.
pub const FENCE_MARGIN_MS: u64 = 4_000;

/// Whether a service with these labels is fenced.
pub fn is_fenced(labels: &Labels) -> bool {
    label_bool(labels, FENCE_LABEL) == Some(true)
}

/// The label with which the leader gives a task a longer lease. It has the time that the leader
/// waits before it replaces the task, in milliseconds.
pub const FENCE_DELAY_LABEL: &str = "skep.fence-delay";
/// The least such time, which a service without the label has.
pub const FENCE_DELAY_MS_MIN: u64 = FENCE_LEASE_MS + FENCE_MARGIN_MS;
/// How long a volume's failover waits unless a service sets [`RESCHEDULE_LABEL`], in milliseconds. A
/// reboot takes less.
pub const FAILOVER_DELAY_MS: u64 = 120_000;

/// Returns the value of a service's [`RESCHEDULE_LABEL`], in milliseconds.
pub fn reschedule_ms(labels: &Labels) -> Option<u64> {
    let nanos = skep_units::parse_duration(labels.get(RESCHEDULE_LABEL)?).ok()?;
    Some(Millis(0).plus_nanos(nanos).0)
}

impl Revision {
    /// Returns how long a fenced task's node must have been down before the task counts as stopped,
    /// in milliseconds. The leader and the node both derive it from the task's own revision.
    pub fn fence_delay_ms(&self) -> u64 {
        let labels = &self.service_labels;
        let stored = labels
            .get(FENCE_DELAY_LABEL)
            .and_then(|text| text.parse().ok());
        // An older version has stored none.
        let implied = || {
            let mut options = self
                .task
                .container_spec
                .mounts
                .iter()
                .filter_map(replication::Options::of);
            let is_auto =
                options.any(|options| options.is_ok_and(|options| options.is_auto_failover));
            is_auto.then(|| reschedule_ms(labels).unwrap_or(FAILOVER_DELAY_MS))
        };
        let delay_ms = stored.or_else(implied).filter(|_| is_fenced(labels));
        delay_ms.unwrap_or(0).max(FENCE_DELAY_MS_MIN)
    }
}

/// When the node of a fenced task stops it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceTiming {
    /// How long after the node's lease has expired the task gets its stop signal, in milliseconds.
    pub extra_ms: u64,
    /// How long after that it is killed.
    pub grace_ms: u64,
}

impl Default for FenceTiming {
    fn default() -> Self {
        Self {
            extra_ms: 0,
            grace_ms: FENCE_GRACE_MS,
        }
    }
}

impl FenceTiming {
    /// The task runs for as long as it can, and is gone as long before its replacement as one with
    /// the shortest lease. `labels` are those that the leader sends to the node.
    pub fn of(labels: &Labels, container: &ContainerSpec) -> Self {
        /// Docker's default.
        const GRACE_NANOS: i64 = 10 * SECOND;
        /// Two clocks differ by far less than one part in this many.
        const DRIFT_SHARE: u64 = 1_000;
        let delay_ms = labels
            .get(FENCE_DELAY_LABEL)
            .and_then(|text| text.parse().ok());
        let spare_ms = delay_ms.unwrap_or(0_u64).saturating_sub(FENCE_DELAY_MS_MIN);
        let spare_ms = spare_ms - spare_ms / DRIFT_SHARE;
        let wanted_ms = Millis(0)
            .plus_nanos(container.stop_grace_period.unwrap_or(GRACE_NANOS))
            .0;
        // A long grace period must not bring the stop signal forward to every short outage.
        let longer_ms = wanted_ms.saturating_sub(FENCE_GRACE_MS).min(spare_ms / 2);
        Self {
            extra_ms: spare_ms - longer_ms,
            grace_ms: FENCE_GRACE_MS + longer_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_runs_until_shortly_before_its_replacement_and_gets_its_grace_period() {
        for (delay_ms, grace_s, signal_ms, kill_ms) in [
            (0, 10, 6_000, 7_000),
            (10_000, 10, 6_000, 7_000),
            (30_000, 10, 16_980, 26_980),
            (120_000, 10, 106_890, 116_890),
            (120_000, 600, 60_945, 116_890),
        ] {
            let labels = Labels::from([(FENCE_DELAY_LABEL.into(), delay_ms.to_string())]);
            let container = ContainerSpec {
                stop_grace_period: Some(grace_s * SECOND),
                ..ContainerSpec::default()
            };
            let timing = FenceTiming::of(&labels, &container);
            let signal = FENCE_LEASE_MS + timing.extra_ms;
            assert_eq!((signal, signal + timing.grace_ms), (signal_ms, kill_ms));
        }
    }
}
