//! Service autoscaling: the labels that configure it and the task metrics that drive it.

use crate::*;

/// The prefix of the labels that enable autoscaling.
pub const AUTOSCALE_PREFIX: &str = "skep.autoscale.";

/// Maximum for the `min` and `max` labels, which equals a service's replica limit.
const REPLICAS_MAX: u64 = 100_000;
/// Maximum CPU target in percent: a task without reservation or limit on a node with 100 cores.
const CPU_PERCENT_MAX: u64 = 10_000;
/// Maximum target in connections per second. No node handles more.
const RATE_MAX: u64 = 1_000_000;

/// A service's autoscaling bounds and targets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Autoscale {
    pub min: u64,
    pub max: u64,
    /// Target CPU usage per task, in percent of its reservation. Without a reservation it refers to
    /// the limit, and without a limit to one core.
    pub cpu: Option<u64>,
    /// Target connections per second per task.
    pub rate: Option<u64>,
}

impl Autoscale {
    /// Parses a service's autoscale labels. Returns `None` if there are none.
    ///
    /// # Errors
    /// Names the invalid or missing label and the expected value.
    pub fn of(labels: &Labels) -> Result<Option<Self>, String> {
        let mut values = [None; 4];
        const KEYS: [(&str, u64); 4] = [
            ("min", REPLICAS_MAX),
            ("max", REPLICAS_MAX),
            ("cpu", CPU_PERCENT_MAX),
            ("rps", RATE_MAX),
        ];
        for (label, value) in labels {
            let Some(key) = label.strip_prefix(AUTOSCALE_PREFIX) else {
                continue;
            };
            let Some(index) = KEYS.iter().position(|(known, _)| *known == key) else {
                let reason = "it is min, max, cpu or rps";
                return Err(format!("unknown label {label}: {reason}"));
            };
            let max_value = KEYS[index].1;
            let number = value.trim_end_matches('%').parse().ok();
            let Some(number) = number.filter(|number| (1..=max_value).contains(number)) else {
                return Err(format!(
                    "invalid value {value:?} for label {label}: it is a whole number from 1 to {max_value}"
                ));
            };
            values[index] = Some(number);
        }
        let [min, max, cpu, rate] = values;
        if values == [None; 4] {
            return Ok(None);
        }
        let min = min.unwrap_or(1);
        let Some(max) = max.filter(|max| *max >= min) else {
            return Err(format!(
                "an autoscaled service has the label {AUTOSCALE_PREFIX}max, and it is at least {min}"
            ));
        };
        if cpu.or(rate).is_none() {
            return Err(format!(
                "an autoscaled service needs the label {AUTOSCALE_PREFIX}cpu or {AUTOSCALE_PREFIX}rps: the target per task"
            ));
        }
        Ok(Some(Self {
            min,
            max,
            cpu,
            rate,
        }))
    }
}

impl ServiceSpec {
    /// Returns the autoscale settings, if this is an autoscaled replicated service.
    pub fn autoscale(&self) -> Option<Autoscale> {
        // Specs in the cluster state have already been validated.
        let scale = Autoscale::of(&self.labels).ok().flatten();
        scale.filter(|_| self.mode.replicated.is_some() && !self.is_stopped())
    }

    /// Clamps the replicas to the autoscale bounds. If `before` was also autoscaled, starts from
    /// its replica count instead. Returns true if the result differs from the requested count.
    pub fn keep_scale(&mut self, before: Option<&Self>) -> bool {
        let Some(scale) = self.autoscale() else {
            return false;
        };
        let requested = self.mode.replicas();
        let before = before.filter(|before| before.autoscale().is_some());
        let current = before.map_or(requested, |before| before.mode.replicas());
        self.set_replicas(current.clamp(scale.min, scale.max));
        self.mode.replicas() != requested
    }

    /// Sets the replica count of a replicated service.
    pub fn set_replicas(&mut self, replicas: u64) {
        if let Some(replicated) = &mut self.mode.replicated {
            replicated.replicas = Some(replicas);
        }
    }
}

/// A task's cumulative kernel counters since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub cpu_nanos: u64,
    /// Accepted TCP connections.
    pub connections: u64,
}

/// A task's recent load, which its node reports in coarse steps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskLoad {
    /// CPU usage in percent of one core.
    pub cpu: u64,
    /// TCP connections per second.
    pub rate: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(replicas: u64, labels: &[(&str, &str)]) -> ServiceSpec {
        let label =
            |(key, value): &(&str, &str)| (format!("{AUTOSCALE_PREFIX}{key}"), (*value).into());
        let mut spec = ServiceSpec {
            labels: labels.iter().map(label).collect(),
            ..ServiceSpec::default()
        };
        spec.mode.replicated = Some(ReplicatedService {
            replicas: Some(replicas),
        });
        spec
    }

    #[test]
    fn labels_are_right_or_say_what_would_be() {
        let parse = |labels: &[(&str, &str)]| Autoscale::of(&spec(1, labels).labels);
        assert_eq!(parse(&[]), Ok(None));
        let expected = Autoscale {
            min: 1,
            max: 4,
            cpu: Some(60),
            rate: None,
        };
        assert_eq!(parse(&[("max", "4"), ("cpu", "60%")]), Ok(Some(expected)));
        for (labels, reason) in [
            (&[("maximum", "4")][..], "it is min, max, cpu or rps"),
            (&[("max", "many")], "a whole number from 1 to 100000"),
            (&[("max", "0"), ("cpu", "5")], "a whole number from 1"),
            (&[("min", "3"), ("max", "2")], "it is at least 3"),
            (
                &[("min", "3"), ("cpu", "50")],
                "has the label skep.autoscale.max",
            ),
            (&[("max", "3")], "skep.autoscale.cpu or skep.autoscale.rps"),
        ] {
            let message = parse(labels).unwrap_err();
            assert!(message.contains(reason), "{message}");
        }
    }

    #[test]
    fn an_update_keeps_the_autoscaled_replica_count() {
        let labels = &[("min", "2"), ("max", "6"), ("cpu", "50")][..];
        let scaled = labels;
        let none = &[][..];
        for (now, before, expected, is_changed) in [
            ((1, scaled), None, 2, true),
            ((3, scaled), None, 3, false),
            ((2, scaled), Some((5, scaled)), 5, true),
            ((2, scaled), Some((9, scaled)), 6, true),
            ((3, scaled), Some((9, none)), 3, false),
            ((3, none), Some((5, scaled)), 3, false),
        ] {
            let before = before.map(|(replicas, labels)| spec(replicas, labels));
            let mut next = spec(now.0, now.1);
            assert_eq!(next.keep_scale(before.as_ref()), is_changed);
            assert_eq!(next.mode.replicas(), expected);
        }
    }
}
