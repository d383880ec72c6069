//! The operations on stacks.

use crate::Handle;
use skep_base::error::Result;
use skep_model::stack::{StackReport, StackRequest};
use std::collections::BTreeMap;

/// Stacks, and the bundles that carry them.
pub trait Stacks: Handle {
    /// Deploys or rolls back a whole stack. Resolves when the result is durable.
    fn change_stack(&self, request: StackRequest) -> later!(Result<StackReport>);
    /// Decrypts a bundle's secrets. Returns `NotFound` if the swarm keeps no passphrase.
    fn decrypt_bundle_secrets(
        &self,
        encrypted: String,
    ) -> later!(Result<BTreeMap<String, Vec<u8>>>);
    /// Returns false if this node refuses all requests of workers, also for signed bundles.
    fn takes_worker_bundles(&self) -> bool;
}
