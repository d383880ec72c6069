//! The planner's test harness. Many of the scenarios are adapted from swarmkit's tests.

mod addresses;
mod autopilot;
mod drain;
mod extensions;
mod failover;
mod handover;
mod host_paths;
mod jobs;
mod node_availability;
mod properties;
mod release_points;
mod reload;
mod rollout;
mod schedule;
mod sick_nodes;
mod slots;
mod superseded;
mod volumes;

use super::*;

/// A simulated cluster. Its nodes apply their assignments only when `run_nodes` is called.
struct TestCluster {
    state: State,
    observed: BTreeMap<AssignmentId, Observed>,
    usage: BTreeMap<AssignmentId, TaskLoad>,
    liveness: LivenessTracker,
    /// Assignments on nodes that went down. They may overlap with their successors until the node
    /// learns that they were stopped.
    lost: BTreeSet<AssignmentId>,
    now: Millis,
    wall: WallTime,
    random: Random,
    planner: Planner,
    pending: BTreeMap<ServiceId, Unplaced>,
}

impl TestCluster {
    fn new(nodes: usize) -> Self {
        let mut cluster = Self {
            state: State::default(),
            observed: BTreeMap::new(),
            usage: BTreeMap::new(),
            liveness: LivenessTracker::default(),
            lost: BTreeSet::new(),
            now: Millis(1_000_000),
            wall: WallTime(1),
            random: Random::new([7; 32]),
            planner: Planner::default(),
            pending: BTreeMap::new(),
        };
        cluster.apply(vec![Change::PutCluster(Box::default())]);
        for number in 1..=nodes {
            cluster.join(number);
        }
        cluster
    }

    fn join(&mut self, number: usize) {
        let id = NodeId(format!("n{number:04}"));
        let mut node = Node {
            id: id.clone(),
            ..Node::default()
        };
        node.description.hostname = id.0.clone();
        node.description.platform.architecture = "aarch64".into();
        node.description.resources.nano_cpus = 4 * SECOND;
        node.description.resources.memory_bytes = 1 << 30;
        self.liveness.note(self.now, &id, NodeLiveness::Up);
        self.apply(vec![Change::PutNode(Box::new(node))]);
    }

    fn set_liveness(&mut self, number: usize, liveness: NodeLiveness) {
        let id = NodeId(format!("n{number:04}"));
        self.liveness.note(self.now, &id, liveness);
        if liveness == NodeLiveness::Down {
            let tasks = self.state.assignments_on(&id);
            self.lost.extend(tasks.map(|task| task.id.clone()));
        }
    }

    fn apply(&mut self, changes: Vec<Change>) {
        let index = self.state.version() + 1;
        for change in &changes {
            self.planner.note(&self.state, change);
        }
        self.state.apply(index, self.wall, changes);
    }

    fn update_node(&mut self, number: usize, change: impl FnOnce(&mut Node)) {
        let id = NodeId(format!("n{number:04}"));
        let mut node = self.state.node(&id).unwrap().clone();
        change(&mut node);
        self.apply(vec![Change::PutNode(Box::new(node))]);
    }

    fn create(&mut self, name: &str, replicas: u64, change: impl FnOnce(&mut ServiceSpec)) {
        let mut spec = ServiceSpec {
            name: name.into(),
            ..ServiceSpec::default()
        };
        spec.task_template.container_spec.image = "one".into();
        spec.mode.replicated = Some(ReplicatedService {
            replicas: Some(replicas),
        });
        change(&mut spec);
        let service = Service {
            id: name.into(),
            job: spec.mode.is_job().then(JobStatus::default),
            spec,
            ..Service::default()
        };
        let changes = self.state.revise_service(service);
        self.apply(changes);
    }

    fn service(&self, name: &str) -> &Service {
        self.state.service(&name.into()).unwrap()
    }

