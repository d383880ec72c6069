//! Resolves the services for which a service's first start waits.

use super::*;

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
    let stack = service.spec.labels.get(crate::model::STACK_LABEL);
    let scoped = stack.and_then(|stack| state.service_named(&format!("{stack}_{name}")));
    scoped.or_else(|| state.service_named(name))
}
