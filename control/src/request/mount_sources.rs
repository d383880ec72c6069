//! Guards the data of a service whose mounts get other sources. Every update of a service passes
//! here, whichever client sends it.
//!
//! Invariant: a mount that has held data gets another source only with a warning. In a stack, where
//! an edit of a file is enough, a source that is empty or has older data is refused. Only a rollback
//! may return to older data, and the condition `DataLeftBehind` then names the newer.

use super::Context;
use crate::volumes::data::{ServiceData, holder, removal_command};
use crate::volumes::{self, Standing};
use skep_model::error::ApiError;
use skep_model::leaves_data;
use skep_model::replication::{is_adopted, keeps_volumes, stands_for};
use skep_model::stack::StackHistory;
use skep_model::{
    Assignment, LEAVE_DATA_LABEL, Mount, ONE_OFF_LABEL, STACK_LABEL, Service, ServiceSpec,
    holds_data, kept_volume_name,
};
use skep_units::shell_word;

const RETARGET_ADVICE: &str = "to keep the data, give that volume a new name in the file and deploy \
    again, and skep prints the command that copies the data to it";

/// Returns the warnings of an update of `current` to `new`.
pub(super) fn check(
    context: &Context<'_>,
    current: &Service,
    new: &ServiceSpec,
    is_rollback: bool,
) -> Result<Vec<String>, ApiError> {
    if mounts(&current.spec) == mounts(new) {
        return Ok(Vec::new());
    }
    let earlier = earlier_specs(context, current);
    let facts = Facts {
        exists: &|volume| exists(context, volume),
        hostname: &|volume| hostname(context, volume),
        removal_if_older: &|before, after| removal_if_older(context, &new.name, before, after),
        is_rollback,
        was_written: &|mount| was_written(context, current, mount),
        was_mounted: &|mount| {
            let mut all = earlier.iter().flat_map(mounts);
            all.any(|old| has_same_target(old, mount) && source_of(old) == source_of(mount))
        },
    };
    let old = as_last_written(&current.spec, new, &earlier, &facts);
    let mut warnings = compare(&old, new, &facts).map_err(ApiError::invalid)?;
    warnings.extend(older_kept_volumes(context, current, new));
    Ok(warnings)
}

/// Returns `current`, with the volume that it last wrote to wherever it only reads and `new` writes
/// again. A release that mounts its data read-only must not make the guard forget that data.
fn as_last_written(
    current: &ServiceSpec,
    new: &ServiceSpec,
    earlier: &[ServiceSpec],
    facts: &Facts<'_>,
) -> ServiceSpec {
    let mut old = current.clone();
    for mount in &mut old.task_template.container_spec.mounts {
        if !mount.read_only || !mount_at(new, &mount.target).is_some_and(holds_data) {
            continue;
        }
        let latest_first = earlier.first().into_iter().chain(earlier.iter().rev());
        let written = latest_first
            .filter_map(|spec| mount_at(spec, &mount.target))
            .find(|former| holds_data(former) && (facts.exists)(&former.source));
        if let Some(written) = written {
            mount.clone_from(written);
        }
    }
    old
}

/// Returns the warnings of a service that takes the name of a removed one, whose data is still there.
pub(super) fn check_successor(
    context: &Context<'_>,
    new: &ServiceSpec,
) -> Result<Vec<String>, ApiError> {
    if let Some(source) = new.labels.get(ONE_OFF_LABEL) {
        return check_one_off(context, new, source).map(|()| Vec::new());
    }
    let Some(record) = ServiceData::of_removed(context.state, &new.name) else {
        return Ok(Vec::new());
    };
    let mut old = record.to_spec(&new.name);
    old.labels.clone_from(&new.labels);
    let facts = Facts {
        exists: &|volume| exists(context, volume),
        hostname: &|volume| hostname(context, volume),
        removal_if_older: &|before, after| removal_if_older(context, &new.name, before, after),
        is_rollback: context.is_rollback,
        was_written: &|_| true,
        was_mounted: &|_| false,
    };
    compare(&old, new, &facts).map_err(ApiError::invalid)
}

