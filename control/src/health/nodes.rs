//! Finds the conditions that gossip shows to every manager: of the quorum, the nodes, their
//! machines and the floating addresses.

use super::rollouts::Rollouts;
use super::sensors::{HOT_CELSIUS, UNDERVOLTAGE_MINUTES};
use super::*;
use crate::view::Reachability;
use skep_model::labels::{ADDRESS_LABEL, MDNS_LABEL};
use std::collections::BTreeSet;

/// A node that does not answer for this many ms is down, even if its tasks still wait for it.
const SILENCE_MS: u64 = 20_000;
/// The same for a node that may still be booting.
const BOOT_MS: u64 = 60_000;
/// Time for a majority to elect a leader, in ms.
const ELECTION_MS: u64 = 10_000;

/// Why a manager has no leader, and hears no other node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Isolation {
    /// The others fell silent together, so its own cable is a likelier cause than the death of them all.
    CutOff,
    /// The others went down one after another.
    LastStanding,
}

impl Isolation {
    /// The moment at which the isolation began decides, so `before` holds while it lasts.
    pub(super) fn of(
        view: View<'_>,
        before: Option<Self>,
        was_down: impl Fn(&NodeId) -> bool,
    ) -> Option<Self> {
        if view.leader.is_some() || !hears_nobody(view) {
            return None;
        }
        let others = view.state().nodes();
        let others = others.filter(|node| Some(&node.id) != view.node_id());
        let (earlier, latest): (Vec<_>, Vec<_>) = others.partition(|node| was_down(&node.id));
        before.or(Some(if earlier.is_empty() || latest.len() > 1 {
            Self::CutOff
        } else {
            Self::LastStanding
        }))
    }
}

/// `is_judged` says whether a node's silence means that the node is down.
pub(super) fn find(
    view: View<'_>,
    rollouts: &Rollouts,
    is_judged: impl Fn(&NodeId) -> bool,
) -> Vec<Finding> {
    let stranded = storage::stranded_data(view);
    let mut all = Vec::from_iter(quorum(view));
    for node in view.state().nodes() {
        let object = Object::new(ObjectType::Node, node.id.as_str(), node.display_name());
        let data = stranded.get(&node.id);
        all.extend(absence(view, node, object, data, rollouts).filter(|_| is_judged(&node.id)));
        all.extend(machine(view, node, object));
    }
    all.extend(addresses(view));
    all.extend(pairs_apart(view));
    all
}

/// Returns true if the swarm has other nodes, and none of them answers this one.
pub(super) fn hears_nobody(view: View<'_>) -> bool {
    let nodes = view.state().nodes();
    let mut others = nodes
        .filter(|node| Some(&node.id) != view.node_id())
        .peekable();
    others.peek().is_some() && others.all(|node| !view.is_up(&node.id))
}

/// Returns what a leader says of itself while it reaches neither a node nor the webhook.
pub(super) fn cut_off(view: View<'_>) -> Option<Condition> {
    let own = view.state().node(view.node_id()?)?;
    let name = own.display_name();
    let finding = Object::new(ObjectType::Node, own.id.as_str(), name).critical(
        Kind::NodeDown,
        format!("{name} was cut off: it reached no other board, and not the webhook"),
        "check its cable, its switch and its Wi-Fi".into(),
    );
    Some(finding.condition)
}

fn addresses(view: View<'_>) -> Vec<Finding> {
    let statuses = view.floating_addresses();
    statuses
        .iter()
        .filter_map(|status| {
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
                format!(
                    "give it a free address or name of the boards' LAN: `skep service update \
                 --label-add {} {}`",
                    match target.parse::<std::net::IpAddr>() {
                        Ok(_) => format!("{ADDRESS_LABEL}=ADDRESS"),
                        Err(_) => format!("{MDNS_LABEL}=NAME"),
                    },
                    status.services.first().map_or("SERVICE", String::as_str)
                ),
            );
            Some(finding.after(delay_ms))
        })
        .collect::<Vec<_>>()
}

/// Finds the pairs of nodes that are both up, and do not reach each other. They share a condition,
/// because one router or firewall usually parts many.
fn pairs_apart(view: View<'_>) -> Option<Finding> {
    let live_name = |id: &NodeId| {
        let node = view.state().node(id)?;
        let is_up = view.is_up(id) || view.node_id() == Some(id);
        is_up.then(|| node.display_name())
    };
    let mut pairs = BTreeSet::new();
    let mut port = None;
    for (id, _, record) in view.said() {
        for other in record.out_of_reach() {
            if let Some((one, another)) = live_name(id).zip(live_name(&other)) {
                pairs.insert((one.min(another), one.max(another)));
                port = port.or(view.contact(&other).map(|contact| contact.addr.port()));
            }
        }
    }
    let port = port?;
    let pairs = short_list(
        pairs
            .iter()
            .map(|(one, another)| format!("{one} and {another}")),
    );
    Some(
        Object::new(ObjectType::Swarm, view.cluster_id()?.as_str(), "swarm").warning(
            Kind::NodesApart,
            format!(
                "some boards cannot reach each other, and so use none of each other's containers: {pairs}"
            ),
            format!("open UDP port {port} between them, or put them on one LAN or VPN"),
        ),
    )
}

