//! Names what a deploy changes in each service, in the words of a Compose file.
//!
//! Invariant: of all values it names only images and replica counts, because any other may be a
//! password.

use super::difference::{Detail, Difference, Edit, List, phrases};
use super::*;
use crate::state::spec_diff::{has_same_tasks, normalized_task};
use skep_model::labels::IMAGE_LABEL;

/// Lists the `named` services of the stack, and those that the deploy removes.
pub(super) fn list(
    before: &State,
    after: &State,
    stack: &str,
    named: &BTreeSet<String>,
) -> Vec<ServiceChange> {
    let mut changes = Vec::new();
    for new in after.revision_services(stack) {
        if !named.contains(&new.spec.name) {
            continue;
        }
        let Some(old) = before.service(&new.id) else {
            changes.push(change(
                new,
                ServiceAction::Create,
                &[Difference::of_creation(&new.spec)],
            ));
            continue;
        };
        let details = differences(&before.recorded_spec(old), &after.recorded_spec(new));
        let mut compared = new.clone();
        // The leader counts each start, which makes no new container.
        compared.spec.task_template.force_update = old.spec.task_template.force_update;
        compared.job = old.job;
        let starts = old.spec.is_stopped() && !new.spec.is_stopped();
        let is_new_job = old.job != new.job && !details.is_empty();
        let action = if !has_same_tasks(old, &compared) || is_new_job {
            ServiceAction::Recreate
        } else if starts || !has_same_tasks(old, new) {
            ServiceAction::Start
        } else if details.is_empty() {
            ServiceAction::Keep
        } else {
            ServiceAction::Update
        };
        changes.push(change(new, action, &details));
    }
    for old in before.revision_services(stack) {
        if after.service(&old.id).is_none() {
            changes.push(change(old, ServiceAction::Remove, &[]));
        }
    }
    changes.sort_by(|one, other| one.service.cmp(&other.service));
    changes
}

/// Names the edited files that a start brings along.
pub(super) fn edit_details(old: &ServiceSpec, new: &ServiceSpec) -> Vec<String> {
    let mut found = differences(old, new);
    found.retain(|difference| matches!(difference, Difference::Entry { .. }));
    phrases(&found)
}

fn change(service: &Service, action: ServiceAction, details: &[Difference]) -> ServiceChange {
    ServiceChange {
        service: service.spec.name.clone(),
        action,
        details: phrases(details),
    }
}

pub(super) fn differences(old: &ServiceSpec, new: &ServiceSpec) -> Vec<Difference> {
    let old_task = normalized_task(&old.task_template);
    let new_task = normalized_task(&new.task_template);
    let was = &old_task.container_spec;
    let now = &new_task.container_spec;
    let mut found = Vec::new();
    if was.image != now.image {
        found.push(Difference::Image {
            from: Some(was.image.clone()),
            to: now.image.clone(),
        });
    }
    if old.mode.replicas() != new.mode.replicas() {
        found.push(Difference::Replicas {
            from: old.mode.replicas(),
            to: new.mode.replicas(),
        });
    }
    found.extend(variable_entries(&variables(was), &variables(now)));
    for (list, kind) in [
        (List::Secrets, FileKind::Secret),
        (List::Configs, FileKind::Config),
    ] {
        found.extend(entries(list, &files(was, kind), &files(now, kind)));
    }
    found.extend(entries(
        List::PackedFiles,
        &packed_files(was),
        &packed_files(now),
    ));
    found.extend(entries(List::Mounts, &mounts(was), &mounts(now)));
    found.extend(entries(List::Labels, &was.labels, &now.labels));
    found.extend(entries(List::Labels, &own_labels(old), &own_labels(new)));
    found.extend(label_settings(old, new));
    let [old_options, new_options] = [old, new].map(|spec| ContainerOptions::of(&spec.labels));
    let settings = [
        ("cgroup", old_options.cgroup != new_options.cgroup),
        (
            "cpu_shares",
            old_options.cpu_shares != new_options.cpu_shares,
        ),
        ("cpuset", old_options.cpuset != new_options.cpuset),
        (
            "domainname",
            old_options.domainname != new_options.domainname,
        ),
        (
            "oom_kill_disable",
            old_options.oom_kill_disable != new_options.oom_kill_disable,
        ),
        ("platform", old_options.platform != new_options.platform),
        ("uts", old_options.uts != new_options.uts),
        ("command", was.args != now.args),
        ("entrypoint", was.command != now.command),
        ("hostname", was.hostname != now.hostname),
        ("working_dir", was.dir != now.dir),
        ("user", was.user != now.user),
        ("group_add", was.groups != now.groups),
        ("security_opt", was.privileges != now.privileges),
        ("init", was.init != now.init),
        ("stop_signal", was.stop_signal != now.stop_signal),
        (
            "stop_grace_period",
            was.stop_grace_period != now.stop_grace_period,
        ),
        ("tty", was.tty != now.tty),
        ("stdin_open", was.open_stdin != now.open_stdin),
        ("read_only", was.read_only != now.read_only),
        ("healthcheck", was.healthcheck != now.healthcheck),
        ("extra_hosts", was.hosts != now.hosts),
        ("dns", was.dns_config != now.dns_config),
        ("isolation", was.isolation != now.isolation),
        ("sysctls", was.sysctls != now.sysctls),
        ("cap_add", was.capability_add != now.capability_add),
        ("cap_drop", was.capability_drop != now.capability_drop),
        ("ulimits", was.ulimits != now.ulimits),
        ("oom_score_adj", was.oom_score_adj != now.oom_score_adj),
        ("resources", old_task.resources != new_task.resources),
        (
            "restart",
            old_task.restart_policy != new_task.restart_policy,
        ),
        ("placement", placement(&old_task) != placement(&new_task)),
        ("networks", old_task.networks != new_task.networks),
        ("logging", old_task.log_driver != new_task.log_driver),
        ("ports", old.endpoint_spec != new.endpoint_spec),
        ("update_config", old.update_config != new.update_config),
        (
            "rollback_config",
            old.rollback_config != new.rollback_config,
        ),
    ];
    let changed = settings.into_iter().filter(|(_, is_changed)| *is_changed);
    found.extend(changed.map(|(key, _)| Difference::Setting { key }));
    found
}

