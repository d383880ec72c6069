//! Drives a worker through the life of a lasting container.

use super::*;

/// A worker with an executor that does at once what it is told.
struct Board {
    worker: Worker,
    now: Millis,
    generation: u64,
    log: Vec<NodeRecord>,
    /// The container of each task that has not been removed.
    containers: BTreeMap<TaskId, ContainerId>,
    running: BTreeSet<TaskId>,
    /// Stops take until [`Self::exit`].
    stops_slowly: bool,
}

fn assignment(id: &str, born: u64, desired: TaskState, image: &str) -> NodeAssignment {
    let mut assigned = NodeAssignment {
        id: id.into(),
        slot: 1,
        born,
        desired,
        service_labels: Labels::from([(COMPOSE_LABEL.into(), "true".into())]),
        ..NodeAssignment::default()
    };
    assigned.task.container_spec.image = image.into();
    assigned
}

impl Board {
    fn running(assigned: NodeAssignment) -> Self {
        let mut board = Self {
            worker: Worker::default(),
            now: Millis(0),
            generation: 0,
            log: Vec::new(),
            containers: BTreeMap::new(),
            running: BTreeSet::new(),
            stops_slowly: false,
        };
        board.assign(vec![assigned]);
        board
    }

    fn at(&self) -> Moment {
        Moment {
            now: self.now,
            wall: WallTime(1),
        }
    }

    fn assign(&mut self, assignments: Vec<NodeAssignment>) {
        self.generation += 1;
        let set = AssignmentSet {
            node: "n".into(),
            generation: self.generation,
            history_limit: 1,
            assignments,
        };
        self.worker.assign(self.at(), set);
        self.perform();
    }

    fn perform(&mut self) {
        loop {
            let output = self.worker.take();
            self.log.extend(output.records);
            if output.steps.is_empty() {
                return;
            }
            for step in output.steps {
                if let Some(observation) = self.result_of(step) {
                    self.worker.observe(self.at(), observation);
                }
            }
        }
    }

    fn result_of(&mut self, step: Step) -> Option<Observation> {
        match step {
            Step::Prepare(run) => {
                let named = run.service_labels.get(TAKES_OVER_LABEL);
                let mut existing = self.containers.values();
                let kept = existing.find(|id| Some(id.as_str()) == named.map(String::as_str));
                let container = kept.cloned().unwrap_or(run.task.as_str().into());
                self.containers.insert(run.task.clone(), container.clone());
                let task = run.task;
                Some(Observation::Prepared { task, container })
            }
            Step::Start { task, .. } => {
                let container = self.containers[&task].clone();
                assert!(!self.running_containers().contains(&container));
                self.running.insert(task.clone());
                Some(Observation::Started {
                    task,
                    container,
                    pid: 1,
                    since: WallTime::NEVER,
                    addresses: Vec::new(),
                    ports: Vec::new(),
                    health: Health::None,
                })
            }
            Step::Stop { task, .. } if !self.stops_slowly => {
                self.running.remove(&task);
                Some(exited(task, 0))
            }
            Step::Remove { task } => {
                self.containers.remove(&task);
                Some(Observation::Removed { task })
            }
            _ => None,
        }
    }

    fn running_containers(&self) -> Vec<ContainerId> {
        let tasks = self.running.iter();
        tasks.map(|task| self.containers[task].clone()).collect()
    }

    fn running_task(&self) -> TaskId {
        self.running.first().expect("a task runs").clone()
    }

    fn exit(&mut self, code: i64) {
        let task = self.running.pop_first().expect("a task runs");
        self.worker.observe(self.at(), exited(task, code));
        self.perform();
    }

    /// Lets every restart delay pass.
    fn wait(&mut self) {
        self.now = self.now.plus(120_000);
        self.worker.wake(self.at());
        self.perform();
    }

    fn reboot(&mut self) {
        let mut found = Vec::new();
        for task in std::mem::take(&mut self.running) {
            found.push(Observation::Prepared {
                task: task.clone(),
                container: self.containers[&task].clone(),
            });
            found.push(Observation::Lost { task });
        }
        self.worker = Worker::recover(self.at(), self.log.clone());
        self.worker.go_on(self.at(), found);
        self.perform();
    }
}

fn exited(task: TaskId, code: i64) -> Observation {
    Observation::Exited {
        task,
        code,
        oom: false,
        message: String::new(),
    }
}

fn first(desired: TaskState) -> NodeAssignment {
    assignment("first", 1, desired, "app:1")
}

#[test]
fn the_same_container_runs_after_everything_that_leaves_its_definition() {
    type Event = fn(&mut Board);
    let events: [(&str, Event); 7] = [
        ("a crash", |board| board.exit(1)),
        ("a power cut", Board::reboot),
        ("a power cut before the restart", |board| {
            board.exit(1);
            board.reboot();
        }),
        ("a restart on the node", |board| {
            let task = board.running_task();
            board.worker.restart_task(board.at(), &task, "asked".into());
            board.perform();
        }),
        ("a stop of the service, and a start", |board| {
            board.assign(vec![first(TaskState::Shutdown)]);
            board.reboot();
            let next = assignment("next", 2, TaskState::Running, "app:1");
            board.assign(vec![first(TaskState::Shutdown), next]);
        }),
        ("a stop before the restart, and a start", |board| {
            board.exit(1);
            board.assign(vec![first(TaskState::Shutdown)]);
            let next = assignment("next", 2, TaskState::Running, "app:1");
            board.assign(vec![first(TaskState::Shutdown), next]);
        }),
        ("a crash loop of a release, and its rollback", |board| {
            let broken = |desired| assignment("broken", 2, desired, "app:2");
            board.assign(vec![first(TaskState::Shutdown), broken(TaskState::Running)]);
            for _ in 0..10 {
                board.exit(1);
                board.wait();
            }
            board.assign(vec![
                first(TaskState::Shutdown),
                broken(TaskState::Shutdown),
                assignment("back", 3, TaskState::Running, "app:1"),
            ]);
        }),
    ];
    for (name, event) in events {
        let mut board = Board::running(first(TaskState::Running));
        let container = board.running_containers();
        let task = board.running_task();
        event(&mut board);
        board.wait();
        assert_eq!(board.running_containers(), container, "{name}");
        assert_ne!(board.running_task(), task, "{name}");
    }
}

