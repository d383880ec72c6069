//! Benchmarks the leader's cluster state and planner with 5,000 nodes and 100,000 tasks. The
//! simulated nodes run their assignments immediately.

use crate::report::{Budget, Report};
use skep_control::plan::{LivenessTracker, NodeLiveness, PlanInput, Planner};
use skep_control::state::{Change, State};
use skep_model::random::Random;
use skep_model::{
    Assignment, AssignmentId, Attempt, Cluster, Millis, Node, NodeDescription, NodeId, Observed,
    ReplicatedService, Revision, Service, ServiceId, ServiceMode, ServiceSpec, TaskId, TaskState,
    WallTime,
};
use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

const NODES: usize = 5_000;
const SERVICES: usize = 100;
const REPLICAS: u64 = 1_000;

pub(crate) fn measure(report: &mut Report) {
    let before_mb = resident_mb();
    let mut leader = Leader::new();
    for number in 0..SERVICES {
        leader.create_service(&format!("s{number}"), REPLICAS);
    }
    let scheduling = cpu_time_of(|| leader.settle());
    let bound = leader
        .state
        .assignments()
        .filter(|item| item.node.is_some());
    assert_eq!(bound.count() as u64, SERVICES as u64 * REPLICAS);
    let what = "100,000 tasks on 5,000 nodes: planned and applied, CPU";
    report.add_time(what, scheduling, None, Budget::AtMost(2_000.0));

    leader.run_all();
    leader.settle();
    let memory = resident_mb() - before_mb;
    report.add_row(
        "tables, sight and planner of it",
        "MB",
        memory,
        None,
        Budget::AtMost(200.0),
    );

    let idle = cpu_time_of(|| leader.settle());
    report.add_time(
        "a pass when nothing happened, CPU",
        idle,
        None,
        Budget::None,
    );
    leader.create_service("one", 1);
    let one = cpu_time_of(|| leader.settle());
    report.add_time("one more task among them, CPU", one, None, Budget::None);
    let own: Vec<Assignment> = leader.state.assignments_on(&node_id(1)).cloned().collect();
    let report_time = cpu_time_of(|| {
        for assignment in &own {
            leader.report_running(assignment);
        }
        leader.now = leader.now.plus(10_000);
        leader.settle();
    });
    report.add_time("a node's report, CPU", report_time, None, Budget::None);
    let lost = cpu_time_of(|| {
        leader
            .reachability
            .note(leader.now, &node_id(1), NodeLiveness::Down);
        leader.settle();
    });
    // The planner keeps a lost task until its replacement has run.
    leader.run_all();
    leader.settle();
    let first = node_id(1);
    let left = leader.state.assignments_on(&first);
    assert_eq!(left.filter(|item| item.is_live()).count(), 0);
    report.add_time(
        "a node lost, its tasks elsewhere, CPU",
        lost,
        None,
        Budget::None,
    );
    leader.planner = Planner::default();
    let full_pass = cpu_time_of(|| leader.settle());
    report.add_time(
        "a pass of a new leader over all, CPU",
        full_pass,
        None,
        Budget::None,
    );
}

fn node_id(number: usize) -> NodeId {
    NodeId(format!("{number:0>25}"))
}

/// The leader's state and planner.
struct Leader {
    state: State,
    observed: BTreeMap<AssignmentId, Observed>,
    reachability: LivenessTracker,
    descriptions: BTreeMap<NodeId, NodeDescription>,
    planner: Planner,
    random: Random,
    now: Millis,
}

impl Leader {
    fn new() -> Self {
        let mut leader = Self {
            state: State::default(),
            observed: BTreeMap::new(),
            reachability: LivenessTracker::default(),
            descriptions: BTreeMap::new(),
            planner: Planner::default(),
            random: Random::new([1; 32]),
            now: Millis(1),
        };
        let mut changes = vec![Change::PutCluster(Box::<Cluster>::default())];
        for number in 1..=NODES {
            let mut row = Node {
                id: node_id(number),
                ..Node::default()
            };
            row.description.hostname = format!("board{number}");
            row.description.resources.nano_cpus = 4_000_000_000;
            leader
                .descriptions
                .insert(row.id.clone(), row.description.clone());
            leader
                .reachability
                .note(leader.now, &row.id, NodeLiveness::Up);
            changes.push(Change::PutNode(Box::new(row)));
        }
        leader.apply(changes);
        leader
    }

    fn apply(&mut self, changes: Vec<Change>) {
        for change in &changes {
            self.planner.note(&self.state, change);
        }
        let index = self.state.version() + 1;
        self.state.apply(index, WallTime(1), changes);
    }

    fn create_service(&mut self, name: &str, replicas: u64) {
        let mut spec = ServiceSpec {
            name: name.into(),
            mode: ServiceMode {
                replicated: Some(ReplicatedService {
                    replicas: Some(replicas),
                }),
                ..ServiceMode::default()
            },
            ..ServiceSpec::default()
        };
        spec.task_template.container_spec.image = "app".into();
        let revision = Revision {
            service: ServiceId::from(name),
            number: 1,
            service_name: name.into(),
            task: spec.task_template.clone(),
            ..Revision::default()
        };
        let service = Service {
            id: revision.service.clone(),
            spec,
            revision: 1,
            ..Service::default()
        };
        self.apply(vec![
            Change::PutRevision(Box::new(revision)),
            Change::PutService(Box::new(service)),
        ]);
    }

    /// Plans and applies changes until none are left. The planner's delays are skipped by advancing
    /// the clock.
    fn settle(&mut self) {
        loop {
            let leader = node_id(1);
            let world = PlanInput {
                state: &self.state,
                seen: &self.observed,
                usage: &BTreeMap::new(),
                reaches: &self.reachability,
                described: &self.descriptions,
                leader: &leader,
                now: self.now,
                wall: WallTime(1),
            };
            let plan = self.planner.plan(world, &mut self.random);
            let soon = self.now.plus(10_000);
            match plan.wake_at.filter(|at| *at <= soon) {
                _ if !plan.changes.is_empty() => self.apply(plan.changes),
                Some(at) => self.now = at,
                None => return,
            }
        }
    }

    /// Reports every assignment as running.
    fn run_all(&mut self) {
        let all: Vec<Assignment> = self.state.assignments().cloned().collect();
        for assignment in &all {
            self.report_running(assignment);
        }
    }

    fn report_running(&mut self, assignment: &Assignment) {
        let mut attempt = Attempt {
            task: TaskId::of(&assignment.id, 1),
            number: 1,
            running_since: Some(self.now),
            ..Attempt::default()
        };
        attempt.status.state = TaskState::Running;
        attempt.status.message = "started".into();
        let observed = Observed {
            attempts: vec![attempt],
            ..Observed::default()
        };
        self.planner.saw(&self.state, &assignment.id);
        self.observed.insert(assignment.id.clone(), observed);
    }
}

/// Returns the CPU time that `work` uses, which other load on the machine does not affect.
pub(crate) fn cpu_time_of(work: impl FnOnce()) -> Duration {
    let before = thread_cpu_time();
    work();
    thread_cpu_time().saturating_sub(before)
}

/// Returns this thread's CPU time so far.
fn thread_cpu_time() -> Duration {
    let stat = fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let nanos = stat.split(' ').next().and_then(|word| word.parse().ok());
    Duration::from_nanos(nanos.unwrap_or(0))
}

pub(crate) fn resident_mb() -> f64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kb = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<f64>().ok());
    kb.unwrap_or(0.0) / 1e3
}
