//! Finds out whether a service's new image has changed the service's data, so that the leader knows
//! whether the older image may return by itself.
//!
//! A *trial* begins when a container starts with another image than the service's container before it.
//! It ends at the first change.
//!
//! Invariant: the report calls data unchanged only if this agent has read all of it, both before the
//! image first ran and afterwards. What it cannot compare counts as changed.

use super::Executor;
use super::data_report::{StartOrder, titles};
use crate::container::Container;
use crate::container::record::Record;
use crate::fingerprint::Fingerprint;
use skep_base::error::{Error, Result};
use skep_base::mutex::lock;
use skep_base::threads::{spawn, unblock};
use skep_model::ContainerId;
use skep_model::data_report::ImageChange;
use skep_model::data_terms::accept_command;
use skep_oci::task::{SERVICE_NAME_LABEL, is_one_off_container};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The pause between two looks at the data doubles up to this, since most changes come with the start.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// The looks of one trial. They cover the longest rollout and its probation, about 45 minutes.
const LOOKS_MAX: usize = 96;

/// The latest trial of each service, by its name.
#[derive(Default)]
pub(super) struct ImageTrials {
    by_service: Mutex<BTreeMap<String, Arc<Trial>>>,
    /// The containers with data that this agent has created, and that have yet to start. Any other may have
    /// run, because a power cut takes the record of a start.
    unstarted: Mutex<BTreeSet<ContainerId>>,
}

struct Trial {
    service: String,
    image_id: String,
    /// The directories and files that the earlier container has had too.
    places: Vec<PathBuf>,
    before: Fingerprint,
    is_changed: AtomicBool,
}

/// What matters of a service's container that has run before.
struct EarlierRun {
    record: Record,
    is_running: bool,
}

fn service_of(record: &Record) -> Option<&String> {
    let labels = &record.create.config.labels;
    let is_of_release = record.task.is_some() && !is_one_off_container(labels);
    labels.get(SERVICE_NAME_LABEL).filter(|_| is_of_release)
}

impl Executor {
    pub(super) fn note_creation(&self, record: &Record) {
        if service_of(record).is_some() && titles(record).next().is_some() {
            let existing: BTreeSet<ContainerId> = self
                .inner
                .containers
                .all()
                .iter()
                .map(|container| container.id.clone())
                .collect();
            let mut unstarted = lock(&self.inner.trials.unstarted);
            unstarted.retain(|id| existing.contains(id));
            unstarted.insert(record.id.clone());
        }
    }

    /// Returns a container of the service that runs, or else the one that has started last.
    fn latest_run(&self, service: &String) -> Option<EarlierRun> {
        let unstarted = lock(&self.inner.trials.unstarted).clone();
        let containers = self.inner.containers.all().into_iter();
        let own = containers.filter(|container| {
            service_of(&container.lock().record) == Some(service)
                && !unstarted.contains(&container.id)
        });
        let latest = own.max_by_key(|container| {
            let inner = container.lock();
            // A board without a clock repeats its times, so a project's own order comes first.
            (
                inner.state.is_running(),
                inner.record.turn,
                inner.record.created,
            )
        })?;
        let inner = latest.lock();
        Some(EarlierRun {
            record: inner.record.clone(),
            is_running: inner.state.is_running(),
        })
    }

    /// Begins a trial if the container that is about to start has a new image. Blocks.
    pub(super) fn begin_trial(&self, record: &Record) {
        let Some(service) = service_of(record).filter(|_| titles(record).next().is_some()) else {
            return;
        };
        let earlier = self.latest_run(service);
        lock(&self.inner.trials.unstarted).remove(&record.id);
        let current = lock(&self.inner.trials.by_service).get(service).cloned();
        if current
            .as_ref()
            .is_some_and(|trial| trial.image_id == record.image_id)
        {
            return;
        }
        current.iter().for_each(|trial| self.end_trial(trial));
        // The writes of a container that still runs could not be distinguished from the new one's.

        let Some(earlier) = earlier
            .filter(|earlier| !earlier.is_running && earlier.record.image_id != record.image_id)
        else {
            return;
        };
        let common =
            titles(record).filter(|title| titles(&earlier.record).any(|had| had == *title));
        let Some(places) = common
            .map(|title| self.place_of(title))
            .collect::<Option<Vec<_>>>()
        else {
            return;
        };
        let Some(before) = Fingerprint::of(&places) else {
            return;
        };
        let trial = Arc::new(Trial {
            service: service.clone(),
            image_id: record.image_id.clone(),
            places,
            before,
            is_changed: AtomicBool::new(false),
        });
        lock(&self.inner.trials.by_service).insert(service.clone(), trial.clone());
        let identities = &self.inner.mounts.volumes.identities;
        let change = ImageChange {
            from: earlier.record.create.config.image,
            to: record.create.config.image.clone(),
        };
        identities.note_unchanged(service, Some(change));
        spawn(self.clone().follow_trial(trial)).detach();
    }

    /// A container that runs can change its data at any time, without any event.
    async fn follow_trial(self, trial: Arc<Trial>) {
        let mut pause = Duration::from_millis(500);
        for _ in 0..LOOKS_MAX {
            smol::Timer::after(pause).await;
            if !self.is_current(&trial) {
                return;
            }
            self.look(&trial).await;
            pause = PAUSE_MAX.min(pause * 2);
        }
        self.end_trial(&trial);
    }

    fn is_current(&self, trial: &Arc<Trial>) -> bool {
        let trials = lock(&self.inner.trials.by_service);
        trials
            .get(&trial.service)
            .is_some_and(|current| Arc::ptr_eq(current, trial))
    }

    fn end_trial(&self, trial: &Arc<Trial>) {
        if self.is_current(trial) {
            lock(&self.inner.trials.by_service).remove(&trial.service);
            self.inner
                .mounts
                .volumes
                .identities
                .note_unchanged(&trial.service, None);
        }
    }

    /// Returns true if the data has changed, now or earlier.
    async fn look(&self, trial: &Arc<Trial>) -> bool {
        if trial.is_changed.load(Ordering::Relaxed) {
            return true;
        }
        let looked_at = trial.clone();
        if unblock(move || Fingerprint::of(&looked_at.places)).await == Some(trial.before) {
            return false;
        }
        if self.is_current(trial) {
            self.inner
                .mounts
                .volumes
                .identities
                .note_unchanged(&trial.service, None);
            self.send_data_report().await;
        }
        trial.is_changed.store(true, Ordering::Relaxed);
        true
    }

    /// Brings the report up to date. A failure of one service decides about all of its project.
    pub(super) async fn review_trials(&self) {
        let trials: Vec<_> = lock(&self.inner.trials.by_service)
            .values()
            .cloned()
            .collect();
        for trial in trials {
            self.look(&trial).await;
        }
    }

    /// Fails if the newer image has changed the data after all, since the leader has decided to return to
    /// this container's.
    pub(super) async fn check_data_is_unchanged(
        &self,
        container: &Container,
        order: &StartOrder,
    ) -> Result<()> {
        let trial = lock(&self.inner.trials.by_service)
            .get(&order.service)
            .cloned();
        let trial = trial.filter(|trial| trial.image_id != container.lock().record.image_id);
        match trial {
            Some(trial) if self.look(&trial).await => Err(Error::conflict(format!(
                "the newer image has changed the data of {} just before its rollback: deploy a \
                 correction, restore the data, or start the older image on it with `{}`",
                order.service,
                accept_command(&order.service, &order.labels)
            ))),
            _ => Ok(()),
        }
    }
}
