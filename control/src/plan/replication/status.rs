//! Shows a volume's copies, and says what is wrong with them.

use super::*;
use skep_model::replication::{CopyState, CopyStatus, VolumeStatus, diverged_remedy};

pub(super) fn of(
    pass: &mut PlanPass<'_>,
    group: &Group<'_>,
    name: &str,
    record: &ReplicatedVolume,
) -> VolumeStatus {
    let input = pass.input;
    let is_listed = |node: &NodeId| {
        record
            .nodes()
            .chain(&record.released)
            .any(|listed| listed == node)
    };
    let unlisted = input
        .copies(name)
        .filter(|(node, copy)| copy.held.epoch().is_some() && !is_listed(&node.id));
    let nodes = record.nodes().chain(unlisted.map(|(node, _)| &node.id));
    let mut status = VolumeStatus {
        name: name.to_owned(),
        epoch: record.epoch.number,
        copies: nodes
            .map(|node| copy(input, group, name, record, node))
            .collect(),
        unavailable: tasks::unavailable(input, name, record),
        is_primary_older: input.newer_replica(name, record).is_some(),
        moving_to: record.moving.as_ref().map(|moving| moving.to.clone()),
        move_error: record.failed_move.as_ref().map(|(_, error)| error.clone()),
        shortfall: None,
        risks: Vec::new(),
        warnings: Vec::new(),
    };
    let is_working = group.is_served(input) && group.read_only_since(input).is_none();
    let mut warnings = if is_working {
        copy_warnings(input, group, &status)
    } else {
        Vec::from_iter(outage_warning(pass, group, &status))
    };
    status.shortfall = (!warnings.is_empty()).then(|| warnings.join("; "));
    let noted = input.volume_notes(&record.primary, name);
    let noted = noted.map_or(&[][..], |notes| &notes.damage);
    let found = volumes::damage::findings(input.state, &record.primary, name, noted).into_iter();
    warnings.extend(found.map(|found| format!("{}: {}", found.summary, found.remedy)));
    if is_working {
        status.risks.extend(takeover_warnings(pass, group));
    }
    if !is_working
        && status
            .copies
            .iter()
            .any(|copy| copy.role == "replica" && copy.lag_ms.is_none())
    {
        warnings.extend(replica_ages(input, name, record));
    }
    let notes = input.volume_notes(&record.primary, name);
    if let Some(error) = notes.and_then(|notes| notes.own_points_error.as_ref()) {
        let host = &record.primary_name;
        status
            .risks
            .push(format!("it gets no restore points: on {host}, {error}"));
    }
    if input.state.replicated_volume(name).is_none() {
        status.risks.push(format!(
            "these copies are from an earlier state of the swarm, and get no rounds: to use them, \
             run `volume create --driver replicated {name}`"
        ));
    }
    for node in input.state.nodes() {
        let host = node.display_name();
        let volumes = input
            .reaches
            .storage(&node.id)
            .into_iter()
            .flat_map(|storage| storage.volumes.iter().flatten());
        warnings.extend(volumes.filter(|(aside, _)| diverged_from(aside) == Some(name)).map(
            |(aside, _)| {
                format!(
                    "{host} had data that the primary may lack, and keeps it as the local volume \
                     {aside}: {}",
                    diverged_remedy(aside, host)
                )
            },
        ));
        let points = input.point_count(&node.id, name);
        if points > 0 && node.spec.availability == Availability::Drain {
            warnings.push(format!(
                "{host} is drained, and still has {points} of its restore points: keep it on until \
                 another node has taken them"
            ));
        }
        if input
            .copy(&node.id, name)
            .and_then(|copy| copy.held.epoch())
            .is_some_and(|epoch| epoch.is_after(record.epoch))
        {
            status.risks.push(format!(
                "{host} has a copy that is newer than the swarm's state: promote the node that \
                 had the primary last"
            ));
        }
    }
    status.warnings = [warnings, status.risks.clone()].concat();
    status
}

fn copy(
    input: PlanInput<'_>,
    group: &Group<'_>,
    name: &str,
    record: &ReplicatedVolume,
    node: &NodeId,
) -> CopyStatus {
    let is_primary = *node == record.primary;
    let link = input.link(name, record, node);
    let held = input.copy(node, name).and_then(|copy| copy.held.replica);
    let state = match () {
        () if input.state.node(node).is_none() => CopyState::Lost,
        () if !input.is_up(node) => CopyState::Down,
        () if is_primary && record.origin.is_some() => CopyState::Preparing,
        () if is_primary => input
            .primary_copy(name, record)
            .map_or(CopyState::Lost, |_| CopyState::Ready),
        () if replicas::is_current(input, group, node) => CopyState::Ready,
        () => held.map_or(CopyState::Preparing, |_| CopyState::Lagging),
    };
    let sent = link
        .and_then(|link| link.committed)
        .filter(|_| state == CopyState::Down);
    let synced = input
        .synced(name, record, node)
        .or(sent.map(|(_, synced)| synced));
    let fault = link
        .and_then(|link| link.fault.as_ref())
        .map(|(_, message)| message.as_str());
    let (role, hostname) = match is_primary {
        true => ("primary", record.primary_name.clone()),
        false if record.replicas.contains(node) => ("replica", input.node_name(node)),
        false => ("unlisted", input.node_name(node)),
    };
    CopyStatus {
        node_id: node.clone(),
        hostname,
        role: role.to_owned(),
        state,
        lag_ms: synced.map(|synced| synced.lag_at(input.now)),
        progress: link
            .and_then(|link| link.progress)
            .filter(|_| input.is_up(node) && input.is_up(&record.primary)),
        totals: link.map(|link| link.totals).unwrap_or_default(),
        error: input
            .step_error(name, record, node)
            .or(fault)
            .unwrap_or_default()
            .to_owned(),
    }
}