/// Returns what a deploy would name of a service. The ID of each secret and config stands for its content.
pub fn service_details(old: &ServiceSpec, new: &ServiceSpec) -> Vec<Detail> {
    differences(old, new)
        .iter()
        .map(Difference::detail)
        .collect()
}

/// The same for variables that belong to no service.
pub fn variable_details(
    old: &BTreeMap<String, String>,
    new: &BTreeMap<String, String>,
) -> Vec<Detail> {
    variable_entries(old, new)
        .iter()
        .map(Difference::detail)
        .collect()
}

/// The same for secrets.
pub fn secret_details(
    old: &BTreeMap<String, String>,
    new: &BTreeMap<String, String>,
) -> Vec<Detail> {
    entries(List::Secrets, old, new)
        .iter()
        .map(Difference::detail)
        .collect()
}

fn variable_entries<T: PartialEq + AsRef<str>>(
    old: &BTreeMap<String, T>,
    new: &BTreeMap<String, T>,
) -> Vec<Difference> {
    let mut found = entries(List::Variables, old, new);
    for difference in &mut found {
        if let Difference::Entry { name, edit, .. } = difference
            && *edit == Edit::Changed
            && new
                .get(name.as_str())
                .is_some_and(|value| value.as_ref().is_empty())
        {
            *edit = Edit::Emptied;
        }
    }
    found
}

/// Names the entries of one kind that were added, changed or removed.
fn entries<T: PartialEq>(
    list: List,
    old: &BTreeMap<String, T>,
    new: &BTreeMap<String, T>,
) -> Vec<Difference> {
    let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let differing = names.into_iter().filter_map(|name| {
        let edit = match (old.get(name), new.get(name)) {
            (None, _) => Edit::Added,
            (_, None) => Edit::Removed,
            (was, now) if was != now => Edit::Changed,
            _ => return None,
        };
        Some(Difference::Entry {
            list,
            name: name.clone(),
            edit,
        })
    });
    differing.collect()
}

fn variables(container: &ContainerSpec) -> BTreeMap<String, &str> {
    let pairs = container.env.iter().map(|variable| {
        let (name, value) = variable.split_once('=').unwrap_or((variable, ""));
        (name.to_owned(), value)
    });
    pairs.collect()
}

/// New content has a new ID.
fn files(
    container: &ContainerSpec,
    kind: FileKind,
) -> BTreeMap<String, (&str, Option<&FileTarget>)> {
    let own = container.files().filter(|file| file.kind == kind);
    own.map(|file| (file.name.to_owned(), (file.id, file.target)))
        .collect()
}

