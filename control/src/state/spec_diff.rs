//! Decides whether a change to a service needs new tasks.

use super::*;
use crate::model::constraint::Constraint;

pub(crate) enum Difference {
    None,
    /// Only placement changed. Tasks may stay on nodes that meet the new constraints.
    Placement(Vec<Constraint>),
    All,
}

/// Determines which tasks already match their service's spec, so that an update skips them.
/// Comparisons are cached, so use each instance with one state only.
#[derive(Default)]
pub struct RevisionComparer {
    cache: BTreeMap<(ServiceId, u64), Difference>,
}

impl RevisionComparer {
    /// Returns true if the task needs no replacement.
    pub(crate) fn matches(&mut self, state: &State, service: &Service, task: &Assignment) -> bool {
        self.is_up_to_date(state, service, task.revision, task.node.as_ref())
    }

    /// Returns true if a task of `revision` on `node` needs no replacement.
    pub fn is_up_to_date(
        &mut self,
        state: &State,
        service: &Service,
        revision: u64,
        node: Option<&NodeId>,
    ) -> bool {
        if revision == service.revision {
            return true;
        }
        let entry = self.cache.entry((service.id.clone(), revision));
        match entry.or_insert_with(|| difference(state, service, revision)) {
            Difference::None => true,
            Difference::All => false,
            // A pending task is replaced, so that it waits for the right node.
            Difference::Placement(constraints) => {
                node.and_then(|id| state.node(id)).is_some_and(|node| {
                    constraints
                        .iter()
                        .all(|constraint| constraint.is_met_by(node))
                })
            }
        }
    }
}

/// Compares an older revision with the service's current one.
pub(crate) fn difference(state: &State, service: &Service, revision: u64) -> Difference {
    let Some(old) = state.revision(&service.id, revision) else {
        return Difference::All;
    };
    let Some(new) = state.revision(&service.id, service.revision) else {
        return Difference::All;
    };
    compare(old, new)
}

/// Returns true if the tasks of one service need no replacement to match the other.
pub(crate) fn has_same_tasks(old: &Service, new: &Service) -> bool {
    let [old, mut new] = [old, new].map(super::revise::build_revision);
    super::revise::keep_equivalent_ports(&old, &mut new);
    matches!(compare(&old, &new), Difference::None)
}

fn compare(old: &Revision, new: &Revision) -> Difference {
    let mut old = normalized(old);
    let new = &normalized(new);
    old.number = new.number;
    let host_access = |rev: &Revision| {
        let labels = [
            DEVICES_LABEL,
            DEVICE_RULES_LABEL,
            PID_LABEL,
            IPC_LABEL,
            NETWORK_MODE_LABEL,
            COMPOSE_LABEL,
            STORE_LABEL,
        ];
        let values = labels.map(|label| rev.service_labels.get(label).cloned());
        let keeps_volumes = replication::keeps_volumes(&rev.service_labels);
        (values, is_privileged(&rev.service_labels), keeps_volumes)
    };
    let start_rules = |rev: &Revision| {
        let starts_offline = label_bool(&rev.service_labels, OFFLINE_START_LABEL);
        (
            is_fenced(&rev.service_labels),
            rev.fence_delay_ms(),
            starts_offline.unwrap_or(rev.job.is_none()),
        )
    };
    if host_access(&old) != host_access(new) || start_rules(&old) != start_rules(new) {
        return Difference::All;
    }
    // Other service labels do not affect tasks.
    old.service_labels.clone_from(&new.service_labels);
    if old == *new {
        return Difference::None;
    }
    old.task.placement.clone_from(&new.task.placement);
    if old == *new {
        Difference::Placement(Constraint::from_placement(new.task.placement.as_ref()))
    } else {
        Difference::All
    }
}

/// Returns true if two templates differ at most in defaults and in the order of lists.
pub(crate) fn is_same_task(one: &TaskSpec, other: &TaskSpec) -> bool {
    one == other || normalized_task(one) == normalized_task(other)
}

