//! Resolves the services for which a service's first start waits.

use super::*;
use skep_model::{Dependency, STACK_LABEL, ServiceSpec, task_owners};

/// Returns true if the service waits for itself, through others that have not started either.
pub(crate) fn waits_for_itself(state: &State, service: &Service) -> bool {
    let mut open = vec![service];
    let mut reached = BTreeSet::new();
    while let Some(next) = open.pop() {
        let all = Dependency::all(&next.spec.labels).unwrap_or_default();
        let others = all.iter().filter_map(|it| find(state, next, &it.service));
        open.extend(others.filter(|it| !has_started(state, it) && reached.insert(&it.id)));
    }
    reached.contains(&service.id)
}

pub(crate) fn has_started(state: &State, service: &Service) -> bool {
    let mut tasks = state.assignments_of(&service.id);
    tasks.any(|task| task.node.is_some())
}

/// Looks up a service by its name in the same stack, then by its full name.
pub(crate) fn find<'a>(state: &'a State, service: &Service, name: &str) -> Option<&'a Service> {
    state.service_named(&full_name(state, &service.spec, name))
}

/// Returns the full name of the service that `spec` calls `name`. One that does not exist is taken
/// to belong to the same stack.
fn full_name(state: &State, spec: &ServiceSpec, name: &str) -> String {
    let stack = spec.labels.get(STACK_LABEL);
    let scoped = stack.map(|stack| format!("{stack}_{name}"));
    let exists = |name: &str| state.service_named(name).is_some();
    scoped
        .filter(|scoped| exists(scoped) || !exists(name))
        .unwrap_or_else(|| name.to_owned())
}

/// For each service, those at the other end of its dependencies.
type Edges = BTreeMap<String, BTreeSet<String>>;

/// Which services wait for or join which others, by their full names.
#[derive(Clone, Debug, Default)]
pub(crate) struct DependencyGraph {
    needs: Edges,
    needed_by: Edges,
    /// The services for whose completion another of the same stack waits.
    awaited_to_complete: BTreeSet<String>,
}

impl DependencyGraph {
    /// Adds the dependencies of a spec. Returns the services that it needs.
    pub(crate) fn add(&mut self, state: &State, spec: &ServiceSpec) -> BTreeSet<String> {
        let mut needed = BTreeSet::new();
        let stack = spec.labels.get(STACK_LABEL);
        for dependency in Dependency::all(&spec.labels).unwrap_or_default() {
            let name = full_name(state, spec, &dependency.service);
            let other = state.service_named(&name);
            let other_stack = other.and_then(|other| other.spec.labels.get(STACK_LABEL));
            if dependency.condition == skep_model::Condition::Completed
                && stack.is_some()
                && stack == other_stack
            {
                self.awaited_to_complete.insert(name.clone());
            }
            needed.insert(name);
        }
        let owners = task_owners(&spec.labels);
        needed.extend(owners.map(|owner| full_name(state, spec, &owner)));
        for name in &needed {
            let needs = self.needs.entry(spec.name.clone()).or_default();
            needs.insert(name.clone());
            let needed_by = self.needed_by.entry(name.clone()).or_default();
            needed_by.insert(spec.name.clone());
        }
        needed
    }

    pub(crate) fn is_awaited_to_complete(&self, name: &str) -> bool {
        self.awaited_to_complete.contains(name)
    }

    pub(crate) fn has_dependants(&self, name: &str) -> bool {
        self.needed_by.contains_key(name)
    }

    pub(crate) fn direct_dependencies(&self, name: &str) -> impl Iterator<Item = &str> {
        let needed = self.needs.get(name).into_iter().flatten();
        needed.map(String::as_str)
    }

    /// Returns `names` and all that they need, directly or through others.
    pub(crate) fn with_dependencies<'a>(
        &'a self,
        names: impl IntoIterator<Item = &'a str>,
    ) -> BTreeSet<&'a str> {
        reach(&self.needs, names)
    }

    /// Returns `names` and all that need them, directly or through others.
    pub(crate) fn with_dependants<'a>(
        &'a self,
        names: impl IntoIterator<Item = &'a str>,
    ) -> BTreeSet<&'a str> {
        reach(&self.needed_by, names)
    }
}

fn reach<'a>(edges: &'a Edges, names: impl IntoIterator<Item = &'a str>) -> BTreeSet<&'a str> {
    let mut open: Vec<&str> = names.into_iter().collect();
    let mut reached = BTreeSet::new();
    while let Some(name) = open.pop() {
        if reached.insert(name) {
            open.extend(edges.get(name).into_iter().flatten().map(String::as_str));
        }
    }
    reached
}

/// Returns the services that `service` waits for, directly or through others, each with its condition.
pub(crate) fn awaited<'a>(
    state: &'a State,
    service: &'a Service,
) -> Vec<(&'a Service, skep_model::Condition)> {
    let mut all = Vec::new();
    let mut seen = BTreeSet::from([&service.id]);
    let mut open = vec![service];
    while let Some(next) = open.pop() {
        for dependency in Dependency::all(&next.spec.labels).unwrap_or_default() {
            if let Some(other) = find(state, next, &dependency.service) {
                all.push((other, dependency.condition));
                open.extend(seen.insert(&other.id).then_some(other));
            }
        }
    }
    all
}

/// Returns those of [`awaited`] that must complete. A scheduled job is none of them.
pub(crate) fn awaited_steps<'a>(
    state: &'a State,
    service: &'a Service,
) -> impl Iterator<Item = &'a Service> {
    awaited(state, service)
        .into_iter()
        .filter(|(other, condition)| {
            *condition == skep_model::Condition::Completed
                && !skep_model::calendar::is_scheduled(&other.spec.labels)
        })
        .map(|(step, _)| step)
}
