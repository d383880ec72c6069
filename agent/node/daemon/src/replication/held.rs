//! Tells a node that restores the swarm which copies this node has.

use super::*;
use skep_model::backup::HeldCopy;

impl Replication {
    pub(crate) fn held_copies(&self) -> BTreeMap<String, HeldCopy> {
        let mut copies = BTreeMap::new();
        for (name, report) in self.survey(&lock(&self.shared.table)) {
            let CopyReport { held, changed, .. } = report;
            if !held.is_empty() {
                copies.insert(name, HeldCopy { held, changed });
            }
        }
        copies
    }
}