/// Returns the image that has each mounted path of the project.
fn packed_files(container: &ContainerSpec) -> BTreeMap<String, &str> {
    let packed = container.mounts.iter().filter_map(Mount::project);
    packed
        .filter_map(|mount| Some((format!("./{}", mount.path), mount.image?)))
        .collect()
}

/// Returns the mounts by their targets, without the images that [`packed_files`] compares.
fn mounts(container: &ContainerSpec) -> BTreeMap<String, Mount> {
    let by_target = container.mounts.iter().cloned().map(|mut mount| {
        let options = mount.volume_options.as_mut();
        if let Some(driver) = options.and_then(|options| options.driver_config.as_mut()) {
            driver.options.remove(PROJECT_IMAGE_OPTION);
        }
        (mount.target.clone(), mount)
    });
    by_target.collect()
}

/// The labels that stand for a key of a Compose service.
const KEY_LABELS: [(&str, &str); 14] = [
    (VOLUMES_FROM_LABEL, "volumes_from"),
    (CONTAINER_NAME_LABEL, "container_name"),
    (DEPENDS_LABEL, "depends_on"),
    (RESTART_WITH_LABEL, "depends_on"),
    (OPTIONAL_LABEL, "depends_on"),
    (DEVICES_LABEL, "devices"),
    (DEVICE_RULES_LABEL, "device_cgroup_rules"),
    (EXPOSE_LABEL, "expose"),
    (HOOKS_LABEL, "hooks"),
    (IPC_LABEL, "ipc"),
    (NETWORK_MODE_LABEL, "network_mode"),
    (PID_LABEL, "pid"),
    (PRIVILEGED_LABEL, "privileged"),
    (replication::REPLICATE_LABEL, "x-skep-replicate"),
];

fn label_settings(old: &ServiceSpec, new: &ServiceSpec) -> Vec<Difference> {
    let labels = KEY_LABELS.into_iter();
    let changed = labels.filter(|(label, _)| old.labels.get(*label) != new.labels.get(*label));
    let mut found: Vec<_> = changed
        .map(|(_, key)| Difference::Setting { key })
        .collect();
    found.dedup();
    found
}

/// Returns the labels that the owner has written as such.
fn own_labels(spec: &ServiceSpec) -> Labels {
    let internal = [
        IMAGE_LABEL,
        CONTAINER_OPTIONS_LABEL,
        CREATE_DIRS_LABEL,
        STOPPED_LABEL,
        EXTERNAL_VOLUMES_LABEL,
        NODE_REMOVED_LABEL,
        RESTART_UNSTATED_LABEL,
        replication::ADOPT_LABEL,
    ];
    let mut labels = spec.labels.clone();
    for label in internal
        .into_iter()
        .chain(KEY_LABELS.map(|(label, _)| label))
    {
        labels.remove(label);
    }
    labels
}

/// The platforms come from the image, and are not the file's choice.
fn placement(task: &TaskSpec) -> Placement {
    Placement {
        platforms: Vec::new(),
        ..task.placement.clone().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stack::difference::without_private_names;

    #[test]
    fn names_each_difference_and_no_value() {
        let mut old = ServiceSpec::default();
        let container = &mut old.task_template.container_spec;
        container.image = format!("db:1@sha256:{}", "a".repeat(64));
        container.env = vec!["KEY=hush".into(), "OLD=hush".into(), "SAME=hush".into()];
        let mut new = old.clone();
        let container = &mut new.task_template.container_spec;
        container.env.reverse();
        assert_eq!(differences(&old, &new), []);

        let container = &mut new.task_template.container_spec;
        container.image = format!("db:1@sha256:{}", "b".repeat(64));
        container.env = vec!["KEY=quiet".into(), "NEW=hush".into(), "SAME=hush".into()];
        container.args = vec!["--password=hush".into()];
        let expected = [
            "image db:1 (aaaaaaaaaaaa) -> db:1 (bbbbbbbbbbbb)",
            "variable KEY changed",
            "variable NEW added",
            "variable OLD removed",
            "command changed",
        ];
        assert_eq!(phrases(&differences(&old, &new)), expected);
        assert_eq!(
            phrases(&without_private_names(differences(&old, &new))),
            [expected[0], "environment changed", "command changed"]
        );
    }
}
