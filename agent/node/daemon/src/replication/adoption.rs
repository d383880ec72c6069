//! Checks that a directory can be copied into a volume, before the leader stops its writers.

use super::*;

/// The latest result for one volume, or `None` before the first.
#[derive(Default)]
pub(super) struct Check {
    result: Option<Result<(), String>>,
}

impl Replication {
    /// Starts the checks that are due, and adds their results to the notes.
    pub(super) fn check_adoptions(
        &self,
        table: &mut Table,
        reports: &CopyReports,
        notes: &mut StorageNotes,
    ) {
        let orders = &table.orders;
        for (name, record) in orders
            .volumes
            .iter()
            .filter(|(_, record)| record.primary == orders.node)
        {
            let adoption = orders.adoptions.get(name);
            // The leader must keep a removed volume's record until this node's copy of it is gone.
            let has_copy = reports
                .get(name)
                .is_some_and(|report| !report.held.is_empty());
            if adoption.is_some() || record.is_removed && (has_copy || table.busy.contains(name)) {
                notes.volumes.entry(name.clone()).or_default().is_busy = true;
            }
            if adoption.is_some_and(|adoption| adoption.is_unchecked) {
                let check = table
                    .adoption_checks
                    .entry(name.clone())
                    .or_insert_with(|| {
                        threads::spawn(self.clone().repeat_check(name.clone(), record.epoch))
                            .detach();
                        Check::default()
                    });
                let noted = notes.volumes.entry(name.clone()).or_default();
                noted.adoption_check.clone_from(&check.result);
            }
        }
    }

    /// Checks for as long as the leader waits, because the owner may free space meanwhile.
    async fn repeat_check(self, name: String, epoch: Epoch) {
        let waiting = || {
            let table = lock(&self.shared.table);
            let is_same = table
                .orders
                .volumes
                .get(&name)
                .is_some_and(|record| record.epoch == epoch);
            let adoption = table.orders.adoptions.get(&name);
            adoption
                .filter(|adoption| adoption.is_unchecked && is_same)
                .cloned()
        };
        while let Some(adoption) = waiting() {
            let executor = self.shared.executor.clone();
            let checked =
                threads::unblock(move || executor.check_adoption(adoption.paths.values())).await;
            let result = Some(checked.map_err(|error| error.message));
            lock(&self.shared.table)
                .adoption_checks
                .insert(name.clone(), Check { result });
            self.wake();
            let began = Instant::now();
            while began.elapsed() < RETRY && waiting().is_some() {
                smol::Timer::after(POLL).await;
            }
        }
        lock(&self.shared.table).adoption_checks.remove(&name);
        self.wake();
    }
}