/// Returns a template with its defaults, and with its lists in one order.
pub(crate) fn normalized_task(task: &TaskSpec) -> TaskSpec {
    let revision = Revision {
        task: task.clone(),
        ..Revision::default()
    };
    normalized(&revision).task
}

/// Sorts the lists whose order has no effect. Docker's client sorts some of them on
/// `service update`, and `stack deploy` restores the file's order.
///
/// The sorts are stable and by name, so of two entries with one name the later
/// still wins. Name servers, search domains and placement preferences keep their order.
fn normalized(revision: &Revision) -> Revision {
    let mut revision = revision.clone();
    let prefix = |text: &str, separator: char| text.split(separator).next().map(str::to_owned);
    let path = |file: &Option<FileTarget>| file.as_ref().map(|file| file.name.clone());
    revision.ports.sort_by_cached_key(|it| {
        let texts = [&it.protocol, &it.publish_mode, &it.host_ip].map(String::clone);
        (it.published_port, it.target_port, texts)
    });
    let task = &mut revision.task;
    fill_defaults(task);
    task.networks.sort_by(|a, b| a.target.cmp(&b.target));
    for network in &mut task.networks {
        network.aliases.sort();
    }
    let reserved = task
        .resources
        .iter_mut()
        .flat_map(|it| &mut it.reservations);
    for reserved in reserved {
        let kind = |it: &GenericResource| it.discrete_resource_spec.clone().map(|it| it.kind);
        reserved.generic_resources.sort_by_cached_key(kind);
    }
    let container = &mut task.container_spec;
    container.mounts.sort_by(|a, b| a.target.cmp(&b.target));
    container.env.sort_by_cached_key(|entry| prefix(entry, '='));
    container.secrets.sort_by_cached_key(|it| path(&it.file));
    container.configs.sort_by_cached_key(|it| path(&it.file));
    container.ulimits.sort_by(|a, b| a.name.cmp(&b.name));
    container.groups.sort();
    container.capability_add.sort();
    container.capability_drop.sort();
    if let Some(dns) = &mut container.dns_config {
        dns.options.sort_by_cached_key(|option| prefix(option, ':'));
    }
    // For a name that /etc/hosts has twice, the first line wins.
    let names = container.hosts.iter();
    let mut names = names.flat_map(|line| line.split_whitespace().skip(1));
    let mut seen = BTreeSet::new();
    if names.all(|name| seen.insert(name.to_owned())) {
        container.hosts.sort();
    }
    if let Some(devices) = revision.service_labels.get_mut(DEVICES_LABEL) {
        let mut entries: Vec<&str> = devices.split(',').collect();
        entries.sort_unstable();
        *devices = entries.join(",");
    }
    revision
}

/// Fills in the defaults that the API shows, since clients send them back.
fn fill_defaults(task: &mut TaskSpec) {
    let fill = |field: &mut String, default: &str| {
        if field.is_empty() {
            default.clone_into(field);
        }
    };
    if let Some(policy) = &mut task.restart_policy {
        policy.condition.get_or_insert_default();
        policy.max_attempts.get_or_insert(0);
    }
    let container = &mut task.container_spec;
    for options in container
        .mounts
        .iter_mut()
        .flat_map(|it| &mut it.bind_options)
    {
        fill(&mut options.propagation, "rprivate");
    }
    for seccomp in container
        .privileges
        .iter_mut()
        .flat_map(|it| &mut it.seccomp)
    {
        fill(&mut seccomp.mode, "default");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_that_changes_how_a_node_runs_a_task_replaces_it() {
        for (label, value, is_replaced) in [
            (FENCE_LABEL, "true", true),
            (OFFLINE_START_LABEL, "false", true),
            (OFFLINE_START_LABEL, "true", false),
            (STORE_LABEL, "all", true),
            (STICKY_LABEL, "true", false),
        ] {
            let mut new = Revision::default();
            new.service_labels.insert(label.into(), value.into());
            let difference = compare(&Revision::default(), &new);
            assert_eq!(
                matches!(difference, Difference::All),
                is_replaced,
                "{label}={value}"
            );
        }
    }
}
