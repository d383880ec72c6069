//! Finds the services that an update concerns, and how their data can be taken back.

use super::*;
use crate::state::dependencies::DependencyGraph;
use crate::state::uses_saved;
use crate::volumes;
use crate::volumes::points;
use skep_model::backup::{BoundPath, SavedVolume, name_of_path};
use skep_model::replication::Places;

use skep_model::updates::{ProjectUpdates, name_and_digest};
use std::path::Path;

/// The services of one project that an update of some images concerns, by their names.
#[derive(Debug, Default)]
pub(crate) struct UpdateScope {
    stack: String,
    /// They get a new image.
    pub(crate) changed: BTreeSet<String>,
    /// Those, and all that they depend on. A new image would be blamed for the lack of each.
    pub(crate) with_dependencies: BTreeSet<String>,
    /// The changed ones, and all that depend on them. A new image may break each.
    pub(crate) with_dependants: BTreeSet<String>,
}

/// The data that gets a point before an update begins, so that it can be taken back.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Safeguard {
    /// The volumes whose replicas keep points.
    pub(crate) replicated: BTreeSet<String>,
    /// All other data, which gets a local point.
    pub(crate) local: Places,
}

/// Why an update would put data at risk.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Unprotected {
    pub(crate) reason: String,
    pub(crate) remedy: String,
}

/// The places to which a project writes, by what can restore each.
#[derive(Default)]
struct Written {
    with_points: BTreeSet<String>,
    /// The titles on each node.
    local: BTreeMap<NodeId, BTreeSet<String>>,
    /// The paths whose data need not come back.
    excluded: BTreeSet<String>,
    on_servers: BTreeSet<String>,
}

impl UpdateScope {
    pub(crate) fn of(state: &State, stack: &str, images: &BTreeSet<String>) -> Self {
        let mut graph = DependencyGraph::default();
        let mut own = BTreeSet::new();
        let mut changed = BTreeSet::new();
        for Service { spec, .. } in state.revision_services(stack) {
            graph.add(state, spec);
            own.insert(spec.name.as_str());
            let (image, _) = name_and_digest(spec);
            if images.contains(image) && follows_tag(spec) {
                changed.insert(spec.name.as_str());
            }
        }
        // Another project's data belongs to an owner who has not asked for this update.
        let within = |names: BTreeSet<&str>| {
            let names = names.intersection(&own);
            names.map(|name| (*name).to_owned()).collect()
        };
        Self {
            stack: stack.to_owned(),
            with_dependencies: within(graph.with_dependencies(changed.iter().copied())),
            with_dependants: within(graph.with_dependants(changed.iter().copied())),
            changed: within(changed),
        }
    }

    pub(crate) fn safeguard(&self, state: &State) -> Result<Safeguard, Unprotected> {
        for service in services_named(state, &self.changed) {
            check_image_volumes(state, service)?;
        }
        Safeguard::of(state, &self.stack)
    }
}

impl Safeguard {
    pub(crate) fn is_empty(&self) -> bool {
        self.replicated.is_empty() && self.local.is_empty()
    }

    /// Returns true if the service can see some of the data, or change it.
    pub(super) fn is_mounted_by(&self, spec: &ServiceSpec) -> bool {
        let task = &spec.task_template;
        let written = || task.container_spec.mounts.iter().filter_map(data_path);
        let is_within =
            |saved: &SavedVolume| written().any(|path| Path::new(saved.title()).starts_with(path));
        local_mounts(task).any(|mount| self.replicated.contains(&mount.source))
            || self
                .local
                .values()
                .flatten()
                .any(|saved| uses_saved(spec, saved) || is_within(saved))
    }

    pub(super) fn of(state: &State, stack: &str) -> Result<Self, Unprotected> {
        let mut places = Written::default();
        // A new image may migrate any database of its project, whether or not `depends_on` names that.
        for service in state.revision_services(stack) {
            let listed = service.spec.labels.get(NO_BACKUP_LABEL);
            places.add(state, service, listed.map_or("", String::as_str));
        }

        if !places.on_servers.is_empty() {
            return Err(Unprotected {
                reason: format!(
                    "skep cannot take back the data of {}, which is on a server",
                    short_list(places.on_servers.into_iter())
                ),
                remedy: format!(
                    "to update all the same, name the mount's target in the service's label \
                     {NO_BACKUP_LABEL}"
                ),
            });
        }
        let nodes = places.local.keys().filter_map(|node| state.node(node));
        if let Some(node) = nodes.into_iter().find(|node| node.runs_oldest_version()) {
            return Err(Unprotected {
                reason: format!(
                    "{} runs a version that makes no restore point of its data",
                    node.display_name()
                ),
                remedy: "upgrade that board".to_owned(),
            });
        }
        let local = places.local.iter();
        let local = local.map(|(node, titles)| (node.clone(), outermost(titles, &places.excluded)));
        Ok(Self {
            local: local.collect(),
            replicated: places.with_points,
        })
    }
}

