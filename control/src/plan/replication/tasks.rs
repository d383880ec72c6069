//! Keeps the tasks that mount a replicated volume on its primary's node.

use super::*;

impl PlanInput<'_> {
    /// Returns true if a volume of the task has its primary on another node.
    pub(in crate::plan) fn has_lost_primary(&self, task: &Assignment) -> bool {
        task.node.as_ref().is_some_and(|node| {
            volumes::replicated(self.state, task)
                .iter()
                .any(|it| it.1.primary != *node)
        })
    }

    /// Returns true if the task must not write to a volume, because a replica has later data.
    pub(in crate::plan) fn has_older_primary(&self, task: &Assignment) -> bool {
        let mut all = volumes::replicated(self.state, task).into_iter();
        all.any(|(name, record)| self.newer_replica(&name, &record).is_some())
    }

    /// Returns true if the task only waits for its hung disk to let it exit, and its volume has a new
    /// primary. Its node has killed it, so it will run no further instruction.
    pub(in crate::plan) fn is_killed_on_hung_disk(&self, task: &Assignment) -> bool {
        let notes = task.node.as_ref().and_then(|node| self.notes(node));
        notes.is_some_and(|notes| notes.is_disk_hung) && self.has_lost_primary(task)
    }

    /// Returns the move of one of the task's volumes.
    pub(in crate::plan) fn volume_move(&self, task: &Assignment) -> Option<Move> {
        volumes::replicated(self.state, task)
            .into_iter()
            .find_map(|it| it.1.moving)
    }
}

/// Returns why no task can start with the volume now.
pub(super) fn unavailable(
    input: PlanInput<'_>,
    name: &str,
    record: &ReplicatedVolume,
) -> Option<String> {
    let node = &record.primary;
    let host = &record.primary_name;
    let remedy = format!("choose a copy with `skep volume promote {name} NODE`");
    let copy = input.primary_copy(name, record);
    Some(if input.state.node(node).is_none() {
        format!("its primary was on {host}, which is not in the swarm: {remedy}")
    } else if input.reaches.of(node) == NodeLiveness::Down {
        format!("its primary is on {host}, which is down: bring that node back, or {remedy}")
    } else if let Some(moving) = record.moving.as_ref().filter(|it| it.is_stopping) {
        format!(
            "it is moving from {host} to {}",
            input.node_name(&moving.to)
        )
    } else if let Some(error) = input.step_error(name, record, node) {
        format!("on {host}: {error}")
    } else if let Some(error) = input
        .state
        .record::<Adoption>(name)
        .and_then(|adoption| adoption.error)
    {
        format!("on {host}: {error}")
    } else if !input.is_up(node) {
        format!("its primary is on {host}, which does not answer")
    } else if record.origin.is_some() || copy.is_some_and(|it| !it.is_open) {
        format!("waits for {host} to prepare it")
    } else if let Some(newer) = input.newer_replica(name, record) {
        format!(
            "the replica on {} is newer than the primary on {host}, whose disk seems to have been \
             restored: {remedy}",
            input.node_name(newer)
        )
    } else if copy.is_none() {
        format!("{host} has lost its primary: {remedy}")
    } else {
        return None;
    })
}

/// Returns the node on which the task must run, if it mounts a replicated volume.
///
/// # Errors
/// Says what the task waits for.
pub(in crate::plan) fn home(
    input: PlanInput<'_>,
    task: &Assignment,
) -> Result<Option<NodeId>, String> {
    orders::wait_reason(input.state, task).map_or(Ok(()), Err)?;
    let service = input.state.service(&task.service);
    service
        .and_then(|service| isolation::wait_reason(input, service))
        .map_or(Ok(()), Err)?;
    let all = volumes::replicated(input.state, task);
    for (name, record) in &all {
        let (other, first) = &all[0];
        if let Some(reason) = unavailable(input, name, record) {
            return Err(format!("volume {name}: {reason}"));
        } else if record.primary != first.primary {
            let here = &record.primary_name;
            let there = &first.primary_name;
            return Err(format!(
                "volume {name} is on {here}, but volume {other} is on {there}: run `skep volume \
                 move {name} {there}`"
            ));
        }
    }
    Ok(all.into_iter().next().map(|it| it.1.primary))
}

/// Like [`claim`], for a task that cannot start on `node`, which has its data. Only once its
/// volumes are replicated can they move to a node that fits.
pub(in crate::plan) fn adopt(pass: &mut PlanPass<'_>, task: &Assignment, node: &Node) {
    if pass.input.is_up(&node.id) {
        // The task has a reason to wait already.
        let _ = claim(pass, task, node);
    }
}

/// Creates the replicated volumes of a task that is to run on `node`.
///
/// # Errors
/// Says why the task cannot start there yet.
pub(in crate::plan) fn claim(
    pass: &mut PlanPass<'_>,
    task: &Assignment,
    node: &Node,
) -> Result<(), String> {
    let input = pass.input;
    let state = pass.input.state;
    if let Some(primary) = home(input, task)?.filter(|it| *it != node.id) {
        return Err(format!(
            "its replicated volumes are on {}",
            input.node_name(&primary)
        ));
    }
    let mut result = Ok(());
    let Some(service) = state.service(&task.service) else {
        return Ok(());
    };
    for (mount, volume) in volumes::all_of(state, task) {
        let name = volume.name;
        let names_driver = mount.and_then(Options::written).is_some();
        if let Some(written) = Options::requested(&service.spec, mount)
            && state.replicated_volume(&name).is_none()
            && !pass.replicated.contains(&name)
            && (names_driver || volumes::unprotected::reason(state, &name).is_none())
        {
            let options = Options::parse(&name, &written)?;
            let labels = mount.and_then(|mount| mount.volume_options.as_ref());
            let labels = labels
                .map(|options| options.labels.clone())
                .unwrap_or_default();
            create(pass, &name, node, options, labels)?;
        }
        if pass.replicated.contains(&name) {
            result = Err(format!("volume {name} is being created"));
        }
    }
    result
}

fn create(
    pass: &mut PlanPass<'_>,
    name: &str,
    preferred: &Node,
    options: Options,
    labels: Labels,
) -> Result<(), String> {
    let input = pass.input;
    let state = input.state;
    let source = adoption::source(state, name);
    let node = source.as_ref().map_or(preferred, |(node, _)| node);
    let record = creation::first_record(pass, name, node, options, labels)?;
    let mut changes = Vec::new();
    // A volume that exists has newer data than the paths from which it may once have been copied.
    if let Some((node, mut adoption)) = source.filter(|_| record.origin == Some(Origin::Empty)) {
        if !input.is_up(&node.id) || input.notes(&node.id).is_none() {
            return Err(format!(
                "the data of volume {name} is on {}, which is down or has not reported yet",
                node.display_name()
            ));
        }
        adoption.is_unchecked = true;
        changes.push(state.put_record(name, &adoption));
    }
    changes.push(state.put_record(name, &record));
    let changes: Result<Vec<_>, _> = changes.into_iter().collect();
    pass.plan.changes.extend(
        changes
            .map_err(|error| error.message)?
            .into_iter()
            .flatten(),
    );
    pass.replicated.insert(name.to_owned());
    Ok(())
}