    fn update(&mut self, name: &str, change: impl FnOnce(&mut ServiceSpec)) {
        let mut service = self.service(name).clone();
        service.previous_spec = Some(service.spec.clone());
        change(&mut service.spec);
        service.update_status = None;
        if let Some(job) = &mut service.job {
            job.job_iteration.index += 1;
        }
        let changes = self.state.revise_service(service);
        self.apply(changes);
    }

    /// Plans and applies passes until one yields no changes. Returns the number of changes and the
    /// next wake-up time.
    fn plan(&mut self) -> (usize, Option<Millis>) {
        let mut counts = Vec::new();
        let mut wake_at = None;
        while counts.last() != Some(&0) {
            // A pass that reaches `CREATED_MAX` needs another one.
            let full = counts.iter().filter(|count| **count >= CREATED_MAX).count();
            // Ended tasks may have to release their addresses first, which takes several passes.
            assert!(counts.len() < 8 + full, "planning does not converge");
            let plan = self.run_pass();
            if let Some(pending) = plan.pending {
                self.pending = pending;
            }
            wake_at = plan.wake_at;
            counts.push(plan.changes.len());
            if !plan.changes.is_empty() {
                self.apply(plan.changes);
            }
        }
        self.assert_full_plan_is_empty();
        (counts.iter().sum(), wake_at)
    }

    fn run_pass(&mut self) -> Plan {
        let mut planner = std::mem::take(&mut self.planner);
        let mut random = std::mem::replace(&mut self.random, Random::new([0; 32]));
        planner.throttled_until = Millis(0);
        let plan = planner.plan(self.input(), &mut random);
        self.planner = planner;
        self.random = random;
        plan
    }

    /// Asserts that a fresh planner, which examines every service, finds nothing to do.
    fn assert_full_plan_is_empty(&self) {
        let full_plan = Planner::default().plan(self.input(), &mut Random::new([9; 32]));
        assert_eq!(full_plan.changes, []);
        assert_eq!(full_plan.pending.unwrap_or_default(), self.pending);
    }

