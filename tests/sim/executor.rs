//! A simulated executor. Its containers start, fail and exit. They survive an agent restart but not
//! a power cut.
//!
//! The image, or its digest if it has one, decides what a container does: `bad` is missing, `large` takes seconds to arrive,
//! `flaky` sometimes exits, `crashing` always fails at once, `crashing-after-N` after N
//! seconds, and `batch` succeeds after seconds.

use crate::rng::Rng;
use skep_control::worker::{Observation, Step};
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};

/// Default maximum start time of a container, in ms.
const START_MS: u64 = 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Prepared,
    Running,
    Exited(i64),
}

#[derive(Clone, Debug)]
pub(crate) struct Container {
    pub(crate) phase: Phase,
    pub(crate) service: ServiceId,
    pub(crate) slot: u64,
    pub(crate) image: String,
    pub(crate) args: Vec<String>,
    pub(crate) is_fenced: bool,
    /// Run number, so that an exit scheduled for an earlier run does not end a later one.
    pub(crate) run: u64,
}

/// A scheduled state change of a container. An earlier change can make it obsolete.
#[derive(Clone, Debug)]
pub(crate) enum ContainerEvent {
    Prepare(TaskId, Box<Container>),
    Reject(TaskId),
    /// No node that has the image can be reached.
    MissImage(TaskId),
    Start(TaskId),
    /// Ends the given run, or the current run if `None`, with an exit code.
    Exit(TaskId, Option<u64>, i64),
    Remove(TaskId),
}

