//! Takes the applications out of a backup's state, for a restore into a swarm that runs.

use super::*;
use skep_model::backup::SavedVolume;
use skep_model::constraint::Eligibility;

/// A stack, or all services outside any stack, with the objects that they need.
#[derive(Clone, Debug, Default)]
pub struct Application {
    /// Empty for the services outside any stack.
    pub stack: String,
    /// They refer to networks, secrets and configs by name.
    pub services: Vec<ServiceSpec>,
    pub networks: BTreeMap<String, NetworkSpec>,
    pub secrets: BTreeMap<String, FileSpec>,
    pub configs: BTreeMap<String, FileSpec>,
    /// The JSON of registry credentials, by the service's name.
    pub logins: BTreeMap<String, Vec<u8>>,
}

impl Backup {
    /// Returns the applications, by the names of their stacks.
    pub fn applications(&self) -> BTreeMap<String, Application> {
        let state = self.state();
        let mut all: BTreeMap<String, Application> = BTreeMap::new();
        for service in state
            .services()
            .filter(|service| !is_one_off(&service.spec.labels))
        {
            let stack = service
                .spec
                .labels
                .get(STACK_LABEL)
                .cloned()
                .unwrap_or_default();
            let application = all.entry(stack.clone()).or_default();
            application.stack = stack;
            application.add(state, service);
        }
        all
    }
}

impl Application {
    fn add(&mut self, state: &State, service: &Service) {
        let mut spec = service.spec.clone();
        // The backup may have been made while a restore had stopped the service.
        spec.start_after_restore();
        for attachment in &mut spec.task_template.networks {
            if let Some(network) = state.network(&attachment.target.as_str().into()) {
                attachment.target.clone_from(&network.spec.name);
                let name = network.spec.name.clone();
                self.networks.insert(name, network.spec.clone());
            }
        }
        let container = &mut spec.task_template.container_spec;
        for reference in container.files() {
            let Some(file) = state.file(&reference.id.into()) else {
                continue;
            };
            // A version that a newer one has superseded is stored under another name.
            let mut file = file.spec.clone();
            if !reference.name.is_empty() {
                reference.name.clone_into(&mut file.name);
            }
            file.labels.remove(VERSION_LABEL);
            let files = match reference.kind {
                FileKind::Secret => &mut self.secrets,
                FileKind::Config => &mut self.configs,
            };
            files.insert(file.name.clone(), file);
        }
        for secret in &mut container.secrets {
            secret.secret_id.clear();
        }
        for config in &mut container.configs {
            config.config_id.clear();
        }
        if let Some(login) = state.file(&service.id.as_str().into()) {
            self.logins
                .insert(spec.name.clone(), login.spec.data.clone());
        }
        self.services.push(spec);
    }

    /// Returns the sources of the mounts with data of which the backup has nothing, although no
    /// label excludes them.
    pub fn unsaved(&self, saved: &[SavedVolume]) -> BTreeSet<&str> {
        let mut sources = BTreeSet::new();
        for spec in &self.services {
            let excluded = spec.labels.get(NO_BACKUP_LABEL).map_or("", String::as_str);
            let all = spec.task_template.container_spec.mounts.iter();
            let on_nodes = all
                .filter(|mount| data_path(mount).is_some())
                .chain(local_mounts(&spec.task_template));
            let lacking = on_nodes.filter(|mount| {
                holds_data(mount)
                    && !lists_target(excluded, &mount.target)
                    && !saved.iter().any(|saved| is_mounted(mount, saved))
            });
            sources.extend(lacking.map(|mount| mount.source.as_str()));
        }
        sources
    }

    /// Returns each service's name with the targets of the mounts that its label excludes from backups.
    pub fn excluded_mounts(&self) -> impl Iterator<Item = (&str, &str)> {
        self.services.iter().flat_map(|spec| {
            let excluded = spec.labels.get(NO_BACKUP_LABEL).map_or("", String::as_str);
            let mounts = spec.task_template.container_spec.mounts.iter();
            mounts
                .filter(move |mount| lists_target(excluded, &mount.target))
                .map(|mount| (spec.name.as_str(), mount.target.as_str()))
        })
    }

