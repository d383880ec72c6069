//! Publishes the events that come from neither the engine nor the executor.

use crate::history::History;
use skep_backend::{Event, EventLog};

#[derive(Clone)]
pub(super) struct EventPublisher {
    pub(super) log: EventLog,
    pub(super) history: History,
}

impl EventPublisher {
    /// Sends `event` to the watchers. The history keeps it too, if it is about a bundle.
    pub(super) fn publish(&self, event: Event) {
        self.history.record_bundle(&event);
        self.log.publish(event);
    }
}
