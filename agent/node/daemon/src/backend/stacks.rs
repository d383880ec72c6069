//! Implements [`Stacks`] with `stacks`.

use super::Node;
use skep_backend::Stacks;
use skep_base::error::Result;
use skep_model::stack::{StackReport, StackRequest};
use std::collections::BTreeMap;

impl Stacks for Node {
    async fn change_stack(&self, request: StackRequest) -> Result<StackReport> {
        self.workflows.stacks.change(request).await
    }

    async fn decrypt_bundle_secrets(&self, encrypted: String) -> Result<BTreeMap<String, Vec<u8>>> {
        self.workflows.stacks.decrypt_secrets(encrypted).await
    }

    fn takes_worker_bundles(&self) -> bool {
        self.subsystems.takes_worker_bundles
    }
}
