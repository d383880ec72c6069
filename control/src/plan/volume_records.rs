//! Keeps the copies of datasets up to date with the tasks that have started, and with the
//! volumes that nodes report.

use super::*;
use crate::volumes::{Dataset, Separation, Standing, TaskVolume, User};

/// The highest slot that is recorded. Each new user rewrites its volume's record.
const SLOT_MAX: u64 = 256;

/// Records the copies on which the latest task of each slot has started.
pub(super) fn note_starts(pass: &mut PlanPass<'_>) {
    let input = pass.input;
    let services = pass
        .scope
        .clone()
        .into_iter()
        .filter_map(|id| input.state.service(id));
    for service in services.filter(|service| volumes::may_have_volumes(service)) {
        let has_started = |task: &&Assignment| {
            (1..=SLOT_MAX).contains(&task.slot)
                && task.desired <= TaskState::Complete
                && input.observed(task).is_some_and(Observed::has_started)
        };
        let mut started: Vec<&Assignment> = input
            .state
            .assignments_of(&service.id)
            .filter(has_started)
            .collect();
        started.sort_by_key(|task| (task.slot, std::cmp::Reverse(task.born)));
        started.dedup_by_key(|task| task.slot);
        for task in started {
            let mut used = volumes::of_task(input.state, task);
            used.retain(|volume| !volume.is_kept);
            used.extend(reported_kept_volumes(input, service, task));
            for volume in used {
                note_start(
                    input,
                    pass.datasets.edit(&volume.name),
                    service,
                    task,
                    &volume,
                );
            }
        }
    }
}

/// Returns the volumes that a task's node has named for its slot. Only that node has read the
/// image, which may declare some.
pub(super) fn reported_kept_volumes(
    input: PlanInput<'_>,
    service: &Service,
    task: &Assignment,
) -> Vec<TaskVolume> {
    let node = task
        .node
        .as_ref()
        .filter(|_| skep_model::replication::keeps_volumes(&service.spec.labels));
    let inventory = node.and_then(|node| input.reaches.storage(node)?.volumes.as_ref());
    let prefix = kept_volume_prefix(&service.spec.name, task.slot);
    let names = inventory
        .into_iter()
        .flat_map(|all| all.range(prefix.clone()..));
    let names = names.take_while(|(name, _)| name.starts_with(&prefix));
    let names = names.filter(|(name, _)| {
        // A volume that was set aside has a longer name.
        is_kept_volume_of(&service.spec.name, name) && input.state.replicated_volume(name).is_none()
    });
    let volumes = names.map(|(name, _)| TaskVolume {
        name: name.clone(),
        is_per_slot: true,
        is_kept: true,
    });
    volumes.collect()
}

fn note_start(
    input: PlanInput<'_>,
    record: &mut Dataset,
    service: &Service,
    task: &Assignment,
    volume: &TaskVolume,
) {
    let state = input.state;
    let Some(node) = task.node.as_ref().and_then(|id| state.node(id)) else {
        return;
    };
    let storage = input.reaches.storage(&node.id);
    if storage.and_then(|storage| storage.backing(&volume.name)) == Some(VolumeBacking::Elsewhere) {
        return;
    }
    let user = User::of(service, task);
    let own = record.copy_of(&user);
    let here = record.copy_on(&node.id);
    if own.is_some_and(|copy| copy.node == node.id) {
        return;
    }
    if !task.is_live() && here.is_some_and(|copy| copy.users.is_empty()) && own.is_none() {
        // A job that completed here before the volume's other users moved on.
        return;
    }
    let shares = volume.is_per_slot || volumes::is_single(service);
    let shared = record.used_copies().find(|copy| {
        // Services that are pinned to different nodes are meant to have a copy each.
        shares
            && here.is_none_or(|own| own.users.is_empty())
            && copy.users.iter().all(|user| may_run_on(state, user, node))
    });
    let from = own
        .or(shared)
        .filter(|from| !known_data::has_returned(input, &volume.name, &from.node, &node.id));
    let separation = from.map(|from| Separation {
        user: user.clone(),
        assignment: task.id.clone(),
        from: from.node.clone(),
        from_hostname: from.hostname.clone(),
        to: node.id.clone(),
        was_empty: here.is_none()
            || record.separations.iter().any(|separation| {
                separation.was_empty && separation.to == node.id && separation.from == from.node
            }),
    });
    let left = own.map(|copy| copy.node.clone()).filter(|_| shares);
    // Users that do not run now will follow this one.
    for copy in record
        .copies
        .iter_mut()
        .filter(|it| Some(&it.node) == left.as_ref())
    {
        copy.users.retain(|user| has_live_task(state, user));
    }
    record
        .separations
        .retain(|separation| separation.user != user);
    record.separations.extend(separation);
    let created = storage.and_then(|storage| storage.created(&volume.name));
    record.add(node, Some(user), created);
    record
        .copies
        .retain(|copy| !copy.users.is_empty() || state.node(&copy.node).is_some());
}

fn may_run_on(state: &State, user: &User, node: &Node) -> bool {
    let service = state.service_named(&user.service);
    let revision = service.and_then(|service| state.revision(&service.id, service.revision));
    revision.is_none_or(|revision| Requirement::from_revision(revision).may_stay_on(node))
}

