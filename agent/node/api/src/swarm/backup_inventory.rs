//! The route that lists the volumes for a backup. The manager queries every node.
//!
//! Invariant: each named volume and each path with data that the swarm knows of is listed, or named
//! as missing or left out.

use super::backup_groups::join_groups;
use super::backup_omissions::{Deployed, LeftOut, NodeContainers, Reason};
use super::backup_own_files::{self, Homes};
use super::backup_sources::{self, NodeSources, Source};
use super::volumes::{CHECKED_QUERY, ask_for_locations};
use super::{backup_paths, read_state};
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use crate::proxy;
use serde::{Deserialize, Serialize};
use skep_backend::{Backups, Peers, Volumes};
use skep_base::error::{Error, Result};
use skep_control::engine::{Contact, View};
use skep_control::state::{read_only_sources, uses_saved};
use skep_model::backup::{DataPlace, SavedVolume};
use skep_model::identity::DataCopy;
use skep_model::project_files::ProjectFiles;
use skep_model::replication::ReplicatedVolume;
use skep_model::{Labels, NodeId, OwnFiles, STACK_LABEL, ServiceSpec, WallTime};
use skep_types::backup::{
    ContainerFiles, FoundPath, FoundSource, INVENTORY_PATH, Inventory, ListedVolume, Measured,
    MissingVolume,
};
use skep_types::volume::Location;
use skep_units::percent_encode;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Timeout for another node's list, including the connection.
const TIMEOUT: Duration = Duration::from_secs(15);
/// The maximum number of concurrent requests to nodes.
const QUESTIONS_MAX: usize = 32;

/// One node's response to the manager.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct NodeVolumes {
    time: WallTime,
    /// The labels of each volume that is a plain directory.
    plain: BTreeMap<String, Labels>,
    /// The directory of its volumes is on a disk of its own.
    has_own_disk: bool,
    /// The volumes that mount other storage.
    mounted: Vec<String>,
    /// The time of each complete replica's last change.
    replicas: BTreeMap<String, WallTime>,
    /// What it has at the paths that the manager has named.
    paths: BTreeMap<String, FoundPath>,
    /// The same for the sources of read-only mounts.
    sources: BTreeMap<String, FoundSource>,
    /// The identities of its volumes and paths.
    copies: BTreeMap<String, DataCopy>,
    /// Their sizes, and what its containers have elsewhere.
    sizes: BTreeMap<String, Measured>,
    containers: Vec<ContainerFiles>,
}

/// The paths at which a node is to look.
struct Question {
    paths: Vec<String>,
    sources: Vec<String>,
    /// The volumes and paths that need no measuring.
    excluded: Vec<String>,
    /// As for a recording.
    without: Vec<String>,
}

struct Member {
    id: NodeId,
    hostname: String,
    is_own: bool,
    /// `None` if the node is down.
    contact: Option<Contact>,
}

/// The part of the manager's Raft state that the inventory needs.
struct Swarm {
    members: Vec<Member>,
    replicated: BTreeMap<String, ReplicatedVolume>,
    /// The stack of each service that has one.
    stacks: BTreeMap<String, String>,
    specs: Vec<ServiceSpec>,
    places: Vec<DataPlace>,
    sources: Vec<Source>,
    projects: BTreeMap<String, ProjectFiles>,
    excluded: BTreeSet<String>,
    own_files: Homes,
    excluded_own_files: Vec<String>,
    /// What services have had on nodes that have been removed, by the name of the service.
    lost: Vec<(String, SavedVolume)>,
}

struct Answer<'a> {
    member: &'a Member,
    volumes: Result<NodeVolumes>,
}

pub(super) fn routes<B: Backups + Peers + Volumes>(router: &mut Router<B>) {
    router.get(INVENTORY_PATH, list);
}

