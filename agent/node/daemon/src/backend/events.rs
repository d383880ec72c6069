//! Implements [`Events`] with the event log and the history.

use super::Node;
use skep_backend::{Event, EventSubscription, Events};
use skep_base::error::Result;
use skep_model::WallTime;
use skep_types::history::{HistoryQuery, NodeHistory};

impl Events for Node {
    fn events(&self, since: Option<WallTime>) -> EventSubscription {
        self.subsystems.events.log.watch(since)
    }

    async fn history(&self, query: HistoryQuery) -> Result<NodeHistory> {
        self.subsystems.history.read(query).await
    }

    fn publish(&self, event: Event) {
        self.subsystems.events.publish(event);
    }
}