fn has_live_task(state: &State, user: &User) -> bool {
    let service = state.service_named(&user.service).into_iter();
    let mut tasks = service.flat_map(|service| state.assignments_of(&service.id));
    tasks.any(|task| task.slot == user.slot && task.is_live())
}

/// Notes the copies that were lost, and forgets those that are gone and that no service misses.
pub(super) fn review_copies(pass: &mut PlanPass<'_>) {
    let state = pass.input.state;
    let reaches = pass.input.reaches;
    for (name, before) in state.datasets().filter(|(_, dataset)| dataset.has_copies()) {
        // A service that has got another volume in this one's place does not miss it.
        let would_miss = |user: &User| {
            state.service_named(&user.service).is_some()
                && before
                    .standing_of(&user.service)
                    .is_none_or(|standing| standing == Standing::Current)
        };
        // A stack that is down has not chosen to do without the data of a node that is removed.
        let may_return = |user: &User| {
            state.service_named(&user.service).is_none()
                && before.standing_of(&user.service) == Some(Standing::Current)
        };
        // A task's start may be reported before its volume.
        let mounts = |task: &Assignment| {
            task.desired <= TaskState::Complete
                && volumes::of_task(state, task)
                    .iter()
                    .any(|volume| volume.name == name && !volume.is_kept)
        };
        let is_removed = |node: &NodeId| {
            let is_lacking = reaches
                .storage(node)
                .is_some_and(|storage| storage.lacks(name));
            // A node reports a name with its own part expanded.
            is_lacking && !name.contains("{{") && !state.assignments_on(node).any(mounts)
        };
        let record = pass.datasets.edit(name);
        note_losses(pass.input, name, record);
        let has_spare = |node: &Node| {
            let backing = reaches
                .storage(&node.id)
                .and_then(|storage| storage.backing(name));
            backing == Some(VolumeBacking::Local)
                && before.used_copies().all(|copy| copy.node != node.id)
        };
        record.copies.retain(|copy| match state.node(&copy.node) {
            Some(_) if !is_removed(&copy.node) => true,
            // Its service's next start must show the loss, unless the volume was moved by hand.
            Some(_) => copy.users.iter().any(would_miss) && !state.nodes().any(has_spare),
            None => copy
                .users
                .iter()
                .any(|user| would_miss(user) || may_return(user)),
        });
        let has_copy = |node: &NodeId| record.copies.iter().any(|copy| copy.node == *node);
        record.separations.retain(|it| {
            has_copy(&it.to)
                && (has_copy(&it.from) || state.node(&it.from).is_none())
                && !known_data::has_returned(pass.input, name, &it.from, &it.to)
        });
    }
}

/// Records a separation for each user of a copy that its node has had to create again.
fn note_losses(input: PlanInput<'_>, name: &str, record: &mut Dataset) {
    for copy in &mut record.copies {
        let storage = input.reaches.storage(&copy.node);
        let Some(created) = storage.and_then(|storage| storage.created(name)) else {
            continue;
        };
        if copy
            .created
            .replace(created)
            .is_none_or(|before| before == created)
        {
            continue;
        }
        for user in &copy.users {
            let service = input.state.service_named(&user.service).into_iter();
            let tasks =
                service.flat_map(|service| input.state.assignments_in(&service.id, user.slot));
            let Some(task) = tasks.max_by_key(|task| task.born) else {
                continue;
            };
            record
                .separations
                .retain(|separation| separation.user != *user);
            record.separations.push(Separation {
                user: user.clone(),
                assignment: task.id.clone(),
                from: copy.node.clone(),
                from_hostname: copy.hostname.clone(),
                to: copy.node.clone(),
                was_empty: true,
            });
        }
    }
}

/// Records where the volumes with files that were set aside have come from, while that is still known.
pub(super) fn review_set_aside(pass: &mut PlanPass<'_>) {
    let state = pass.input.state;
    let storages = || {
        state
            .nodes()
            .map(|node| pass.input.reaches.storage(&node.id))
    };
    let names = storages()
        .flatten()
        .flat_map(|storage| storage.volumes.iter().flatten());
    for (name, _) in names.filter(|(name, _)| state.dataset(name).set_aside_from.is_none()) {
        let origin = SetAsideBy::of(name)
            .and_then(|cause| state.datasets().find(|(title, _)| cause.is_from(title)));
        if let Some((title, origin)) = origin {
            let dataset = pass.datasets.edit(name);
            dataset.set_aside_from = Some(title.to_owned());
            dataset.project.clone_from(&origin.project);
        }
    }
    for (name, _) in state
        .datasets()
        .filter(|(_, dataset)| dataset.set_aside_from.is_some())
    {
        if storages().all(|storage| storage.is_some_and(|storage| storage.lacks(name))) {
            pass.datasets.edit(name).set_aside_from = None;
        }
    }
}

/// Adds the changed records to the plan.
pub(super) fn store(pass: &mut PlanPass<'_>) {
    for change in pass.datasets.take_changes() {
        match change {
            Ok(change) => pass.plan.changes.push(change),
            Err(error) => log::warn!("cannot record a dataset: {}", error.message),
        }
    }
}