/// Says what the replicas have, for a user who must choose one without knowing their lags.
fn replica_ages(input: PlanInput<'_>, name: &str, record: &ReplicatedVolume) -> Option<String> {
    let replicas = input.newest_replicas(name, record).into_iter();
    let ages: Vec<_> = replicas
        .map(|(node, ReplicaAge { epoch, changed })| {
            format!(
                "{} (epoch {epoch}, last change at {changed})",
                node.display_name()
            )
        })
        .collect();
    (!ages.is_empty()).then(|| {
        format!(
            "its replicas, the newest first: {}: `skep volume promote {name}` takes the first",
            ages.join(", ")
        )
    })
}

fn copy_warnings(input: PlanInput<'_>, group: &Group<'_>, status: &VolumeStatus) -> Vec<String> {
    let wanted = group.options().copies;
    let count = |is_counted: fn(CopyState) -> bool| {
        status
            .copies
            .iter()
            .filter(|copy| is_counted(copy.state))
            .count()
    };
    let is_short = count(|state| state == CopyState::Ready) < wanted;
    let behind = status.copies.iter().filter(|copy| {
        copy.state != CopyState::Down
            && (!copy.error.is_empty() || is_short && copy.state != CopyState::Ready)
    });
    let mut warnings: Vec<_> = behind
        .map(|copy| {
            let lag = match copy.lag_ms {
                _ if copy.state == CopyState::Preparing => "is not complete".to_owned(),
                Some(ms) => format!("lags by {}", lag_text(ms)),
                None => "has an unknown lag".to_owned(),
            };
            let reason = if copy.error.is_empty() {
                "a round is under way"
            } else {
                &copy.error
            };
            format!("the copy on {} {lag}: {reason}", copy.hostname)
        })
        .collect();
    let living = count(|state| state != CopyState::Down);
    // A swarm of one node has one copy of everything, and replicates only to get restore points.
    let has_other_node = input.state.nodes().nth(1).is_some();
    if living < wanted && has_other_node {
        warnings.push(format!(
            "it has {living} of {wanted} copies on nodes that are up: bring back or remove a node \
             that is down, add an active one that its services may run on, or lower copies"
        ));
    }
    warnings
}

/// Warns of what would stop a drain or a failover, before the primary's node fails.
fn takeover_warnings(pass: &mut PlanPass<'_>, group: &Group<'_>) -> Vec<String> {
    let input = pass.input;
    let options = group.options();
    let record = group.first();
    let mut warnings =
        Vec::from_iter(options.failover_warning(input.state.nodes_managing().count()));
    if moves::must_leave(input, group) {
        let reason = moves::target(pass, group, &BTreeSet::new())
            .err()
            .or(record.failed_move.clone().map(|(_, error)| error));
        warnings.extend(
            reason.map(|reason| format!("it cannot leave {}: {reason}", record.primary_name)),
        );
    }
    if options.is_auto_failover {
        let replicas = record
            .replicas
            .iter()
            .filter(|node| input.is_up(node))
            .filter_map(|node| input.state.node(node));
        // One replica without an obstacle is enough for a failover.
        let obstacles: Option<Vec<_>> = replicas.map(|node| group.obstacle(pass, node)).collect();
        let obstacle = obstacles.and_then(|obstacles| obstacles.into_iter().min());
        warnings.extend(
            failover::unfenced(input, group)
                .or(obstacle)
                .map(|reason| format!("it would not fail over: {reason}")),
        );
    }
    warnings
}

fn outage_warning(
    pass: &mut PlanPass<'_>,
    group: &Group<'_>,
    status: &VolumeStatus,
) -> Option<String> {
    let input = pass.input;
    let host = &group.first().primary_name;
    let notes = input.notes(&group.first().primary);
    let disk_failure = if notes.is_some_and(|notes| notes.is_disk_hung) {
        "has a disk on which writes hang"
    } else {
        "has a read-only disk"
    };
    let (failure, reason) = match group.read_only_since(input) {
        Some(_) => (
            disk_failure,
            format!(
                "its primary on {host} {disk_failure}: repair that, or choose a copy with \
                 `skep volume promote {} NODE`",
                status.name
            ),
        ),
        None => ("is down", status.unavailable.clone()?),
    };
    let Some(since) = group.failed_since(input) else {
        return Some(reason);
    };
    let left = lag_text(
        since
            .plus(failover::delay_ms(input, group))
            .since(input.now),
    );
    Some(match failover::successor(pass, group, since) {
        Ok(node) => format!(
            "its primary on {host} {failure}: it fails over to {} in {left}",
            node.display_name()
        ),
        Err(why) => format!("{reason} ({why})"),
    })
}
