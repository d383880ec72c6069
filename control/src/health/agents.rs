//! Finds what is wrong with the agent of a node that is up.

use super::*;

/// A fault that ends within this many ms is part of a boot or a join.
const SETTLING_MS: u64 = 15_000;
/// A site's uplink may be away for this many ms before that is a condition.
const CHANNEL_MS: u64 = 600_000;

/// Returns the kind and the wording of the condition that stands for warnings on `topic`.
fn describe(topic: Topic) -> Option<(Kind, &'static str)> {
    Some(match topic {
        Topic::DamagedFile => (
            Kind::FileDamaged,
            "has a damaged file in its data directory",
        ),
        Topic::Network => (Kind::NetworkFault, "has a fault in its containers' network"),
        Topic::Provisioning => (
            Kind::ProvisioningFailed,
            "could not apply all that its card orders",
        ),
        Topic::ManagerName => (
            Kind::ManagerUnresolved,
            "cannot resolve the name of a manager",
        ),
        Topic::Uplink => (
            Kind::UplinkFault,
            "has lost a part of its network, or is not on its preferred profile",
        ),
        Topic::Channel => (
            Kind::ChannelUnreachable,
            "cannot get this site's orders, or cannot send its reports",
        ),
        Topic::BootLoop => (
            Kind::BootLoop,
            "was reset again and again, and has paused what ran at those times",
        ),
        Topic::Disk | Topic::RepairedFile | Topic::KernelLimit | Topic::Setup | Topic::Other => {
            return None;
        }
    })
}

pub(super) fn find(view: View<'_>) -> Vec<Finding> {
    let mut all = Vec::new();
    for node in view.state().nodes() {
        let object = Object::new(ObjectType::Node, node.id.as_str(), node.display_name());
        all.extend(impairment(view, node, object));
        // A node that is down keeps its last faults, because nothing has repaired them.
        if let Some(record) = view.said_by(&node.id) {
            let faults = record.agent_faults().topics();
            all.extend(faults.filter_map(|topic| fault(node, object, topic)));
        }
    }
    all
}

fn fault(node: &Node, object: Object<'_>, topic: Topic) -> Option<Finding> {
    let (kind, state) = describe(topic)?;
    let name = node.display_name();
    let finding = object.warning(
        kind,
        format!("{name} {state}"),
        format!("`skep --node {name} doctor` has the details, and says what to do"),
    );
    let delay_ms = match topic {
        Topic::Channel => CHANNEL_MS,
        _ => SETTLING_MS,
    };
    Some(
        finding
            .after(delay_ms)
            .explained_by(causes::failures_of(&node.id)),
    )
}

/// Finds a node that is ready, and whose status has a message all the same: it cannot read the
/// log or write its own, or another host has its key.
fn impairment(view: View<'_>, node: &Node, object: Object<'_>) -> Option<Finding> {
    let status = view.node_status(node);
    if status.state != NodeState::Ready || status.message.is_empty() {
        return None;
    }
    let mut delay_ms = 0;
    if view.disk_message(&node.id).is_some() {
        // The disk's own condition quotes that message, once the node's sensors have found the cause.
        let faults = view.said_by(&node.id).map(|record| record.machine_faults());
        if faults.is_some_and(|faults| faults.is_disk_read_only || faults.is_disk_full) {
            return None;
        }
        delay_ms = SETTLING_MS;
    }
    let name = node.display_name();
    let finding = object.critical(
        Kind::NodeImpaired,
        format!("{name} at {}: {}", status.addr, status.message),
        format!("see `skep --node {name} doctor` and `skep node logs {name}`"),
    );
    Some(finding.after(delay_ms))
}