impl ContainerEvent {
    pub(crate) fn task(&self) -> &TaskId {
        match self {
            Self::Prepare(task, _)
            | Self::Reject(task)
            | Self::MissImage(task)
            | Self::Start(task)
            | Self::Exit(task, ..)
            | Self::Remove(task) => task,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Executor {
    /// Maximum start time of a container, in ms. Values below 30 count as 30.
    pub(crate) start_ms: u64,
    /// The disk is read-only, so no container is created or started.
    pub(crate) is_read_only: bool,
    /// The disk hangs, so no container exits.
    pub(crate) is_hung: bool,
    /// No image reaches the node.
    pub(crate) lacks_images: bool,
    pub(crate) containers: BTreeMap<TaskId, Container>,
    /// Every task whose process ever ran.
    ever_started: BTreeSet<TaskId>,
    runs: u64,
    cancelled: BTreeSet<TaskId>,
}

impl Executor {
    /// Allows attempts whose containers are gone to start again, because the cluster has reverted
    /// to an older state.
    pub(crate) fn allow_replays(&mut self) {
        let containers = &self.containers;
        self.ever_started
            .retain(|task| containers.contains_key(task));
    }

    /// Clears the history of attempts, because the node has lost it.
    pub(crate) fn clear_history(&mut self) {
        self.ever_started.clear();
    }

    /// Starts a step. Returns its duration in ms and its outcome.
    pub(crate) fn begin_step(
        &mut self,
        step: Step,
        no_faults: bool,
        rng: &mut Rng,
    ) -> (u64, ContainerEvent) {
        match step {
            Step::Prepare(run) => {
                assert!(
                    !self.ever_started.contains(&run.task),
                    "attempt {} is used twice",
                    run.task
                );
                // A new prepare step cancels an earlier removal.
                self.cancelled.remove(&run.task);
                let name = &run.spec.container_spec.image;
                let image = name.rsplit('@').next().unwrap_or(name).to_owned();
                if self.lacks_images {
                    return (rng.below(3_000), ContainerEvent::MissImage(run.task));
                }
                let fails = image == "bad" || self.is_read_only || (!no_faults && rng.percent(5));
                if fails {
                    return (1 + rng.below(50), ContainerEvent::Reject(run.task));
                }
                let transfer_ms = if image == "large" { 6_000 } else { 1 };
                let container = Container {
                    phase: Phase::Prepared,
                    service: run.service,
                    slot: run.slot,
                    image,
                    args: run.spec.container_spec.args.clone(),
                    is_fenced: is_fenced(&run.service_labels),
                    run: 0,
                };
                let event = ContainerEvent::Prepare(run.task, Box::new(container));
                (transfer_ms + rng.below(100), event)
            }
            Step::Start { task, .. } => {
                let limit = self.start_ms.max(START_MS);
                (1 + rng.below(limit), ContainerEvent::Start(task))
            }
            Step::Stop { task, grace_ms } => {
                let code = if rng.percent(50) { 0 } else { 137 };
                let after = 1 + rng.below(grace_ms.min(2000));
                (after, ContainerEvent::Exit(task, None, code))
            }
            Step::Signal { task, .. } => (1 + rng.below(20), ContainerEvent::Exit(task, None, 137)),
            Step::Remove { task } => {
                // Cancel any preparation in progress.
                self.cancelled.insert(task.clone());
                (1 + rng.below(20), ContainerEvent::Remove(task))
            }
            Step::RestartLocal { .. } | Step::KeepFiles { .. } | Step::Measure { .. } => {
                unreachable!("nothing here is standalone, kept or measured")
            }
        }
    }

    /// Applies a state change. Returns the resulting observation and any follow-up change with its
    /// delay.
    pub(crate) fn apply_event(
        &mut self,
        event: ContainerEvent,
        no_faults: bool,
        rng: &mut Rng,
    ) -> (Option<Observation>, Option<(u64, ContainerEvent)>) {
        match event {
            ContainerEvent::Prepare(task, container) => {
                if self.cancelled.contains(&task) {
                    return (None, None);
                }
                let container = *container;
                self.containers.entry(task.clone()).or_insert(container);
                let container = container_id(&task);
                (Some(Observation::Prepared { task, container }), None)
            }
            ContainerEvent::Reject(task) => {
                let message = "No such image: bad".into();
                (Some(Observation::Rejected { task, message }), None)
            }
            ContainerEvent::MissImage(task) => {
                let message = format!("{IMAGE_OUT_OF_REACH}: No such image");
                (Some(Observation::Rejected { task, message }), None)
            }
            ContainerEvent::Start(task) => self.start(task, no_faults, rng),
            ContainerEvent::Exit(task, run, code) => {
                let Some(container) = self.containers.get_mut(&task) else {
                    return (None, None);
                };
                let is_current = run.is_none_or(|run| run == container.run);
                if container.phase != Phase::Running || !is_current || self.is_hung {
                    return (None, None);
                }
                container.phase = Phase::Exited(code);
                (Some(exited(task, code)), None)
            }
            ContainerEvent::Remove(task) => {
                self.containers.remove(&task);
                (Some(Observation::Removed { task }), None)
            }
        }
    }

    fn start(
        &mut self,
        task: TaskId,
        no_faults: bool,
        rng: &mut Rng,
    ) -> (Option<Observation>, Option<(u64, ContainerEvent)>) {
        let Some(container) = self.containers.get_mut(&task) else {
            return (None, None);
        };
        if container.phase != Phase::Prepared {
            return (None, None);
        }
        self.ever_started.insert(task.clone());
        if self.is_read_only || !no_faults && rng.percent(3) {
            container.phase = Phase::Exited(127);
            return (Some(exited(task, 127)), None);
        }
        self.runs += 1;
        container.run = self.runs;
        container.phase = Phase::Running;
        let flaky = container.image == "flaky" || !no_faults;
        let run = container.run;
        if container.image == "never-ready" {
            let mut observation = started(&task);
            if let Observation::Started { health, .. } = &mut observation {
                *health = Health::Starting;
            }
            return (Some(observation), None);
        }
        if container.image == "crashing" {
            let exit = ContainerEvent::Exit(task.clone(), Some(run), 1);
            return (Some(started(&task)), Some((rng.below(2000), exit)));
        }
        let dies = (flaky && rng.percent(30)).then(|| {
            let code = [0, 1, 137][rng.below(3) as usize];
            (
                rng.below(8000),
                ContainerEvent::Exit(task.clone(), Some(run), code),
            )
        });
        let exit = |code| ContainerEvent::Exit(task.clone(), Some(run), code);
        let dies = match container.image.as_str() {
            "crashing" => Some((rng.below(800), exit(1))),
            "batch" => Some((4_000, exit(0))),
            image => match image.strip_prefix("crashing-after-") {
                Some(seconds) => Some((seconds.parse::<u64>().unwrap() * 1_000, exit(1))),
                None => dies,
            },
        };
        (Some(started(&task)), dies)
    }

    /// Returns the container states that a restarting agent finds.
    pub(crate) fn observe_all(&self, lost: &BTreeSet<TaskId>) -> Vec<Observation> {
        let observations = self.containers.iter().map(|(task, container)| {
            let task = task.clone();
            match container.phase {
                Phase::Prepared => Observation::Prepared {
                    container: container_id(&task),
                    task,
                },
                Phase::Running => started(&task),
                Phase::Exited(_) if lost.contains(&task) => Observation::Lost { task },
                Phase::Exited(code) => exited(task, code),
            }
        });
        observations.collect()
    }

    /// Restores the state from the copy `saved`, but keeps the run counter.
    pub(crate) fn restore(&mut self, saved: Self) {
        let runs = self.runs;
        *self = Self { runs, ..saved };
    }

    /// Simulates a power cut. Returns the tasks that were running.
    pub(crate) fn lose_power(&mut self) -> BTreeSet<TaskId> {
        let mut lost = BTreeSet::new();
        for (task, container) in &mut self.containers {
            if container.phase == Phase::Running {
                container.phase = Phase::Exited(255);
                lost.insert(task.clone());
            }
        }
        lost
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = (&TaskId, &Container)> {
        let all = self.containers.iter();
        all.filter(|(_, container)| container.phase == Phase::Running)
    }
}

fn container_id(task: &TaskId) -> ContainerId {
    ContainerId(format!("c-{task}"))
}

fn started(task: &TaskId) -> Observation {
    Observation::Started {
        task: task.clone(),
        container: container_id(task),
        pid: 42,
        since: WallTime::NEVER,
        addresses: Vec::new(),
        ports: Vec::new(),
        health: Health::None,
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
