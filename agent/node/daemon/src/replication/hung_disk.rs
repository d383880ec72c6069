//! Gives up the primaries of a node whose disk hangs, so that the leader can fail them over.
//!
//! Invariant: the leader hears of the hang only after the containers that it may replace are killed.

use super::*;
use skep_model::replication::Fault;

impl Replication {
    /// Notes since when writes to the disk have hung, or that they no longer do. Touches no disk.
    pub(crate) fn set_hung(&self, since: Option<Instant>) {
        let mut table = lock(&self.shared.table);
        if table.hung_since.is_some() == since.is_some() {
            return;
        }
        table.hung_since = since.map(synced_at);
        // Closes the volumes, so that no container takes the place of a killed one.
        self.survey(&table);
        let volumes = &table.orders.volumes;
        let fails_over = |group: &str| {
            let mut records = volumes.values();
            records.any(|record| record.group == group && record.options.is_auto_failover)
        };
        for (name, record) in volumes.iter().filter(|_| since.is_some()) {
            if record.primary == table.orders.node && fails_over(&record.group) {
                self.shared.executor.kill_writers(name);
            }
        }
        self.wake();
    }
}

/// The rounds cannot report it: they hang too, or find the volume idle.
pub(super) fn note(table: &Table, reports: &mut CopyReports, notes: &mut StorageNotes) {
    let Some(since) = table.hung_since else {
        return;
    };
    notes.is_disk_hung = true;
    for link in reports
        .values_mut()
        .flat_map(|report| report.links.values_mut())
    {
        let message = "writes to the primary's disk hang: see `skep volume ps`";
        link.fault = Some((Fault::PrimaryIsReadOnly(since), message.into()));
    }
}