/// Describes the volumes and paths with these titles. A directory stands for all below it but the `excluded` paths.
fn outermost(titles: &BTreeSet<String>, excluded: &BTreeSet<String>) -> Vec<SavedVolume> {
    let mut all: Vec<SavedVolume> = Vec::new();
    for title in titles {
        if !title.starts_with('/') {
            all.push(SavedVolume::named(title));
        } else if !all
            .iter()
            .flat_map(|saved| &saved.bound)
            .any(|above| above.covers(Path::new(title)))
        {
            let below = excluded
                .iter()
                .filter_map(|path| Path::new(path).strip_prefix(title).ok());
            let without = below
                .map(|path| path.display().to_string())
                .filter(|path| !path.is_empty());
            let bound = BoundPath {
                path: title.clone(),
                without: without.collect(),
                ..BoundPath::default()
            };
            all.push(SavedVolume {
                name: name_of_path(title),
                bound: Some(bound),
                ..SavedVolume::default()
            });
        }
    }
    all
}

fn services_named<'a>(
    state: &'a State,
    names: &'a BTreeSet<String>,
) -> impl Iterator<Item = &'a Service> {
    names.iter().filter_map(|name| state.service_named(name))
}

/// Fails if the newer image adds or drops a volume at a path at which the service mounts nothing.
/// The application would start without its data, and no verdict would notice that.
fn check_image_volumes(state: &State, service: &Service) -> Result<(), Unprotected> {
    let spec = &service.spec;
    let stack = spec.labels.get(STACK_LABEL);
    let record: Option<ProjectUpdates> = stack.and_then(|stack| state.record(stack));
    let (image, running) = name_and_digest(spec);
    let watched = record.as_ref().and_then(|record| record.images.get(image));
    let sighting = watched.and_then(|watched| watched.newer_than(running));
    let changed = sighting.and_then(|sighting| sighting.changed_volumes.as_ref());
    let mounts = &spec.task_template.container_spec.mounts;
    let is_mounted = |path: &str| {
        let mut targets = mounts.iter().map(|mount| Path::new(&mount.target));
        targets.any(|target| target == Path::new(path))
    };
    let mut unmounted: Vec<String> = changed.into_iter().flatten().cloned().collect();
    unmounted.retain(|path| !is_mounted(path));
    if unmounted.is_empty() {
        return Ok(());
    }
    Err(Unprotected {
        reason: format!(
            "the newer image adds or drops the volume {}, so {} might start without its data",
            short_list(unmounted.into_iter()),
            spec.name
        ),
        remedy: "mount the data where the image's release notes want it, and then run \
                 `skep compose pull` and `skep compose up -d`"
            .to_owned(),
    })
}

/// Returns false if the service's own file names a digest.
pub(crate) fn follows_tag(spec: &ServiceSpec) -> bool {
    let written = spec.labels.get(skep_model::labels::IMAGE_LABEL);
    written.is_none_or(|image| !image.contains('@'))
}

impl Written {
    /// `listed` has the targets of the mounts whose data need not come back.
    fn add(&mut self, state: &State, service: &Service, listed: &str) {
        let spec = &service.spec;
        let is_wanted = |mount: &Mount| !lists_target(listed, &mount.target);
        let tasks = state.assignments_of(&service.id);
        let tasks: Vec<_> = tasks
            .filter(|task| task.is_live() || task.revision == service.revision)
            .collect();
        let running = tasks
            .iter()
            .filter(|task| task.is_live())
            .filter_map(|task| task.node.clone());
        let running: BTreeSet<NodeId> = running.collect();
        let mut titles = BTreeSet::new();
        let mounts = spec.task_template.container_spec.mounts.iter();
        for mount in mounts.filter(|mount| holds_data(mount)) {
            match data_path(mount) {
                Some(path) if is_wanted(mount) => titles.insert(path.to_owned()),
                Some(path) => self.excluded.insert(path.to_owned()),
                None if writes_to_server(mount) && is_wanted(mount) => {
                    self.on_servers.insert(mount.source.clone())
                }
                None => continue,
            };
        }
        // A stopped service has no task, and only a task has the names that a template gives.
        let named =
            local_mounts(&spec.task_template).map(|mount| (Some(mount), mount.source.clone()));
        let expanded = tasks.iter().flat_map(|task| volumes::all_of(state, task));
        let expanded = expanded.map(|(mount, volume)| (mount, volume.name));
        let kept = volumes::data::all_kept_volumes(state, &spec.name).into_iter();
        for (mount, name) in named
            .chain(expanded)
            .chain(kept.map(|name| (None, name.to_owned())))
        {
            if name.contains("{{")
                || mount.is_some_and(|mount| !holds_data(mount) || data_path(mount).is_some())
            {
                continue;
            }
            if points::gets_points(state, &name) {
                self.with_points.insert(name);
            } else if mount.is_none_or(is_wanted) {
                titles.insert(name);
            }
        }
        for title in titles {
            let mut nodes = volumes::data::nodes_with(state, &spec.name, &title);
            nodes.extend(running.iter().cloned());
            for node in nodes {
                self.local.entry(node).or_default().insert(title.clone());
            }
        }
    }
}