    fn input(&self) -> PlanInput<'_> {
        static LEADER: std::sync::LazyLock<NodeId> = std::sync::LazyLock::new(|| "n0001".into());
        static DESCRIPTIONS: BTreeMap<NodeId, NodeDescription> = BTreeMap::new();
        PlanInput {
            state: &self.state,
            seen: &self.observed,
            usage: &self.usage,
            reaches: &self.liveness,
            described: &DESCRIPTIONS,
            leader: &LEADER,
            now: self.now,
            wall: self.wall,
        }
    }

    /// Moves the tasks of every node that is not down to their desired state. Tasks of the image
    /// `bad` are rejected.
    fn run_nodes(&mut self) {
        let assignments: Vec<Assignment> = self.state.assignments().cloned().collect();
        for assignment in assignments {
            let Some(node) = &assignment.node else {
                continue;
            };
            if self.liveness.of(node) == NodeLiveness::Down {
                continue;
            }
            let state = match assignment.desired {
                TaskState::Running if self.image(&assignment) == "bad" => TaskState::Rejected,
                TaskState::Running => TaskState::Running,
                TaskState::Ready => TaskState::Ready,
                _ => TaskState::Shutdown,
            };
            self.report(&assignment, state);
        }
        let known: BTreeSet<AssignmentId> = self
            .state
            .assignments()
            .map(|task| task.id.clone())
            .collect();
        self.observed.retain(|id, _| known.contains(id));
    }

    fn image(&self, assignment: &Assignment) -> String {
        let revision = self
            .state
            .revision(&assignment.service, assignment.revision)
            .unwrap();
        revision.task.container_spec.image.clone()
    }

    fn report(&mut self, assignment: &Assignment, state: TaskState) {
        let now = self.now;
        self.planner.saw(&self.state, &assignment.id);
        let observed = self.observed.entry(assignment.id.clone()).or_default();
        let has_ended = observed.state().is_terminal();
        // The node starts another attempt if the restart policy allows it.
        let is_restart = has_ended && state == TaskState::Running && !observed.is_exhausted;
        if observed.attempts.is_empty() || is_restart {
            let number = observed.attempts.len() as u32 + 1;
            observed.attempts.push(Attempt {
                task: TaskId::of(&assignment.id, number),
                number,
                ..Attempt::default()
            });
        } else if has_ended {
            observed.is_gone |= assignment.desired == TaskState::Remove;
            return;
        }
        let Some(attempt) = observed.attempts.last_mut() else {
            return;
        };
        attempt.status.state = state;
        if state == TaskState::Running {
            attempt.running_since.get_or_insert(now);
        }
        if state.is_terminal() {
            attempt.ended = Some(now);
            observed.is_gone |= assignment.desired == TaskState::Remove;
        }
    }

    /// Alternates `plan` and `run_nodes` until nothing changes.
    fn settle(&mut self) {
        self.run_nodes();
        for _ in 0..20 {
            let (changes, _) = self.plan();
            self.run_nodes();
            if changes == 0 {
                return;
            }
        }
        panic!("planning does not converge");
    }

    /// Settles repeatedly while a minute passes.
    fn run_a_minute(&mut self) {
        for _ in 0..10 {
            self.now = self.now.plus(6_000);
            self.settle();
        }
    }

    fn set_storage(&mut self, number: usize, change: impl FnOnce(&mut NodeStorage)) {
        let mut storage = NodeStorage::default();
        change(&mut storage);
        self.liveness
            .note_storage(&NodeId(format!("n{number:04}")), Some(storage.into()));
    }

    fn accept_data(&mut self, name: &str) {
        let acceptance = accept_data(self.input(), self.service(name)).unwrap();
        assert!(!acceptance.sentences.is_empty());
        self.apply(acceptance.changes);
    }

    fn set_image(&mut self, name: &str, image: &str) {
        self.update(name, |spec| {
            spec.task_template.container_spec.image = image.into()
        });
    }

    /// Reports that a task was rejected with `error`.
    fn reject(&mut self, task: &Assignment, error: &str) {
        self.report(task, TaskState::Rejected);
        let attempts = &mut self.observed.get_mut(&task.id).unwrap().attempts;
        attempts.last_mut().unwrap().status.err = error.into();
    }

    fn live(&self, name: &str) -> Vec<&Assignment> {
        let service = self.service_id(name);
        let all = self.state.assignments();
        all.filter(|task| task.service == service && task.is_live())
            .collect()
    }
    fn service_id(&self, name: &str) -> ServiceId {
        name.into()
    }
    fn slots(&self, name: &str) -> Vec<u64> {
        let mut slots: Vec<u64> = self.live(name).iter().map(|task| task.slot).collect();
        slots.sort_unstable();
        slots
    }
    /// Returns the number of live tasks per image.
    fn images(&self, name: &str) -> BTreeMap<String, usize> {
        let mut images = BTreeMap::new();
        for assignment in self.live(name) {
            *images.entry(self.image(assignment)).or_default() += 1;
        }
        images
    }
    /// Returns the number of live tasks on node `number`.
    fn tasks_on(&self, name: &str, number: usize) -> usize {
        let id = NodeId(format!("n{number:04}"));
        let tasks = self.live(name).into_iter();
        tasks.filter(|task| task.node.as_ref() == Some(&id)).count()
    }
    fn label(&mut self, number: usize, key: &str, value: &str) {
        self.update_node(number, |node| {
            node.spec.labels.insert(key.into(), value.into());
        });
    }
    fn drain(&mut self, numbers: &[usize]) {
        for number in numbers {
            self.update_node(*number, |node| node.spec.availability = Availability::Drain);
        }
    }
    fn running(&self, name: &str) -> usize {
        let service = self.service_id(name);
        let all = self.state.assignments();
        all.filter(|task| task.service == service)
            .filter_map(|task| self.observed.get(&task.id))
            .filter(|observed| observed.is_running())
            .count()
    }
    fn publish(&mut self, name: &str, ports: Vec<PortConfig>) {
        let mut service = self.service(name).clone();
        service.ports = ports;
        let changes = self.state.revise_service(service);
        self.apply(changes);
    }
    /// Adds `times` failed attempts to each live task on a node.
    fn fail(&mut self, name: &str, number: usize, times: u32) {
        let id = NodeId(format!("n{number:04}"));
        let ids: Vec<AssignmentId> = self
            .live(name)
            .into_iter()
            .filter(|task| task.node.as_ref() == Some(&id))
            .map(|task| task.id.clone())
            .collect();
        for id in ids {
            let now = self.now;
            self.planner.saw(&self.state, &id);
            let observed = self.observed.entry(id.clone()).or_default();
            for _ in 0..times {
                let number = observed.attempts.len() as u32 + 1;
                let mut attempt = Attempt {
                    task: TaskId::of(&id, number),
                    number,
                    ended: Some(now),
                    ..Attempt::default()
                };
                attempt.status.state = TaskState::Failed;
                observed.attempts.push(attempt);
            }
        }
    }
    fn per_node(&self, name: &str) -> Vec<usize> {
        let mut counts: BTreeMap<&NodeId, usize> = BTreeMap::new();
        for assignment in self.live(name) {
            if let Some(node) = &assignment.node {
                *counts.entry(node).or_default() += 1;
            }
        }
        counts.into_values().collect()
    }
    fn update_state(&self, name: &str) -> Option<UpdateState> {
        let status = self.service(name).update_status.as_ref();
        status.map(|status| status.state)
    }
    /// Returns the reasons of all unscheduled tasks.
    fn unplaced(&self) -> Vec<&str> {
        let all = self.pending.values();
        all.flat_map(|unplaced| unplaced.assignments.values().chain(unplaced.nodes.values()))
            .map(String::as_str)
            .collect()
    }
    fn pending_reason(&self) -> &str {
        self.unplaced().first().copied().unwrap_or_default()
    }
}

