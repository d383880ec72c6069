//! Chooses the node that gets each volume and path of a backup.

use super::placement::Placement;
use crate::leader::wait_for_report;
use crate::source::label;
use skep_client::Client;
use skep_console::exit::CliResult;
use skep_console::notices;
use skep_control::state::State;
use skep_model::backup::SavedVolume;
use skep_model::{NodeId, OTHER_NODE_INFIX, SetAsideBy, WORKER_ACCESS_LABEL, WorkerAccess};
use skep_types::backup::DataPlaces;
use skep_types::node::Node;
use skep_types::volume::Location;
use skep_types::volume_transfer::Holder;
use std::collections::BTreeMap;
use std::path::Path;

#[derive(Clone)]
pub(super) struct Destination {
    pub(super) holder: Holder,
    /// By their numbers in the backup, with the names that they get.
    pub(super) volumes: BTreeMap<usize, SavedVolume>,
}

/// What the swarm has now.
struct Swarm<'a> {
    nodes: &'a [Node],
    locations: &'a [Location],
    places: &'a DataPlaces,
    /// All that is to be restored.
    saved: Vec<SavedVolume>,
    /// The node that the client has reached.
    own_id: &'a str,
    project_of: &'a dyn Fn(&SavedVolume) -> Option<String>,
    /// Whether the services that use a volume may run on a node.
    suits: &'a dyn Fn(&SavedVolume, &Node) -> bool,
}

pub(super) fn choose(
    client: &Client,
    placement: &Placement<'_>,
    places: &DataPlaces,
    heirs: &BTreeMap<String, Option<NodeId>>,
    mut volumes: BTreeMap<usize, SavedVolume>,
) -> CliResult<Vec<Destination>> {
    let mut locations = client.volume_locations()?;
    for (name, heir) in heirs {
        locations.retain(|location| location.name != *name);
        locations.extend(heir.iter().map(|heir| Location {
            name: name.clone(),
            node_id: heir.to_string(),
            is_replicated: true,
            ..Location::default()
        }));
    }
    // Each restore would otherwise double the volumes that earlier ones have kept.
    volumes.retain(|_, saved| {
        let is_idle =
            |location: &Location| location.name == saved.name && location.services.is_empty();
        !(matches!(SetAsideBy::of(&saved.name), Some(SetAsideBy::Restore(_)))
            && locations.iter().any(is_idle))
    });
    let info = client.info()?;
    let cluster = info.swarm.cluster.as_ref();
    let access = cluster.and_then(|cluster| cluster.spec.labels.get(WORKER_ACCESS_LABEL));
    let restricts_workers = access.is_some_and(|access| access != WorkerAccess::Full.as_str());
    let swarm = Swarm {
        nodes: placement.nodes,
        suits: &|saved, node| {
            placement.suits(saved, node)
                && !(restricts_workers && placement.needs_manager_instead(saved, node))
        },
        locations: &locations,
        places,
        saved: volumes.values().cloned().collect(),
        own_id: &info.swarm.node_id,
        project_of: &|saved| placement.backup.project_of(saved).map(str::to_owned),
    };
    let (mut destinations, warnings) = swarm.assign(volumes)?;
    for Destination { holder, volumes } in &mut destinations {
        // Another node of the backup's fleet has never had the disk on which the backup found a volume.
        let node = NodeId::from(holder.node_id.as_str());
        let is_new = placement.backup.node(&node).is_none();
        for saved in volumes.values_mut() {
            saved.is_on_own_disk &= is_new || saved.node == node;
        }
    }
    warnings.iter().for_each(notices::warn);
    Ok(destinations)
}

