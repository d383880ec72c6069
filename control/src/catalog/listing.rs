//! The part of the catalogue that only managers know: services' labels and ports, and nodes' labels.
//!
//! A reader is a task that has a catalogue config. Its node fetches a [`Listing`] from a manager,
//! and again whenever the leader gossips a new stamp. The stamp is the log index of the last change
//! that [`is_affected_by`] accepts.
//!
//! Invariant: a node's listing has only the services on the networks of its live readers.

use super::reload::Reload;
use super::{DRIVER, used_labels};
use crate::state::spec_diff::is_same_task;
use crate::state::{Change, State};
use serde::{Deserialize, Serialize};
use skep_model::labels::{PORT_LABEL, ROUTE_LABEL};
use skep_model::{
    AssignmentId, FileId, FileKind, Labels, NetworkId, NodeId, PortConfig, Service, ServiceId,
    StoredFile, TaskSpec,
};
use std::collections::{BTreeMap, BTreeSet};

/// What one node's readers may know of the desired state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Listing {
    /// The log index of the state that it was made from.
    pub(super) index: u64,
    /// The readers' services, with their current `skep.reload`.
    pub(super) readers: BTreeMap<ServiceId, Reload>,
    /// The readers' networks.
    pub(super) networks: BTreeSet<NetworkId>,
    pub(super) services: BTreeMap<ServiceId, ListedService>,
    /// Nodes without labels are left out.
    pub(super) node_labels: BTreeMap<NodeId, Labels>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct ListedService {
    pub(super) name: String,
    pub(super) labels: Labels,
    pub(super) published: Vec<u16>,
    pub(super) networks: Vec<NetworkId>,
    /// The earlier specs whose tasks an update has yet to replace, if they name other ports.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) earlier: Vec<EarlierSpec>,
}

/// The ports at which some tasks of a service listen, which are no longer the service's.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct EarlierSpec {
    /// Only those that name ports.
    pub(super) labels: Labels,
    pub(super) published: Vec<u16>,
    pub(super) assignments: BTreeSet<AssignmentId>,
}

/// What a reader may see.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scope {
    pub service: ServiceId,
    /// In the order of the spec, which never names the ingress network.
    pub networks: Vec<NetworkId>,
    /// False for a task that is being stopped, for which managers list nothing.
    pub is_live: bool,
}

impl Listing {
    /// Makes the listing for the readers that are assigned to `node`.
    pub fn for_node(state: &State, node: &NodeId) -> Self {
        let mut listing = Self {
            index: state.version(),
            ..Self::default()
        };
        for task in state.assignments_on(node).filter(|it| it.is_live()) {
            let revision = state.revision(&task.service, task.revision);
            let reader = revision.filter(|it| is_reader(state, &it.task));
            if let Some((reader, service)) = reader.zip(state.service(&task.service)) {
                listing.readers.insert(service.id.clone(), reload(service));
                listing.networks.extend(networks_of(&reader.task));
            }
        }
        if listing.readers.is_empty() {
            return listing;
        }
        for service in state.services() {
            let mut listed = ListedService::new(service);
            listed.networks.retain(|it| listing.networks.contains(it));
            if !listed.networks.is_empty() {
                listed.earlier = EarlierSpec::all(state, service);
                listing.services.insert(service.id.clone(), listed);
            }
        }
        let labelled = state.nodes().filter(|it| !it.spec.labels.is_empty());
        let labels = labelled.map(|it| (it.id.clone(), it.spec.labels.clone()));
        listing.node_labels = labels.collect();
        listing
    }

    /// Returns true if it was made after the change that `stamp` stands for.
    pub fn includes(&self, stamp: Option<u64>) -> bool {
        stamp.is_none_or(|stamp| self.index >= stamp)
    }

    /// Returns true if it has all that a reader may see.
    pub fn covers(&self, scope: &Scope) -> bool {
        self.readers.contains_key(&scope.service)
            && scope.networks.iter().all(|it| self.networks.contains(it))
    }

    /// Returns how the tasks of a reader's service learn of a changed file.
    pub fn reload(&self, service: &ServiceId) -> Reload {
        self.readers.get(service).copied().unwrap_or_default()
    }
}

