//! Builds Docker's tasks and their counts from assignments and their attempts.

use super::*;

impl View<'_> {
    /// Every task, newest attempt of a slot first.
    pub fn tasks(&self) -> Vec<Task> {
        let mut tasks = self.newest_first(self.state.assignments());
        tasks.extend(self.pending.keys().flat_map(|id| self.unplaced(id)));
        tasks
    }
    /// Of one service.
    pub fn tasks_of(&self, service: &ServiceId) -> Vec<Task> {
        let mut tasks = self.newest_first(self.state.assignments_of(service));
        tasks.extend(self.unplaced(service));
        tasks
    }
    /// By full id or unique prefix; a task has no name of its own to look up.
    ///
    /// # Errors
    /// `task x not found`.
    pub fn find_task(&self, argument: &str) -> Result<Task, Refusal> {
        let mut matching = self
            .tasks()
            .into_iter()
            .filter(|task| task.id.as_str().starts_with(argument) && !argument.is_empty());
        match (matching.next(), matching.count()) {
            (Some(task), 0) => Ok(task),
            (Some(_), more) => Err(Refusal::invalid(format!(
                "task {argument} is ambiguous ({} matches found)",
                more + 1
            ))),
            (None, _) => Err(crate::state::not_found("task", argument)),
        }
    }

    /// Running against wanted.
    pub fn counts(&self, service: &Service) -> ServiceCounts {
        let mut counts = ServiceCounts::default();
        let mut live = 0;
        for assignment in self.state.assignments_of(&service.id) {
            if service.job.is_some() && assignment.revision != service.revision {
                continue;
            }
            let seen = self.seen.get(&assignment.id);
            let has_completed = seen.is_some_and(|seen| seen.state() == TaskState::Complete);
            if service.job.is_some() && (has_completed || assignment.desired == TaskState::Complete)
            {
                counts.completed += 1;
                continue;
            }
            if !assignment.is_live() || self.is_lost(assignment) {
                continue;
            }
            // As Docker: a task that will not run again is not wanted to.
            if !seen.is_some_and(|seen| seen.is_exhausted) {
                live += 1;
            }
            if seen.is_some_and(Seen::is_running) {
                counts.running += 1;
            }
        }
        counts.desired = match &service.spec.mode {
            mode if mode.is_global() => {
                let unplaced = self.pending.get(&service.id);
                let nodes = unplaced.iter().flat_map(|of| of.nodes.keys());
                // Not those where an older task stays meanwhile.
                let is_its = |of: &Assignment| of.is_live() && of.service == service.id;
                let bare = nodes.filter(|node| !self.state.assignments_on(node).any(is_its));
                live + bare.count() as u64
            }
            mode => mode.replicas(),
        };
        counts
    }

    /// Its node is down, and it may wait for that one.
    fn is_lost(&self, assignment: &Assignment) -> bool {
        let node = assignment.node.as_ref();
        node.is_some_and(|id| self.reach.is_down(id))
    }

    /// A task for each node on which a global service is to be and cannot.
    fn unplaced(&self, service: &ServiceId) -> Vec<Task> {
        let (Some(unplaced), Some(service)) =
            (self.pending.get(service), self.state.service(service))
        else {
            return Vec::new();
        };
        let revision = self.state.revision(&service.id, service.revision);
        let revision = revision.cloned().unwrap_or_default();
        let tasks = unplaced.nodes.iter().map(|(node, why)| {
            let assignment = Assignment {
                id: AssignmentId::wanted(&service.id, node),
                meta: service.meta.clone(),
                service: service.id.clone(),
                revision: service.revision,
                node: Some(node.clone()),
                desired: TaskState::Running,
                ..Assignment::default()
            };
            let status = waits(&assignment, why.clone());
            let id = TaskId::of(&assignment.id, 1);
            task(&assignment, &revision, (id, 1), status)
        });
        tasks.collect()
    }

    fn newest_first<'b>(&self, assignments: impl Iterator<Item = &'b Assignment>) -> Vec<Task> {
        let mut ordered: Vec<&Assignment> = assignments.collect();
        // Wall clocks jump, log indexes do not.
        ordered.sort_by_cached_key(|of| {
            let node = of.node.clone().filter(|_| of.slot == 0);
            (of.service.clone(), of.slot, node, Reverse(of.born))
        });
        let of_slots = ordered.into_iter();
        let tasks = of_slots.flat_map(|assignment| self.attempts(assignment).into_iter().rev());
        let mut tasks: Vec<Task> = tasks.collect();
        age(&mut tasks);
        tasks
    }

    /// The attempts of one assignment as tasks, oldest first.
    fn attempts(&self, assignment: &Assignment) -> Vec<Task> {
        let revision = self
            .state
            .revision(&assignment.service, assignment.revision)
            .cloned()
            .unwrap_or_default();
        let seen = self.seen.get(&assignment.id);
        let attempts = seen.map_or(&[][..], |seen| &seen.attempts);
        if attempts.is_empty() {
            if !assignment.is_live() {
                // It never was, or nothing of it is left.
                return Vec::new();
            }
            let status = self.unseen(assignment);
            let id = TaskId::of(&assignment.id, 1);
            return vec![task(assignment, &revision, (id, 1), status)];
        }
        let last = attempts.len() - 1;
        let is_lost = assignment.is_live() && self.is_lost(assignment);
        let tasks = attempts.iter().enumerate().map(|(index, attempt)| {
            let mut status = attempt.status.clone();
            if is_lost && index == last && !status.state.is_terminal() {
                // As a leader says that never heard of it.
                let container = status.container;
                status = self.unseen(assignment);
                status.container = container;
            }
            let which = (attempt.task.clone(), attempt.number);
            let mut task = task(assignment, &revision, which, status);
            task.meta.created_at = attempt.created_at;
            task.meta.updated_at = attempt.status.timestamp;
            if !attempt.addresses.is_empty() {
                task.addresses.clone_from(&attempt.addresses);
            }
            let is_over = attempt.status.state.is_terminal();
            let has_completed =
                revision.job.is_some() && attempt.status.state == TaskState::Complete;
            if assignment.desired <= TaskState::Complete
                && !has_completed
                && (index < last || is_over)
            {
                task.desired = TaskState::Shutdown;
            }
            task
        });
        tasks.collect()
    }

    /// Why a task hears nothing of its node. Short: clients cut it off soon.
    fn missing(&self, id: &NodeId) -> String {
        let node = self.state.node(id);
        let name = node.map_or("", |node| node.description.hostname.as_str());
        let name = if name.is_empty() { id.as_str() } else { name };
        if self.reach.is_down(id) {
            format!("waits for {name}, which is down")
        } else if self.reach.is_silent(id) {
            format!("node {name}: {}", self.reach.message(id))
        } else {
            String::new()
        }
    }

    /// The status of an assignment that no node has taken up yet, or that waits
    /// for its own.
    fn unseen(&self, assignment: &Assignment) -> TaskStatus {
        if let Some(node) = &assignment.node {
            return TaskStatus {
                state: TaskState::Assigned,
                timestamp: assignment.meta.updated_at,
                message: "scheduler assigned task to node".to_owned(),
                err: self.missing(node),
                ..TaskStatus::default()
            };
        }
        let unplaced = self.pending.get(&assignment.service);
        let why = unplaced.and_then(|of| of.assignments.get(&assignment.id));
        waits(assignment, why.cloned().unwrap_or_default())
    }
}