/// Refuses a one-off whose mounts its service would be refused. It would migrate an empty volume,
/// which the next deploy would then take for one that the owner has filled.
fn check_one_off(
    context: &Context<'_>,
    one_off: &ServiceSpec,
    source: &str,
) -> Result<(), ApiError> {
    let stack = one_off.labels.get(STACK_LABEL).map_or("", String::as_str);
    let mut service = one_off.clone();
    service.name = format!("{stack}_{}", source.replace('.', "-"));
    service.labels.remove(ONE_OFF_LABEL);
    let checked = match context.state.service_named(&service.name) {
        Some(current) => check(context, current, &service, false),
        None => check_successor(context, &service),
    };
    checked.map(drop)
}

/// Returns the command that removes the volume of `after`, if the service has used it, and has
/// written to `before` since.
fn removal_if_older(
    context: &Context<'_>,
    service: &str,
    before: &Mount,
    after: &Mount,
) -> Option<String> {
    let standing = context.state.dataset(&after.source).standing_of(service);
    // The record lacks a volume that an older version has left, as in the restore of an old backup.
    let is_older =
        stands_for(after, before) || matches!(standing, Some(Standing::Left | Standing::LeftNewer));
    let is_there = after.kind == "volume" && exists(context, &after.source);
    removal_command(context.state, service, &after.source).filter(|_| is_older && is_there)
}

fn exists(context: &Context<'_>, volume: &str) -> bool {
    let state = context.state;
    (context.has_volume)(volume)
        || state.dataset(volume).has_copies()
        || state.replicated_volume(volume).is_some()
}

fn hostname(context: &Context<'_>, volume: &str) -> Option<String> {
    holder(context.state, volume).map(|node| node.display_name().to_owned())
}

/// What the swarm knows about a service's data.
struct Facts<'a> {
    /// Whether a node has the volume of this name.
    exists: &'a dyn Fn(&str) -> bool,
    /// The node that has the latest data of that volume.
    hostname: &'a dyn Fn(&str) -> Option<String>,
    /// Given a mount and its successor: if that has older data, the command that removes it.
    removal_if_older: &'a dyn Fn(&Mount, &Mount) -> Option<String>,
    is_rollback: bool,
    /// Whether a task may have started with this mount of the current spec.
    was_written: &'a dyn Fn(&Mount) -> bool,
    /// Whether a spec that the service can be rolled back to has this mount.
    was_mounted: &'a dyn Fn(&Mount) -> bool,
}

