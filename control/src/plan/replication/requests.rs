//! Validates a client's request about replicated volumes, by the planner's own rules.

use super::*;
use skep_model::error::ApiError;
use skep_model::replication::{
    KEEP_MS_DEFAULT, KEEP_OPTION, VolumeReply, VolumeRequest, VolumeStatus, parse_keep,
};

/// Returns the changes for a request, and its reply.
pub(crate) fn evaluate<'a>(
    input: PlanInput<'a>,
    random: &'a mut Random,
    request: &'a VolumeRequest,
) -> Result<(Vec<Change>, VolumeReply), ApiError> {
    use VolumeRequest::{Create, Dismiss, Move, Promote, Remove, Show};
    let state = input.state;
    let mut pass = scratch_pass(input, random);
    let mut records = known(input);
    let mut reply = VolumeReply::default();
    let name = match request {
        Show { name: None } => {
            for group in Group::all(state, records) {
                reply.volumes.extend(show(&mut pass, &group));
            }
            return Ok((Vec::new(), reply));
        }
        Create {
            name,
            node,
            options,
            labels,
        } => {
            let keep_ms = options
                .get(KEEP_OPTION)
                .and_then(|text| parse_keep(text).ok());
            let written = options;
            let options = Options::parse(name, written).map_err(ApiError::invalid)?;
            if let Some(record) = state.replicated_volume(name) {
                check_same_options(state, name, &record, written)?;
            } else {
                let policy = PointPolicy {
                    keep_ms,
                    ..PointPolicy::default()
                };
                pass.plan.changes.extend(state.put_record(name, &policy)?);
                creation::all_have_reported(input, name).map_err(ApiError::conflict)?;
                let node = state.find_node(node.as_str(), None)?;
                let record = creation::first_record(&mut pass, name, node, options, labels.clone());
                records.insert(name, record.map_err(ApiError::invalid)?);
            }
            name
        }
        Show { name: Some(name) }
        | Move { name, .. }
        | Promote { name, .. }
        | Remove { name }
        | Dismiss { name } => name,
    };
    let mut group = find(Group::all(state, records), name)?;
    let refused = |action: &str, reason| {
        ApiError::conflict(format!("cannot {action} volume {name}: {reason}"))
    };
    match request {
        Move { node, .. } => begin_move(&mut pass, &mut group, state.find_node(node, None)?)
            .map_err(|it| refused("move", it))?,
        Promote { node, .. } => {
            let node = match node.as_str() {
                "" => newest(input, &group, name).map_err(|reason| refused("promote", reason))?,
                named => state.find_node(named, None)?,
            };
            reply.consequences =
                promote(&mut pass, &mut group, name, node).map_err(|it| refused("promote", it))?
        }
        Remove { .. } => remove(input, &mut group, name).map_err(|it| refused("remove", it))?,
        Dismiss { .. } => reply.consequences = later_writes::dismiss(&mut pass, name)?,
        Show { .. } | Create { .. } => {}
    }
    reply.volumes = show(&mut pass, &group);
    reply.volumes.retain(|it| it.name == *name);
    match request {
        Show { .. }
        | Promote {
            is_dry_run: true, ..
        } => Ok((Vec::new(), reply)),
        _ => Ok(([group.changes(state)?, pass.plan.changes].concat(), reply)),
    }
}

/// Refuses options that an existing volume does not have, because creating it again changes nothing.
fn check_same_options(
    state: &State,
    name: &str,
    record: &ReplicatedVolume,
    written: &Labels,
) -> Result<(), ApiError> {
    let policy: PointPolicy = state.record(name).unwrap_or_default();
    let present = record.options.to_labels();
    let wanted = Options::parse(name, written)
        .map_err(ApiError::invalid)?
        .to_labels();
    let differs = |(key, value): &(&String, &String)| match key.as_str() {
        KEEP_OPTION => parse_keep(value).ok() != Some(policy.keep_ms.unwrap_or(KEEP_MS_DEFAULT)),
        key => present.get(key) != wanted.get(key),
    };
    written.iter().find(differs).map_or(Ok(()), |(key, value)| {
        Err(ApiError::conflict(format!(
            "volume {name} exists with other options, so {key}={value} was not applied: write that \
             option in the mount of a service, and deploy it"
        )))
    })
}