async fn list<B: Backups + Peers + Volumes>(call: Call<B>) -> Result<Reply> {
    let node = &call.node;
    if call.origin.is_node() {
        let all = |key| call.query.all(key).into_iter().map(str::to_owned).collect();
        let question = Question {
            paths: all("path"),
            sources: all("source"),
            excluded: all("excluded"),
            without: all("without"),
        };
        return Ok(response::json(&own_volumes(node, question).await));
    }
    let swarm = read_state(node, |view| Ok(Swarm::of(&view))).await?;
    let locations = ask_for_locations(node, CHECKED_QUERY).await?;
    let sources: BTreeSet<String> = swarm
        .sources
        .iter()
        .map(|source| source.place.path.clone())
        .collect();
    let mut answers = Vec::new();
    for members in swarm.members.chunks(QUESTIONS_MAX) {
        let questions: Vec<_> = members
            .iter()
            .map(|member| {
                let paths = swarm.places_on(member).map(|place| place.path.clone());
                let paths: BTreeSet<String> = paths.collect();
                let question = Question {
                    paths: paths.into_iter().collect(),
                    sources: sources.iter().cloned().collect(),
                    excluded: swarm.excluded_titles(),
                    without: swarm.excluded_own_files.clone(),
                };
                let answer = ask(
                    node.clone(),
                    member.is_own,
                    member.contact.clone(),
                    question,
                );
                skep_base::threads::spawn(answer)
            })
            .collect();
        for (member, question) in members.iter().zip(questions) {
            let volumes = question.await;
            answers.push(Answer { member, volumes });
        }
    }
    let mut inventory = Inventory {
        has_paths: true,
        ..Inventory::default()
    };
    let nodes: Vec<NodeSources<'_>> = answers.iter().filter_map(Answer::sources).collect();
    let taken = backup_sources::choose(&swarm.sources, &nodes);
    let mut left_out = Vec::new();
    for answer in &answers {
        swarm.add_node(&mut inventory, answer, &locations);
        left_out.extend(swarm.other_storage(answer));
        let mut places: Vec<&DataPlace> = swarm.places_on(answer.member).collect();
        let found = answer.volumes.as_ref();
        let mut paths = found.map(|found| found.paths.clone()).unwrap_or_default();
        for source in taken
            .iter()
            .filter(|source| source.place.node == answer.member.id)
        {
            places.push(&source.place);
            paths.insert(source.place.path.clone(), source.found.clone());
        }
        let found = found.map(|found| (&paths, found.time));
        left_out.extend(backup_paths::add(&mut inventory, &places, found));
    }
    backup_sources::label_read_only(&mut inventory, &swarm.places);
    backup_sources::add_owners(&mut inventory, &swarm.projects);
    left_out.extend(backup_sources::left_out(&inventory, &swarm.sources, &nodes));
    left_out.extend(swarm.add_lost_primaries(&mut inventory, &answers));
    left_out.extend(swarm.add_lost_data(&mut inventory));
    left_out.extend(swarm.leave_out_excluded(&mut inventory));
    left_out.extend(super::backup_schedule::leave_out_backups(node, &mut inventory).await?);
    add_identities(&mut inventory, &answers);
    let containers: Vec<_> = answers.iter().filter_map(Answer::containers).collect();
    let deployed = Deployed {
        specs: &swarm.specs,
        projects: &swarm.projects,
    };
    deployed.describe(&mut inventory, &left_out, &containers);
    join_groups(&mut inventory.volumes, &swarm.specs);
    Ok(response::json(&inventory))
}

