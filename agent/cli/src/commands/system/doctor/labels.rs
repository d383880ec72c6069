//! Finds stored `skep.*` labels that have no effect. An earlier version may have accepted them in
//! silence, and the API returns no warnings for nodes, secrets, configs and the swarm.

use super::{Findings, Severity};
use crate::args::command::Invocation;
use skep_control::labels::{self, Scope};
use skep_control::model::Labels;
use skep_types::node::Node;
use skep_types::secret::Secret;
use skep_types::service::Service;
use skep_types::system::SwarmInfo;

/// Only managers run this check, because a worker may not be allowed to list the objects.
pub(super) fn check(findings: &mut Findings, inv: &Invocation, swarm: &SwarmInfo, nodes: &[Node]) {
    let Some(cluster) = swarm.cluster.as_ref().filter(|_| swarm.control_available) else {
        return;
    };
    report(findings, "the swarm", Scope::Swarm, &cluster.spec.labels);
    for node in nodes {
        let object = format!("node {}", node.description.hostname);
        report(findings, &object, Scope::Node, &node.spec.labels);
        report(
            findings,
            &object,
            Scope::Engine,
            &node.description.engine.labels,
        );
    }
    if let Err(error) = check_objects(findings, inv) {
        findings.add(Severity::Warning, "label", &format!("not checked: {error}"));
    }
}

fn check_objects(
    findings: &mut Findings,
    inv: &Invocation,
) -> Result<(), crate::client::RequestError> {
    for Service { spec, .. } in inv.client.get_as::<Vec<Service>>("/services")? {
        let (object, container) = (
            format!("service {}", spec.name),
            &spec.task_template.container_spec,
        );
        report(findings, &object, Scope::Service, &spec.labels);
        report(findings, &object, Scope::Container, &container.labels);
    }
    for noun in ["secret", "config"] {
        for Secret { spec, .. } in inv.client.get_as::<Vec<Secret>>(&format!("/{noun}s"))? {
            let object = format!("{noun} {}", spec.name);
            report(findings, &object, Scope::File, &spec.labels);
        }
    }
    Ok(())
}

fn report(findings: &mut Findings, object: &str, scope: Scope, labels: &Labels) {
    for warning in labels::warnings(scope, labels) {
        findings.add(Severity::Warning, "label", &format!("{object}: {warning}"));
    }
}
