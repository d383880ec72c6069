//! Keeps a plain container from getting a new, empty volume unnoticed where another node has the one of
//! that name. A script that copies or restores a service's data would otherwise succeed and do nothing.

use crate::swarm::read_service_spec;
use crate::volume_transfer::all_copies;
use skep_backend::{Peers, Volumes};
use skep_base::error::{Error, Result};
use skep_model::{HostConfig, is_compose};
use skep_types::volume::Location;
use std::collections::BTreeSet;

/// Returns a warning for each such volume.
///
/// # Errors
/// It has the data of a Compose project, for which the fleet is one machine with one volume of that name.
pub(super) async fn check<B: Peers + Volumes>(node: &B, host: &HostConfig) -> Result<Vec<String>> {
    let mut missing = BTreeSet::new();
    for name in volume_names(host) {
        if node.volume(name).await.is_err() {
            missing.insert(name);
        }
    }
    if missing.is_empty() {
        return Ok(Vec::new());
    }
    let own = node.view(|view| view.node_id().cloned()).await;
    let mut copies = all_copies(node).await;
    // The executor has its own rules for a replicated volume.
    copies.retain(|copy| {
        let is_own = own.as_ref().is_some_and(|own| own.as_str() == copy.node_id);
        !is_own && !copy.is_replicated
    });
    let mut warnings = Vec::new();
    for name in missing {
        let named = copies.iter().filter(|copy| copy.name == name);
        let Some(copy) = named.max_by_key(|copy| copy.services.len()) else {
            continue;
        };
        let hostname = &copy.hostname;
        if let Some(service) = project_service(node, copy).await {
            return Err(Error::conflict(format!(
                "volume {name} of service {service} is on node {hostname}, and would be empty here: run \
                 the container there with \"skep run --node {hostname}\", or use \"skep volume export\" \
                 and \"import\""
            )));
        }
        warnings.push(format!(
            "volume {name} is new and empty on this node: node {hostname} has another of that name"
        ));
    }
    Ok(warnings)
}

fn volume_names(host: &HostConfig) -> impl Iterator<Item = &str> {
    let bound = host.binds.iter().filter_map(|bind| bind.split_once(':'));
    let mounted = host.mounts.iter().filter(|mount| mount.kind == "volume");
    bound
        .map(|(source, _)| source)
        .chain(mounted.map(|mount| mount.source.as_str()))
        .filter(|source| !source.is_empty() && !source.starts_with('/'))
}

/// Returns a project's service that uses the copy. A global one has a volume on each node.
async fn project_service<'a, B: Peers>(node: &B, copy: &'a Location) -> Option<&'a String> {
    for service in &copy.services {
        // Without the spec, the caller still warns.
        if let Ok((_, spec)) = read_service_spec(node, service).await
            && is_compose(&spec.labels)
            && spec.mode.replicated.is_some()
        {
            return Some(service);
        }
    }
    None
}
