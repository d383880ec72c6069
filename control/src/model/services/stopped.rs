//! A *stopped* service: one that has no replicas until it is started, and remembers how many it had.
//!
//! Invariant: a stopped service has 0 replicas, so every version keeps it stopped.

use crate::model::ServiceSpec;

/// Holds the replicas that the service gets when it is started.
#[doc(hidden)]
pub const STOPPED_LABEL: &str = "skep.stopped";

impl ServiceSpec {
    /// Returns the replicas of a stopped service before its stop, and `None` for any other.
    #[doc(hidden)]
    pub fn stopped_replicas(&self) -> Option<u64> {
        let replicas = self.labels.get(STOPPED_LABEL)?.parse().ok();
        replicas.filter(|_| self.mode.replicated.is_some() && self.mode.replicas() == 0)
    }

    /// Stops a replicated service that has replicas.
    #[doc(hidden)]
    pub fn stop(&mut self) {
        let replicas = self.mode.replicas();
        if self.mode.replicated.is_some() && replicas > 0 {
            self.labels
                .insert(STOPPED_LABEL.to_owned(), replicas.to_string());
            self.set_replicas(0);
        }
    }

    /// Undoes [`Self::stop`].
    #[doc(hidden)]
    pub fn start(&mut self) {
        if let Some(replicas) = self.stopped_replicas() {
            self.set_replicas(replicas);
        }
        self.labels.remove(STOPPED_LABEL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{AUTOSCALE_PREFIX, ReplicatedService};

    #[test]
    fn a_second_stop_keeps_the_replicas_and_autoscaling_rests() {
        let mut spec = ServiceSpec::default();
        spec.mode.replicated = Some(ReplicatedService { replicas: Some(3) });
        for (key, value) in [("max", "5"), ("cpu", "50")] {
            spec.labels
                .insert(format!("{AUTOSCALE_PREFIX}{key}"), value.into());
        }
        let running = spec.clone();
        assert!(running.autoscale().is_some());
        spec.stop();
        spec.stop();
        assert_eq!(spec.stopped_replicas(), Some(3));
        assert!(!spec.keep_scale(Some(&running)));
        spec.start();
        assert_eq!(spec, running);
    }
}
