//! Finds the services that the leader does not roll back by itself, because their data has changed.
//!
//! A step that has begun has changed the data, and so may a new image. The older version may refuse
//! that data, or damage it. Only the owner can choose between that and a correction.
//!
//! Invariant: the failed revision stays the current one, and each leader finds the same services from
//! the history and the tasks.

use super::*;
use crate::state::spec_diff::is_same_task;
use crate::volumes::points;
use skep_model::data_report::data_title;
use skep_model::stack::{StackContent, StackHistory};

/// The part of a project that stays at its current revision when that fails.
#[derive(Debug)]
pub(crate) struct KeptServices {
    /// The revision to which the other services return.
    pub(crate) target: u64,
    /// The steps that have started, and that the target lacks or has with another task.
    steps: BTreeSet<String>,
    /// The services whose new images have changed their data, or may have, or that have written to another source.
    writers: BTreeSet<String>,
    /// Those steps, what they depend on and what depends on them, and those writers with all services
    /// whose older images would meet their data. A service that only the target has stays removed.
    services: BTreeSet<String>,
    /// What precedes the name that a service has in the project's files.
    prefix: String,
}

impl KeptServices {
    /// Returns `None` if the leader may roll back the whole stack, or has no revision to return to.
    pub(crate) fn find(
        state: &State,
        stack: &str,
        history: &StackHistory,
        steps: &Steps,
    ) -> Option<Self> {
        if history.rollout.rolls_back_steps {
            return None;
        }
        let target = history.automatic_target()?;
        let earlier = state.stack_content(stack, target)?;
        let is_changed = |name: &&str| {
            let Some(service) = state.service_named(name) else {
                return false;
            };
            let spec = state.recorded_spec(service);
            let is_own = spec.labels.get(STACK_LABEL).is_some_and(|own| own == stack)
                && !is_one_off(&spec.labels);
            let is_same = |old: &ServiceSpec| is_same_task(&old.task_template, &spec.task_template);
            is_own && is_compose(&spec.labels) && !earlier.service(name).is_some_and(is_same)
        };
        let changed: Vec<&str> = steps.started().filter(is_changed).collect();
        let mut writers = history.rollout.changed_data.clone();
        let may_return = |name: &str| {
            !steps.contains(name)
                && state
                    .service_named(name)
                    .is_some_and(|service| fits_either_data(state, service))
        };
        let sharers = older_images_on_data_of(state, &earlier, &writers);
        // A writer that may return matters only for the older images of other services.
        writers.retain(|name| !may_return(name) || sharers.iter().any(|other| !may_return(other)));
        if changed.is_empty() && writers.is_empty() {
            return None;
        }
        // A service's older version meets the step's data too, so its dependencies count as well.
        let mut graph = steps.graph().clone();
        for spec in &earlier.services {
            graph.add(state, spec);
        }
        let mut services = graph.with_dependencies(changed.iter().copied());
        services.extend(graph.with_dependants(changed.iter().copied()));
        services.extend(sharers);
        services.extend(writers.iter().map(String::as_str));
        services.retain(|name| !may_return(name));
        // A new service has no older version, so those that stay and need it would lose it.
        let needed = steps.graph().with_dependencies(services.iter().copied());
        let is_new = |name: &&str| earlier.service(name).is_none();
        services.extend(needed.into_iter().filter(is_new));
        let current = state.stack_content(stack, history.rollout.revision)?;
        services.retain(|name| current.service(name).or(earlier.service(name)).is_some());
        Some(Self {
            target,
            prefix: format!("{stack}_"),
            steps: changed.into_iter().map(str::to_owned).collect(),
            services: services.into_iter().map(str::to_owned).collect(),
            writers,
        })
    }

    /// Returns what keeps the service from returning to its previous spec, if its update is that of
    /// a release.
    pub(super) fn including(state: &State, service: &Service, steps: &Steps) -> Option<Self> {
        let name = &service.spec.name;
        let stack = service.spec.labels.get(STACK_LABEL)?;
        let history: StackHistory = state.record(stack)?;
        let current = state.stack_content(stack, history.rollout.revision)?;
        let released = current.service(name)?;
        let task = state.recorded_spec(service).task_template;
        if !is_same_task(&task, &released.task_template) {
            return None;
        }
        Self::find(state, stack, &history, steps).filter(|kept| kept.contains(name))
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.services.contains(name)
    }

    fn list(&self, names: &BTreeSet<String>) -> String {
        let keys = names
            .iter()
            .map(|name| name.trim_prefix(self.prefix.as_str()));
        short_list(keys.map(str::to_owned))
    }

    pub(crate) fn step_names(&self) -> String {
        self.list(&self.steps)
    }

    /// Describes which services stay at the failed revision, and why.
    pub(crate) fn describe(&self) -> String {
        let cause = if self.steps.is_empty() {
            format!(
                "the new version of {} has changed the data, or may have",
                self.list(&self.writers)
            )
        } else {
            format!("the step {} has started", self.step_names())
        };
        format!(
            "{cause}, so these services are not rolled back: {}",
            self.list(&self.services)
        )
    }

    /// Names the other services, which have returned to the target.
    pub(crate) fn describe_rollback(&self, others: BTreeSet<String>) -> String {
        let names = self.list(&others);
        format!("rolled back to revision {}: {names}", self.target)
    }

    /// Tells the owner how to go on.
    pub(crate) fn ways_out(&self, state: &State, stack: &str) -> String {
        format!(
            "deploy a correction, return to the older services and their data with `{}`, or start \
             them on the data as it is with `{}`",
            points::way_back_with_data(state, stack, self.target),
            state.ways_back(stack).rollback(self.target)
        )
    }
}

/// Returns true if the owner has declared that the service's older and newer versions can use the same data.
pub(crate) fn fits_either_data(state: &State, service: &Service) -> bool {
    service.spec.update_config.as_ref().is_some_and(|config| {
        let starts_first =
            config.order == "start-first" && !volumes::forbids_overlap(state, service);
        config.failure_action == "rollback" || starts_first
    })
}

/// Returns the services that a rollback to `earlier` would start with an older image on data to which
/// one of the `writers` writes.
fn older_images_on_data_of<'a>(
    state: &State,
    earlier: &'a StackContent,
    writers: &BTreeSet<String>,
) -> Vec<&'a str> {
    let written = writers.iter().filter_map(|name| state.service_named(name));
    let written = written.flat_map(|service| &service.spec.task_template.container_spec.mounts);
    let written: BTreeSet<&str> = written.filter_map(data_title).collect();
    let meets_data = |old: &&ServiceSpec| {
        let container = &old.task_template.container_spec;
        let current = state.service_named(&old.name);
        let is_older = current.is_none_or(|current| {
            current.spec.task_template.container_spec.image != container.image
        });
        let mut titles = container.mounts.iter().filter_map(data_title);
        is_older && titles.any(|title| written.contains(title))
    };
    let found = earlier.services.iter().filter(meets_data);
    found.map(|old| old.name.as_str()).collect()
}