impl ListedService {
    fn new(service: &Service) -> Self {
        Self {
            name: service.spec.name.clone(),
            labels: used_labels(&service.spec.labels),
            published: target_ports(&service.ports),
            networks: networks_of(&service.spec.task_template).collect(),
            earlier: Vec::new(),
        }
    }
}

impl EarlierSpec {
    fn new(labels: &Labels, ports: &[PortConfig]) -> Self {
        let mut labels = used_labels(labels);
        labels.retain(|name, _| [PORT_LABEL, ROUTE_LABEL].contains(&name.as_str()));
        Self {
            labels,
            published: target_ports(ports),
            assignments: BTreeSet::new(),
        }
    }

    fn all(state: &State, service: &Service) -> Vec<Self> {
        let current = Self::new(&service.spec.labels, &service.ports);
        let mut by_revision = BTreeMap::<u64, BTreeSet<AssignmentId>>::new();
        for task in state.assignments_of(&service.id) {
            if task.revision != service.revision {
                let tasks = by_revision.entry(task.revision).or_default();
                tasks.insert(task.id.clone());
            }
        }
        let specs = by_revision.into_iter().filter_map(|(number, assignments)| {
            let revision = state.revision(&service.id, number)?;
            // A change of labels alone replaces no task, and so corrects the port of those that run.
            if is_same_task(&revision.task, &service.spec.task_template) {
                return None;
            }
            // For the same reason, the previous spec may have newer labels than the revision.
            let previous = service.previous_spec.as_ref();
            let previous =
                previous.filter(|spec| is_same_task(&revision.task, &spec.task_template));
            let labels = previous.map_or(&revision.service_labels, |spec| &spec.labels);
            let spec = Self::new(labels, &revision.ports);
            (spec != current).then_some(Self {
                assignments,
                ..spec
            })
        });
        specs.collect()
    }
}

fn target_ports(ports: &[PortConfig]) -> Vec<u16> {
    let targets = ports.iter().map(|port| port.target_port.try_into());
    targets.filter_map(Result::ok).collect()
}

/// Returns a task's swarm networks. Each node has its own `host`, `bridge` and `none`.
pub(crate) fn networks_of(task: &TaskSpec) -> impl Iterator<Item = NetworkId> {
    let targets = task.networks.iter().map(|it| it.target.as_str());
    let shared = targets.filter(|it| !skep_model::PREDEFINED_NETWORKS.contains(it));
    shared.map(NetworkId::from)
}

/// An invalid label, which an older manager may have accepted, counts as none.
fn reload(service: &Service) -> Reload {
    Reload::from_labels(&service.spec.labels).unwrap_or_default()
}

pub(crate) fn is_catalog_config(file: &StoredFile) -> bool {
    let driver = file.spec.templating.as_ref();
    driver.is_some_and(|driver| driver.name == DRIVER)
}

fn is_reader(state: &State, task: &TaskSpec) -> bool {
    let files = task.container_spec.files();
    let mut stored = files.filter_map(|it| state.file(&FileId::from(it.id)));
    stored.any(is_catalog_config)
}

/// Returns true if the swarm has a catalogue config.
pub(crate) fn is_in_use(state: &State) -> bool {
    state.files(FileKind::Config).any(is_catalog_config)
}