    /// Returns true if this volume or path of the backup is the application's.
    pub fn owns(&self, saved: &SavedVolume) -> bool {
        saved.labels.get(STACK_LABEL) == Some(&self.stack)
            || self.services.iter().any(|spec| uses_saved(spec, saved))
    }
}

/// Returns true if the service's tasks mount this volume or path, or a part of it, or if it is their own files.
pub fn uses_saved(spec: &ServiceSpec, saved: &SavedVolume) -> bool {
    is_kept_volume_of(&spec.name, &saved.name)
        || OwnFiles::of(&saved.name).is_some_and(|own| own.service == spec.name)
        || mounts_of_saved(spec, saved).next().is_some()
}

/// Returns the paths that the service's label excludes from backups, each as `SERVICE/PATH`.
pub fn excluded_own_files(spec: &ServiceSpec) -> impl Iterator<Item = String> {
    let listed = spec.labels.get(NO_BACKUP_LABEL).map_or("", String::as_str);
    let paths = listed.split(',').map(str::trim);
    paths
        .filter(|path| path.starts_with('/'))
        .map(|path| format!("{}{path}", spec.name))
}

/// Returns the service's mounts of this volume or path, or of a part of it.
pub fn mounts_of_saved<'a>(
    spec: &'a ServiceSpec,
    saved: &'a SavedVolume,
) -> impl Iterator<Item = &'a Mount> {
    let mounts = spec.task_template.container_spec.mounts.iter();
    mounts.filter(move |mount| is_mounted(mount, saved))
}

/// A path of a node that a service binds read-only.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadOnlySource {
    pub path: String,
    pub target: String,
    /// The service's label excludes it from backups.
    pub is_excluded: bool,
}

/// Returns what the service binds read-only, except the paths that the operating system provides.
pub fn read_only_sources(spec: &ServiceSpec) -> Vec<ReadOnlySource> {
    let excluded = spec.labels.get(NO_BACKUP_LABEL).map_or("", String::as_str);
    let mounts = spec.task_template.container_spec.mounts.iter();
    let read_only = mounts.filter(|mount| mount.read_only);
    let sources = read_only.filter_map(|mount| {
        let writable = Mount {
            read_only: false,
            ..mount.clone()
        };
        Some(ReadOnlySource {
            path: data_path(&writable)?.to_owned(),
            target: mount.target.clone(),
            is_excluded: lists_target(excluded, &mount.target),
        })
    });
    sources.collect()
}

/// Returns true if the node meets the service's placement constraints.
pub fn may_run_on(spec: &ServiceSpec, node: &Node) -> bool {
    Eligibility::from_placement(spec.task_template.placement.as_ref()).are_constraints_met_by(node)
}

fn is_mounted(mount: &Mount, saved: &SavedVolume) -> bool {
    if let Some(bound) = &saved.bound {
        let path = if mount.kind == "bind" {
            Some(mount.source.as_str())
        } else {
            bound_by_volume(mount).map(String::as_str)
        };
        return path.is_some_and(|path| std::path::Path::new(path).starts_with(&bound.path));
    }
    let is_named = match mount.source.split_once("{{") {
        Some((start, rest)) => {
            let end = rest.rsplit("}}").next().unwrap_or_default();
            saved.name.starts_with(start) && saved.name.ends_with(end)
        }
        None => mount.source == saved.name,
    };
    mount.kind == "volume" && is_named
}

/// Lets a restored service leave the data that the swarm has for it at another place. The owner
/// wants the backup's, and the leader would refuse the change or undo it.
pub fn leave_later_data(restored: &mut ServiceSpec, is_moved: impl Fn(&Mount) -> bool) {
    let mounts = restored.task_template.container_spec.mounts.iter();
    let moved = mounts.filter(|mount| is_moved(mount));
    let mut targets: Vec<&str> = moved.map(|mount| mount.target.as_str()).collect();
    if !targets.is_empty() {
        targets.extend(restored.labels.get(LEAVE_DATA_LABEL).map(String::as_str));
        let list = targets.join(",");
        restored.labels.insert(LEAVE_DATA_LABEL.to_owned(), list);
    }
}
