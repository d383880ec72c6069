//! Guards a stack's data where no single service shows the change: a service gets another name, or
//! the project's volumes do.

use super::transaction::Transaction;
use super::whole_project::{self, whole_project_volume};
use crate::request::mount_sources::mounts;
use crate::state::State;
use crate::volumes::data::{ServiceData, all_kept_volumes, holder};
use skep_model::error::ApiError;
use skep_model::leaves_data;
use skep_model::origin::repository;
use skep_model::replication::{ReplicatedVolume, keeps_volumes, replicate_options};
use skep_model::stack::DeployOptions;
use skep_model::{
    LEAVE_DATA_LABEL, Mount, STACK_LABEL, Service, ServiceSpec, holds_data, is_one_off,
    kept_volume_name,
};
use skep_units::shell_word;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::Path;

/// Refuses services that would start on other data than the stack has now.
pub(super) fn check(
    transaction: &mut Transaction<'_, '_>,
    stack: &str,
    specs: &[ServiceSpec],
    options: &DeployOptions,
) -> Result<(), ApiError> {
    let state = transaction.state();
    let removed = removed_services(state, stack);
    let running = state.revision_services(stack).map(|service| &service.spec);
    let deployed: Vec<_> = running.chain(&removed).collect();
    for old in deployed
        .iter()
        .filter(|old| is_dropped(&old.name, specs, options))
    {
        check_kept_volumes(transaction, old, specs).map_err(ApiError::invalid)?;
    }
    let whole = whole_project_volume(stack);
    let recorded = state
        .datasets()
        .filter(|(name, dataset)| name.starts_with(&whole) && dataset.has_copies())
        .map(|(name, _)| name);
    let replicated = state.record_ids::<ReplicatedVolume>(whole_project_volume(stack));
    let replicated = replicated.filter(|name| holder(state, name).is_some());
    let mut existing: BTreeSet<&str> = recorded.chain(replicated).collect();
    existing.extend(project_volumes(specs).filter(|name| transaction.has_volume(name)));
    let hostname = |volume: &str| holder(state, volume).map(|node| node.display_name().to_owned());
    let mut warnings =
        check_names(stack, &deployed, specs, &existing, &hostname).map_err(ApiError::invalid)?;
    warnings.extend(left_behind(state, &deployed, specs, options));
    for warning in warnings {
        transaction.warn(warning);
    }
    Ok(())
}

/// Returns the stack's services that have been removed, and whose data is still there. The one that
/// has started with its mounts most recently is the first.
fn removed_services(state: &State, stack: &str) -> Vec<ServiceSpec> {
    let removed = state
        .services_with_data()
        .filter_map(|name| Some((name, ServiceData::of_removed(state, name)?)));
    let mut own: Vec<_> = removed.filter(|(_, data)| data.stack == stack).collect();
    own.sort_by_key(|(_, data)| Reverse(data.since));
    own.iter().map(|(name, data)| data.to_spec(name)).collect()
}

/// Returns true if the stack's files no longer have a service of this name.
fn is_dropped(name: &str, specs: &[ServiceSpec], options: &DeployOptions) -> bool {
    let is_kept = options.kept.contains(name) && !options.orphans.contains(name);
    !is_kept && specs.iter().all(|spec| spec.name != name)
}

