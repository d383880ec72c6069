//! The in-memory index of this node's containers, by ID, name and task.

use super::record::{Record, Status};
use super::{Container, names};
use skep_base::error::{Error, Result};
use skep_base::mutex::lock;
use skep_model::{ContainerId, TaskId, WallTime};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};

/// This node's containers. Clones share one index.
///
/// Lock order: the index, then a container's state. A caller must not hold [`Container::lock`].
#[derive(Clone, Default)]
pub(crate) struct ContainerIndex {
    table: Arc<Mutex<Table>>,
}

impl ContainerIndex {
    fn table(&self) -> MutexGuard<'_, Table> {
        lock(&self.table)
    }

    /// Finds a container by full ID, name or unique ID prefix.
    pub(crate) fn find(&self, name_or_id: &str) -> Result<Arc<Container>> {
        self.table().find(name_or_id)
    }

    /// Finds a container that another container's request refers to. A missing one is a 400,
    /// because clients take a 404 to mean that the image is missing, and pull it.
    pub(crate) fn find_referenced(&self, name_or_id: &str) -> Result<Arc<Container>> {
        self.find(name_or_id).map_err(|e| Error::invalid(e.message))
    }

    /// Returns all containers, in no particular order.
    pub(crate) fn all(&self) -> Vec<Arc<Container>> {
        self.table().all()
    }

    /// Returns the container that a task has, has had, or is to take over.
    pub(crate) fn by_task(&self, task: &TaskId) -> Option<Arc<Container>> {
        self.table().by_task(task)
    }

    /// Returns the container that is a task's own at present.
    pub(crate) fn owned_by(&self, task: &TaskId) -> Option<Arc<Container>> {
        self.by_task(task)
            .filter(|container| container.lock().record.task.as_ref() == Some(task))
    }

    /// Returns the containers that their Compose names mean.
    pub(crate) fn current_in_projects(&self) -> BTreeSet<ContainerId> {
        let table = self.table();
        let mut current: BTreeMap<String, (Recency, &ContainerId)> = BTreeMap::new();
        for container in table.containers.values() {
            let name = container.lock().record.compose_name().map(str::to_owned);
            // A standalone container that already had the name keeps it.
            if let Some(name) = name.filter(|name| !table.names.contains_key(name)) {
                let candidate = (Recency::of(container), &container.id);
                let latest = current.entry(name).or_insert(candidate);
                *latest = candidate.max(*latest);
            }
        }
        current.into_values().map(|(_, id)| id.clone()).collect()
    }

    /// Returns the [`Record::turn`] that follows those of all containers with this Compose name.
    pub(crate) fn next_turn(&self, compose_name: &str) -> u64 {
        let all = self.table().with_compose_name(compose_name);
        let turns = all.iter().filter_map(|other| other.lock().record.turn);
        turns.max().map_or(0, |turn| turn.saturating_add(1))
    }

    /// Fails if `name` is the Compose name of a project's container.
    pub(crate) fn check_is_no_compose_name(&self, name: &str) -> Result<()> {
        match self.table().find_by_compose_name(name) {
            Some(owner) => Err(names::conflict(name, owner.id.as_str())),
            None => Ok(()),
        }
    }

    /// Gives a container another record, and with it other tasks or another name. The caller must
    /// hold its `op_lock`.
    pub(crate) fn replace_record(&self, container: &Arc<Container>, record: Record) {
        let mut table = self.table();
        table.remove(container);
        container.lock().record = record;
        table.insert(container.clone());
    }

    /// Reserves a name for the container `id`. If `name` is empty, one is generated.
    pub(crate) fn reserve_name(
        &self,
        name: &str,
        id: &str,
        random: impl FnMut() -> u32,
    ) -> Result<String> {
        self.table().reserve(name, id, random)
    }

    /// Releases a name if it belongs to the container `id`.
    pub(crate) fn release_name(&self, name: &str, id: &str) {
        self.table().release(name, id);
    }

    pub(crate) fn insert(&self, container: Arc<Container>) {
        self.table().insert(container);
    }

    pub(crate) fn remove(&self, container: &Container) {
        self.table().remove(container);
    }

    /// Counts the containers in each of Docker's three states: running, paused and stopped.
    pub(crate) fn count_by_state(&self) -> BTreeMap<&'static str, u64> {
        let mut states = BTreeMap::from([("running", 0), ("paused", 0), ("stopped", 0)]);
        for container in self.all() {
            let state = match container.lock().state.status {
                Status::Running => "running",
                Status::Paused => "paused",
                _ => "stopped",
            };
            *states.entry(state).or_default() += 1;
        }
        states
    }

    /// Returns the images that each container uses.
    pub(crate) fn image_uses(&self) -> Vec<skep_images::ImageUse> {
        let mut uses = Vec::new();
        for container in self.all() {
            let inner = container.lock();
            let used = |image| skep_images::ImageUse {
                image,
                container: container.id.0.clone(),
                running: inner.state.is_running(),
            };
            uses.extend(super::project_images::ids(&inner.record.create).map(used));
            match inner.record.image_id.parse() {
                Ok(image) => uses.push(used(image)),
                Err(error) => log::error!("container {}: image id: {error}", container.id),
            }
        }
        uses
    }
}