impl<'a> Swarm<'a> {
    /// Returns the node that stands for the one on which the backup found a volume.
    fn same_node(&self, saved: &SavedVolume) -> Option<&'a Node> {
        let mut all = self.nodes.iter();
        let namesakes = all
            .clone()
            .filter(|node| node.description.hostname == saved.hostname);
        all.find(|node| node.id == saved.node)
            .or_else(|| namesakes.max_by_key(|node| node.is_ready()))
    }

    /// Returns the nodes on which services look for it now, or will after the next `up`.
    fn users(&self, saved: &SavedVolume) -> Vec<&'a Node> {
        let is_used_on = |node: &&Node| match &saved.bound {
            Some(bound) => {
                let mut places = self.places.paths.iter();
                places.any(|place| {
                    place.node == node.id && Path::new(&place.path).starts_with(&bound.path)
                })
            }
            None => self.locations.iter().any(|location| {
                location.name == saved.name
                    && location.node_id == node.id.as_str()
                    && (location.is_replicated
                        || location.was_used
                        || !location.services.is_empty())
            }),
        };
        self.nodes.iter().filter(is_used_on).collect()
    }

    /// Returns the node that must get it, if there is one.
    fn home(&self, saved: &SavedVolume) -> Option<&'a Node> {
        let users = self.users(saved);
        let same = self.same_node(saved);
        match users[..] {
            [only] => Some(only),
            [] => self
                .home_of_project(saved)
                .or(same)
                .or_else(|| self.heir(saved)),
            [first, ..] => same.or(Some(first)),
        }
    }

    /// Returns the node on which services look for another part of what its project had on that node.
    fn home_of_project(&self, saved: &SavedVolume) -> Option<&'a Node> {
        let project = (self.project_of)(saved)?;
        let mut others = self.saved.iter().filter(|other| {
            other.node == saved.node && (self.project_of)(other).as_ref() == Some(&project)
        });
        others.find_map(|other| match self.users(other)[..] {
            [only] => Some(only),
            _ => None,
        })
    }

    /// Returns the node to which the disk of a lost node's volume seems to have moved.
    fn heir(&self, saved: &SavedVolume) -> Option<&'a Node> {
        let mut locations = self.locations.iter();
        let found =
            locations.find(|location| saved.is_on_own_disk && location.name == saved.name)?;
        let mut nodes = self.nodes.iter();
        nodes.find(|node| node.id.as_str() == found.node_id)
    }

    /// Returns the destinations, and the warnings.
    fn assign(
        &self,
        volumes: BTreeMap<usize, SavedVolume>,
    ) -> Result<(Vec<Destination>, Vec<String>), String> {
        // What a lost node had stays together, and with that of its services which runs already.
        let mut stand_ins: BTreeMap<NodeId, &Node> = BTreeMap::new();
        for saved in volumes.values() {
            stand_ins.extend(self.home(saved).map(|node| (saved.node.clone(), node)));
        }
        let own = self
            .nodes
            .iter()
            .find(|node| node.id.as_str() == self.own_id);
        let mut ordered: Vec<_> = volumes.into_iter().collect();
        // Where two volumes of one name meet, the one that comes from that node keeps the name.
        ordered.sort_by_cached_key(|(_, saved)| {
            let id = |node: &Node| node.id.clone();
            self.same_node(saved)
                .map(id)
                .is_none_or(|same| Some(same) != self.home(saved).map(id))
        });
        let mut destinations: BTreeMap<&NodeId, Destination> = BTreeMap::new();
        let mut warnings = Vec::new();
        for (number, mut saved) in ordered {
            let node = self
                .home(&saved)
                .or(stand_ins.get(&saved.node).copied())
                .or(own);
            let node = node.ok_or("the fleet does not list this board: try again")?;
            let suits = |node: &&Node| (self.suits)(&saved, node);
            let mut ready = self.nodes.iter().filter(|node| node.is_ready());
            let node = Some(node)
                .filter(suits)
                .or_else(|| ready.find(suits))
                .unwrap_or(node);
            let host = &node.description.hostname;
            if !node.is_ready() {
                return Err(format!(
                    "{} belongs on {host}, which is down, so nothing was restored: switch that board on, or if it is \
                     lost run `skep node rm --force {}`, and restore again",
                    saved.title(),
                    node.id
                ));
            }
            let destination = destinations.entry(&node.id).or_insert_with(|| Destination {
                holder: Holder {
                    node_id: node.id.to_string(),
                    hostname: host.clone(),
                    ..Holder::default()
                },
                volumes: BTreeMap::new(),
            });
            if destination
                .volumes
                .values()
                .any(|other| other.title() == saved.title())
            {
                let title = label(&saved);
                if saved.bound.is_some() {
                    warnings.push(format!("{title} is not restored, because {host} gets that path from another board: see `skep backup extract`"));
                    continue;
                }
                saved.name = format!("{}{OTHER_NODE_INFIX}{}", saved.name, saved.node);
                warnings.push(format!(
                    "{title} is restored as {}, because {host} gets that volume from another board",
                    saved.name
                ));
            }
            destination.volumes.insert(number, saved);
        }
        Ok((destinations.into_values().collect(), warnings))
    }
}