/// Refuses a new service that seems to be `old` under another name, and would not get the volumes
/// that nodes have named after `old`.
fn check_kept_volumes(
    transaction: &Transaction<'_, '_>,
    old: &ServiceSpec,
    specs: &[ServiceSpec],
) -> Result<(), String> {
    let state = transaction.state();
    let image =
        |spec: &ServiceSpec| repository(&spec.task_template.container_spec.image).to_owned();
    // After `down`, a service with such volumes of its own returns, and is no other's successor.
    let is_new = |spec: &ServiceSpec| {
        state.service_named(&spec.name).is_none() && all_kept_volumes(state, &spec.name).is_empty()
    };
    let added = specs
        .iter()
        .filter(|spec| is_new(spec) && keeps_volumes(&spec.labels));
    for new in added {
        for volume in all_kept_volumes(state, &old.name) {
            let has_its_target =
                |mount: &&Mount| kept_volume_name(&old.name, 1, &mount.target) == volume;
            let mount = mounts(new).iter().find(has_its_target);
            // The same image gives a successor this volume only if the image has declared it.
            let is_declared = !mounts(old).iter().any(|mount| has_its_target(&mount));
            let has_name = |mount: &&Mount| !mount.source.is_empty();
            let next = match mount.filter(has_name) {
                Some(mount) if mount.kind == "volume" && mount.project().is_none() => {
                    mount.source.clone()
                }
                Some(_) => continue,
                None => format!("{}{}", new.name, &volume[old.name.len()..]),
            };
            let is_successor = image(old) == image(new) && (is_declared || mount.is_some())
                || mount.is_some_and(|mount| mount.source.is_empty());
            let is_left = leaves_data(&new.labels, volume)
                || mount.is_some_and(|mount| leaves_data(&new.labels, &mount.target));
            let is_filled = transaction.has_volume(&next) || holder(state, &next).is_some();
            let Some(node) =
                holder(state, volume).filter(|_| is_successor && !is_left && !is_filled)
            else {
                continue;
            };
            let stop = state
                .service_named(&old.name)
                .map(|_| format!("skep service rm {} && ", old.name));
            return Err(format!(
                "service {new} would start on an empty volume, while {old} has its data in volume \
                 {volume}: if {new} is to get that data, run `{stop}skep volume export {volume} --node {host} \
                 | skep volume import {next} - --node {host}`, and deploy again; to leave it behind, give \
                 {new} the label {LEAVE_DATA_LABEL}={volume} in deploy.labels, or remove that volume",
                new = new.name,
                old = old.name,
                stop = stop.unwrap_or_default(),
                host = shell_word(node.display_name()),
            ));
        }
    }
    Ok(())
}

/// Names the volumes that lose their last service, or have lost it while the stack was down. No
/// update of a service shows either.
fn left_behind(
    state: &State,
    deployed: &[&ServiceSpec],
    specs: &[ServiceSpec],
    options: &DeployOptions,
) -> Vec<String> {
    let adds_service = specs
        .iter()
        .any(|spec| state.service_named(&spec.name).is_none() && !is_one_off(&spec.labels));
    let has_left = |old: &&&ServiceSpec| {
        let is_wanted =
            options.kept.contains(&old.name) || specs.iter().any(|spec| spec.name == old.name);
        let is_running = state.service_named(&old.name).is_some();
        !is_wanted
            && if is_running {
                options.prune
            } else {
                adds_service
            }
    };
    let gone: Vec<_> = deployed.iter().filter(has_left).collect();
    let stays = |service: &&Service| gone.iter().all(|old| old.name != service.spec.name);
    let staying = state.services().filter(stays).map(|service| &service.spec);
    let mounted = staying.chain(specs).flat_map(mounts);
    let mut named: BTreeSet<&str> = mounted.map(|mount| mount.source.as_str()).collect();
    let mut warnings = Vec::new();
    for old in gone {
        let name = &old.name;
        let own = mounts(old).iter().filter(|mount| mount.kind == "volume");
        let own = own
            .map(|mount| mount.source.as_str())
            .chain(all_kept_volumes(state, name));
        for volume in own.filter(|volume| holder(state, volume).is_some()) {
            if named.insert(volume) {
                warnings.push(format!(
                    "no service gets the data of {name} in volume {volume}: to use it, mount \
                     that volume; to end this warning, remove it"
                ));
            }
        }
    }
    warnings
}

/// `deployed` has the services that run before those that have been removed.
fn check_names(
    stack: &str,
    deployed: &[&ServiceSpec],
    specs: &[ServiceSpec],
    existing: &BTreeSet<&str>,
    hostname: &dyn Fn(&str) -> Option<String>,
) -> Result<Vec<String>, String> {
    for (index, old) in deployed.iter().enumerate() {
        if specs.iter().all(|spec| spec.name != old.name) {
            let others: Vec<&ServiceSpec> = specs
                .iter()
                .filter(|spec| may_succeed(spec, old, deployed))
                .collect();
            check_renamed(old, &others, &deployed[..index])?;
        }
    }
    whole_project::check(stack, deployed, specs, existing, hostname)?;
    let wanted: BTreeSet<&str> = project_volumes(specs).collect();
    let mut warnings = Vec::new();
    for volume in wanted.difference(existing) {
        // The leader may fill it from a directory, and the service's own warning then says so.
        let mut replicating = specs
            .iter()
            .filter(|spec| replicate_options(&spec.labels).is_some());
        if replicating.any(|spec| {
            project_volumes(std::slice::from_ref(spec)).any(|mounted| mounted == *volume)
        }) {
            continue;
        }
        warnings.push(format!(
            "Volume {volume} is new: it starts with only the packed files."
        ));
    }
    Ok(warnings)
}

