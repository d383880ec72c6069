//! The operations on conditions and alerts.

use crate::Handle;
use skep_base::error::Result;
use skep_control::health::SentAlerts;
use skep_types::condition::Conditions;

/// The swarm's conditions, and the alerts about them.
pub trait Alerts: Handle {
    /// Judges the swarm now, with what this node knows. Fails unless it is a manager.
    fn conditions(&self, with_counts: bool) -> later!(Result<Conditions>);
    /// Calls the webhook and the heartbeat URL, and returns a line for each.
    fn test_alerts(&self) -> later!(Result<Vec<String>>);
    /// Takes over the alerts that another manager has sent, on the leader. Resolves when they are
    /// stored.
    fn adopt_alerts(&self, sent: SentAlerts) -> later!(Result<()>);
}
