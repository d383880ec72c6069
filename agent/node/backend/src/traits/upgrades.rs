//! The operations on upgrades.

use crate::Handle;
use skep_base::error::Result;
use skep_model::{UpgradeOrder, UpgradeReport};

/// This agent's part in an upgrade.
pub trait Upgrades: Handle {
    /// Continues the agent upgrade that the leader has requested, and returns its progress.
    fn upgrade_agent(&self, order: UpgradeOrder) -> later!(Result<UpgradeReport>);
}