/// Returns false for a service that has shared the data of `gone`, or that runs and keeps its own.
fn may_succeed(spec: &ServiceSpec, gone: &ServiceSpec, deployed: &[&ServiceSpec]) -> bool {
    let Some(own) = deployed.iter().find(|own| own.name == spec.name) else {
        return true;
    };
    let has_had = |mount: &Mount| mounts(own).iter().any(|had| had.source == mount.source);
    // The record of a removed service has no labels.
    let is_running = own.labels.contains_key(STACK_LABEL);
    let keeps_its_own = is_running && mounts(spec).iter().all(has_had);
    !keeps_its_own && !mounts(gone).iter().any(has_had)
}

/// Refuses a service that has the mount of one that is gone, in its other form. The `later` services
/// have had their data more recently than that one.
fn check_renamed(
    gone: &ServiceSpec,
    specs: &[&ServiceSpec],
    later: &[&ServiceSpec],
) -> Result<(), String> {
    let stands_for = |bind: &Mount, other: &Mount| {
        bind.kind == "bind"
            && data_path(other).is_some_and(|path| Path::new(&bind.source).ends_with(path))
    };
    let guarded = specs.iter().flat_map(|spec| {
        let all = mounts(spec).iter();
        all.filter(|mount| !leaves_data(&spec.labels, &mount.target))
    });
    // A service that takes a later one's mount is the successor of that one.
    let continues_later = |new: &&Mount| {
        let mut written = later.iter().flat_map(|spec| mounts(spec));
        written.any(|old| !old.read_only && old.source == new.source && old.target == new.target)
    };
    for new in guarded.filter(|new| !continues_later(new)) {
        let mut written = mounts(gone).iter().filter(|old| !old.read_only);
        let old = written
            .find(|old| old.target == new.target && (stands_for(old, new) || stands_for(new, old)));
        if let Some(old) = old {
            return Err(format!(
                "service {0} has its data in {1}, and its successor would start on {2} instead: to \
                 keep the data, run this command where you have deployed so far, or give --project-files={3} to \"stack deploy\" or \"bundle create\"; \
                 to leave it behind, give the successor the label {LEAVE_DATA_LABEL}={4}",
                gone.name,
                old.source,
                new.source,
                old.kind != "bind",
                new.target
            ));
        }
    }
    Ok(())
}

fn project_volumes(specs: &[ServiceSpec]) -> impl Iterator<Item = &str> {
    let all = specs.iter().flat_map(mounts);
    let with_volume = all.filter(|mount| data_path(mount).is_some());
    with_volume.map(|mount| mount.source.as_str())
}

/// Returns the path within the project, if the mount has a project volume.
pub(super) fn data_path(mount: &Mount) -> Option<&str> {
    let project = mount.project().filter(|project| !project.is_immutable);
    project.map(|project| project.path)
}

/// Returns whether a new card would lack data of a stack's services.
pub fn has_data(state: &State, stack: &str) -> bool {
    use crate::volumes::data;
    let mut services = state.stack_services(stack);
    services.any(|service| data::has_data(state, service) || data::binds_any_data(service))
}

/// Returns the paths in a service's containers at which a mount keeps what it writes.
pub fn data_targets(spec: &ServiceSpec) -> BTreeSet<String> {
    let is_anonymous = |mount: &Mount| mount.kind == "volume" && mount.source.is_empty();
    mounts(spec)
        .iter()
        .filter(|mount| holds_data(mount) || is_anonymous(mount))
        .map(|mount| mount.target.trim_end_matches('/').to_owned())
        .collect()
}