/// Returns a warning for each mount of `old` whose data `new` leaves behind, or the refusal.
fn compare(old: &ServiceSpec, new: &ServiceSpec, facts: &Facts<'_>) -> Result<Vec<String>, String> {
    let name = &new.name;
    let mut warnings = Vec::new();
    for before in data_mounts(old, new, facts) {
        warnings.extend(covered_directories(&before, old, new));
        let target = &before.target;
        let after = mount_at(new, target);
        let is_still_mounted = mounts(new)
            .iter()
            .any(|mount| source_of(mount) == source_of(&before));
        // Without a mount, a Compose project's task keeps the volume that its image declares.
        let is_kept = |mount: &Mount| mount.kind == "volume" && mount.source.is_empty();
        let stays = match after {
            Some(after) if is_kept(after) => is_kept_volume(new, &before),
            Some(after) => source_of(after) == source_of(&before),
            None => is_still_mounted,
        };
        if stays {
            if let Some(after) = after {
                check_new_device(&before, after, new, facts)?;
                warnings.extend(changed_device(&before, after, name));
            }
            continue;
        }
        let data = describe(&before);
        let Some(after) = after else {
            warnings.push(format!(
                "service {name} no longer mounts its data in {data} at {target}"
            ));
            continue;
        };
        let next = describe(after);
        if is_adopted(&before, after, new) && !(facts.exists)(&after.source) {
            warnings.push(format!(
                "Service {name} takes its data in {data} along to {next}, and no longer uses that path."
            ));
            continue;
        }
        let is_guarded = !is_still_mounted && !after.read_only && !leaves_data(&new.labels, target);
        if let Some(removal) = (facts.removal_if_older)(&before, after).filter(|_| is_guarded) {
            // The earlier release may be unable to read the later one's files.
            let may_return = facts.is_rollback || !new.labels.contains_key(STACK_LABEL);
            if may_return && !is_bind(&before) {
                warnings.push(format!(
                    "service {name} returns to the older data in {next} at {target}: its later \
                     writes stay in {data}, and `skep status` shows how to get them back"
                ));
                continue;
            }
            return Err(format!(
                "{target} has its data in {data}, and would start on the older data of {next} instead: \
                 to keep the present data, save that volume with `skep volume export {volume} -o {volume}.tar`, \
                 because after a rollback or a restore it has the only copy of some writes, then remove it with \
                 `{removal}`, and deploy again; to return to its data, give the service the label \
                 {LEAVE_DATA_LABEL}={target} in deploy.labels",
                volume = after.source
            ));
        }
        // No service has used that volume, so the owner has made it, as the refusal below advises.
        let is_imported = after.kind == "volume"
            && after.source != before.source
            && (facts.exists)(&after.source)
            && (facts.hostname)(&after.source).is_none();
        if is_guarded && is_imported {
            warnings.push(format!(
                "Service {name} continues at {target} with the files of {next}, and no longer uses {data}."
            ));
            continue;
        }
        // A volume that comes from another of the service's targets exists, and yet the owner has not
        // filled it for this one. That is how the correction of a mistyped target looks.
        let is_retargeted = is_guarded
            && after.kind == "volume"
            && !after.source.is_empty()
            && mounts(old)
                .iter()
                .any(|mount| source_of(mount) == source_of(after))
            && new.labels.contains_key(STACK_LABEL)
            && !facts.is_rollback
            && !(facts.was_mounted)(after);
        if is_still_mounted || !is_retargeted && is_deliberate(&before, after, new, facts) {
            warnings.push(format!(
                "service {name} gets {next} at {target}, and leaves its data in {data}"
            ));
            continue;
        }
        // An import into that volume would delete what it has, and would not end this refusal.
        let advice = if is_retargeted {
            RETARGET_ADVICE.to_owned()
        } else {
            advice(name, &before, after, facts)
        };
        return Err(format!(
            "{target} has its data in {data}, and would start on {next} instead: {advice}; to leave it \
             behind, give the service the label {LEAVE_DATA_LABEL}={target} in deploy.labels"
        ));
    }
    Ok(warnings)
}

/// Returns a warning for each new mount with data of its own that lies inside the data of `outer`.
fn covered_directories(outer: &Mount, old: &ServiceSpec, new: &ServiceSpec) -> Vec<String> {
    let inside = format!("{}/", trimmed(&outer.target));
    let is_covering = |mount: &&Mount| {
        holds_data(mount)
            && trimmed(&mount.target).starts_with(&inside)
            && mount_at(old, &mount.target).is_none()
    };
    let warn = |mount: &Mount| {
        format!(
            "the new mount at {} of service {} hides any files that {} has there: to get them \
             back, deploy without that mount",
            mount.target,
            new.name,
            describe(outer)
        )
    };
    mounts(new).iter().filter(is_covering).map(warn).collect()
}

/// Refuses a stack's update that adds the driver option `device` to an existing volume. The node
/// would ignore the option, because a mount of the device would hide the volume's files.
fn check_new_device(
    before: &Mount,
    after: &Mount,
    spec: &ServiceSpec,
    facts: &Facts<'_>,
) -> Result<(), String> {
    let has_device = |mount: &Mount| device_of(mount).is_some();
    let volume = &after.source;
    let is_edit = spec.labels.contains_key(STACK_LABEL) && !facts.is_rollback;
    if !is_edit || has_device(before) || !has_device(after) || !(facts.exists)(volume) {
        return Ok(());
    }
    let node = node_flag(volume, facts);
    Err(format!(
        "volume {volume} already exists, and its new device would hide its files: to move them there, \
         remove service {} as `skep compose down` does, run `skep volume export {volume}{node} -o \
         {volume}.tar && skep{node} volume rm {volume}`, unpack that file on the device as root, and \
         deploy again",
        spec.name
    ))
}