fn find<'a>(groups: Vec<Group<'a>>, name: &str) -> Result<Group<'a>, ApiError> {
    let found = groups
        .into_iter()
        .find(|group| group.volumes.iter().any(|it| it.0 == name));
    found.ok_or_else(|| unknown_volume(name))
}

pub(super) fn unknown_volume(name: &str) -> ApiError {
    ApiError::not_found(format!(
        "no such replicated volume: {name}: `skep volume ps` lists those with the driver \
             replicated"
    ))
}

fn show(pass: &mut PlanPass<'_>, group: &Group<'_>) -> Vec<VolumeStatus> {
    group
        .volumes
        .iter()
        .map(|(name, record)| status::of(pass, group, name, record))
        .collect()
}

/// Returns the stored records, and those that the nodes' copies imply.
fn known(input: PlanInput<'_>) -> BTreeMap<&str, ReplicatedVolume> {
    let mut records: BTreeMap<&str, ReplicatedVolume> = input.state.records().collect();
    records.retain(|_, it| !it.is_removed);
    records.extend(creation::orphans(input, &records));
    records
}

/// A move to the primary's own node cancels the one that is under way.
fn begin_move(pass: &mut PlanPass<'_>, group: &mut Group<'_>, to: &Node) -> Result<(), String> {
    let input = pass.input;
    if !group.is_served(input) {
        let mut reasons = group
            .volumes
            .iter()
            .filter_map(|(name, record)| tasks::unavailable(input, name, record));
        return Err(reasons.next().unwrap_or_default());
    }
    if group.first().primary == to.id {
        for record in group.records() {
            record.moving = None;
            record.failed_move = None;
        }
    } else if group
        .first()
        .moving
        .as_ref()
        .is_none_or(|it| it.to != to.id)
    {
        group.obstacle(pass, to).map_or(Ok(()), Err)?;
        moves::begin(pass, group, to);
    }
    Ok(())
}

fn newest<'a>(input: PlanInput<'a>, group: &Group<'_>, name: &str) -> Result<&'a Node, String> {
    let own = group.volumes.iter().filter(|(volume, _)| *volume == name);
    let mut replicas = own.flat_map(|(_, record)| input.newest_replicas(name, record));
    let node = replicas.next().map(|(node, _)| node);
    node.ok_or_else(|| {
        format!("no node that is up has a complete replica: see `skep volume ps {name}`")
    })
}

