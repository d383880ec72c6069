//! Reads a stack's objects from the state, in the form that a revision holds.

use super::*;
use crate::state::spec_diff::{is_same_task, normalized_task};

pub(super) fn capture(state: &State, stack: &str) -> StackContent {
    let services = state.revision_services(stack);
    let mut services: Vec<_> = services
        .map(|service| state.recorded_spec(service))
        .collect();
    services.sort_by(|a, b| a.name.cmp(&b.name));
    let tasks = || services.iter().map(|spec| &spec.task_template);
    let attachments = tasks().flat_map(|task| &task.networks);
    let names: BTreeSet<&String> = attachments.map(|it| &it.target).collect();
    let networks = names.into_iter().filter_map(|it| state.network_named(it));
    let networks = networks.filter(|it| belongs_to(&it.spec.labels, stack));
    let references = tasks().flat_map(|task| task.container_spec.files());
    let files = references.filter_map(|it| state.file(&it.id.into()));
    let files = files.map(|file| StackFile {
        kind: file.kind,
        name: file.spec.name.clone(),
        id: file.id.clone(),
    });
    StackContent {
        networks: networks.map(|it| it.spec.clone()).collect(),
        files: files.collect(),
        services,
        had_values: None,
    }
}

/// Returns the services of `earlier`, except that each kept one is as in `current`, or is missing if
/// that lacks it. Of the networks and files, it has those that the services of `earlier` need back.
pub(super) fn combine(
    earlier: &StackContent,
    current: &StackContent,
    is_kept: impl Fn(&str) -> bool,
) -> StackContent {
    let returning = || earlier.services.iter().filter(|spec| !is_kept(&spec.name));
    let staying = || current.services.iter().filter(|spec| is_kept(&spec.name));
    let mut services: Vec<ServiceSpec> = returning().chain(staying()).cloned().collect();
    services.sort_by(|one, other| one.name.cmp(&other.name));
    let attached: BTreeSet<&String> = returning()
        .flat_map(|spec| &spec.task_template.networks)
        .map(|attachment| &attachment.target)
        .collect();
    let used: BTreeSet<&str> = returning()
        .flat_map(|spec| spec.task_template.container_spec.files())
        .map(|file| file.id)
        .collect();
    let mut networks = earlier.networks.clone();
    networks.retain(|network| attached.contains(&network.name));
    let mut files = earlier.files.clone();
    files.retain(|file| used.contains(file.id.as_str()));
    StackContent {
        services,
        networks,
        files,
        had_values: None,
    }
}

/// Returns whether both have the same services. A client that stops or starts one sends its spec
/// back with the defaults written out.
pub(super) fn has_same_services(one: &StackContent, other: &StackContent) -> bool {
    let normalized = |spec: &ServiceSpec| ServiceSpec {
        task_template: normalized_task(&spec.task_template),
        ..spec.clone()
    };
    let mut pairs = one.services.iter().zip(&other.services);
    one.services.len() == other.services.len()
        && pairs.all(|(one, other)| one == other || normalized(one) == normalized(other))
}

/// Returns whether both have the same services with the same tasks, in any number.
pub(super) fn has_same_tasks(one: &StackContent, other: &StackContent) -> bool {
    let mut pairs = one.services.iter().zip(&other.services);
    one.services.len() == other.services.len()
        && pairs.all(|(a, b)| a.name == b.name && is_same_task(&a.task_template, &b.task_template))
}
