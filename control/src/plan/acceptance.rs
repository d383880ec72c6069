//! Lets a service start on the data that is there now, or without any.
//!
//! Invariant: this is the only request that makes the fleet give up the data for which a task waits.
//! It changes no file.

use super::*;
use crate::state::DatasetDrafts;
use crate::volumes::Dataset;
use crate::volumes::known::titles;
use skep_model::data_terms::KnownCopy;
use skep_model::error::ApiError;
use skep_model::stack::StackHistory;

/// What an accepted request changes.
#[derive(Default)]
pub(crate) struct Acceptance {
    pub(crate) changes: Vec<Change>,
    /// One for each volume or path that the service has waited for.
    pub(crate) sentences: Vec<String>,
}

pub(crate) fn accept_data(input: PlanInput<'_>, service: &Service) -> Result<Acceptance, ApiError> {
    let state = input.state;
    let tasks = || state.assignments_of(&service.id);
    let mut all: BTreeSet<String> = tasks().flat_map(|task| titles(state, task)).collect();
    let volumes = tasks().flat_map(|task| volumes::of_task(state, task));
    all.extend(volumes.map(|volume| volume.name));
    let paths = host_paths(&service.spec.labels, &service.spec.task_template);
    all.extend(paths.into_iter().map(|(path, _)| path.to_owned()));

    let mut acceptance = Acceptance::default();
    let mut datasets = DatasetDrafts::new(state);
    for title in &all {
        acceptance.other_data(input, title, datasets.edit(title));
        acceptance.lost_volume(state, service, title, datasets.edit(title));
        acceptance.lost_path(input, title)?;
    }
    // Backups no longer wait for the directories on removed nodes.
    for (title, _) in state.data_mounts(&service.spec.name) {
        let mounts = datasets.edit(title).mounts.iter_mut();
        for mount in mounts.filter(|mount| mount.service == service.spec.name) {
            mount.nodes.retain(|node| state.node(node).is_some());
        }
    }
    for change in datasets.take_changes() {
        acceptance.changes.push(change?);
    }
    acceptance.changed_data(state, service)?;

    // A task whose start was refused may have no attempt left, or a long pause before the next.
    let has_failed = |task: &&Assignment| {
        let observed = input.observed(task).filter(|_| task.is_live());
        observed.is_some_and(|observed| observed.has_failed() && !observed.is_running())
    };
    if !acceptance.sentences.is_empty() {
        let stops = tasks().filter(has_failed).map(|task| Change::SetDesired {
            assignment: task.id.clone(),
            desired: TaskState::Shutdown,
        });
        acceptance.changes.extend(stops);
        acceptance.changes.extend(
            service
                .resumed_update()
                .map(|status| Change::SetUpdateStatus {
                    service: service.id.clone(),
                    status,
                }),
        );
    }
    Ok(acceptance)
}

impl Acceptance {
    /// Forgets the identity that a node's copy no longer has. The record then takes the one that is there.
    fn other_data(&mut self, input: PlanInput<'_>, title: &str, record: &mut Dataset) {
        let lacking = known_data::lacking_holders(input, title);
        for (holder, copy) in &mut record.identities {
            let is_gone = lacking.iter().any(|node| node.id == *holder);
            if is_gone {
                self.sentences.push(format!("Volume {title} starts empty."));
            } else if copy.mismatch.is_some() {
                self.sentences
                    .push(format!("The data that is in {title} now is the right one."));
            } else {
                continue;
            }
            *copy = KnownCopy {
                may_start_empty: is_gone,
                ..KnownCopy::default()
            };
        }
    }

    /// Forgets the copies on removed nodes, and that the service has started without one.
    fn lost_volume(&mut self, state: &State, service: &Service, name: &str, record: &mut Dataset) {
        let removed = record
            .copies
            .extract_if(.., |copy| state.node(&copy.node).is_none());
        for copy in removed {
            self.sentences.push(format!(
                "Volume {name} does without its data on {}.",
                copy.hostname
            ));
        }
        let own = record.separations.extract_if(.., |separation| {
            separation.user.service == service.spec.name
        });
        for separation in own {
            self.sentences.push(format!(
                "Volume {name} does without its data on {}.",
                separation.from_hostname
            ));
        }
    }

    /// Has a directory made again that its node has lost, and forgets one that was on a removed node.
    fn lost_path(&mut self, input: PlanInput<'_>, path: &str) -> Result<(), ApiError> {
        let state = input.state;
        let Some(stored) = state.record::<HostPath>(path) else {
            return Ok(());
        };
        let mut record = stored.clone();
        record.nodes.retain(|node, _| state.node(node).is_some());
        let known = known_data::holders(input, path)
            .into_iter()
            .map(|node| &node.id);
        for node in stored.nodes.keys().chain(known) {
            let answer = host_paths::answer(input, node, path, record.round);
            if matches!(answer, Some(PathState::Missing { .. })) && state.node(node).is_some() {
                record.nodes.insert(node.clone(), PathRole::Creating);
            }
        }
        if record != stored {
            self.sentences
                .push(format!("{path} does without the files that it has had."));
            self.changes.extend(state.put_record(path, &record)?);
        }
        Ok(())
    }

    /// Lets the image to which the fleet has rolled back start on data that the newer one has changed.
    fn changed_data(&mut self, state: &State, service: &Service) -> Result<(), ApiError> {
        let Some(stack) = service.spec.labels.get(STACK_LABEL) else {
            return Ok(());
        };
        let mut history: StackHistory = state.record(stack).unwrap_or_default();
        let has_failed = history
            .current()
            .is_some_and(|current| current.status != skep_model::stack::RevisionStatus::Deployed);
        if has_failed && history.rollout.unchanged_data.remove(&service.spec.name) {
            self.sentences
                .push("The older image starts on the data as it is.".to_owned());
            self.changes.extend(state.put_record(stack, &history)?);
        }
        Ok(())
    }
}
