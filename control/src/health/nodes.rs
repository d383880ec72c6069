//! Finds the conditions that gossip shows to every manager: of the quorum, the nodes, their
//! machines and the floating addresses.

use super::sensors::{HOT_CELSIUS, UNDERVOLTAGE_MINUTES};
use super::*;
use crate::view::Reachability;

/// A node that does not answer for this many ms is down, even if its tasks still wait for it.
const SILENCE_MS: u64 = 20_000;
/// The same for a node that may still be booting.
const BOOT_MS: u64 = 60_000;
/// Time for a majority to elect a leader, in ms.
const ELECTION_MS: u64 = 10_000;

pub(super) fn find(view: View<'_>) -> Vec<Finding> {
    let mut all = Vec::from_iter(quorum(view));
    for node in view.state().nodes() {
        let object = Object::new(ObjectType::Node, node.id.as_str(), node.display_name());
        all.extend(absence(view, node, object));
        all.extend(machine(view, node, object));
    }
    all.extend(addresses(view));
    all
}

fn addresses(view: View<'_>) -> Vec<Finding> {
    let statuses = view.floating_addresses();
    Vec::from_iter(statuses.iter().filter_map(|status| {
        let (kind, delay_ms) = match status.conflict {
            Some(_) => (Kind::AddressConflict, 0),
            // A node that boots may still be waiting for its lease.
            None if status.is_unusable => (Kind::AddressUnusable, BOOT_MS),
            None => return None,
        };
        let target = status.target.to_string();
        let finding = Object::new(ObjectType::Address, &target, &target).critical(
            kind,
            format!(
                "{target} of {}: {}",
                status.services.join(", "),
                status.message
            ),
            "change the label with `skep service update --label-add`".into(),
        );
        Some(finding.after(delay_ms))
    }))
}

fn quorum(view: View<'_>) -> Option<Finding> {
    if view.leader.is_some() {
        return None;
    }
    let voters = Vec::from_iter(
        view.state()
            .nodes()
            .filter_map(|it| view.manager_status(it)),
    );
    let count = |wanted| voters.iter().filter(|it| it.reachability == wanted).count();
    let reached = count(Reachability::Reachable);
    let lost = count(Reachability::Unreachable);
    let remedy = match reached * 2 > voters.len() {
        true => "check the managers' disks and the network between them",
        false => {
            "bring the other managers back, or if they are permanently lost, run `skep swarm init \
             --force-new-cluster` on one remaining manager"
        }
    };
    let summary = format!(
        "the swarm has no leader, and {reached} of {} managers answer: tasks keep running, but \
         none is replaced on another node",
        voters.len()
    );
    let finding = Object::new(ObjectType::Swarm, view.cluster_id()?.as_str(), "swarm").critical(
        Kind::NoQuorum,
        summary,
        remedy.into(),
    );
    Some(finding.after(if lost * 2 >= voters.len() {
        0
    } else {
        ELECTION_MS
    }))
}

fn absence(view: View<'_>, node: &Node, object: Object<'_>) -> Option<Finding> {
    let id = &node.id;
    let name = node.display_name();
    let liveness = view.liveness;
    let (state, delay_ms) = match liveness.state(id) {
        NodeState::Ready => return None,
        NodeState::Unknown if liveness.is_silent(id) => ("does not answer the leader", BOOT_MS),
        NodeState::Unknown if liveness.is_gone(id) => ("is down", SILENCE_MS),
        NodeState::Unknown => ("is down", BOOT_MS),
        NodeState::Down | NodeState::Disconnected => ("is down", 0),
    };
    let mut summary = format!("{name} at {} {state}", view.node_status(node).addr);
    let is_successor = |it: &Node| it.id != *id && it.display_name() == name && view.is_up(&it.id);
    let remedy = if view.state().nodes().any(is_successor) {
        summary += ", and another node of that name is ready";
        let demote = match node.spec.role {
            NodeRole::Manager => format!("`skep node demote {id}` and "),
            NodeRole::Worker => String::new(),
        };
        format!(
            "if the board has a new card, remove its old entry with {demote}`skep node rm {id}`"
        )
    } else {
        let port = view.contact(id).map_or(2377, |it| it.addr.port());
        format!(
            "check its power and its network, and that UDP traffic to and from its port {port} is \
             allowed"
        )
    };
    Some(
        object
            .critical(Kind::NodeDown, summary, remedy)
            .after(delay_ms),
    )
}

/// A node that is down keeps its last faults, which may be the cause.
fn machine(view: View<'_>, node: &Node, object: Object<'_>) -> Vec<Finding> {
    let faults = view
        .said_by(&node.id)
        .map(|it| it.machine_faults())
        .unwrap_or_default();
    let name = node.display_name();
    let mut all = Vec::new();
    if faults.is_disk_read_only {
        all.push(object.critical(
            Kind::DiskReadOnly,
            format!("the disk of {name} is read-only or hangs, so no task starts there"),
            "the card may be worn: export its volumes, and replace it".into(),
        ));
    } else if faults.is_disk_full || faults.is_disk_low {
        let state = if faults.is_disk_full {
            "is full, or refuses writes"
        } else {
            "is nearly full"
        };
        let remedy = "remove data from its volumes, move a service away, or run `skep system \
                      prune -a` there";
        let finding = object.warning(
            Kind::DiskFull,
            format!("the disk of {name} {state}"),
            remedy.into(),
        );
        all.push(finding.critical_if(faults.is_disk_full));
    }
    if faults.has_undervoltage {
        all.push(object.warning(
            Kind::Undervoltage,
            format!(
                "the voltage of {name} was too low in the last {UNDERVOLTAGE_MINUTES} minutes, \
                 which can corrupt its card"
            ),
            "use a stronger power supply or a better cable".into(),
        ));
    }
    if faults.is_hot {
        all.push(object.warning(
            Kind::Overheating,
            format!("{name} has reached {HOT_CELSIUS} °C"),
            "cool it, or move a service away".into(),
        ));
    }
    all
}
