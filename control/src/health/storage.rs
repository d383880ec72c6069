//! Finds the images and volumes that one more lost card would cost.

use super::*;
use crate::model::replication::{CopyState, CopyStatus, VolumeStatus, diverged_from};

/// Time for a copy that is on its way to arrive, in ms.
const TRANSFER_MS: u64 = 600_000;

pub(super) fn find(view: View<'_>, images: &[copies::Status<'_>]) -> Vec<Finding> {
    let mut all = Vec::from_iter(view.volumes.statuses().iter().filter_map(volume));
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
                    crate::model::replication::diverged_remedy(aside, host.display_name()),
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

fn volume(status: &VolumeStatus) -> Option<Finding> {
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
    Some(
        finding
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
    let host = |id: &NodeId| view.state().node(id).map_or("a node", Node::display_name);
    let state = match status.holders.first() {
        Some(node) => format!("{} has the only copy of", host(node)),
        None => "no node that is up has confirmed a copy of".to_owned(),
    };
    let remedy = match status.failure {
        Some((node, error)) => format!("{} cannot take one: {error}", host(node)),
        None if status.is_pending => "the leader is asking nodes for one".into(),
        None if status.holders.is_empty() => {
            "load it, or `image prefetch` it from its registry".into()
        }
        None => {
            "start or join another node, or label a restricted worker skep.prefetch=true".into()
        }
    };
    let name = image.reference.split('@').next().unwrap_or_default();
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
    Some(
        finding.after(if status.is_pending && status.failure.is_none() {
            TRANSFER_MS
        } else {
            0
        }),
    )
}