/// Warns if a volume keeps its name, and gets another `device`. Its files are on that device.
fn changed_device(before: &Mount, after: &Mount, service: &str) -> Option<String> {
    let old = device_of(before)?;
    let new = device_of(after)?;
    // The warning names neither device, because that of a share may have a password.
    (trimmed(old) != trimmed(new)).then(|| {
        format!(
            "service {service} gets another device for volume {} at {}, and leaves its data \
             on the former one",
            after.source, after.target
        )
    })
}

fn device_of(mount: &Mount) -> Option<&String> {
    let driver = mount.volume_options.as_ref()?.driver_config.as_ref()?;
    driver.options.get("device")
}

/// Returns the mounts of `old` that hold data, with a name for each volume that has none.
fn data_mounts(old: &ServiceSpec, new: &ServiceSpec, facts: &Facts<'_>) -> Vec<Mount> {
    let is_written = |mount: &&Mount| holds_data(mount) && (facts.was_written)(mount);
    let mut found: Vec<_> = mounts(old).iter().filter(is_written).cloned().collect();
    for mount in mounts(new).iter().filter(|_| keeps_volumes(&old.labels)) {
        let is_unnamed = mount_at(old, &mount.target).is_none_or(|old| old.source.is_empty());
        let source = kept_volume_name(&old.name, 1, &mount.target);
        if is_unnamed && (facts.exists)(&source) {
            found.push(Mount {
                kind: "volume".to_owned(),
                source,
                target: mount.target.clone(),
                ..Mount::default()
            });
        }
    }
    found
}

fn is_kept_volume(spec: &ServiceSpec, mount: &Mount) -> bool {
    mount.source == kept_volume_name(&spec.name, 1, &mount.target)
}

/// Returns whether there is a sign that the user knows what the new source holds.
fn is_deliberate(before: &Mount, after: &Mount, spec: &ServiceSpec, facts: &Facts<'_>) -> bool {
    // The leader cannot see what a node's directory holds, and users move directories by hand.
    let changes_directory = is_bind(before) && is_bind(after);
    // Nothing can be written to it, so the data cannot part in two.
    let is_read_only = after.read_only;
    // Within one project volume, only the subdirectory differs.
    let is_filled = after.kind == "volume" && (facts.exists)(&after.source);
    // An earlier revision's volume that has been removed since would be as empty as a new one.
    let is_named_volume = after.kind == "volume" && !after.source.is_empty() && holds_data(after);
    !spec.labels.contains_key(STACK_LABEL)
        || leaves_data(&spec.labels, &after.target)
        || changes_directory
        || is_read_only
        || is_filled
        || !is_named_volume && (facts.was_mounted)(after)
}

/// Returns how to take the data along.
fn advice(service: &str, before: &Mount, after: &Mount, facts: &Facts<'_>) -> String {
    let is_project = |mount: &Mount| mount.project().is_some();
    if is_project(before) && is_bind(after) {
        return "to keep the data, give --project-files=true to skep's \"stack deploy\" or \"bundle create\"".to_owned();
    }
    if after.kind != "volume" || after.source.is_empty() {
        return "to keep the data, undo that".to_owned();
    }
    let from = source_of(before);
    let to = source_of(after);
    let mut import = format!("skep volume import {} -", to.name);
    if from.subdirectory != to.subdirectory {
        let [from, to] = [from.subdirectory, to.subdirectory]
            .map(|path| if path.is_empty() { "." } else { path });
        import += &format!(" --move {}", shell_word(&format!("{from}:{to}")));
    }
    if from.is_bind {
        let keep = if is_project(after) {
            "deploy with \"skep compose up\", or give --project-files=false to \
             \"bundle create\""
        } else {
            "undo that"
        };
        let directory = shell_word(from.name);
        return format!(
            "to keep the data, {keep}, or first stop service {service} and copy it on its node with \
             `sudo tar -C {directory} -cS --xattrs . | {import}`"
        );
    }
    let node = node_flag(from.name, facts);
    format!(
        "to keep the data, undo that, or first stop service {service} and copy it with `skep volume \
         export {}{node} | {import}{node}`",
        from.name
    )
}

