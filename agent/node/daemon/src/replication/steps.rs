//! Takes the steps that `control` derives from a volume's record.

use super::*;
use skep_model::replication::Mark;
use skep_replica::Unsent;

pub(super) struct Failure {
    epoch: Epoch,
    message: String,
    at: Instant,
}

/// A step, and what this node knew when it was due.
struct Duty {
    step: Step,
    name: String,
    record: ReplicatedVolume,
    held: Holdings,
    own: NodeId,
    adoption: Option<Adoption>,
}

impl Replication {
    pub(super) fn start_steps(&self, table: &mut Table, reports: &mut CopyReports) {
        let mut failures = std::mem::take(&mut table.errors);
        for (name, report) in reports {
            let record = table.orders.volumes.get(name);
            let Some((record, step)) = record.zip(table.orders.step(name, report)) else {
                continue;
            };
            let adoption = table
                .orders
                .adoptions
                .get(name)
                .filter(|_| !report.held.has_directory);
            if adoption.is_some_and(|adoption| !adoption.is_quiet) {
                continue;
            }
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
                let duty = Duty {
                    step,
                    name: name.clone(),
                    record: record.clone(),
                    held: report.held,
                    own: table.orders.node.clone(),
                    adoption: adoption.cloned(),
                };
                threads::spawn(self.clone().take(duty)).detach();
            }
        }
    }

    async fn take(self, duty: Duty) {
        // Closes the volume, which is busy now.
        self.survey(&lock(&self.shared.table));
        let this = self.clone();
        let name = duty.name.clone();
        let epoch = duty.record.epoch;
        let result = async {
            if matches!(
                duty.step,
                Step::SetAside | Step::Demote | Step::RemovePrimary
            ) {
                self.stop_writers(&name).await?;
            }
            threads::unblock(move || this.perform(&duty)).await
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
        self.shared.points_changed.raise();
    }

    async fn stop_writers(&self, name: &str) -> Result<()> {
        for writer in self.shared.primaries.writers(name) {
            // It may have stopped by itself.
            let _ = self.shared.executor.stop_writer(&writer.name).await;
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
    fn perform(&self, duty: &Duty) -> Result<()> {
        let Duty {
            name, record, held, ..
        } = duty;
        let primaries = &self.shared.primaries;
        let store = self.store()?;
        let mark = Mark {
            epoch: record.epoch,
            seal: None,
        };
        let number = record.epoch.number;
        match duty.step {
            Step::Mark => match &duty.adoption {
                Some(adoption) => {
                    primaries.adopt(name, mark, &record.labels, &adoption.paths)?;
                    let paths: Vec<_> = adoption.paths.values().collect();
                    log::info!("volume {name} starts with a copy of {paths:?}");
                }
                None => primaries.mark(name, mark, &record.labels)?,
            },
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
                if let Some(epoch) = held.rejoining_epoch(&duty.own, record) {
                    match self.keep_unsent(name, epoch, record) {
                        Ok(()) => {
                            store.take_tree(
                                name,
                                &primaries.data_dir(name),
                                replica_epoch(epoch),
                            )?;
                            return primaries.delete(name);
                        }
                        Err(error) => log::warn!("volume {name} is kept whole: {error}"),
                    }
                }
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
                store.release_built(name)?;
                log::warn!(
                    "volume {name}: this node's replica has writes that the primary lacks, and is kept as \
                     volume {aside}"
                );
            }
            Step::RemovePrimary => primaries.delete(name)?,
            Step::RemoveReplica => match held.primary {
                Some(mark) if mark.epoch == record.epoch => store.release_promoted(
                    name,
                    &primaries.data_dir(name),
                    replica_epoch(mark.epoch),
                    &primaries.witnesses_file(name),
                )?,
                Some(_) => store.release_built(name)?,
                None => store.release(name)?,
            },
            Step::Fail => {
                return Err(Error::not_found(
                    "the copy that was to become the primary is gone: choose another with `skep \
                     volume promote`",
                ));
            }
        }
        Ok(())
    }

    /// Keeps the files of a replaced primary that no other node received, if there are any. Blocks.
    fn keep_unsent(&self, name: &str, epoch: Epoch, record: &ReplicatedVolume) -> Result<()> {
        let primaries = &self.shared.primaries;
        let rounds = primaries.rounds_dir(name);
        let states = if record.epoch.number == epoch.number + 1 {
            vec![rounds.join(record.primary.as_str())]
        } else {
            // Any of its replicas may have been the one that was promoted.
            let all = std::fs::read_dir(&rounds)?
                .flatten()
                .map(|entry| entry.path());
            all.filter(|path| path.is_dir()).collect()
        };
        let unsent = Unsent::find(
            &primaries.data_dir(name),
            replica_epoch(epoch),
            &states,
            &primaries.witnesses_file(name),
        )?;
        if unsent.is_empty() {
            log::info!("volume {name}: this node had sent all its files, and becomes a replica");
            return Ok(());
        }
        let aside = primaries.diverged_name(name);
        primaries.install(&aside, None, &BTreeMap::new(), |data| unsent.copy_to(data))?;
        log::warn!(
            "volume {name}: this node becomes a replica, and keeps the files that it had not sent \
             as volume {aside}"
        );
        Ok(())
    }
}
