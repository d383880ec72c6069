//! Guards a stack's data where no single service shows the change: a service gets another name, or
//! the project's volumes do.

use super::transaction::Transaction;
use crate::error::ApiError;
use crate::model::replication::replicate_options;
use crate::model::stack::DeployOptions;
use crate::model::{Mount, PROJECT_DRIVER, STACK_LABEL, Service, ServiceSpec, is_one_off};
use crate::request::mount_sources::{self, Facts, mounts};
use crate::state::State;
use crate::volumes::{User, VolumeRecord};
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
    let deployed: Vec<_> = state
        .revision_services(stack)
        .map(|service| &service.spec)
        .collect();
    let recorded = state.record_ids::<VolumeRecord>(whole_project_volume(stack));
    let mut existing: BTreeSet<&str> = recorded.collect();
    existing.extend(project_volumes(specs).filter(|name| transaction.has_volume(name)));
    let mut warnings =
        check_names(stack, &deployed, specs, &existing).map_err(ApiError::invalid)?;
    warnings.extend(left_behind(state, stack, specs, options));
    transaction.report.warnings.extend(warnings);
    Ok(())
}

/// Names the volumes that lose their last service, or have lost it while the stack was down. No
/// update of a service shows either.
fn left_behind(
    state: &State,
    stack: &str,
    specs: &[ServiceSpec],
    options: &DeployOptions,
) -> Vec<String> {
    let is_wanted =
        |name: &str| options.kept.contains(name) || specs.iter().any(|spec| spec.name == name);
    let is_pruned = |service: &Service| {
        let own = service.spec.labels.get(STACK_LABEL);
        options.prune && own.is_some_and(|own| own == stack) && !is_wanted(&service.spec.name)
    };
    let adds_service = specs
        .iter()
        .any(|spec| state.service_named(&spec.name).is_none() && !is_one_off(&spec.labels));
    let has_left = |user: &User| match state.service_named(&user.service) {
        Some(service) => is_pruned(service),
        None => {
            adds_service
                && user.service.starts_with(&format!("{stack}_"))
                && !options.kept.contains(&user.service)
        }
    };
    let staying = state.services().filter(|service| !is_pruned(service));
    let all = staying.map(|service| &service.spec).chain(specs);
    let mounted: BTreeSet<&str> = all
        .flat_map(mounts)
        .map(|mount| mount.source.as_str())
        .collect();
    let mut warnings = Vec::new();
    for (volume, record) in state.records::<VolumeRecord>() {
        let mut users = record.copies.iter().flat_map(|copy| &copy.users);
        let Some(user) = users.find(|user| has_left(user)) else {
            continue;
        };
        // A volume that no spec names belongs to the name of its service.
        let name = &user.service;
        let is_kept = volume.starts_with(&format!("{name}.")) && is_wanted(name);
        if !is_kept && !mounted.contains(volume) {
            warnings.push(format!(
                "WARNING: no service gets the data of {name} in volume {volume}: to use it, mount \
                 that volume; to end this warning, remove it"
            ));
        }
    }
    warnings
}

/// Makes the leader's checks on a client, for a leader of a version that lacks them. `existing` are
/// the swarm's volumes. Returns the warnings, or the refusal.
pub fn check_before_older_leader(
    stack: &str,
    deployed: &[&ServiceSpec],
    specs: &[ServiceSpec],
    existing: &BTreeSet<&str>,
) -> Result<Vec<String>, String> {
    let facts = Facts {
        exists: &|volume| existing.contains(volume),
        was_written: &|_| true,
        was_mounted: &|_| false,
    };
    let mut warnings = check_names(stack, deployed, specs, existing)?;
    for new in specs {
        for old in deployed.iter().filter(|old| old.name == new.name) {
            let compared = mount_sources::compare(old, new, &facts);
            warnings.extend(compared.map_err(|why| format!("service {}: {why}", new.name))?);
        }
    }
    Ok(warnings)
}

fn check_names(
    stack: &str,
    deployed: &[&ServiceSpec],
    specs: &[ServiceSpec],
    existing: &BTreeSet<&str>,
) -> Result<Vec<String>, String> {
    for old in deployed {
        if specs.iter().all(|spec| spec.name != old.name) {
            check_renamed(old, specs)?;
        }
    }
    let whole = whole_project_volume(stack);
    let own: Vec<_> = existing
        .iter()
        .filter(|name| name.starts_with(&whole))
        .collect();
    let wanted: BTreeSet<&str> = project_volumes(specs).collect();
    let mut warnings = Vec::new();
    for volume in wanted.difference(existing) {
        if let Some(other) = own
            .iter()
            .find(|other| ***other == whole || *volume == whole)
        {
            return Err(format!(
                "it adds or removes a mount of the whole project directory, so it would start on \
                 the volume {volume} and not on its data in {other}: undo that, or create the new \
                 volume and move the data there"
            ));
        }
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

/// Refuses a service that has the mount of one that is gone, in its other form.
fn check_renamed(gone: &ServiceSpec, specs: &[ServiceSpec]) -> Result<(), String> {
    let stands_for = |bind: &Mount, other: &Mount| {
        bind.kind == "bind"
            && data_path(other).is_some_and(|path| Path::new(&bind.source).ends_with(path))
    };
    for new in specs.iter().flat_map(mounts) {
        let mut written = mounts(gone).iter().filter(|old| !old.read_only);
        let old = written
            .find(|old| old.target == new.target && (stands_for(old, new) || stands_for(new, old)));
        if let Some(old) = old {
            return Err(format!(
                "service {0} has its data in {1}, and its successor would start on {2} instead: to \
                 keep the data, give --project-files={3} to \"stack deploy\" or \"bundle create\"; \
                 to leave it behind, first run \"skep service rm {0}\"",
                gone.name,
                old.source,
                new.source,
                old.kind != "bind"
            ));
        }
    }
    Ok(())
}

/// Returns the name of the volume for the project's own directory. Those for its parts begin with it.
fn whole_project_volume(stack: &str) -> String {
    format!("{stack}_{PROJECT_DRIVER}")
}

fn project_volumes(specs: &[ServiceSpec]) -> impl Iterator<Item = &str> {
    let all = specs.iter().flat_map(mounts);
    let with_volume = all.filter(|mount| data_path(mount).is_some());
    with_volume.map(|mount| mount.source.as_str())
}

/// Returns the path within the project, if the mount has a project volume.
fn data_path(mount: &Mount) -> Option<&str> {
    let project = mount.project().filter(|project| !project.is_immutable);
    project.map(|project| project.path)
}