/// Returns the flag, with a space before it, that sends a command to the node of a volume's data.
fn node_flag(volume: &str, facts: &Facts<'_>) -> String {
    let flag = (facts.hostname)(volume).map(|host| format!(" --node {}", shell_word(&host)));
    flag.unwrap_or_default()
}

/// Where a mount's files are.
#[derive(PartialEq, Eq)]
struct Source<'a> {
    is_bind: bool,
    name: &'a str,
    subdirectory: &'a str,
}

fn source_of(mount: &Mount) -> Source<'_> {
    let subpath = mount.volume_options.as_ref();
    let subpath = subpath.map_or("", |options| &options.subpath);
    Source {
        is_bind: is_bind(mount),
        name: trimmed(&mount.source),
        subdirectory: mount.project().map_or(subpath, |project| project.path),
    }
}

fn describe(mount: &Mount) -> String {
    let Source {
        name, subdirectory, ..
    } = source_of(mount);
    match mount.project() {
        Some(project) if project.is_immutable => format!("the packed files of ./{subdirectory}"),
        Some(_) => format!("./{subdirectory} of volume {name}"),
        None if is_bind(mount) => name.to_owned(),
        None if mount.kind != "volume" => format!("a {}", mount.kind),
        None if name.is_empty() => "an anonymous volume".to_owned(),
        None if subdirectory.is_empty() => format!("volume {name}"),
        None => format!("{subdirectory} of volume {name}"),
    }
}

fn is_bind(mount: &Mount) -> bool {
    matches!(mount.kind.as_str(), "bind" | "")
}

pub(crate) fn mounts(spec: &ServiceSpec) -> &[Mount] {
    &spec.task_template.container_spec.mounts
}

fn mount_at<'a>(spec: &'a ServiceSpec, target: &str) -> Option<&'a Mount> {
    let mut all = mounts(spec).iter();
    all.find(|mount| trimmed(&mount.target) == trimmed(target))
}

fn has_same_target(one: &Mount, other: &Mount) -> bool {
    trimmed(&one.target) == trimmed(&other.target)
}

fn trimmed(path: &str) -> &str {
    path.trim_end_matches('/')
}

/// Returns false only if the swarm knows that no task has started with the mount.
fn was_written(context: &Context<'_>, service: &Service, mount: &Mount) -> bool {
    let has_mount = |task: &&Assignment| {
        let revision = context.state.revision(&service.id, task.revision);
        let mut all = revision
            .iter()
            .flat_map(|revision| &revision.task.container_spec.mounts);
        all.any(|other| source_of(other) == source_of(mount))
    };
    let may_have_started = |task: &Assignment| {
        let observed = context.observed.get(&task.id);
        task.node.is_some() && observed.is_none_or(|observed| observed.has_started())
    };
    // After a reboot, a node reports no start for a task that waits, so only the records show it.
    let data = ServiceData::of(context.state, &service.spec.name);
    let is_recorded = data.is_some_and(|data| data.has_mount(mount))
        || context.state.dataset(&mount.source).has_copies();
    let tasks = context.state.assignments_of(&service.id);
    let mut tasks = tasks.filter(has_mount).peekable();
    // A service that is scaled to 0 has no task to tell.
    is_recorded || tasks.peek().is_none() || tasks.any(may_have_started)
}

