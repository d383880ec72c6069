//! Finds the images and volumes that one more lost card would cost.

use super::*;
use crate::volumes::Standing;
use crate::volumes::data::removal_command;
use crate::volumes::points;
use skep_model::LEAVE_DATA_LABEL;
use skep_model::backup::LastBackup;
use skep_model::data_terms::{accept_command, restore_command};
use skep_model::replication::{CopyState, CopyStatus, FailoverLog, ReleaseLog, VolumeStatus};
use std::collections::BTreeSet;

/// Time for a copy that is on its way to arrive, in ms.
const TRANSFER_MS: u64 = 600_000;
/// Time for autopilot to make the managers that a new fleet's failover needs, in ms.
const SETTLING_MS: u64 = 120_000;
/// Time for a replaced primary that is up to show that it has no later writes, in ms.
const REJOIN_MS: u64 = 30_000;
/// A backup that is older is overdue. A weekly one stays below this.
pub const BACKUP_AGE_SECONDS_MAX: i64 = 8 * 24 * 3_600;

pub(super) fn find(view: View<'_>, images: &[copies::Status<'_>]) -> Vec<Finding> {
    let statuses = view.volumes.statuses();
    let mut all: Vec<_> = statuses
        .iter()
        .filter_map(|status| volume(view, status))
        .collect();
    all.extend(statuses.iter().filter_map(|status| risk(view, status)));
    all.extend(left_behind(view));
    all.extend(rolled_back_to_older(view));
    all.extend(failovers(view));
    for (node, storage) in view.storage.into_iter().flatten() {
        for (name, notes) in storage.notes.iter().flat_map(|notes| &notes.volumes) {
            for found in view.volume_damage(node, name, &notes.damage) {
                let id = format!("{name}@{}", found.node);
                let summary = format!("{name}: {}", found.summary);
                let object = Object::new(ObjectType::Volume, &id, name);
                all.push(object.critical(Kind::VolumeDamaged, summary, found.remedy));
            }
        }
        for aside in storage.volumes.iter().flat_map(BTreeMap::keys) {
            let Some(name) = diverged_from(aside) else {
                continue;
            };
            let Some(host) = view.state().node(node) else {
                continue;
            };
            all.push(
                Object::new(ObjectType::Volume, &format!("{aside}@{node}"), name).warning(
                    Kind::VolumeDiverged,
                    format!(
                        "{name}: {} had data that the primary may lack, and keeps it as the local \
                         volume {aside}",
                        host.display_name()
                    ),
                    skep_model::replication::diverged_remedy(aside, host.display_name()),
                ),
            );
        }
    }
    // A swarm of one node has one copy of everything.
    if view.state().nodes().nth(1).is_some() {
        all.extend(images.iter().filter_map(|it| image(view, it)));
    }
    all
}

/// Finds a backup that was once made, and has not been repeated. An owner who has never made one
/// gets `doctor`'s advice, and no alert.
pub(super) fn backup(view: View<'_>, wall: WallTime) -> Option<Finding> {
    let last: LastBackup = view.state().record("")?;
    let (time, kind) = match last.with_volumes {
        Some(time) => (time, "backup with volumes"),
        None => (last.time, "backup"),
    };
    let seconds = wall.seconds() - time.seconds();
    let object = Object::new(ObjectType::Swarm, view.cluster_id()?.as_str(), "swarm");
    (seconds > BACKUP_AGE_SECONDS_MAX).then(|| {
        object.warning(
            Kind::BackupOverdue,
            format!("the last {kind} is {} days old", seconds / (24 * 3_600)),
            "run `skep backup create -o FILE`, or have one made each night with `backup schedule`"
                .into(),
        )
    })
}

/// Names the local volumes and host paths of each node that is down.
pub(super) fn stranded_data(view: View<'_>) -> BTreeMap<NodeId, Vec<String>> {
    let mut stranded: BTreeMap<NodeId, Vec<String>> = BTreeMap::new();
    let is_down = |node: &NodeId| view.liveness.state(node) == NodeState::Down;
    if !view.state().nodes().any(|node| is_down(&node.id)) {
        return stranded;
    }
    for location in view.volume_locations() {
        // A replicated volume has its own condition.
        if location.is_replicated || !is_down(&location.node) {
            continue;
        }
        let mut text = location.name;
        if !location.services.is_empty() {
            let services: Vec<String> = location.services.into_iter().collect();
            text += &format!(" (used by {})", services.join(" and "));
        }
        stranded.entry(location.node).or_default().push(text);
    }
    for place in view.data_paths() {
        if place.volume.is_none() && is_down(&place.node) {
            let text = format!("{} (used by {})", place.path, place.service);
            stranded.entry(place.node).or_default().push(text);
        }
    }
    stranded
}

