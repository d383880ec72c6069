//! Words what the leader's list of nodes says about their states and their clocks.

use super::findings::{Findings, Severity};
use super::first_items;
use skep_model::{CLOCK_LABEL, CLOCK_UNSET};
use skep_types::condition::Kind;
use skep_types::node::Node;
use skep_types::state::{NodeRole, NodeState, Reachability};

/// The default port for traffic between nodes.
pub(super) const PORT: u16 = 2377;

/// Reports a node that is down, or that is ready and cannot do its part.
pub(super) fn check_state(findings: &mut Findings, node: &Node) {
    let name = &node.description.hostname;
    let addr = &node.status.addr;
    let is_manager = node.spec.role == NodeRole::Manager;
    let manager = node.manager_status.as_ref();
    let is_unreachable =
        manager.is_some_and(|status| status.reachability == Reachability::Unreachable);
    match &node.status.state {
        NodeState::Ready if is_manager && is_unreachable => {
            let text = format!(
                "{name} at {addr} is up, but unreachable as a manager: `skep --node {name} \
                 info` shows the cause"
            );
            findings.add(Severity::Problem, "node", &text);
        }
        NodeState::Ready if node.status.message.is_empty() => {}
        NodeState::Ready => {
            let text = format!("{name} at {addr}: {}", node.status.message);
            findings.add(Severity::Problem, "node", &text);
        }
        NodeState::Unknown => {}
        state => {
            let text = format!(
                "{name} at {addr} is {state}: check that it is running and that UDP \
                     traffic to and from its port {PORT} is allowed"
            );
            findings.add(Severity::Problem, "node", &text);
        }
    }
}

/// Reports a node that does not answer, and that the leader does not count as down yet.
pub(super) fn check_silence(findings: &mut Findings, node: &Node) {
    if node.status.state != NodeState::Unknown || findings.has(Kind::NodeDown, node.id.as_str()) {
        return;
    }
    let name = &node.description.hostname;
    let addr = &node.status.addr;
    let text = match node.status.message.as_str() {
        "" => format!("{name} at {addr} has not reported its status yet"),
        reason => format!("{name} at {addr}: {reason}"),
    };
    findings.add(Severity::Warning, "node", &text);
}

/// Returns true if the node's clock was restored from its disk, and never set.
fn has_unset_clock(node: &Node) -> bool {
    let clock = node.description.engine.labels.get(CLOCK_LABEL);
    clock.is_some_and(|clock| clock == CLOCK_UNSET)
}

pub(super) fn check_clock(findings: &mut Findings, node: &Node) {
    if has_unset_clock(node) {
        let name = &node.description.hostname;
        let text = format!(
            "{name} has the time of its last shutdown, which may be long ago: give it NTP, or run \
             `skep fleet set-clock`"
        );
        findings.add(Severity::Warning, "clock", &text);
    }
}

pub(super) fn describe_unset_clocks(nodes: &[Node]) -> Option<String> {
    let unset = nodes.iter().filter(|node| has_unset_clock(node));
    let names: Vec<String> = unset
        .map(|node| node.description.hostname.clone())
        .collect();
    if names.is_empty() {
        return None;
    }
    Some(format!(
        "the clock of {} was not set since its boot: run `skep fleet set-clock`",
        first_items(names)
    ))
}