fn quorum(view: View<'_>) -> Option<Finding> {
    if view.leader.is_some() {
        return None;
    }
    let voters: Vec<_> = view
        .state()
        .nodes()
        .filter_map(|it| view.manager_status(it))
        .collect();
    let count = |wanted| voters.iter().filter(|it| it.reachability == wanted).count();
    let reached = count(Reachability::Reachable);
    let lost = count(Reachability::Unreachable);
    let own = view.state().node(view.node_id()?)?.display_name();
    let command = if voters.len() == 2 {
        "fleet takeover".to_owned()
    } else {
        format!("--node {own} swarm init --force-new-cluster")
    };
    let recovery = format!(
        "bring the other managers back, or if they are permanently lost, run `skep {command}`"
    );
    let remedy = match () {
        () if reached * 2 > voters.len() => {
            "check the managers' disks and the network between them".to_owned()
        }
        () if hears_nobody(view) => format!("check the network of {own} first. Then {recovery}"),
        () => recovery,
    };
    let services = view.state().services();
    let fenced = services.filter(|service| {
        let revision = view.state().revision(&service.id, service.revision);
        revision.is_some_and(|revision| is_fenced(&revision.service_labels))
    });
    let tasks = match short_list(fenced.map(|service| service.spec.name.clone())) {
        names if names.is_empty() => "containers keep running".to_owned(),
        names => format!("the fenced services {names} stop, and other containers keep running"),
    };
    let answers = if hears_nobody(view) {
        format!("{own} is cut off or all other boards are down")
    } else {
        format!("{reached} of {} managers answer", voters.len())
    };
    let summary = format!(
        "the fleet has no leader, and {answers}: {tasks}, but none is replaced on another board"
    );
    let finding = Object::new(ObjectType::Swarm, view.cluster_id()?.as_str(), "swarm").critical(
        Kind::NoQuorum,
        summary,
        remedy,
    );
    Some(finding.after(if lost * 2 >= voters.len() {
        0
    } else {
        ELECTION_MS
    }))
}

/// `data` names the volumes and paths that only this node has.
fn absence(
    view: View<'_>,
    node: &Node,
    object: Object<'_>,
    data: Option<&Vec<String>>,
    rollouts: &Rollouts,
) -> Option<Finding> {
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
    // Boards may share a name, and one that reboots in its turn has not been replaced.
    let turn = rollouts.remedy_during_turn(id);
    let has_successor = turn.is_none() && view.state().nodes().any(is_successor);
    let mut namesakes = view.state().nodes().filter(|it| it.id != *id);
    let target = if namesakes.any(|it| it.display_name() == name) {
        id.as_str()
    } else {
        name
    };
    let mut removal = format!("`skep node rm {target}`");
    if node.spec.role == NodeRole::Manager {
        removal = format!("`skep node demote {target}` and {removal}");
    }
    let remedy = if let Some(remedy) = turn {
        remedy
    } else if has_successor {
        summary += ", and another board of that name is ready";
        // After `node rm`, the scheduler places this node's tasks elsewhere, without their data.
        let data = if crate::volumes::data::is_held_by(view.state(), id) {
            ". That card had data: first stop its services, and afterwards run `skep backup restore --force FILE PROJECT`"
        } else {
            ""
        };
        format!("if the board has a new card, remove its old entry with {removal}{data}")
    } else {
        let restore = if data.is_some() {
            ". Stop the services of its data first, and afterwards run `skep backup restore --force FILE PROJECT`"
        } else {
            ""
        };
        let port = view.contact(id).map_or(2377, |it| it.addr.port());
        let keys = if view.has_held_ca_key(node) {
            ". Its card has the CA's key, so then run `skep swarm ca --rotate`"
        } else {
            ""
        };
        format!(
            "check its power, its network and UDP port {port}. If the board is gone for good, run \
             {removal}{restore}{keys}"
        )
    };
    if let Some(data) = data {
        let holder = if has_successor {
            ". The old card"
        } else {
            ", and"
        };
        summary += &format!("{holder} holds {}", data.join(", "));
    }
    let finding = object.critical(Kind::NodeDown, summary, remedy);
    let no_quorum = view.cluster_id().map(|id| (Kind::NoQuorum, id.to_string()));
    Some(finding.after(delay_ms).explained_by(no_quorum))
}

/// A node that is down keeps its last faults, which may be the cause.
fn machine(view: View<'_>, node: &Node, object: Object<'_>) -> Vec<Finding> {
    let faults = view
        .said_by(&node.id)
        .map(|it| it.machine_faults())
        .unwrap_or_default();
    let name = node.display_name();
    let mut all = Vec::new();
    let error = view
        .disk_message(&node.id)
        .map(|message| format!(" ({message})"))
        .unwrap_or_default();
    if faults.is_disk_read_only {
        let finding = object.critical(
            Kind::DiskReadOnly,
            format!("the disk of {name} is read-only or hangs, so no container starts there{error}"),
            format!(
                "the card may be worn: run `skep backup create` on your laptop, which writes nothing \
                 to the card, and then replace it. `skep node reboot {name}` may bring it back for a \
                 while"
            ),
        );
        // The node reports a hanging disk of the volumes in this way too.
        all.push(finding.explained_by([(Kind::DataDiskFailed, node.id.to_string())]));
    } else if faults.is_disk_full || faults.is_disk_low {
        let state = if faults.is_disk_full {
            "is full, or refuses writes"
        } else {
            "is nearly full"
        };
        let remedy = format!(
            "run `skep --node {name} system prune -a`. If that is not enough, `skep --node {name} \
             system df -v` shows what volumes and their restore points take"
        );
        let finding = object.warning(
            Kind::DiskFull,
            format!("the disk of {name} {state}{error}"),
            remedy,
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
            format!("cool it, or empty it with `skep node update --availability drain {name}`"),
        ));
    }
    all
}