/// Finds the tasks that run without the data that their slot had on another node.
fn left_behind(view: View<'_>) -> Vec<Finding> {
    let state = view.state();
    let mut all = Vec::new();
    for task in state.assignments().filter(|task| task.is_live()) {
        let Some(service) = state.service(&task.service) else {
            continue;
        };
        let name = &service.spec.name;
        for (volume, separation) in crate::volumes::separations(state, task) {
            let host = |id| state.node(id).map(Node::display_name);
            let to = host(&separation.to).unwrap_or("NODE");
            let acceptance = accept_command(name, &service.spec.labels);
            let way_back = if separation.from == separation.to || host(&separation.from).is_none() {
                format!("run `{}`", restore_command(&service.spec.labels))
            } else {
                format!(
                    "scale the service to 0, and use `volume export` and `volume import --node {to}`"
                )
            };
            let id = format!("{volume}@{}", separation.to);
            let finding = Object::new(ObjectType::Volume, &id, &volume).warning(
                Kind::DataLeftBehind,
                format!(
                    "on {to}, {name}.{} {}",
                    task.slot,
                    separation.message(&volume)
                ),
                format!(
                    "to bring the data back, {way_back}. When {to} has the data that you want, run \
                     `{acceptance}`"
                ),
            );
            all.push(finding.explained_by(causes::failures_of(&separation.from)));
        }
    }
    all
}

/// Finds the services that a rollback has returned to a volume without their latest writes.
fn rolled_back_to_older(view: View<'_>) -> Vec<Finding> {
    let state = view.state();
    let mut all = Vec::new();
    for (volume, dataset) in state.datasets() {
        let newer = dataset
            .mounts
            .iter()
            .filter(|mount| mount.standing == Standing::LeftNewer);
        for name in newer.map(|mount| &mount.service).collect::<BTreeSet<_>>() {
            let Some(removal) = removal_command(state, name, volume) else {
                continue;
            };
            all.push(Object::new(ObjectType::Volume, &format!("{volume}@{name}"), volume).warning(
                Kind::DataLeftBehind,
                format!("{name} was rolled back to an older volume, and lacks what it wrote to volume {volume}"),
                format!(
                    "to continue on those writes, and without any since the rollback, mount {volume} \
                     again, with the label {LEAVE_DATA_LABEL} for its target. To do without them, run `{removal}`"
                ),
            ));
        }
    }
    all
}

/// Finds the failovers that have left writes behind, until the owner dismisses them.
fn failovers(view: View<'_>) -> Vec<Finding> {
    let mut all = Vec::new();
    for (name, log) in view.state().records::<FailoverLog>() {
        for failover in log.failovers.iter().filter(|failover| failover.is_open()) {
            let id = format!("{name}@{}", failover.name);
            let finding = Object::new(ObjectType::Volume, &id, name).warning(
                Kind::DataLeftBehind,
                failover.summary(),
                failover.remedy(),
            );
            let is_back = view.is_up(&failover.from);
            all.push(finding.after(if is_back { REJOIN_MS } else { 0 }));
        }
    }
    all
}

/// Finds a volume whose copies are current, and that would still not survive its node.
fn risk(view: View<'_>, status: &VolumeStatus) -> Option<Finding> {
    let name = &status.name;
    let mut risks = status.risks.clone();
    if has_lost_its_points(view, status) {
        risks.push("its restore points are gone, so no rollback can return its data: free space on its boards".to_owned());
    }
    // An owner drains a node in order to switch it off.
    for holder in view.point_holders(name) {
        if let Some(node) = view.state().node(&holder)
            && node.spec.availability == Availability::Drain
        {
            risks.push(format!(
            "{} is drained, and still has restore points: keep it on until another board has taken them", node.display_name()));
        }
    }
    if risks.is_empty() {
        return None;
    }
    let finding = Object::new(ObjectType::Volume, name, name).warning(
        Kind::VolumeAtRisk,
        format!("{name}: {}", risks.join("; ")),
        format!("see `skep volume ps {name}`"),
    );
    Some(finding.after(SETTLING_MS).explained_by(absences(view)))
}

