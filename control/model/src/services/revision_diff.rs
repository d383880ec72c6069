//! Compares two revisions of a service, by what they mean for its tasks.

use super::constraint::Constraint;
use crate::*;
use std::collections::BTreeSet;

pub enum Difference {
    None,
    /// Only placement changed. Tasks may stay on nodes that meet the new constraints.
    Placement(Vec<Constraint>),
    All,
}

pub fn compare(old: &Revision, new: &Revision) -> Difference {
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
            VOLUMES_FROM_LABEL,
            STORE_LABEL,
        ];
        let values = labels.map(|label| rev.service_labels.get(label).cloned());
        let keeps_volumes = replication::keeps_volumes(&rev.service_labels);
        // Another spelling of the same value replaces no container.
        let is_compose = label_bool(&rev.service_labels, COMPOSE_LABEL);
        (
            values,
            is_compose,
            is_privileged(&rev.service_labels),
            keeps_volumes,
            ContainerOptions::of(&rev.service_labels),
        )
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
    // Versions up to 0.4.0 dropped `expose` and the hooks, so such a label's first appearance may be no
    // change of the file. The tasks then get it when they are next replaced.
    for label in [EXPOSE_LABEL, HOOKS_LABEL] {
        let before = old.service_labels.get(label);
        if before.is_some() && before != new.service_labels.get(label) {
            return Difference::All;
        }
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
pub fn is_same_task(one: &TaskSpec, other: &TaskSpec) -> bool {
    one == other || normalized_task(one) == normalized_task(other)
}

/// Returns a template with its defaults, and with its lists in one order.
pub fn normalized_task(task: &TaskSpec) -> TaskSpec {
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