/// The status of what has no node, or does not fit on its only one.
fn waits(assignment: &Assignment, why: String) -> TaskStatus {
    TaskStatus {
        state: TaskState::Pending,
        timestamp: assignment.meta.updated_at,
        message: "pending task scheduling".to_owned(),
        err: why,
        ..TaskStatus::default()
    }
}

fn task(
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
        desired: match assignment.is_live() && revision.job.is_some() {
            true => TaskState::Complete,
            false => assignment.desired,
        },
        status,
        addresses: assignment.addresses.clone(),
        generic_resources: assignment.generic_resources.clone(),
    }
}

/// Clients sort a slot's tasks by when they were made: a board that is back may
/// try once more what has a successor, which is to stay the newest.
fn age(tasks: &mut [Task]) {
    for index in 1..tasks.len() {
        let (newer, older) = tasks.split_at_mut(index);
        let (newer, older) = (&newer[index - 1], &mut older[0]);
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
    fn what_a_board_tries_once_more_is_no_newer_than_its_successor() {
        let made = |(slot, at)| {
            let meta = Meta {
                created_at: WallTime(at),
                ..Meta::default()
            };
            let of = Assignment {
                slot,
                meta,
                ..Assignment::default()
            };
            let id = (TaskId::default(), 1);
            task(&of, &Arc::default(), id, TaskStatus::default())
        };
        let mut tasks = [(1, 5), (1, 7), (1, 3), (2, 9)].map(made);
        age(&mut tasks);
        let times = tasks.map(|of| of.meta.created_at.0);
        assert_eq!(times, [5, 5, 3, 9]);
    }
}
