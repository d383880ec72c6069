//! Builds Docker's tasks and their counts from assignments and their attempts.

use super::*;
use std::hash::{Hash, Hasher};

impl View<'_> {
    /// Returns all tasks, with the newest attempt of each slot first.
    pub fn tasks(&self) -> Vec<Task> {
        let mut tasks = self.newest_first(self.state.assignments());
        tasks.extend(self.pending.keys().flat_map(|id| self.unplaced_tasks(id)));
        tasks
    }
    /// Returns the tasks of one service.
    pub fn tasks_of(&self, service: &ServiceId) -> Vec<Task> {
        let mut tasks = self.newest_first(self.state.assignments_of(service));
        tasks.extend(self.unplaced_tasks(service));
        tasks
    }
    /// Hashes what the states and messages of a service's tasks depend on, except the status of
    /// their nodes. It allocates nothing, so a watcher can afford it where `tasks_of` costs too much.
    pub fn hash_tasks_of(&self, service: &ServiceId, hasher: &mut impl Hasher) {
        let spec = self.state.service(service).map(|it| &it.spec.task_template);
        if spec.is_some_and(crate::volumes::has_local) {
            // For the records of its volumes.
            self.state.version().hash(hasher);
        }
        for assignment in self.state.assignments_of(service) {
            (assignment.id.as_str(), assignment.revision).hash(hasher);
            (assignment.desired as u16, assignment.node.is_some()).hash(hasher);
            let observed = self.observed.get(&assignment.id);
            for attempt in observed.iter().flat_map(|it| &it.attempts) {
                let status = &attempt.status;
                (attempt.number, status.state as u16, &status.err).hash(hasher);
            }
        }
        if let Some(unplaced) = self.pending.get(service) {
            unplaced.assignments.values().for_each(|it| it.hash(hasher));
            for (node, reason) in &unplaced.nodes {
                (node.as_str(), reason).hash(hasher);
            }
        }
    }
    /// Finds a task by full id or unique id prefix. Tasks cannot be looked up by name.
    ///
    /// # Errors
    /// `task x not found`, or the prefix is ambiguous.
    pub fn find_task(&self, id_prefix: &str) -> Result<Task, ApiError> {
        let mut matching = self
            .tasks()
            .into_iter()
            .filter(|task| task.id.as_str().starts_with(id_prefix) && !id_prefix.is_empty());
        match (matching.next(), matching.count()) {
            (Some(task), 0) => Ok(task),
            (Some(_), more) => Err(ApiError::invalid(format!(
                "task {id_prefix} is ambiguous ({} matches found)",
                more + 1
            ))),
            (None, _) => Err(crate::state::not_found("task", id_prefix)),
        }
    }

    /// Returns true if a task has ended, and its restart policy leaves its slot without another.
    pub fn is_final(&self, task: &Task) -> bool {
        let assignment = self.state.assignment(&task.assignment);
        let observed = self.observed.get(&task.assignment);
        let last = observed
            .filter(|it| it.is_exhausted)
            .and_then(Observed::latest);
        assignment.is_some_and(Assignment::is_live) && last.is_some_and(|it| it.task == task.id)
    }

    /// Counts a service's running, desired and completed tasks.
    pub fn counts(&self, service: &Service) -> ServiceCounts {
        let mut counts = ServiceCounts::default();
        // The nodes of a global service, which have two live tasks during a handover.
        let mut live = BTreeSet::new();
        // The slots of a project whose container has done its work, as a migration's. They lack nothing.
        let mut done = BTreeSet::new();
        for assignment in self.state.assignments_of(&service.id) {
            if service.job.is_some() && assignment.revision != service.revision {
                continue;
            }
            let observed = self.observed.get(&assignment.id);
            let has_completed =
                observed.is_some_and(|observed| observed.state() == TaskState::Complete);
            if service.job.is_some() && (has_completed || assignment.desired == TaskState::Complete)
            {
                counts.completed += 1;
                continue;
            }
            if assignment.is_live()
                && has_completed
                && observed.is_some_and(|observed| observed.is_exhausted)
                && is_compose(&service.spec.labels)
            {
                done.insert(assignment.slot);
            }
            if !assignment.is_live() || self.is_on_down_node(assignment) {
                continue;
            }
            // As in Docker, a task that will not be restarted does not count as desired.
            if !observed.is_some_and(|observed| observed.is_exhausted) {
                live.extend(assignment.node.as_ref().filter(|_| assignment.slot == 0));
            }
            if observed.is_some_and(Observed::is_running) {
                counts.running += 1;
            }
        }
        counts.desired = match &service.spec.mode {
            mode if mode.is_global() => {
                let unplaced = self.pending.get(&service.id);
                let nodes = unplaced.iter().flat_map(|it| it.nodes.keys());
                // Exclude nodes that still run an older task, which is already counted.
                let is_own_task = |it: &Assignment| it.is_live() && it.service == service.id;
                let without_task =
                    nodes.filter(|node| !self.state.assignments_on(node).any(is_own_task));
                (live.len() + without_task.count()) as u64
            }
            mode => mode.replicas().saturating_sub(done.len() as u64),
        };
        counts.completed += done.len() as u64;
        counts
    }

    /// Returns true if the assignment's node is down.
    fn is_on_down_node(&self, assignment: &Assignment) -> bool {
        let node = assignment.node.as_ref();
        node.is_some_and(|id| self.liveness.is_down(id))
    }

    /// Returns a pending task for each node on which a global service should run but cannot.
    fn unplaced_tasks(&self, service: &ServiceId) -> Vec<Task> {
        let Some(unplaced) = self.pending.get(service) else {
            return Vec::new();
        };
        let Some(service) = self.state.service(service) else {
            return Vec::new();
        };
        let revision = self.state.revision(&service.id, service.revision);
        let revision = revision.cloned().unwrap_or_default();
        let tasks = unplaced.nodes.iter().map(|(node, reason)| {
            let assignment = Assignment {
                id: AssignmentId::wanted(&service.id, node),
                meta: service.meta.clone(),
                service: service.id.clone(),
                revision: service.revision,
                node: Some(node.clone()),
                desired: TaskState::Running,
                ..Assignment::default()
            };
            let status = pending_status(&assignment, reason.clone());
            let id = TaskId::of(&assignment.id, 1);
            build_task(&assignment, &revision, (id, 1), status)
        });
        tasks.collect()
    }

    fn newest_first<'b>(&self, assignments: impl Iterator<Item = &'b Assignment>) -> Vec<Task> {
        let mut ordered: Vec<&Assignment> = assignments.collect();
        // Order by log index, because wall clocks can jump.
        ordered.sort_by_cached_key(|it| {
            let node = it.node.clone().filter(|_| it.slot == 0);
            (it.service.clone(), it.slot, node, Reverse(it.born))
        });
        let sorted = ordered.into_iter();
        let tasks = sorted.flat_map(|assignment| self.attempt_tasks(assignment).into_iter().rev());
        let mut tasks: Vec<Task> = tasks.collect();
        clamp_created_at(&mut tasks);
        tasks
    }

    /// Returns the attempts of one assignment as tasks, oldest first.
    fn attempt_tasks(&self, assignment: &Assignment) -> Vec<Task> {
        let revision = self
            .state
            .revision(&assignment.service, assignment.revision)
            .cloned()
            .unwrap_or_default();
        let observed = self.observed.get(&assignment.id);
        let attempts = observed.map_or(&[][..], |observed| &observed.attempts);
        if attempts.is_empty() {
            if !assignment.is_live() {
                // It never started, or all its attempts have been removed.
                return Vec::new();
            }
            let status = self.unreported_status(assignment);
            let id = TaskId::of(&assignment.id, 1);
            return vec![build_task(assignment, &revision, (id, 1), status)];
        }
        let last = attempts.len() - 1;
        let is_lost = assignment.is_live() && self.is_on_down_node(assignment);
        let tasks = attempts.iter().enumerate().map(|(index, attempt)| {
            let mut status = attempt.status.clone();
            if is_lost && index == last && !status.state.is_terminal() {
                // Show the same status as a leader would that has no report of the task.
                let container = status.container;
                status = self.unreported_status(assignment);
                status.container = container;
            }
            if index == last && assignment.desired <= TaskState::Complete {
                self.annotate(assignment, &mut status);
            }
            let key = (attempt.task.clone(), attempt.number);
            let mut task = build_task(assignment, &revision, key, status);
            task.meta.created_at = attempt.created_at;
            task.meta.updated_at = attempt.status.timestamp;
            if !attempt.addresses.is_empty() {
                task.addresses.clone_from(&attempt.addresses);
            }
            let has_ended = attempt.status.state.is_terminal();
            let has_completed =
                revision.job.is_some() && attempt.status.state == TaskState::Complete;
            if assignment.desired <= TaskState::Complete
                && !has_completed
                && (index < last || has_ended)
            {
                task.desired = TaskState::Shutdown;
            }
            task
        });
        tasks.collect()
    }

    /// Adds to a status what the task's node cannot know: why it waits, or that it lacks its data.
    fn annotate(&self, task: &Assignment, status: &mut TaskStatus) {
        if status.state < TaskState::Starting && status.err.is_empty() {
            let of_node = task.node.as_ref().and_then(|id| self.node_reason(id));
            let of_slot = || {
                self.handover_reason(task)
                    .filter(|_| status.state == TaskState::Ready)
            };
            status.err = of_node.or_else(of_slot).unwrap_or_default();
        }
        let is_stranded = task.is_live()
            && task
                .node
                .as_ref()
                .is_some_and(|it| self.liveness.is_down(it));
        if is_stranded
            && let Some((name, record)) = crate::volumes::replicated(self.state, task).pop()
        {
            status.err = format!(
                "volume {name}: its primary is on {}, which is down: see `skep volume ps {name}`",
                record.primary_name
            );
        }
        for (volume, separation) in crate::volumes::separations(self.state, task) {
            let separator = if status.err.is_empty() { "" } else { "; " };
            status.err += &format!("{separator}{}", separation.message(&volume));
        }
    }

    /// Returns why a prepared task may not start yet.
    fn handover_reason(&self, task: &Assignment) -> Option<String> {
        if task.desired != TaskState::Ready {
            return None;
        }
        let may_run = |old: &&Assignment| {
            let has_ended = self
                .observed
                .get(&old.id)
                .is_some_and(|it| it.is_gone || it.state().is_terminal());
            old.born < task.born
                && (old.slot != 0 || old.node == task.node)
                && (old.is_live() || !has_ended)
        };
        let old = self
            .state
            .assignments_in(&task.service, task.slot)
            .filter(may_run)
            .max_by_key(|it| it.born)?;
        let name = self.state.node(old.node.as_ref()?)?.display_name();
        Some(if old.is_live() {
            format!("waits for its turn to replace the task on {name}")
        } else {
            format!("waits for the previous task on {name} to stop")
        })
    }

    /// Returns why a node starts no task. Kept short, because clients truncate it.
    fn node_reason(&self, id: &NodeId) -> Option<String> {
        let name = self.state.node(id).map_or(id.as_str(), Node::display_name);
        let reason = match self.liveness.state(id) {
            NodeState::Ready => self.disk_message(id)?,
            NodeState::Unknown => self.liveness_message(id),
            _ => return Some(format!("waits for {name}, which is down")),
        };
        Some(format!("node {name}: {reason}"))
    }

    /// Returns the status of an assignment that no node has accepted yet, or whose node is down.
    fn unreported_status(&self, assignment: &Assignment) -> TaskStatus {
        if let Some(node) = &assignment.node {
            return TaskStatus {
                state: TaskState::Assigned,
                timestamp: assignment.meta.updated_at,
                message: "scheduler assigned task to node".to_owned(),
                err: self.node_reason(node).unwrap_or_default(),
                ..TaskStatus::default()
            };
        }
        let unplaced = self.pending.get(&assignment.service);
        let reason = unplaced.and_then(|it| it.assignments.get(&assignment.id));
        pending_status(assignment, reason.cloned().unwrap_or_default())
    }
}