#[test]
fn a_swarm_task_gets_a_new_container_whatever_its_labels_say() {
    let mut swarm = first(TaskState::Running);
    let own = TaskId::of(&swarm.id, 1).to_string();
    swarm.service_labels = Labels::from([(TAKES_OVER_LABEL.into(), own)]);
    let mut board = Board::running(swarm);
    let container = board.running_containers();
    board.exit(1);
    board.wait();
    assert_eq!(board.running.len(), 1);
    assert_ne!(board.running_containers(), container);
}

#[test]
fn a_task_waits_until_its_predecessor_has_left_the_container() {
    let mut board = Board::running(first(TaskState::Running));
    let container = board.running_containers();
    let task = board.running_task();
    board.stops_slowly = true;
    let next = assignment("next", 2, TaskState::Running, "app:1");
    board.assign(vec![first(TaskState::Shutdown), next]);
    assert_eq!(board.running_task(), task);
    board.exit(0);
    assert_eq!(board.running_containers(), container);
}

#[test]
fn a_start_first_task_does_not_wait_for_a_container_that_stays_in_use() {
    let mut board = Board::running(first(TaskState::Running));
    let next = assignment("next", 2, TaskState::Running, "app:1");
    board.assign(vec![first(TaskState::Running), next]);
    assert_eq!(board.running.len(), 2);
}

#[test]
fn a_start_first_edit_of_files_returns_to_an_earlier_container_only_with_its_files() {
    let with_files = |id: &str, born: u64, desired: TaskState, files: &str| {
        let mut assigned = assignment(id, born, desired, "app:1");
        let mut mount = Mount::default();
        let options = mount.volume_options.get_or_insert_default();
        options.driver_config.get_or_insert_default().name = PROJECT_DRIVER.into();
        mount.set_project_image(Some(files));
        assigned.task.container_spec.mounts.push(mount);
        assigned
    };
    for (files, returns) in [("one", true), ("three", false)] {
        let oldest = |desired| with_files("first", 1, desired, "one");
        let second = || with_files("second", 2, TaskState::Running, "two");
        let mut board = Board::running(oldest(TaskState::Running));
        let container = board.running_containers().remove(0);
        board.assign(vec![oldest(TaskState::Running), second()]);
        board.assign(vec![oldest(TaskState::Shutdown), second()]);
        let third = with_files("third", 3, TaskState::Running, files);
        board.assign(vec![oldest(TaskState::Shutdown), second(), third]);
        let running = board.running_containers();
        assert_eq!(running.len(), 2);
        assert_eq!(running.contains(&container), returns, "{files}");
    }
}

#[test]
fn a_stopped_container_stays_stopped_through_a_reboot_until_it_is_started() {
    for has_crashed in [false, true] {
        let mut board = Board::running(first(TaskState::Running));
        let container = board.running_containers();
        let task = board.running_task();
        if has_crashed {
            board.exit(1);
        }
        board.worker.stop_container(board.at(), &task);
        board.perform();
        board.wait();
        board.reboot();
        board.wait();
        assert_eq!(board.running_containers(), []);

        board.worker.start_container(board.at(), &task);
        board.perform();
        assert_eq!(board.running_containers(), container);
    }
}

#[test]
fn a_replaced_container_cannot_be_started_and_goes_with_its_service() {
    let mut board = Board::running(first(TaskState::Running));
    let replaced = board.running_task();
    let next = assignment("next", 2, TaskState::Running, "app:2");
    board.assign(vec![first(TaskState::Shutdown), next]);
    assert!(!board.worker.may_start_container(&replaced));
    assert_eq!(board.containers.len(), 2);
    board.assign(Vec::new());
    assert_eq!(board.containers, BTreeMap::new());
}

#[test]
fn a_deploy_of_an_earlier_definition_gets_a_new_container() {
    let mut board = Board::running(first(TaskState::Running));
    let stale = board.running_containers();
    let second = |desired| assignment("second", 2, desired, "app:2");
    board.assign(vec![first(TaskState::Shutdown), second(TaskState::Running)]);
    let mut again = assignment("again", 3, TaskState::Running, "app:1");
    let labels = &mut again.service_labels;
    labels.insert(NEW_CONTAINER_LABEL.into(), "true".into());
    let ended = [first(TaskState::Shutdown), second(TaskState::Shutdown)];
    board.assign([&ended[..], &[again]].concat());
    let fresh = board.running_containers();
    assert!(fresh.len() == 1 && fresh != stale, "{fresh:?}");
    board.exit(1);
    board.wait();
    assert_eq!(board.running_containers(), fresh);
}
