//! Takes the steps that `control` derives from a volume's record.

use super::*;
use skep_control::model::replication::{Mark, Step};

pub(super) struct Failure {
    epoch: Epoch,
    message: String,
    at: Instant,
}

impl Replication {
    pub(super) fn start_steps(&self, table: &mut Table, reports: &mut CopyReports) {
        let mut failures = std::mem::take(&mut table.errors);
        for (name, report) in reports {
            let record = table.orders.volumes.get(name);
            let Some((record, step)) =
                record.and_then(|it| Some((it, report.held.step(&table.orders.node, it)?)))
            else {
                continue;
            };
            let failure = failures.remove(name).filter(|it| it.epoch == record.epoch);
            report.error = failure.as_ref().map(|it| (it.epoch, it.message.clone()));
            let is_due = failure.as_ref().is_none_or(|it| it.at.elapsed() >= RETRY);
            table.errors.extend(failure.map(|it| (name.clone(), it)));
            let has_round = table.senders.iter().any(|it| it.volumes.contains_key(name))
                || table
                    .receivers
                    .iter()
                    .any(|it| it.volumes.contains_key(name));
            if is_due && !has_round && table.busy.insert(name.clone()) {
                threads::spawn(self.clone().take(step, name.clone(), record.clone())).detach();
            }
        }
    }

    async fn take(self, step: Step, name: String, record: ReplicatedVolume) {
        // Closes the volume, which is busy now.
        self.survey(&lock(&self.shared.table));
        let this = self.clone();
        let volume = name.clone();
        let epoch = record.epoch;
        let result = async {
            if matches!(step, Step::SetAside | Step::Demote | Step::RemovePrimary) {
                self.stop_writers(&name).await?;
            }
            threads::unblock(move || this.perform(step, &volume, &record)).await
        }
        .await;
        let mut table = lock(&self.shared.table);
        table.busy.remove(&name);
        let before = table.errors.remove(&name);
        if let Err(Error { message, .. }) = result {
            if before.is_none_or(|it| it.message != message) {
                log::error!("volume {name}: {message}");
            }
            table.errors.insert(
                name,
                Failure {
                    epoch,
                    message,
                    at: Instant::now(),
                },
            );
        }
        self.wake();
    }

    async fn stop_writers(&self, name: &str) -> Result<()> {
        for writer in self.shared.primaries.writers(name) {
            // It may have stopped by itself.
            let _ = self.shared.executor.stop(&writer.name, "", None).await;
        }
        let left = self.shared.primaries.writers(name).pop();
        left.map_or(Ok(()), |it| {
            Err(Error::conflict(format!(
                "container {} still uses it: stop that",
                it.name
            )))
        })
    }

    /// Blocks.
    fn perform(&self, step: Step, name: &str, record: &ReplicatedVolume) -> Result<()> {
        let primaries = &self.shared.primaries;
        let store = self.store()?;
        let mark = Mark {
            epoch: record.epoch,
            seal: None,
        };
        let number = record.epoch.number;
        match step {
            Step::Mark => primaries.mark(name, mark, &record.labels)?,
            Step::Promote => {
                primaries.install(name, Some(mark), &record.labels, |data| {
                    store.build_tree(name, data)
                })?;
                log::info!("volume {name}: this node's replica is the primary of epoch {number}");
            }
            Step::Demote => {
                store.take_tree(name, &primaries.data_dir(name), replica_epoch(record.epoch))?;
                primaries.delete(name)?;
                log::info!("volume {name} has moved to {}", record.primary_name);
            }
            Step::SetAside => {
                let aside = primaries.set_aside(name)?;
                log::warn!(
                    "volume {name}: this node's data is not that of epoch {number}, and is kept \
                     as volume {aside}"
                );
            }
            Step::SetReplicaAside => {
                let aside = primaries.diverged_name(name);
                primaries.install(&aside, None, &BTreeMap::new(), |data| {
                    store.build_tree(name, data)
                })?;
                store.remove(name)?;
                log::warn!(
                    "volume {name}: this node's replica has another history, and is kept as \
                     volume {aside}"
                );
            }
            Step::RemovePrimary => primaries.delete(name)?,
            Step::RemoveReplica => store.remove(name)?,
            Step::Fail => {
                return Err(Error::not_found(
                    "the copy that was to become the primary is gone: choose another with `skep \
                     volume promote`",
                ));
            }
        }
        Ok(())
    }
}
