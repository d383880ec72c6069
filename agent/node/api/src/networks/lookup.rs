//! Lists the local and swarm networks that this node can see, and finds one by name or ID.

use crate::proxy;
use skep_backend::{NetworkSnapshot, Networks, Peers, SwarmView};
use skep_base::error::{Error, Result};
use skep_model::{Network, NetworkId};
use std::collections::BTreeMap;

/// Node-to-node route for swarm networks.
pub(super) const SWARM_NETWORKS_PATH: &str = "/skep/v1/networks";

/// Returns all local and swarm networks visible on this node.
pub(super) async fn all_networks<B: Networks + Peers>(node: &B) -> Vec<NetworkSnapshot> {
    let mut networks = node.networks().await;
    let indexes = networks.iter().enumerate();
    let indexes: BTreeMap<NetworkId, usize> = indexes
        .map(|(index, n)| (n.network.id.clone(), index))
        .collect();
    for swarm in swarm_networks(node).await {
        // For a swarm network in use here, keep the containers from the local record.
        match indexes
            .get(&swarm.id)
            .and_then(|index| networks.get_mut(*index))
        {
            Some(local) => local.network = swarm,
            None => {
                networks.push(NetworkSnapshot {
                    network: swarm,
                    ..NetworkSnapshot::default()
                });
            }
        }
    }
    networks
}

/// Returns the swarm's networks from the leader, or from the last received state if the leader is
/// unreachable.
async fn swarm_networks<B: Peers>(node: &B) -> Vec<Network> {
    match proxy::get_json_from_leader(node, SWARM_NETWORKS_PATH).await {
        Ok(Some(networks)) => networks,
        Ok(None) => cached_swarm_networks(node).await,
        Err(error) => {
            log::debug!("failed to get swarm networks from the leader: {error}");
            cached_swarm_networks(node).await
        }
    }
}

/// Returns the swarm's networks from this node's own state.
pub(super) async fn cached_swarm_networks<B: SwarmView>(node: &B) -> Vec<Network> {
    node.view(|view| view.networks().into_iter().cloned().collect())
        .await
}

/// Finds a network by full ID, then by name, then by unique ID prefix.
pub(super) fn find_network(
    networks: Vec<NetworkSnapshot>,
    reference: &str,
    scope: &str,
) -> Result<NetworkSnapshot> {
    let mut networks: Vec<NetworkSnapshot> = networks
        .into_iter()
        .filter(|n| scope.is_empty() || n.network.spec.scope == scope)
        .collect();
    let position = networks
        .iter()
        .position(|n| n.network.id.as_str() == reference)
        .or_else(|| {
            networks
                .iter()
                .position(|n| n.network.spec.name == reference)
        });
    if let Some(position) = position {
        return Ok(networks.swap_remove(position));
    }
    networks.retain(|n| !reference.is_empty() && n.network.id.as_str().starts_with(reference));
    match networks.len() {
        0 => Err(Error::not_found(format!("network {reference} not found"))),
        1 => Ok(networks.swap_remove(0)),
        count => Err(Error::invalid(format!(
            "network {reference} is ambiguous ({count} matches found based on ID prefix)"
        ))),
    }
}