/// Returns true if the volume has got a point before its latest release, and no node has any now.
fn has_lost_its_points(view: View<'_>, status: &VolumeStatus) -> bool {
    let name = &status.name;
    let log: ReleaseLog = view.state().record(name).unwrap_or_default();
    let has_reported = |copy: &CopyStatus| {
        let storage = view.storage.and_then(|all| all.get(&copy.node_id));
        view.is_up(&copy.node_id) && storage.is_some_and(|storage| storage.notes.is_some())
    };
    log.attempts.iter().any(|attempt| attempt.missed.is_none())
        && points::gets_points(view.state(), name)
        && status.copies.iter().all(has_reported)
        && view.point_holders(name).is_empty()
}

/// Returns the condition of each node that does not answer.
fn absences(view: View<'_>) -> impl Iterator<Item = Key> {
    let silent = view
        .state()
        .nodes()
        .filter(move |node| !view.is_up(&node.id));
    silent.map(|node| (Kind::NodeDown, node.id.to_string()))
}

fn volume(view: View<'_>, status: &VolumeStatus) -> Option<Finding> {
    let name = &status.name;
    let summary = format!("{name}: {}", status.shortfall.as_ref()?);
    let is_stuck = |it: &CopyStatus| {
        !it.error.is_empty() || !matches!(it.state, CopyState::Ready | CopyState::Preparing)
    };
    let is_preparing = status
        .copies
        .iter()
        .any(|it| it.state == CopyState::Preparing);
    let is_under_way =
        (is_preparing || status.moving_to.is_some()) && !status.copies.iter().any(is_stuck);
    let finding = Object::new(ObjectType::Volume, name, name).warning(
        Kind::VolumeLagging,
        summary,
        format!("see `skep volume ps {name}`"),
    );
    let holders = status.copies.iter().map(|copy| &copy.node_id);
    let mut causes: Vec<_> = holders.flat_map(causes::failures_of).collect();
    // With no copy in trouble, a node is lacking for one more.
    if !status.copies.iter().any(is_stuck) {
        causes.extend(absences(view));
    }
    Some(
        finding
            .explained_by(causes)
            .critical_if(status.unavailable.is_some())
            .after(if is_under_way { TRANSFER_MS } else { 0 }),
    )
}

fn image(view: View<'_>, status: &copies::Status<'_>) -> Option<Finding> {
    let image = status.image;
    let architecture = status.architecture;
    if status.holders.len() >= copies::COPIES_MIN {
        return None;
    }
    let host = |id: &NodeId| view.state().node(id).map_or("a board", Node::display_name);
    let state = match status.holders.first() {
        Some(node) => format!("{} has the only copy of", host(node)),
        None => "no board that is up has confirmed a copy of".to_owned(),
    };
    let name = image.reference.split('@').next().unwrap_or_default();
    let remedy = match status.failure {
        Some((node, error)) => format!("{} cannot take one: {error}", host(node)),
        None if status.is_pending => "the leader is asking boards for one".into(),
        None if status.holders.is_empty() => {
            format!("deploy or load it again, or run `skep image prefetch {name}`")
        }
        None => "start or join another board, or let a restricted worker keep copies with `skep \
                 node update --label-add skep.prefetch=true NODE`"
            .into(),
    };
    let purpose = if image.is_current {
        ""
    } else {
        "a rollback of "
    };
    let summary = format!(
        "{state} {name} ({architecture}, for {purpose}service {})",
        image.service
    );
    let id = format!("{} {architecture}", image.reference);
    let finding =
        Object::new(ObjectType::Image, &id, name).warning(Kind::LastImageCopy, summary, remedy);
    let service = view.state().service_named(&image.service);
    // A service whose image does not exist has said so.
    let missing = service
        .filter(|_| status.holders.is_empty())
        .map(|service| (Kind::ReplicasMissing, service.id.to_string()));
    let refusals = status.failure.into_iter();
    let refusals = refusals.flat_map(|(node, _)| causes::failures_of(node));
    let finding = finding.explained_by(absences(view).chain(refusals).chain(missing));
    Some(
        finding.after(if status.is_pending && status.failure.is_none() {
            TRANSFER_MS
        } else {
            0
        }),
    )
}
