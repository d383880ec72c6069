//! The operations on events and the history.

use crate::{Event, EventSubscription, Handle};
use skep_base::error::Result;
use skep_model::WallTime;
use skep_types::history::{HistoryQuery, NodeHistory};

/// This node's events and its history.
pub trait Events: Handle {
    /// Returns the retained events from `since` on, and a stream of future events.
    fn events(&self, since: Option<WallTime>) -> EventSubscription;
    /// Reads this node's history, which survives restarts.
    fn history(&self, query: HistoryQuery) -> later!(Result<NodeHistory>);
    /// Publishes an event. The image routes use it for pull, load, tag and others.
    fn publish(&self, event: Event);
}