fn update_config(change: impl FnOnce(&mut UpdateConfig)) -> Option<UpdateConfig> {
    let mut config = UpdateConfig {
        parallelism: 1,
        ..UpdateConfig::default()
    };
    change(&mut config);
    Some(config)
}

fn placement(change: impl FnOnce(&mut Placement)) -> Option<Placement> {
    let mut placement = Placement::default();
    change(&mut placement);
    Some(placement)
}

fn reserve(change: impl FnOnce(&mut Resources)) -> Option<ResourceRequirements> {
    let mut resources = Resources::default();
    change(&mut resources);
    Some(ResourceRequirements {
        reservations: Some(resources),
        ..ResourceRequirements::default()
    })
}

fn spread(labels: &[&str]) -> Option<Placement> {
    let preference = |label: &&str| PlacementPreference {
        spread: Some(SpreadOver {
            spread_descriptor: format!("node.labels.{label}"),
        }),
    };
    placement(|it| it.preferences = labels.iter().map(preference).collect())
}

fn discrete(kind: &str, value: i64) -> GenericResource {
    GenericResource {
        discrete_resource_spec: Some(DiscreteResource {
            kind: kind.into(),
            value,
        }),
        ..GenericResource::default()
    }
}

fn named(kind: &str, value: &str) -> GenericResource {
    GenericResource {
        named_resource_spec: Some(NamedResource {
            kind: kind.into(),
            value: value.into(),
        }),
        ..GenericResource::default()
    }
}

fn host_port(published_port: u32) -> PortConfig {
    PortConfig {
        target_port: 80,
        published_port,
        publish_mode: "host".into(),
        ..PortConfig::default()
    }
}

fn global(spec: &mut ServiceSpec) {
    spec.mode = ServiceMode {
        global: Some(Empty {}),
        ..ServiceMode::default()
    };
}

fn replicas(count: u64) -> ServiceMode {
    ServiceMode {
        replicated: Some(ReplicatedService {
            replicas: Some(count),
        }),
        ..ServiceMode::default()
    }
}
