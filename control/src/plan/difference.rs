//! Decides whether a change to a service needs new tasks.

use super::*;
use crate::constraint::Constraint;

pub(super) enum Difference {
    None,
    /// Only placement changed. Tasks may stay on nodes that meet the new constraints.
    Placement(Vec<Constraint>),
    All,
}

/// Determines which tasks already match their service's spec, so that an update skips them.
/// Comparisons are cached, so use each instance with one state only.
#[derive(Default)]
pub struct UpToDate(BTreeMap<(ServiceId, u64), Difference>);

impl UpToDate {
    /// Returns true if a task of `revision` on `node` needs no replacement.
    pub fn holds(
        &mut self,
        state: &State,
        service: &Service,
        revision: u64,
        node: Option<&NodeId>,
    ) -> bool {
        if revision == service.revision {
            return true;
        }
        let known = self.0.entry((service.id.clone(), revision));
        match known.or_insert_with(|| difference(state, service, revision)) {
            Difference::None => true,
            Difference::All => false,
            // A pending task is replaced, so that it waits for the right node.
            Difference::Placement(constraints) => node
                .and_then(|id| state.node(id))
                .is_some_and(|node| constraints.iter().all(|of| of.is_met_by(node))),
        }
    }
}

/// Compares an older revision with the service's current one.
pub(super) fn difference(state: &State, service: &Service, revision: u64) -> Difference {
    let (Some(old), Some(new)) = (
        state.revision(&service.id, revision),
        state.revision(&service.id, service.revision),
    ) else {
        return Difference::All;
    };
    let (mut old, new) = (sorted(old), &sorted(new));
    old.number = new.number;
    let hardware = |of: &Revision| {
        let labels = [DEVICES_LABEL, PRIVILEGED_LABEL, PID_LABEL, IPC_LABEL];
        labels.map(|label| of.service_labels.get(label).cloned())
    };
    let is_fenced = |of: &Revision| is_fenced(&of.service_labels);
    if hardware(&old) != hardware(new) || is_fenced(&old) != is_fenced(new) {
        return Difference::All;
    }
    // Other service labels do not affect tasks.
    old.service_labels.clone_from(&new.service_labels);
    if old == *new {
        return Difference::None;
    }
    old.task.placement.clone_from(&new.task.placement);
    if old == *new {
        Difference::Placement(Constraint::of(new.task.placement.as_ref()))
    } else {
        Difference::All
    }
}

/// Sorts the lists whose order has no effect. Docker's client sorts some of them on
/// `service update`, and `stack deploy` restores the file's order.
///
/// The sorts are stable and by name, so of two entries with one name the later
/// still wins. Name servers, search domains and placement preferences keep their order.
fn sorted(revision: &Revision) -> Revision {
    let mut revision = revision.clone();
    let before = |text: &str, sign: char| text.split(sign).next().map(str::to_owned);
    let path = |file: &Option<FileTarget>| file.as_ref().map(|file| file.name.clone());
    revision.ports.sort_by_cached_key(|of| {
        let texts = [&of.protocol, &of.publish_mode, &of.host_ip].map(String::clone);
        (of.published_port, of.target_port, texts)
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
        .flat_map(|of| &mut of.reservations);
    for reserved in reserved {
        let kind = |of: &GenericResource| of.discrete_resource_spec.clone().map(|of| of.kind);
        reserved.generic_resources.sort_by_cached_key(kind);
    }
    let container = &mut task.container_spec;
    container.mounts.sort_by(|a, b| a.target.cmp(&b.target));
    container.env.sort_by_cached_key(|entry| before(entry, '='));
    container.secrets.sort_by_cached_key(|of| path(&of.file));
    container.configs.sort_by_cached_key(|of| path(&of.file));
    container.ulimits.sort_by(|a, b| a.name.cmp(&b.name));
    container.groups.sort();
    container.capability_add.sort();
    container.capability_drop.sort();
    if let Some(dns) = &mut container.dns_config {
        dns.options.sort_by_cached_key(|option| before(option, ':'));
    }
    // For a name that /etc/hosts has twice, the first line wins.
    let names = container.hosts.iter();
    let mut names = names.flat_map(|line| line.split_whitespace().skip(1));
    let mut seen = BTreeSet::new();
    if names.all(|name| seen.insert(name.to_owned())) {
        container.hosts.sort();
    }
    if let Some(devices) = revision.service_labels.get_mut(DEVICES_LABEL) {
        let mut each: Vec<&str> = devices.split(',').collect();
        each.sort_unstable();
        *devices = each.join(",");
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
        .flat_map(|of| &mut of.bind_options)
    {
        fill(&mut options.propagation, "rprivate");
    }
    for seccomp in container
        .privileges
        .iter_mut()
        .flat_map(|of| &mut of.seccomp)
    {
        fill(&mut seccomp.mode, "default");
    }
}
