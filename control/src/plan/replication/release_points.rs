//! Refuses a release that would begin without the restore point that its volumes should get.

use super::*;
use skep_model::error::ApiError;
use skep_model::labels::IMAGE_LABEL;
use skep_model::replication::{KEEP_OPTION, keeps_volumes, parse_keep, replicate_options};
use skep_model::stack::{ServiceAction, StackDeploy, StackReport};

/// Checks a deploy that the leader would otherwise accept, and notes in its `report` if the point will be
/// on the same card as the data.
pub(crate) fn check_release(
    input: PlanInput<'_>,
    deploy: &StackDeploy,
    changes: &[Change],
    report: &mut StackReport,
    is_disk_low: &dyn Fn(&NodeId) -> bool,
) -> Result<(), ApiError> {
    let state = input.state;
    let stack = &deploy.stack;
    let gets_new_tasks = |spec: &&ServiceSpec| {
        !is_one_off(&spec.labels)
            && report.changes.iter().any(|change| {
                change.service == spec.name
                    && matches!(
                        change.action,
                        ServiceAction::Recreate | ServiceAction::Create
                    )
            })
    };
    // Only these specs have the digests that the leader has chosen.
    let accepted = changes.iter().filter_map(|change| match change {
        Change::PutService(service) => Some(&service.spec),
        _ => None,
    });
    let released: Vec<&ServiceSpec> = accepted.filter(gets_new_tasks).collect();
    if released.is_empty() {
        return Ok(());
    }
    // No operator could free space for a site or a restore, which go on without a point.
    if !deploy.options.is_stored() && !deploy.services.iter().any(does_without_points) {
        let lacking = lacking_point(input, stack, is_disk_low).map(|reason| {
            format!("{reason}. Mend that and deploy again, or deploy without restore points: set keep to 0")
        });
        if let Some(refusal) = lacking.or_else(|| not_yet_replicated(state, deploy, &released)) {
            return Err(ApiError::conflict(refusal));
        }
    }
    let mut specs = deploy.services.iter();
    if state.nodes().nth(1).is_none() && specs.any(|spec| replicate_options(&spec.labels).is_some())
    {
        report.warnings.push(Notice::note(format!(
            "With one board, the data of {stack} has no replica, and its restore points die with that \
             board's card: back it up too."
        )));
    }
    Ok(())
}

/// Returns true if the owner has chosen options under which the service's volumes get no points.
fn does_without_points(spec: &ServiceSpec) -> bool {
    let mounts = local_mounts(&spec.task_template).map(Some).chain([None]);
    let mut options = mounts.filter_map(|mount| Options::requested(spec, mount));
    options.any(|options| {
        options
            .get(KEEP_OPTION)
            .is_some_and(|keep| parse_keep(keep) == Ok(0))
    })
}

/// Returns why a release of the stack would now get no restore point of some replicated volume.
pub(crate) fn lacking_point(
    input: PlanInput<'_>,
    stack: &str,
    is_disk_low: &dyn Fn(&NodeId) -> bool,
) -> Option<String> {
    let state = input.state;
    // Only a new volume has no data to lose. Any other has some even before its primary is made.
    let records = state
        .records::<ReplicatedVolume>()
        .filter(|(name, record)| {
            let is_new = record.origin == Some(Origin::Empty) && !state.is_being_adopted(name);
            !record.is_removed && !is_new
        });
    let is_own = |group: &Group<'_>| {
        let mut stacks = group
            .users
            .iter()
            .filter_map(|user| user.service.spec.labels.get(STACK_LABEL));
        stacks.any(|own| own == stack)
    };
    Group::all(state, records.collect())
        .into_iter()
        .filter(is_own)
        .find_map(|group| {
            let reason = obstacle(input, &group, is_disk_low(&group.first().primary))?;
            let names: Vec<&str> = group.volumes.iter().map(|(name, _)| *name).collect();
            Some(format!(
                "this release would have no restore point of volume {}: {reason}",
                names.join(", ")
            ))
        })
}

fn obstacle(input: PlanInput<'_>, group: &Group<'_>, is_disk_low: bool) -> Option<String> {
    let record = group.first();
    let policy: PointPolicy = input.state.record(group.name()).unwrap_or_default();
    // A volume whose copy has failed has no primary to take a point of, and a deploy must be able to
    // repair that.
    let has_failed = input
        .state
        .record::<Adoption>(group.name())
        .is_some_and(|adoption| adoption.error.is_some());
    let has_no_place = record.options.copies == 1 && input.state.nodes().nth(1).is_some();
    if policy.keep_ms == Some(0) || has_no_place || has_failed {
        return None;
    }
    if let Some(obstacle) = points::obstacle(input, group) {
        return Some(obstacle);
    }
    // The node tries again for each release, so an earlier lack of room decides nothing.
    (is_disk_low && !input.has_replica_for_point(group.name(), record))
        .then(|| format!("the disk of {} is nearly full", record.primary_name))
}

/// Returns the refusal of a deploy that both replicates existing data and runs other programs on it.
fn not_yet_replicated(
    state: &State,
    deploy: &StackDeploy,
    released: &[&ServiceSpec],
) -> Option<String> {
    let runs_other_program = |spec: &&ServiceSpec| {
        let new = &spec.task_template.container_spec;
        match state.service_named(&spec.name) {
            Some(old) => {
                let has_other_name =
                    old.spec.labels.get(IMAGE_LABEL) != spec.labels.get(IMAGE_LABEL);
                let old = &old.spec.task_template.container_spec;
                // `stack deploy` has the leader check its request before it looks for the digests.
                let has_other_digest = new.image.contains('@') && old.image != new.image;
                has_other_name
                    || has_other_digest
                    || old.command != new.command
                    || old.args != new.args
            }
            // After `down`, there is no earlier program to compare with.
            None => {
                state.is_deployed(&deploy.stack) && runs_once(&spec.labels, &spec.task_template)
            }
        }
    };
    if !released.iter().any(runs_other_program) {
        return None;
    }
    let mut unreplicated = BTreeSet::new();
    for spec in deploy.services.iter().filter(|spec| !spec.mode.is_global()) {
        let bound = state.service_named(&spec.name).into_iter();
        let bound: Vec<&Mount> = bound
            .flat_map(|old| &old.spec.task_template.container_spec.mounts)
            .collect();
        for mount in local_mounts(&spec.task_template)
            .filter(|mount| Options::requested(spec, Some(mount)).is_some())
        {
            let is_adopted = bound
                .iter()
                .any(|bind| skep_model::replication::stands_for(mount, bind));
            if is_adopted || volumes::data::holder(state, &mount.source).is_some() {
                unreplicated.insert(mount.source.as_str());
            }
        }
        if keeps_volumes(&spec.labels) && Options::requested(spec, None).is_some() {
            unreplicated.extend(volumes::data::all_kept_volumes(state, &spec.name));
        }
    }
    unreplicated.retain(|name| {
        state.replicated_volume(name).is_none()
            && volumes::unprotected::reason(state, name).is_none()
    });
    let name = unreplicated.first()?;
    Some(format!(
        "this release would have no restore point of volume {name}, which is not replicated yet: deploy \
         the replication alone first, and then the other changes"
    ))
}
