//! A service's desired state. A *stopped* one runs no task until it is started, and keeps its containers.
//!
//! Invariant: only this file knows how a spec holds that state. A stopped service with replicas has 0
//! of them and a label with their number, which the manual shows, and which 0.5.0 obeys. Any other has
//! only the label.

use crate::ServiceSpec;

/// Holds the replicas that the service gets when it is started.
pub const STOPPED_LABEL: &str = "skep.stopped";
/// Marks a service that a failed restore has stopped, and that the next restore starts again.
pub const RESTORING_LABEL: &str = "skep.stopped-by-restore";
/// Does the same for a global service, which has no replicas. No node meets it.
const RESTORING_CONSTRAINT: &str = "node.id==stopped-by-restore";
/// Marks a service that runs once, and that the leader has stopped with the removal of its node.
pub const NODE_REMOVED_LABEL: &str = "skep.stopped-by-removal";

impl ServiceSpec {
    /// Returns the replicas of a stopped service before its stop, and `None` for any other.
    pub fn stopped_replicas(&self) -> Option<u64> {
        let replicas = self.labels.get(STOPPED_LABEL)?.parse().ok();
        replicas.filter(|_| self.mode.replicated.is_some() && self.mode.replicas() == 0)
    }

    pub fn is_stopped(&self) -> bool {
        match self.mode.replicated {
            Some(_) => self.stopped_replicas().is_some(),
            None => self.labels.contains_key(STOPPED_LABEL),
        }
    }

    /// Returns false for a service that its owner has stopped, whose ports others may then publish, as
    /// under Docker. A restore must be able to start its services again, so those keep theirs.
    pub fn holds_its_ports(&self) -> bool {
        !self.is_stopped() || self.is_stopped_for_restore()
    }

    /// Stops the service, unless it is scaled to 0.
    pub fn stop(&mut self) {
        let replicas = self.mode.replicas();
        if self.mode.replicated.is_none() {
            self.labels.insert(STOPPED_LABEL.to_owned(), 1.to_string());
        } else if replicas > 0 {
            self.labels
                .insert(STOPPED_LABEL.to_owned(), replicas.to_string());
            self.set_replicas(0);
        }
    }

    /// Undoes [`Self::stop`].
    pub fn start(&mut self) {
        if let Some(replicas) = self.stopped_replicas() {
            self.set_replicas(replicas);
        }
        self.labels.remove(STOPPED_LABEL);
    }

    /// Stops a service whose work would otherwise be repeated on another node.
    pub fn stop_with_node(&mut self) {
        self.stop();
        self.labels
            .insert(NODE_REMOVED_LABEL.to_owned(), true.to_string());
    }

    /// Undoes [`Self::stop_with_node`] if this spec forces an update of `before`. Its owner has not
    /// stopped the service, and now asks for another run.
    pub fn start_if_forced(&mut self, before: &Self) {
        if self.task_template.force_update != before.task_template.force_update
            && self.labels.remove(NODE_REMOVED_LABEL).is_some()
        {
            self.start();
        }
    }

    /// Stops a service, and records in it that a restore has done so. A job stays as it is, because an
    /// update would run it again, and so does a service that its owner has stopped.
    pub fn stop_for_restore(&mut self) {
        if self.mode.global.is_some() && !self.is_stopped_for_restore() {
            let placement = self.task_template.placement.get_or_insert_default();
            placement.constraints.push(RESTORING_CONSTRAINT.to_owned());
        } else if self.mode.replicated.is_some() && self.mode.replicas() > 0 {
            self.stop();
            self.labels
                .insert(RESTORING_LABEL.to_owned(), "true".to_owned());
        }
    }

    pub fn is_stopped_for_restore(&self) -> bool {
        let placement = self.task_template.placement.iter();
        let mut constraints = placement.flat_map(|placement| &placement.constraints);
        constraints.any(|constraint| constraint == RESTORING_CONSTRAINT)
            || self.stopped_replicas().is_some() && self.labels.contains_key(RESTORING_LABEL)
    }

    /// Undoes [`Self::stop_for_restore`].
    pub fn start_after_restore(&mut self) {
        if self.labels.remove(RESTORING_LABEL).is_some() {
            self.start();
        }
        if let Some(placement) = &mut self.task_template.placement {
            placement
                .constraints
                .retain(|constraint| constraint != RESTORING_CONSTRAINT);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AUTOSCALE_PREFIX, ReplicatedService};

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