/// Returns the consequences.
fn promote(
    pass: &mut PlanPass<'_>,
    group: &mut Group<'_>,
    named: &str,
    node: &Node,
) -> Result<Vec<String>, String> {
    let input = pass.input;
    let host = node.display_name();
    if !input.is_up(&node.id) {
        return Err(format!("{host} is not reachable"));
    }
    let mut losses = Vec::new();
    let mut notes = Vec::new();
    if group.first().primary != node.id {
        later_writes::record(pass, group, node);
        let old = &group.first().primary_name;
        let is_disk = |it| matches!(it, Fault::PrimaryDisk | Fault::PrimaryIsReadOnly(_));
        notes.push(match group.is_served(input) {
            true if group.faults(input).any(is_disk) => format!(
                "The disk of {old} takes no writes. Once it does, the files that only it has will be kept there as \
                 {named}.diverged-N."
            ),
            true if group
                .faults(input)
                .any(|fault| fault == Fault::PrimaryIsOlder) =>
            {
                format!(
                    "{old} has lost writes that a replica has. The files that only it has will be kept there as \
                 {named}.diverged-N."
                )
            }
            true => format!(
                "{old} is up, so `skep volume move` would lose nothing. The files that only it has will be kept \
                 there as {named}.diverged-N."
            ),
            false => format!(
                "If {old} returns, the files that only it has are kept there as {named}.diverged-N. If it \
                 is only cut off, tasks that are not fenced run there until then."
            ),
        });
        let primary = input.state.node(&group.first().primary);
        if primary.is_some_and(|it| input.reaches.of(&it.id) == NodeLiveness::Unknown) {
            notes.push(format!(
                "The tasks will wait until {old} answers, is removed or counts as down, which \
                 takes a minute after a power cut."
            ));
        }
        let lease_end = input
            .reaches
            .down_since(&group.first().primary)
            .filter(|_| group.options().is_auto_failover);
        let left_ms = lease_end.map_or(0, |since| {
            since
                .plus(failover::delay_ms(input, group))
                .since(input.now)
        });
        if left_ms > 0 {
            notes.push(format!(
                "The tasks will wait {}, until those on {old} must have stopped.",
                lag_text(left_ms)
            ));
        }
        notes.extend(
            group
                .obstacle(pass, node)
                .map(|it| format!("The tasks will wait, because {it}.")),
        );
    }
    for (name, record) in &mut group.volumes {
        let before = record.clone();
        losses.push(match failover::promote(pass, name, record, node) {
            Some(Origin::Replica(_)) => loss(input, name, &before, node),
            Some(_) => format!(
                "The directory of {name} on {host} will overwrite all replicas: what only they \
                 have will be lost."
            ),
            None if *name == named => {
                let volumes = input.reaches.storage(&node.id).into_iter();
                let mut volumes = volumes.flat_map(|storage| storage.volumes.iter().flatten());
                let aside = volumes.rfind(|(aside, _)| diverged_from(aside) == Some(name));
                let aside = aside.map(|(aside, _)| format!(". {host} has files of it in volume {aside}"));
                return Err(format!(
                    "{host} has no complete copy: see `skep volume ps {name}`. If no node has \
                     one, remove its services, run `volume rm`, import an export, and deploy again{}",
                    aside.unwrap_or_default()
                ));
            }
            None => format!(
                "{host} has no copy of {name}, which stays on {}: the tasks that mount it will \
                 wait.",
                before.primary_name
            ),
        });
    }
    Ok([losses, notes].concat())
}

fn loss(input: PlanInput<'_>, name: &str, record: &ReplicatedVolume, node: &Node) -> String {
    let synced = input.synced(name, record, &node.id);
    let changed = input
        .copy(&node.id, name)
        .map(|it| it.changed)
        .filter(|it| !it.is_never());
    let mut age = match (synced, changed) {
        (Some(synced), _) => format!("lags by {}", lag_text(synced.lag_at(input.now))),
        (None, Some(time)) => {
            format!("has an unknown lag, and last changed at {time} by the primary's clock")
        }
        (None, None) => "has an unknown lag".to_owned(),
    };
    if let Some((synced, since)) = synced.zip(input.reaches.down_since(&record.primary)) {
        age += &format!(
            " ({} when {} went down)",
            lag_text(synced.lag_at(since)),
            record.primary_name
        );
    }
    let replicas = input.newest_replicas(name, record);
    let own = replicas
        .iter()
        .find(|(other, _)| other.id == node.id)
        .map(|(_, age)| age);
    let newer = replicas.first().filter(|(_, age)| Some(age) != own);
    let newer = newer.map(|(other, _)| {
        format!(
            " The replica on {} is newer, and will be kept there as {name}.diverged-N.",
            other.display_name()
        )
    });
    format!(
        "The replica of {name} on {} {age}: later writes will be lost.{}",
        node.display_name(),
        newer.unwrap_or_default()
    )
}

fn remove(input: PlanInput<'_>, group: &mut Group<'_>, name: &str) -> Result<(), String> {
    let state = input.state;
    let live = state.assignments().filter(|it| it.is_live());
    let mut tasks = group.users.iter().map(|it| &it.next).chain(live);
    let task = tasks.find(|task| {
        volumes::all_of(state, task)
            .iter()
            .any(|(_, volume)| volume.name == name)
    });
    if let Some(service) = task.and_then(|it| state.service(&it.service)) {
        return Err(format!("volume is in use by service {}", service.spec.name));
    }
    for (_, record) in group.volumes.iter_mut().filter(|it| it.0 == name) {
        record.is_removed = true;
        record.moving = None;
    }
    Ok(())
}