/// Returns the status of a task that has no node, or does not fit on its only possible node.
fn pending_status(assignment: &Assignment, reason: String) -> TaskStatus {
    TaskStatus {
        state: TaskState::Pending,
        timestamp: assignment.meta.updated_at,
        message: "pending task scheduling".to_owned(),
        err: reason,
        ..TaskStatus::default()
    }
}

fn build_task(
    assignment: &Assignment,
    revision: &Arc<Revision>,
    (id, attempt): (TaskId, u32),
    status: TaskStatus,
) -> Task {
    let node = assignment.node.clone();
    Task {
        name: task_name(&revision.service_name, assignment.slot, node.as_ref(), &id),
        id,
        assignment: assignment.id.clone(),
        attempt,
        meta: assignment.meta.clone(),
        service: assignment.service.clone(),
        slot: assignment.slot,
        node,
        revision: revision.clone(),
        desired: if assignment.is_live() && revision.job.is_some() {
            TaskState::Complete
        } else {
            assignment.desired
        },
        status,
        addresses: assignment.addresses.clone(),
        generic_resources: assignment.generic_resources.clone(),
    }
}

/// Caps each task's creation time at that of its successor. Clients sort a slot's tasks by creation
/// time, and a returning node may restart a task that has been replaced. The replacement must still
/// sort as the newest.
fn clamp_created_at(tasks: &mut [Task]) {
    for index in 1..tasks.len() {
        let (newer, older) = tasks.split_at_mut(index);
        let newer = &newer[index - 1];
        let older = &mut older[0];
        let is_same = (&newer.service, newer.slot) == (&older.service, older.slot)
            && (older.slot != 0 || newer.node == older.node);
        if is_same && !newer.meta.created_at.is_never() {
            older.meta.created_at = older.meta.created_at.min(newer.meta.created_at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restarted_old_task_never_sorts_newer_than_its_successor() {
        let make = |(slot, at)| {
            let meta = Meta {
                created_at: WallTime(at),
                ..Meta::default()
            };
            let it = Assignment {
                slot,
                meta,
                ..Assignment::default()
            };
            let id = (TaskId::default(), 1);
            build_task(&it, &Arc::default(), id, TaskStatus::default())
        };
        let mut tasks = [(1, 5), (1, 7), (1, 3), (2, 9)].map(make);
        clamp_created_at(&mut tasks);
        let times = tasks.map(|it| it.meta.created_at.0);
        assert_eq!(times, [5, 5, 3, 9]);
    }
}