/// Returns true if `change` may alter a listing or [`is_in_use`]. `state` is the state before it.
/// New readers do not count: their nodes ask by themselves.
pub(crate) fn is_affected_by(state: &State, change: &Change) -> bool {
    let listed = |service: &Service| (ListedService::new(service), reload(service));
    match change {
        Change::PutService(after) => state.service(&after.id).map(listed) != Some(listed(after)),
        Change::RemoveService(_) => true,
        Change::PutNode(after) => match state.node(&after.id) {
            Some(before) => before.spec.labels != after.spec.labels,
            None => !after.spec.labels.is_empty(),
        },
        Change::PutFile(file) => is_catalog_config(file),
        Change::RemoveFile(file) => state.file(file).is_some_and(is_catalog_config),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::*;

    fn service(name: &str, networks: &[&str], labels: &[(&str, &str)]) -> Service {
        let mut service = Service {
            id: name.into(),
            ..Service::default()
        };
        service.spec.name = name.into();
        let labels = labels
            .iter()
            .map(|(key, value)| ((*key).into(), (*value).into()));
        service.spec.labels = labels.collect();
        let networks = networks.iter().map(|target| NetworkAttachmentConfig {
            target: (*target).into(),
            ..NetworkAttachmentConfig::default()
        });
        service.spec.task_template.networks = networks.collect();
        service
    }

    /// A router on node `edge`, and one task of `web` on node `other`.
    fn swarm() -> State {
        let mut router = service("router", &["front", "bridge"], &[("skep.reload", "HUP")]);
        router.spec.task_template.container_spec.configs = vec![ConfigReference {
            config_id: "template".into(),
            ..ConfigReference::default()
        }];
        let mut file = StoredFile {
            id: "template".into(),
            kind: FileKind::Config,
            ..StoredFile::default()
        };
        file.spec.templating = Some(Driver {
            name: DRIVER.into(),
            ..Driver::default()
        });
        let mut state = State::default();
        let mut changes = vec![Change::PutFile(Box::new(file))];
        let labels = [("skep.port", "81"), ("owner", "private")];
        let web = service("web", &["front", "back"], &labels);
        for service in [router, web, service("db", &["back", "bridge"], &[])] {
            changes.extend(state.revise_service(service));
        }
        for (service, node) in [("router", "edge"), ("web", "other")] {
            changes.push(Change::PutAssignment(Box::new(Assignment {
                id: service.into(),
                service: service.into(),
                revision: 1,
                node: Some(node.into()),
                desired: TaskState::Running,
                ..Assignment::default()
            })));
        }
        state.apply(7, WallTime(1), changes);
        state
    }

    #[test]
    fn a_node_gets_only_what_its_readers_may_see() {
        let state = swarm();
        let listing = Listing::for_node(&state, &"edge".into());
        let names: Vec<&str> = listing.services.values().map(|it| &*it.name).collect();
        assert_eq!(names, ["router", "web"]);
        let web = &listing.services[&"web".into()];
        assert_eq!(web.networks, ["front".into()]);
        assert_eq!(web.labels.keys().collect::<Vec<_>>(), ["skep.port"]);
        assert_eq!(listing.reload(&"router".into()), Reload::Signal(1));
        assert!(listing.includes(Some(7)) && !listing.includes(Some(8)));
        let other = Listing::for_node(&state, &"other".into());
        assert!(other.services.is_empty() && other.readers.is_empty());
    }

    #[test]
    fn a_task_keeps_its_port_until_an_update_has_replaced_it() {
        let mut state = swarm();
        let mut earlier_ports = |index, port: &str, image: &str| {
            let mut web = state.service(&"web".into()).unwrap().clone();
            web.previous_spec = Some(web.spec.clone());
            web.spec.labels.insert("skep.port".into(), port.into());
            web.spec.task_template.container_spec.image = image.into();
            let changes = state.revise_service(web);
            state.apply(index, WallTime(1), changes);
            let listing = Listing::for_node(&state, &"edge".into());
            let specs = listing.services[&"web".into()].earlier.iter();
            specs
                .map(|spec| spec.labels["skep.port"].clone())
                .collect::<Vec<_>>()
        };
        assert_eq!(earlier_ports(8, "82", ""), [""; 0]);
        assert_eq!(earlier_ports(9, "90", "web:2"), ["82"]);
    }

    #[test]
    fn only_changes_to_listed_values_count() {
        let state = swarm();
        let counts = |change: &dyn Fn(&mut ServiceSpec)| {
            let mut web = state.service(&"web".into()).unwrap().clone();
            change(&mut web.spec);
            is_affected_by(&state, &Change::PutService(Box::new(web)))
        };
        assert!(!counts(&|spec| spec.task_template.force_update = 1));
        assert!(!counts(&|spec| drop(spec.labels.remove("owner"))));
        assert!(counts(&|spec| drop(spec.labels.remove("skep.port"))));
        assert!(counts(&|spec| spec.task_template.networks.clear()));
        assert!(is_in_use(&state) && !is_in_use(&State::default()));
    }
}