fn add_identities(inventory: &mut Inventory, answers: &[Answer<'_>]) {
    for listed in &mut inventory.volumes {
        let volume = &listed.volume;
        let answer = answers
            .iter()
            .find(|answer| answer.member.id == volume.node);
        let found = answer.and_then(|answer| answer.volumes.as_ref().ok());
        listed.copy = found.and_then(|found| found.copies.get(volume.title()).cloned());
        let size = found.and_then(|found| found.sizes.get(volume.title()).copied());
        listed.size = size.or(listed.size);
    }
}

async fn own_volumes<B: Backups + Volumes>(node: &B, question: Question) -> NodeVolumes {
    let mut own = NodeVolumes {
        time: crate::time::now(),
        has_own_disk: node.has_volumes_disk().await,
        paths: node.find_paths(question.paths).await,
        sources: node.find_sources(question.sources).await,
        ..NodeVolumes::default()
    };
    let volumes = node.volumes(false).await.into_iter();
    for volume in volumes.filter(|volume| !volume.anonymous) {
        if volume.options.is_empty() {
            own.plain.insert(volume.name, volume.labels);
        } else {
            own.mounted.push(volume.name);
        }
    }
    let titles = own.plain.keys().chain(own.paths.keys());
    // Each new container has an empty writable layer, so an identity would make its own files look lost.
    let marked = titles.clone().filter(|title| OwnFiles::of(title).is_none());
    own.copies = node.mark_data(marked.cloned().collect()).await;
    let sources = own.sources.iter();
    let in_projects = sources.filter(|(_, source)| !source.compose_files.is_empty());
    let measured = titles
        .chain(in_projects.map(|(path, _)| path))
        .cloned()
        .collect();
    own.sizes = node
        .measure_data(measured, question.excluded.into_iter().collect())
        .await;
    own.containers = node.survey_containers(question.without).await;
    for (name, copy) in node.held_copies() {
        if copy.held.replica.is_some() {
            own.replicas.insert(name, copy.changed);
        }
    }
    own
}

async fn ask<B: Backups + Peers + Volumes>(
    node: B,
    is_own: bool,
    contact: Option<Contact>,
    question: Question,
) -> Result<NodeVolumes> {
    if is_own {
        return Ok(own_volumes(&node, question).await);
    }
    let contact = contact.ok_or_else(|| Error::unavailable("the node is down"))?;
    let paths = question.paths.iter().map(|path| ("path", path));
    let sources = question.sources.iter().map(|path| ("source", path));
    let query: Vec<String> = paths
        .chain(sources)
        .chain(question.excluded.iter().map(|title| ("excluded", title)))
        .chain(question.without.iter().map(|path| ("without", path)))
        .map(|(key, path)| format!("{key}={}", percent_encode(path)))
        .collect();
    let uri = format!("{INVENTORY_PATH}?{}", query.join("&"));
    proxy::get_json(&node, &contact, &uri, TIMEOUT).await
}

impl Answer<'_> {
    fn containers(&self) -> Option<NodeContainers<'_>> {
        Some(NodeContainers {
            hostname: &self.member.hostname,
            containers: &self.volumes.as_ref().ok()?.containers,
        })
    }

    fn sources(&self) -> Option<NodeSources<'_>> {
        Some(NodeSources {
            id: &self.member.id,
            hostname: &self.member.hostname,
            found: &self.volumes.as_ref().ok()?.sources,
        })
    }
}

impl Member {
    fn volume(&self, name: &str) -> SavedVolume {
        SavedVolume {
            name: name.to_owned(),
            node: self.id.clone(),
            hostname: self.hostname.clone(),
            current_at: WallTime::NEVER,
            ..SavedVolume::default()
        }
    }
}

impl Swarm {
    fn of(view: &View<'_>) -> Self {
        let state = view.state();
        let members = state.nodes().map(|node| Member {
            id: node.id.clone(),
            hostname: node.description.hostname.clone(),
            is_own: view.node_id() == Some(&node.id),
            contact: view.contact(&node.id).filter(|_| !view.is_down(&node.id)),
        });
        let replicated = state.records::<ReplicatedVolume>();
        let replicated = replicated.filter(|(_, record)| !record.is_removed);
        let stacks = state.services().filter_map(|service| {
            let stack = service.spec.labels.get(STACK_LABEL)?;
            Some((service.spec.name.clone(), stack.clone()))
        });
        let projects = state.project_files();
        let projects = projects
            .map(|(stack, files)| (stack.to_owned(), files))
            .collect();
        Self {
            members: members.collect(),
            replicated: replicated
                .map(|(name, record)| (name.to_owned(), record))
                .collect(),
            stacks: stacks.collect(),
            specs: state
                .services()
                .map(|service| service.spec.clone())
                .collect(),
            places: view.data_paths(),
            sources: backup_sources::list(state, &projects),
            projects,
            excluded: view.excluded_volumes(),
            own_files: Homes::of(state),
            excluded_own_files: backup_own_files::excluded(state),
            lost: view.lost_data(),
        }
    }

