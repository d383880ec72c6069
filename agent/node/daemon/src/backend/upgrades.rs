//! Implements [`Upgrades`] with `upgrade`.

use super::Node;
use skep_backend::Upgrades;
use skep_base::error::Result;
use skep_model::{UpgradeOrder, UpgradeReport};

impl Upgrades for Node {
    async fn upgrade_agent(&self, order: UpgradeOrder) -> Result<UpgradeReport> {
        // A task of its own, so that a lost connection cannot interrupt it halfway.
        let upgrader = self.workflows.upgrader.clone();
        let (sender, report) = smol::channel::bounded(1);
        let obey = async move { sender.try_send(upgrader.obey(order).await) };
        skep_base::threads::spawn(obey).detach();
        let report = report.recv().await;
        report.map_err(|_| crate::engine_handle::stopping_error())
    }
}
