//! Names the volumes that stay on a node when it is drained, removed or down, or leaves.

use skep_client::Answer as _;
use skep_client::Client;
use skep_client::RequestResult;
use skep_client::filters::Filters;
use skep_console::notices;
use skep_model::replication::DRIVER;
use skep_types::backup::{DataPlaces, HeldPoints};
use skep_types::volume::Location;

/// The local volumes of all nodes.
pub(crate) struct NodeVolumes {
    locations: Vec<Location>,
    places: DataPlaces,
}

impl NodeVolumes {
    /// Returns none where the leader does not list them, as with Docker.
    pub(crate) fn get(client: &Client) -> RequestResult<Self> {
        let locations = match client.volume_locations() {
            Err(error) if error.is_not_found() => Vec::new(),
            listed => listed?,
        };
        let places = match client.data_places() {
            Err(error) if error.is_not_found() => DataPlaces::default(),
            listed => listed?,
        };
        Ok(Self { locations, places })
    }

    fn warn_of_points(listed: &RequestResult<Self>, node: &str, outcome: &str) {
        let all = listed.iter().flat_map(|all| &all.places.points);
        for HeldPoints {
            volume,
            hostname,
            count,
            ..
        } in all.filter(|held| held.node_id == node)
        {
            notices::warn(format!(
                "{hostname} has {count} restore points of volume {volume}: {outcome}"
            ));
        }
    }

    /// Warns of the volumes that stay on a node that was just drained.
    pub(crate) fn warn_of_drain(listed: &RequestResult<Self>, node: &str) {
        Self::warn(
            listed,
            node,
            "Their services wait until the node is active again, unless they have skep.sticky=false",
        );
        Self::warn_of_primaries(
            listed,
            node,
            "keep that node on until `skep volume ps` shows that it has moved",
        );
        Self::warn_of_points(
            listed,
            node,
            "keep that node on until `skep volume ps` no longer names it",
        );
    }

    /// Warns of the volumes that a node held before its removal.
    pub(crate) fn warn_of_removal(listed: &RequestResult<Self>, node: &str) {
        Self::warn(
            listed,
            node,
            "Their services wait for that data, unless they have skep.sticky=false: `skep backup restore --force FILE PROJECT` brings it back",
        );
        Self::warn_of_primaries(
            listed,
            node,
            "its tasks wait until you choose a replica with `skep volume promote`",
        );
        Self::warn_of_points(
            listed,
            node,
            "the swarm has lost them, unless another replica has them too",
        );
    }

    fn warn_of_primaries(listed: &RequestResult<Self>, node: &str, advice: &str) {
        let all = listed.iter().flat_map(|all| &all.locations);
        for Location { name, hostname, .. } in
            all.filter(|volume| volume.node_id == node && volume.is_replicated)
        {
            notices::warn(format!(
                "the primary of volume {name} is on {hostname}: {advice}"
            ));
        }
    }

    /// Returns a node's host name and a list of its volumes, if it has any.
    pub(crate) fn of(&self, node: &str) -> Option<(&str, String)> {
        let own = || {
            self.locations
                .iter()
                .filter(|volume| volume.node_id == node && !volume.is_replicated)
        };
        let names = own().map(|volume| {
            if volume.services.is_empty() {
                volume.name.clone()
            } else {
                format!(
                    "{} (used by {})",
                    volume.name,
                    volume.services.join(" and ")
                )
            }
        });
        let paths = || {
            let all = self.places.paths.iter();
            all.filter(|place| place.node.as_str() == node && place.volume.is_none())
        };
        let bound = paths().map(|place| format!("{} (used by {})", place.path, place.service));
        let hostname = own().next().map(|location| &location.hostname);
        let hostname = hostname.or_else(|| paths().next().map(|place| &place.hostname))?;
        Some((hostname, names.chain(bound).collect::<Vec<_>>().join(", ")))
    }

    fn warn(listed: &RequestResult<Self>, node: &str, outcome: &str) {
        match listed.as_ref().map(|all| all.of(node)) {
            Ok(None) => {}
            Ok(Some((hostname, volumes))) => notices::warn(format!(
                "these volumes stay behind on {hostname}: {volumes}. {outcome}"
            )),
            Err(error) => notices::warn(format!(
                "failed to list the volumes that stay behind on node {node}: {error}: see `skep --node {node} volume ls`"
            )),
        }
    }
}

/// Warns of the primaries on the client's node, which has just left its swarm.
pub(crate) fn warn_of_leaving(client: &Client) {
    let listed = client.volumes(&Filters::none());
    let all = listed
        .or_unchecked("whether a primary stays on this node")
        .unwrap_or_default()
        .volumes;
    for volume in all
        .iter()
        .filter(|volume| volume.driver == DRIVER && !volume.mountpoint.is_empty())
    {
        notices::warn(format!(
            "the primary of volume {} stays on this node, and its replicas may lack the \
             latest writes. To keep those, join again and run `skep volume promote` for this node",
            volume.name
        ));
    }
}