/// Orders the containers that have one Compose name. The name means the greatest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Recency {
    is_running: bool,
    has_run: bool,
    turn: Option<u64>,
    /// Decides among the containers of versions up to 0.4.0, which have no turn.
    created: WallTime,
}

impl Recency {
    fn of(container: &Container) -> Self {
        let inner = container.lock();
        Self {
            is_running: inner.state.is_running(),
            has_run: inner.state.status != Status::Created,
            turn: inner.record.turn,
            created: inner.record.created,
        }
    }
}

#[derive(Default)]
struct Table {
    containers: BTreeMap<String, Arc<Container>>,
    /// Container IDs by name. A name is reserved before its container is created.
    names: BTreeMap<String, String>,
    tasks: BTreeMap<TaskId, String>,
}

impl Table {
    fn find(&self, reference: &str) -> Result<Arc<Container>> {
        let name = reference.trim_prefix('/');
        let by_name = self.names.get(name).and_then(|id| self.containers.get(id));
        if let Some(found) = self.containers.get(reference).or(by_name) {
            return Ok(found.clone());
        }
        let missing = || Error::not_found(format!("No such container: {reference}"));
        if name.is_empty() {
            return Err(missing());
        }
        // Before the prefixes, because a name such as `db` is also the start of some IDs.
        if let Some(found) = self.find_by_compose_name(name) {
            return Ok(found);
        }
        let mut prefixed = self
            .containers
            .range(name.to_owned()..)
            .take_while(|(id, _)| id.starts_with(name));
        match (prefixed.next(), prefixed.next()) {
            (Some((_, found)), None) => Ok(found.clone()),
            (Some(_), Some(_)) => Err(Error::invalid(format!(
                "multiple IDs found with provided prefix: {reference}"
            ))),
            _ => self
                .find_task(name)
                .or_else(|| self.find_by_other_task_name(name))
                .ok_or_else(missing),
        }
    }

    /// Returns the container of the task that Compose would call `name`: the one that runs, or else
    /// the one that ran last.
    fn find_by_compose_name(&self, name: &str) -> Option<Arc<Container>> {
        let all = self.with_compose_name(name).into_iter();
        all.max_by_key(|container| Recency::of(container))
    }

    fn with_compose_name(&self, name: &str) -> Vec<Arc<Container>> {
        let all = self.containers.values();
        all.filter(|container| container.lock().record.compose_name() == Some(name))
            .cloned()
            .collect()
    }

    /// Finds a task's container by task ID, unique task ID prefix, or slot. A slot such as `web.2`
    /// matches its newest task.
    fn find_task(&self, reference: &str) -> Option<Arc<Container>> {
        let from = TaskId(reference.to_owned());
        let mut prefixed = self
            .tasks
            .range(from..)
            .take_while(|(task, _)| task.as_str().starts_with(reference));
        match (prefixed.next(), prefixed.next()) {
            (Some((task, id)), more) if more.is_none() || task.as_str() == reference => {
                return self.containers.get(id).cloned();
            }
            _ => {}
        }
        let slot = format!("{reference}.");
        let in_slot = self.names.range(slot.clone()..);
        let in_slot = in_slot.take_while(|(name, _)| name.starts_with(&slot));
        let attempts = in_slot.filter_map(|(name, id)| {
            let container = self.containers.get(id)?;
            let inner = container.lock();
            let task = inner.record.task.as_ref()?;
            // `web.2` must not match a service named `web.2.x`.
            let is_in_slot = name.strip_prefix(&slot) == Some(task.as_str());
            let age = (inner.record.turn, inner.record.created);
            is_in_slot.then(|| (age, container.clone()))
        });
        let newest = attempts.max_by_key(|(age, _)| *age);
        newest.map(|(_, container)| container)
    }

