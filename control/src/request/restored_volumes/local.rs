//! Decides on the local volumes of a backup. Several nodes may have had one of the same name.

use super::*;
use std::cmp::Reverse;

/// How well a volume deserves its name. The fields decide in their order, and the greatest wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Claim<'a> {
    /// The restoring node replaces the volume's node.
    has_own_hostname: bool,
    is_used: bool,
    /// The same node wins each tie, so that its volumes stay together.
    node: Reverse<&'a NodeId>,
}

pub(super) fn decide(draft: &mut Draft<'_>) {
    let input = draft.input;
    let mut lost = Vec::new();
    for (number, volume) in input.volumes.iter().enumerate() {
        let SavedVolume { name, hostname, .. } = volume;
        if draft.replicated_record(volume).is_some() || volume.bound.is_some() {
            continue;
        }
        if draft.is_lost(&volume.node) {
            lost.push((number, volume));
        } else {
            let note = format!("Volume {name} stays on {hostname}, which has newer data");
            draft.plan.notes.push(note);
        }
    }
    lost.sort_by_cached_key(|(_, volume)| Reverse(claim(draft, volume)));
    let mut claimed = BTreeSet::new();
    for (number, volume) in lost {
        // A replicated volume has its name in the whole swarm. A volume whose data is missing still
        // claims its name, or its services would start on the data of another.
        let keeps_name = draft.state.replicated_volume(&volume.name).is_none()
            && claimed.insert(volume.name.as_str());
        if !input.available.contains(&number) {
            draft.warn_of_missing(volume);
        } else if keeps_name {
            draft.take(number, volume, &volume.node);
            move_copy(draft, volume);
        } else {
            rename(draft, number, volume);
        }
    }
}

fn claim<'a>(draft: &Draft<'_>, volume: &'a SavedVolume) -> Claim<'a> {
    let record = draft.state.dataset(&volume.name);
    Claim {
        has_own_hostname: volume.hostname == draft.input.hostname,
        is_used: record.used_copies().any(|copy| copy.node == volume.node),
        node: Reverse(&volume.node),
    }
}

/// Makes the slots that used the lost node's copy users of the restored one.
fn move_copy(draft: &mut Draft<'_>, volume: &SavedVolume) {
    let record = draft.datasets.edit(&volume.name);
    let own = draft.own;
    record
        .copies
        .retain(|copy| copy.node != *own || copy.node == volume.node);
    for copy in &mut record.copies {
        if copy.node == volume.node {
            copy.node = own.clone();
            draft.input.hostname.clone_into(&mut copy.hostname);
            // With the old time, the leader would report the volume as lost and created again.
            copy.created = None;
        }
    }
}

/// Restores a volume under a name that no service mounts.
fn rename(draft: &mut Draft<'_>, number: usize, volume: &SavedVolume) {
    let SavedVolume {
        name,
        node,
        hostname,
        ..
    } = volume;
    // A node's ID is unique and valid in a volume's name, and its hostname need not be either.
    let other = format!("{name}{OTHER_NODE_INFIX}{node}");
    draft.plan.warnings.push(format!(
        "volume {name} of {hostname} is restored as {other}, because another volume has its name: before `skep node rm {hostname}`, copy it to another node with `skep volume export {other} | skep volume import --node NODE {name} -`"
    ));
    draft.plan.names.insert(number, other);
}
