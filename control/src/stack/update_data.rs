//! Finds the services that an update concerns, and how their data can be taken back.

use super::*;
use crate::state::dependencies::DependencyGraph;
use crate::volumes;
use crate::volumes::points;
use skep_model::nightly::NightlyBackup;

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

/// What an update needs before it begins, so that its data can be taken back.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Safeguard {
    Nothing,
    /// A restore point of these volumes.
    Point(BTreeSet<String>),
    Backup,
}

/// Why an update would put data at risk.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Unprotected {
    pub(crate) reason: String,
    pub(crate) remedy: String,
}

/// The places to which some services write, by what can restore each.
#[derive(Default)]
struct Places {
    with_points: BTreeSet<String>,
    only_in_backups: BTreeSet<String>,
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
        let mut places = Places::default();
        // A new image may migrate any database of its project, whether or not `depends_on` names that.
        for service in state.revision_services(&self.stack) {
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
        if places.only_in_backups.is_empty() {
            return Ok(if places.with_points.is_empty() {
                Safeguard::Nothing
            } else {
                Safeguard::Point(places.with_points)
            });
        }
        let nightly: NightlyBackup = state.record("").unwrap_or_default();
        let remedy = if nightly.schedule.is_none() {
            "run `skep backup schedule DEST`, or keep the data in volumes and set \
             `x-skep-replicate: true`"
        } else if nightly.is_waiting {
            // The fleet may be a drill, which must not write to the real fleet's destination.
            "confirm the restored schedule with `skep backup schedule --now`"
        } else {
            return Ok(Safeguard::Backup);
        };
        Err(Unprotected {
            reason: format!(
                "the data of {} would have neither a restore point nor a new backup",
                short_list(places.only_in_backups.into_iter())
            ),
            remedy: remedy.to_owned(),
        })
    }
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

impl Places {
    /// `listed` has the targets of the mounts whose data need not come back.
    fn add(&mut self, state: &State, service: &Service, listed: &str) {
        let spec = &service.spec;
        let is_wanted = |mount: &Mount| !lists_target(listed, &mount.target);
        let mounts = spec.task_template.container_spec.mounts.iter();
        for mount in mounts.filter(|mount| holds_data(mount)) {
            if let Some(path) = data_path(mount) {
                let path = is_wanted(mount).then(|| path.to_owned());
                self.only_in_backups.extend(path);
            } else if writes_to_server(mount) {
                let name = is_wanted(mount).then(|| mount.source.clone());
                self.on_servers.extend(name);
            }
        }
        let mut add_volume = |mount: Option<&Mount>, name: String| {
            if mount.is_some_and(|mount| !holds_data(mount) || data_path(mount).is_some()) {
                return;
            }
            if points::gets_points(state, &name) {
                self.with_points.insert(name);
            } else if mount.is_none_or(is_wanted) {
                self.only_in_backups.insert(name);
            }
        };
        // A stopped service has no task, and only a task has the names that a template gives.
        for mount in local_mounts(&spec.task_template) {
            if !mount.source.contains("{{") {
                add_volume(Some(mount), mount.source.clone());
            }
        }
        let tasks = state.assignments_of(&service.id);
        for task in tasks.filter(|task| task.is_live() || task.revision == service.revision) {
            for (mount, volume) in volumes::all_of(state, task) {
                add_volume(mount, volume.name);
            }
        }
    }
}