/// Waits until the leader knows the volumes, so that it places their tasks there.
pub(super) fn wait_for_reports(client: &Client, destinations: &[Destination]) -> CliResult {
    for Destination { holder, volumes } in destinations {
        for saved in volumes.values().filter(|saved| saved.bound.is_none()) {
            wait_for_report(client, &saved.name, holder)?;
        }
    }
    Ok(())
}

/// Gives the labels of a lost node to the one that takes its place, because constraints name them.
pub(super) fn pass_on_labels(
    client: &Client,
    nodes: &[Node],
    backup: &State,
    destinations: &[Destination],
) -> CliResult {
    let lost = backup
        .nodes()
        .filter(|old| nodes.iter().all(|node| node.id != old.id));
    for old in lost {
        let has_its_data = |node: &&Node| {
            let mut own = destinations
                .iter()
                .filter(|destination| destination.holder.node_id == node.id.as_str());
            own.any(|destination| {
                destination
                    .volumes
                    .values()
                    .any(|saved| saved.node == old.id)
            })
        };
        let namesake = nodes
            .iter()
            .find(|node| node.description.hostname == old.description.hostname);
        let only = nodes.first().filter(|_| nodes.len() == 1);
        let Some(successor) = nodes.iter().find(has_its_data).or(namesake).or(only) else {
            continue;
        };
        let node = client.inspect_node(successor.id.as_str())?;
        let added = old
            .spec
            .labels
            .iter()
            .filter(|(key, _)| !node.spec.labels.contains_key(*key));
        let added: Vec<_> = added
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect();
        if added.is_empty() {
            continue;
        }
        let mut spec = node.spec.clone();
        spec.labels.extend(added);
        client.update_node(&node, &spec)?;
        notices::note(format!(
            "Board {} gets the labels of {}",
            node.description.hostname, old.description.hostname
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each saved volume is `NAME@NODE`, and so is each that a service uses now.
    fn assign(saved: &[&str], used: &[&str]) -> Result<Vec<String>, String> {
        let nodes = ["a", "b", "down"].map(|name| {
            let mut node = Node {
                id: name.into(),
                ..Node::default()
            };
            node.description.hostname = name.into();
            node.status.state = if name == "down" { "down" } else { "ready" }.into();
            node
        });
        let locations = used
            .iter()
            .filter_map(|text| text.split_once('@'))
            .map(|(name, node)| Location {
                name: name.into(),
                node_id: node.into(),
                services: vec!["db".into()],
                ..Location::default()
            });
        let volumes = saved
            .iter()
            .filter_map(|text| text.split_once('@'))
            .map(|(name, node)| SavedVolume {
                name: name.into(),
                node: node.into(),
                hostname: node.into(),
                ..SavedVolume::default()
            });
        let swarm = Swarm {
            nodes: &nodes,
            locations: &locations.collect::<Vec<_>>(),
            places: &DataPlaces::default(),
            saved: volumes.clone().collect(),
            own_id: "a",
            project_of: &|saved| {
                saved
                    .name
                    .split_once('_')
                    .map(|(project, _)| project.to_owned())
            },
            suits: &|saved, node| saved.name != "pinned" || node.id.as_str() == "b",
        };
        let (destinations, _) = swarm.assign(volumes.enumerate().collect())?;
        let all = destinations.iter().flat_map(|destination| {
            destination
                .volumes
                .values()
                .map(|saved| format!("{}@{}", saved.name, destination.holder.node_id))
        });
        Ok(all.collect())
    }

    #[test]
    fn data_goes_where_its_services_look_for_it() {
        for (saved, used, expected) in [
            (&["db@b"][..], &[][..], &["db@b"][..]),
            (&["db@lost"], &[], &["db@a"]),
            (&["pinned@lost"], &["pinned@a"], &["pinned@b"]),
            (&["db@a"], &["db@b"], &["db@b"]),
            (&["db@lost", "log@lost"], &["db@b"], &["db@b", "log@b"]),
            (
                &["shop_db@a", "shop_log@a", "shop_web.1.ab@a", "blog_db@a"],
                &["shop_db@b"],
                &["blog_db@a", "shop_db@b", "shop_log@b", "shop_web.1.ab@b"],
            ),
            (&["db@a", "db@b"], &["db@a", "db@b"], &["db@a", "db@b"]),
            (&["db@lost", "db@a"], &[], &["db.from-lost@a", "db@a"]),
        ] {
            assert_eq!(assign(saved, used).unwrap(), expected, "{saved:?} {used:?}");
        }
        assert!(
            assign(&["db@a"], &["db@down"])
                .unwrap_err()
                .contains("node rm")
        );
    }
}
