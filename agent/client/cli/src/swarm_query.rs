//! Asks a node about its swarm, for the parts of the agent that run in a process of their own.

use crate::client::host::Host;
use crate::client::{Client, RequestResult};
use skep_control::labels::BUNDLE_KEYS_LABEL;
use skep_control::model::ClusterId;
use skep_types::swarm::Swarm;
use skep_types::system::Info;

/// What any node may know about its swarm.
pub struct SwarmSummary {
    pub id: ClusterId,
    /// The minisign public keys that may sign bundles. If empty, the swarm accepts any bundle.
    pub bundle_keys: Vec<String>,
}

/// Returns the swarm of the node at the Unix socket `socket`, or `None` if it is in none. Blocks.
///
/// # Errors
/// Fails if the node does not answer, or has no leader to ask.
pub fn query_swarm(socket: &str) -> Result<Option<SwarmSummary>, String> {
    query(&Client::new(Host::Unix(socket.to_owned()))).map_err(|error| error.message)
}

/// Returns whether the swarm has the config `name` that records a bundle. A restricted worker may ask
/// this, but an older leader does not answer. Blocks.
pub fn query_marker(socket: &str, name: &str) -> Option<bool> {
    let path = format!("{}?name={name}", skep_types::stack::MARKER_PATH);
    Client::new(Host::Unix(socket.to_owned()))
        .get_as(&path)
        .ok()
}

fn query(client: &Client) -> RequestResult<Option<SwarmSummary>> {
    if client.get_as::<Info>("/info")?.swarm.local_node_state == "inactive" {
        return Ok(None);
    }
    // The leader answers exactly this path for any worker, however restricted.
    let swarm: Swarm = client.get_unversioned("/swarm")?;
    let keys = swarm.spec.labels.get(BUNDLE_KEYS_LABEL);
    let keys = keys.into_iter().flat_map(|keys| keys.split_whitespace());
    Ok(Some(SwarmSummary {
        bundle_keys: keys.map(str::to_owned).collect(),
        id: swarm.id,
    }))
}