/// Returns the specs that a rollback can return to.
fn earlier_specs(context: &Context<'_>, service: &Service) -> Vec<ServiceSpec> {
    let state = context.state;
    let mut specs = Vec::from_iter(service.previous_spec.clone());
    if let Some(stack) = service.spec.labels.get(STACK_LABEL) {
        let history: StackHistory = state.record(stack).unwrap_or_default();
        for revision in &history.revisions {
            let content = state.stack_content(stack, revision.number);
            specs.extend(content.and_then(|content| content.service(&service.spec.name).cloned()));
        }
    }
    specs
}

/// Warns if a new mount may hide a volume that an older version has named, whose name does not
/// tell its target.
fn older_kept_volumes(
    context: &Context<'_>,
    current: &Service,
    new: &ServiceSpec,
) -> Option<String> {
    let name = &new.name;
    let is_added = |mount: &&Mount| {
        !mount.read_only
            && mount_at(&current.spec, &mount.target)
                .is_none_or(|old| old.source.is_empty() && !mount.source.is_empty())
    };
    let added = mounts(new).iter().find(is_added)?;
    let usual_length = kept_volume_name(name, 1, "").len();
    let older = volumes::kept_volumes(context.state, current, 1);
    let older: Vec<_> = older
        .filter(|volume| volume.len() != usual_length)
        .collect();
    (!older.is_empty()).then(|| {
        format!(
            "if service {name} had a volume at {}, it leaves that data in one of {}",
            added.target,
            older.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::{COMPOSE_LABEL, Driver, Labels, PROJECT_DRIVER, VolumeOptions};

    /// Returns a service with one mount at `/data`, of the form that `source` suggests.
    fn service(source: &str) -> ServiceSpec {
        let mut mount = Mount {
            kind: "volume".into(),
            source: source.into(),
            target: "/data".into(),
            ..Mount::default()
        };
        if source.starts_with('/') {
            mount.kind = "bind".into();
        } else if source == "tmpfs" {
            mount.kind = "tmpfs".into();
            mount.source.clear();
        } else if let Some(path) = source.strip_prefix("./") {
            mount.source = format!("shop_skep-project.{path}");
            mount.volume_options = Some(VolumeOptions {
                driver_config: Some(Driver {
                    name: PROJECT_DRIVER.into(),
                    options: Labels::from([("path".into(), path.into())]),
                }),
                ..VolumeOptions::default()
            });
        }
        let mut spec = ServiceSpec {
            name: "shop_db".into(),
            labels: Labels::from([
                (STACK_LABEL.into(), "shop".into()),
                (COMPOSE_LABEL.into(), "true".into()),
            ]),
            ..ServiceSpec::default()
        };
        let mounts = &mut spec.task_template.container_spec.mounts;
        mounts.extend((source != "image").then_some(mount));
        spec
    }

    fn update(old: &ServiceSpec, new: &ServiceSpec) -> Result<Vec<String>, String> {
        let kept = kept_volume_name("shop_db", 1, "/data");
        let facts = Facts {
            exists: &|volume| ["imported", "used", &kept].contains(&volume),
            hostname: &|volume| (volume != "imported").then(|| "one".into()),
            removal_if_older: &|_, _| None,
            is_rollback: false,
            was_written: &|_| true,
            was_mounted: &|_| false,
        };
        compare(old, new, &facts)
    }

    #[test]
    fn no_pair_of_forms_changes_in_silence() {
        let with_data = ["/srv/a", "./a", "a", "", "image"];
        let others = ["/srv/b", "./b", "b", "", "tmpfs", "imported", "image"];
        for (old, new) in with_data
            .iter()
            .flat_map(|old| others.map(|new| (*old, new)))
        {
            let outcome = update(&service(old), &service(new));
            let is_unnamed = |source| ["", "image"].contains(&source);
            let expected = match (old, new) {
                _ if is_unnamed(old) && is_unnamed(new) => Some(0),
                ("/srv/a", "/srv/b") | (_, "imported" | "image") => Some(1),
                _ => None,
            };
            let warnings = outcome.as_ref().ok().map(Vec::len);
            assert_eq!(warnings, expected, "{old:?} to {new:?}: {outcome:?}");
            assert_eq!(update(&service(old), &service(old)), Ok(Vec::new()));
        }
    }

    #[test]
    fn a_volume_with_another_device_gets_a_warning() {
        let with_device = |device: &str| {
            let mut spec = service("used");
            spec.task_template.container_spec.mounts[0].volume_options = Some(VolumeOptions {
                driver_config: Some(Driver {
                    name: "local".into(),
                    options: Labels::from([("device".into(), device.into())]),
                }),
                ..VolumeOptions::default()
            });
            spec
        };
        for (old, new, count) in [
            ("/mnt/a", "/mnt/b", 1),
            (":/export/a", ":/export/b", 1),
            ("/dev/sda1", "/mnt/a", 1),
            ("/mnt/a", "/mnt/a/", 0),
        ] {
            let warnings = update(&with_device(old), &with_device(new)).unwrap();
            assert_eq!(warnings.len(), count, "{old} to {new}");
        }
    }

    #[test]
    fn a_new_mount_inside_the_data_gets_a_warning() {
        for outer in ["used", "/srv/shop"] {
            for (target, count) in [("/data/db", 1), ("/database", 0)] {
                let old = service(outer);
                let mut inner = mounts(&service("db"))[0].clone();
                inner.target = target.into();
                let mut new = old.clone();
                new.task_template.container_spec.mounts.push(inner);
                assert_eq!(update(&old, &new).unwrap().len(), count, "{outer} {target}");
                assert_eq!(update(&new, &new).unwrap().len(), 0, "{outer} {target}");
            }
        }
    }

    #[test]
    fn a_corrected_target_is_refused_while_an_unnamed_volume_has_the_data() {
        let corrected = service("used");
        let mut mistyped = corrected.clone();
        mistyped.task_template.container_spec.mounts[0].target = "/dta".into();
        let refusal = update(&mistyped, &corrected).unwrap_err();
        assert!(refusal.contains(RETARGET_ADVICE), "{refusal}");

        let mut chosen = corrected;
        chosen
            .labels
            .insert(LEAVE_DATA_LABEL.into(), "/data".into());
        assert_eq!(update(&mistyped, &chosen).unwrap().len(), 1);
    }

    #[test]
    fn the_advice_puts_the_files_where_the_new_mount_looks() {
        for (old, new, command) in [
            (
                "./a",
                "./b",
                "export shop_skep-project.a --node one | skep volume import shop_skep-project.b - --move a:b --node one`",
            ),
            ("./a", "b", "import b - --move a:. --node one`"),
            (
                "a",
                "./b",
                "import shop_skep-project.b - --move .:b --node one`",
            ),
            (
                "a",
                "b",
                "export a --node one | skep volume import b - --node one`",
            ),
            (
                "/srv/it's",
                "b",
                r"tar -C '/srv/it'\''s' -cS --xattrs . | skep volume import b -`",
            ),
        ] {
            let refusal = update(&service(old), &service(new)).unwrap_err();
            assert!(refusal.contains(command), "{refusal}");
        }
    }

    #[test]
    fn the_advised_import_ends_the_warning() {
        let notes = update(&service("a"), &service("imported")).unwrap();
        assert!(
            notes[0].starts_with("Service shop_db continues"),
            "{notes:?}"
        );
    }

    #[test]
    fn a_label_or_a_service_of_its_own_turns_the_refusal_into_a_warning() {
        let mut labelled = service("b");
        labelled
            .labels
            .insert(LEAVE_DATA_LABEL.into(), "/x, /data/".into());
        let mut alone = service("b");
        alone.labels.clear();
        for new in [labelled, alone] {
            let warnings = update(&service("a"), &new).unwrap();
            assert!(
                warnings[0].contains("leaves its data in volume a"),
                "{warnings:?}"
            );
        }
    }
}
