//! Deletes the local restore points that the leader no longer has.

use super::*;

/// Returns `None` while this node does not know which points it must keep.
fn wanted(table: &Table) -> Option<BTreeSet<String>> {
    let mut sessions = table.orders.local_points.clone()?;
    sessions.extend(table.point_orders.sessions());
    Some(sessions)
}

impl Replication {
    pub(super) fn delete_local_points(&self, table: &mut Table) {
        let kept = wanted(table);
        if kept == table.kept_points {
            return;
        }
        table.kept_points = kept;
        let this = self.clone();
        threads::unblock(move || this.delete_unwanted_points()).detach();
    }

    /// Blocks.
    pub(super) fn delete_unwanted_points(&self) {
        let staging = self.shared.executor.restore_staging();
        for session in staging.sessions().iter().filter(|session| session.is_point) {
            let kept = wanted(&lock(&self.shared.table));
            if kept.is_some_and(|kept| !kept.contains(&session.id)) {
                staging.discard(session);
            }
        }
    }
}
