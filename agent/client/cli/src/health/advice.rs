//! Points out an owner's risky choices, and what is under way. Nothing here has failed, so none of it
//! is a condition.

use super::findings::{Findings, Severity};
use super::nodes::check_silence;
use super::{backup, rollouts};
use skep_client::Client;
use skep_model::WORKER_ACCESS_LABEL;
use skep_types::node::Node;
use skep_types::state::NodeRole;
use skep_types::system::SwarmInfo;

pub(super) fn check(findings: &mut Findings, client: &Client, swarm: &SwarmInfo, nodes: &[Node]) {
    for node in nodes {
        check_silence(findings, node);
    }
    check_manager_count(findings, nodes);
    backup::check(findings, client);
    rollouts::check_turns(findings, client);
    report_worker_access(findings, swarm);
}

fn check_manager_count(findings: &mut Findings, nodes: &[Node]) {
    let managers = nodes
        .iter()
        .filter(|node| node.spec.role == NodeRole::Manager)
        .count();
    let text = format!("boards: {}, managers: {managers}", nodes.len());
    findings.add(Severity::Pass, "swarm", &text);
    if managers > 0 && managers.is_multiple_of(2) {
        let text = format!(
            "{}: use `node promote` or `node demote` to get an odd number",
            super::even_managers_risk(managers as u64)
        );
        findings.add(Severity::Warning, "swarm", &text);
    }
}

/// Reports the worker access level. Only managers know this setting.
fn report_worker_access(findings: &mut Findings, swarm: &SwarmInfo) {
    let Some(cluster) = swarm.cluster.as_ref().filter(|_| swarm.control_available) else {
        return;
    };
    let text = match cluster.spec.labels.get(WORKER_ACCESS_LABEL) {
        Some(access) => format!("worker access is {access}"),
        None => "worker access is full until the boards are upgraded".to_owned(),
    };
    findings.add(Severity::Pass, "access", &text);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_even_number_of_managers_is_a_warning() {
        let rows = |roles: [NodeRole; 2]| {
            let nodes = roles.map(|role| {
                let mut node = Node::default();
                node.spec.role = role;
                node
            });
            let mut findings = Findings::default();
            check_manager_count(&mut findings, &nodes);
            findings.rows()
        };
        let odd = rows([NodeRole::Manager, NodeRole::Worker]);
        assert_eq!(odd, "ok\tswarm\tboards: 2, managers: 1\n");
        let even = rows([NodeRole::Manager, NodeRole::Manager]);
        assert!(even.contains("warning\tswarm\t2 managers"), "{even}");
    }
}
