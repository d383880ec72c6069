//! Implements [`Alerts`] with `health`.

use super::Node;
use skep_backend::Alerts;
use skep_base::error::Result;
use skep_control::health::SentAlerts;
use skep_types::condition::Conditions;

impl Alerts for Node {
    async fn conditions(&self, with_counts: bool) -> Result<Conditions> {
        crate::health::report(&self.workflows.health, with_counts).await
    }

    async fn test_alerts(&self) -> Result<Vec<String>> {
        crate::health::test(&self.workflows.health).await
    }

    async fn adopt_alerts(&self, sent: SentAlerts) -> Result<()> {
        crate::health::adopt(&self.workflows.health, sent).await
    }
}
