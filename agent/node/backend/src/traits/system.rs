//! The operations on the agent itself.

use crate::{Handle, NodeInfo};

/// What the agent reports about itself.
pub trait System: Handle {
    /// Returns the node's data for `info`, `version` and `ping`.
    fn info(&self) -> later!(NodeInfo);
    /// Counts an API response with this HTTP status.
    fn record_response(&self, status: u16);
}