    /// Finds a lasting container by `SERVICE.SLOT.TASK` of a task that had it or is to have it.
    fn find_by_other_task_name(&self, name: &str) -> Option<Arc<Container>> {
        let (slot, task) = name.rsplit_once('.')?;
        let container = self.by_task(&task.into())?;
        let own_name = container.name();
        let (own_slot, _) = own_name.rsplit_once('.')?;
        (own_slot == slot).then_some(container)
    }

    fn all(&self) -> Vec<Arc<Container>> {
        self.containers.values().cloned().collect()
    }

    fn by_task(&self, task: &TaskId) -> Option<Arc<Container>> {
        self.containers.get(self.tasks.get(task)?).cloned()
    }

    fn reserve(&mut self, name: &str, id: &str, random: impl FnMut() -> u32) -> Result<String> {
        let name = if name.is_empty() {
            names::generate(random, |name| self.names.contains_key(name))
        } else {
            names::validate(name)?.to_owned()
        };
        if let Some(owner) = self.names.get(&name) {
            return Err(names::conflict(&name, owner));
        }
        self.names.insert(name.clone(), id.to_owned());
        Ok(name)
    }

    fn release(&mut self, name: &str, id: &str) {
        if self.names.get(name).is_some_and(|owner| owner == id) {
            self.names.remove(name);
        }
    }

    fn insert(&mut self, container: Arc<Container>) {
        let id = container.id.0.clone();
        self.names.insert(container.name(), id.clone());
        for task in container.lock().record.tasks() {
            self.tasks.insert(task.clone(), id.clone());
        }
        self.containers.insert(id, container);
    }

    fn remove(&mut self, container: &Container) {
        self.release(&container.name(), container.id.as_str());
        for task in container.lock().record.tasks() {
            self.tasks.remove(task);
        }
        self.containers.remove(container.id.as_str());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::record::State;
    use skep_base::error::Kind;

    fn table_with(entries: &[(&str, &str)]) -> Table {
        let mut table = Table::default();
        for (id, name) in entries {
            let record = Record {
                id: (*id).into(),
                name: (*name).into(),
                ..Record::default()
            };
            let container = Container::new("/none".into(), record, State::default());
            table.insert(Arc::new(container));
        }
        table
    }

    #[test]
    fn finds_by_id_then_name_then_unique_prefix() {
        let table = table_with(&[("aa11", "web"), ("aa22", "bb33"), ("bb33", "aa11x")]);
        let id = |reference: &str| table.find(reference).map(|found| found.id.0.clone());
        assert_eq!(id("aa11").expect("by id"), "aa11");
        assert_eq!(id("/web").expect("by name"), "aa11");
        assert_eq!(id("bb33").expect("id before name"), "bb33");
        assert_eq!(id("aa2").expect("by prefix"), "aa22");
        assert_eq!(id("aa").expect_err("ambiguous").kind, Kind::Invalid);
        for unknown in ["zz", "", "/"] {
            let error = id(unknown).expect_err("none");
            assert_eq!(error.message, format!("No such container: {unknown}"));
        }
    }

    #[test]
    fn tasks_are_found_by_id_and_by_slot() {
        let mut table = table_with(&[("aa", "web.2.mine")]);
        for (id, name, task, created) in [
            ("bb", "web.2.xyz1", "xyz1", 7),
            ("cc", "web.2.xyz2", "xyz2", 5),
            ("dd", "web.22.uvw", "uvw", 9),
        ] {
            let record = Record {
                id: id.into(),
                name: name.into(),
                task: Some(task.into()),
                created: skep_model::WallTime(created),
                ..Record::default()
            };
            let container = Container::new("/none".into(), record, State::default());
            table.insert(Arc::new(container));
        }
        let id = |reference: &str| table.find(reference).map(|found| found.id.0.clone());
        assert_eq!(id("xyz2").expect("by task"), "cc");
        assert_eq!(id("uv").expect("by a task's prefix"), "dd");
        assert_eq!(id("/web.2").expect("the newest of the slot"), "bb");
        assert_eq!(id("web.2.xyz2").expect("by its whole name"), "cc");
        assert_eq!(id("web").expect_err("no slot").kind, Kind::NotFound);
        assert_eq!(id("xyz").expect_err("of two tasks").kind, Kind::NotFound);
    }

    #[test]
    fn names_have_one_owner() {
        let mut table = table_with(&[("aa", "web")]);
        let error = table.reserve("web", "bb", || 0).expect_err("taken");
        assert!(error.message.contains("already in use by container \"aa\""));
        let name = table.reserve("", "bb", || 1).expect("invented");
        table.release(&name, "cc");
        assert!(table.reserve(&name, "cc", || 0).is_err());
        table.release(&name, "bb");
        assert!(table.reserve(&name, "cc", || 0).is_ok());
    }
}