    fn places_on<'a>(&'a self, member: &'a Member) -> impl Iterator<Item = &'a DataPlace> {
        self.places.iter().filter(|place| place.node == member.id)
    }

    fn excluded_titles(&self) -> Vec<String> {
        let sources = self.sources.iter().map(|source| &source.place);
        let places = self.places.iter().chain(sources);
        let paths = places
            .filter(|place| place.is_excluded)
            .map(|place| &place.path);
        paths.chain(&self.excluded).cloned().collect()
    }

    /// Returns the volumes of a node that mount something else than one of its own directories.
    fn other_storage(&self, answer: &Answer<'_>) -> Vec<LeftOut> {
        let member = answer.member;
        let mut binding: BTreeSet<&String> = self
            .places_on(member)
            .flat_map(|place| &place.volume)
            .collect();
        for spec in &self.specs {
            let sources = read_only_sources(spec);
            let mounts = spec.task_template.container_spec.mounts.iter();
            let bound =
                mounts.filter(|mount| sources.iter().any(|source| source.target == mount.target));
            binding.extend(bound.map(|mount| &mount.source));
        }
        let mounted = answer.volumes.iter().flat_map(|found| &found.mounted);
        mounted
            .filter(|name| !binding.contains(name))
            .map(|name| LeftOut::new(name, &member.hostname, Reason::OtherStorage))
            .collect()
    }

    fn leave_out_excluded(&self, inventory: &mut Inventory) -> Vec<LeftOut> {
        let is_excluded = |volume: &SavedVolume| self.excluded.contains(&volume.name);
        let listed = inventory
            .volumes
            .extract_if(.., |listed| is_excluded(&listed.volume));
        let missing = inventory
            .missing
            .extract_if(.., |missing| is_excluded(&missing.volume));
        let left = listed
            .map(|listed| listed.volume)
            .chain(missing.map(|missing| missing.volume));
        left.map(|volume| LeftOut::new(&volume.name, &volume.hostname, Reason::Excluded))
            .collect()
    }

    fn add_node(&self, inventory: &mut Inventory, answer: &Answer<'_>, locations: &[Location]) {
        let member = answer.member;
        let hostname = &member.hostname;
        let known = locations
            .iter()
            .filter(|location| location.node_id == member.id.as_str());
        let found = match &answer.volumes {
            Ok(found) => found,
            Err(error) => {
                inventory
                    .warnings
                    .push(format!("failed to list the volumes of {hostname}: {error}"));
                // A dead node that nobody has removed must not fail every later backup.
                if member.contact.is_some() {
                    inventory.unlisted.push(hostname.clone());
                }
                let local = known.filter(|location| !location.is_replicated);
                inventory
                    .missing
                    .extend(local.map(|location| MissingVolume {
                        volume: member.volume(&location.name),
                        reason: error.message.clone(),
                    }));
                return;
            }
        };
        // Its service has written to it, so a backup without it must not replace one that has it.
        let lost = known.clone().filter(|location| {
            let name = &location.name;
            let is_found = found.plain.contains_key(name) || found.mounted.contains(name);
            !is_found
                && !location.is_replicated
                && !location.services.is_empty()
                && !name.contains("{{")
        });
        inventory.missing.extend(lost.map(|location| MissingVolume {
            volume: member.volume(&location.name),
            reason: "the node has lost it, or its disk is not mounted: see `skep doctor`".into(),
        }));
        for (name, labels) in &found.plain {
            let record = self.replicated.get(name);
            let record = record.filter(|record| record.primary == member.id);
            let location = known.clone().find(|location| location.name == *name);
            let service = location.and_then(|location| location.services.first());
            // A volume that was created by hand has no label, but belongs with its service's others.
            let group = service
                .and_then(|service| self.stacks.get(service))
                .or(labels.get(STACK_LABEL))
                .or(service)
                .or(record.map(|record| &record.group));
            inventory.volumes.push(ListedVolume {
                volume: SavedVolume {
                    labels: labels.clone(),
                    is_replicated: record.is_some(),
                    is_on_own_disk: found.has_own_disk,
                    current_at: found.time,
                    ..member.volume(name)
                },
                group: group.unwrap_or(name).clone(),
                damaged: location.map_or_else(Vec::new, |location| location.damaged.clone()),
                doubts: location.map_or_else(Vec::new, |location| location.warnings.clone()),
                ..ListedVolume::default()
            });
        }
        let on_node = SavedVolume {
            current_at: found.time,
            ..member.volume("")
        };
        self.own_files.add(inventory, &on_node, &found.containers);
    }

    /// Names the data of removed nodes that no other node has taken over.
    fn add_lost_data(&self, inventory: &mut Inventory) -> Vec<LeftOut> {
        let mut left_out = Vec::new();
        for (service, volume) in &self.lost {
            let listed = inventory.volumes.iter().map(|listed| &listed.volume);
            let missing = inventory.missing.iter().map(|missing| &missing.volume);
            if listed.chain(missing).any(|other| other.name == volume.name) {
                continue;
            }
            // A stack that was taken down for good must not fail every later backup.
            if self.specs.iter().any(|spec| spec.name == *service) {
                inventory.missing.push(MissingVolume {
                    volume: volume.clone(),
                    reason: "its node has been removed: restore it with `skep backup restore --force FILE PROJECT`".into(),
                });
            } else {
                left_out.push(LeftOut::new(
                    volume.title(),
                    &volume.hostname,
                    Reason::NodeRemoved,
                ));
            }
        }
        left_out
    }

    /// Lists the newest replica of each replicated volume whose primary is not listed.
    fn add_lost_primaries(
        &self,
        inventory: &mut Inventory,
        answers: &[Answer<'_>],
    ) -> Vec<LeftOut> {
        let mut left_out = Vec::new();
        for (name, record) in &self.replicated {
            let mut listed = inventory.volumes.iter();
            if listed.any(|listed| listed.volume.is_replicated && listed.volume.name == *name) {
                continue;
            }
            let volume = SavedVolume {
                name: name.clone(),
                node: record.primary.clone(),
                hostname: record.primary_name.clone(),
                labels: record.labels.clone(),
                is_replicated: true,
                current_at: WallTime::NEVER,
                ..SavedVolume::default()
            };
            let replicas = answers.iter().filter_map(|answer| {
                let changed = answer.volumes.as_ref().ok()?.replicas.get(name)?;
                let is_known = record.replicas.contains(&answer.member.id);
                is_known.then_some((answer.member, *changed))
            });
            let Some((member, changed)) = replicas.max_by_key(|(_, changed)| *changed) else {
                // No copy can return and no service waits for one, so it must not fail every later backup.
                let is_member =
                    |node: &NodeId| self.members.iter().any(|member| member.id == *node);
                let is_used = self.specs.iter().any(|spec| uses_saved(spec, &volume));
                if !is_used && !is_member(&record.primary) && !record.replicas.iter().any(is_member)
                {
                    left_out.push(LeftOut::new(name, "", Reason::AllCopiesRemoved));
                    continue;
                }
                let reason =
                    "no node that answers has a complete copy: see `skep volume ps`".into();
                inventory.missing.push(MissingVolume { volume, reason });
                continue;
            };
            inventory.warnings.push(format!(
                "{} does not offer volume {name}, so the backup takes its replica on {}, which lags: it last changed at {changed}",
                record.primary_name, member.hostname
            ));
            inventory.volumes.push(ListedVolume {
                volume: SavedVolume {
                    node: member.id.clone(),
                    hostname: member.hostname.clone(),
                    ..volume
                },
                group: name.clone(),
                is_replica: true,
                ..ListedVolume::default()
            });
        }
        left_out
    }
}
