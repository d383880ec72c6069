//! Chooses one leader's next step for the updates, and turns its answer into a request.
//!
//! Invariant: an update is deployed only just after its check and its fetch. Neither is recorded as done, so
//! a new leader takes them again.

use super::standing::{Standing, Wait, Wanted, wanted};
use crate::state::State;
use crate::view::View;
use skep_model::calendar::UpdatePolicy;
use skep_model::updates::*;
use skep_model::*;
use std::collections::BTreeSet;

/// The pause after a failed step, in ms. It doubles.
const RETRY_MS_MIN: u64 = 30_000;
const RETRY_MS_MAX: u64 = 4 * 3_600_000;
/// The longest `Retry-After` that is honoured, in ms.
const RETRY_AFTER_MS_MAX: u64 = 6 * 3_600_000;
/// A passing failure is recorded once it has come this often in a row. A board that boots without
/// its uplink then writes nothing.
const PASSING_FAILURES_MIN: u32 = 2;
/// An update checks and fetches again if that was longer ago, in ms. The publisher may have withdrawn
/// the image, or a board may have removed it.
const FRESH_MS: u64 = 600_000;

/// The pause before an image is deployed again that has returned without its own fault, in ms.
const REDEPLOY_MS: u64 = 3_600_000;
/// How long a project takes no update after one has failed, in ms. Its release would end the failure's
/// condition, which must first have become an alert.
const ALERT_MS: u64 = 45_000;
/// The pause between two attempts to return an update's data, in ms.
const UNDO_RETRY_MS: u64 = 30_000;

pub struct Step {
    pub project: String,
    /// The images that it is for.
    images: BTreeSet<String>,
    pub kind: StepKind,
    /// For a step that returns data: the [`Update::since`] of its update.
    undoes: Option<u64>,
}

/// What a step is good for. It has no credentials.
pub struct Purpose {
    project: String,
    undoes: Option<u64>,
}

impl Step {
    pub fn purpose(&self) -> Purpose {
        Purpose {
            project: self.project.clone(),
            undoes: self.undoes,
        }
    }
}

impl Purpose {
    /// Returns true if the step must be called off. The return of an update's data would otherwise
    /// undo a correction that the owner has deployed meanwhile.
    pub fn has_ended(&self, view: View<'_>) -> bool {
        let is_undoing = |since| {
            let update = view.state().current_update(&self.project);
            update
                .is_some_and(|update| update.since == since && update.stage == UpdateStage::Undoing)
        };
        !view.is_leader() || self.undoes.is_some_and(|since| !is_undoing(since))
    }
}

pub enum StepKind {
    Work(UpdateWork),
    Request(UpdateRequest),
}

/// What one leader remembers of its own steps.
#[derive(Default)]
pub struct Pace {
    images: Vec<ImagePace>,
    /// When the present run of steps began. A check that becomes due after that waits for the next
    /// run, so that short intervals leave time for the updates.
    run_began: Option<Millis>,

    undo_at: Millis,
}

#[derive(Default)]
struct ImagePace {
    project: String,
    name: String,
    /// What the last check was made with. A change of that is checked at once.
    inputs: Option<CheckInputs>,
    check: Attempts,
    /// The newer digest that `fetch` and `deploy` are about.
    digest: String,
    fetch: Attempts,
    deploy: Attempts,
    /// The [`Update::since`] of the project's last failure that this leader has seen.
    seen_failure: u64,
    quiet_until: Millis,
}

#[derive(PartialEq, Eq)]
struct CheckInputs {
    running: String,
    policy: UpdatePolicy,
    login: Option<String>,
}

#[derive(Default)]
struct Attempts {
    last_end: Option<Millis>,
    /// Those that have failed in a row.
    failures: u32,
    next_at: Millis,
}

impl Attempts {
    fn succeed(&mut self, now: Millis, pause_ms: u64) {
        *self = Self {
            last_end: Some(now),
            failures: 0,
            next_at: now.plus(pause_ms),
        };
    }

    fn fail(&mut self, now: Millis, pause_ms_max: u64, retry_after_ms: u64) {
        let doubled = RETRY_MS_MIN.saturating_mul(2_u64.saturating_pow(self.failures));
        let pause_ms = doubled.min(pause_ms_max.clamp(RETRY_MS_MIN, RETRY_MS_MAX));
        *self = Self {
            last_end: Some(now),
            failures: self.failures.saturating_add(1),
            next_at: now.plus(pause_ms.max(retry_after_ms.min(RETRY_AFTER_MS_MAX))),
        };
    }

    fn has_succeeded(&self) -> bool {
        self.last_end.is_some() && self.failures == 0
    }

    fn is_fresh(&self, now: Millis) -> bool {
        self.last_end.is_some_and(|end| now.since(end) <= FRESH_MS)
    }
}

impl Pace {
    /// Returns the step to take now. The caller passes its answer to [`Self::note`] before it asks again.
    pub fn next(&mut self, view: View<'_>, now: Millis, wall: WallTime) -> Option<Step> {
        let run_began = *self.run_began.get_or_insert(now);
        let step = self.choose(view, now, run_began, wall);
        if step.is_none() {
            self.run_began = None;
        }
        step
    }

    fn choose(
        &mut self,
        view: View<'_>,
        now: Millis,
        run_began: Millis,
        wall: WallTime,
    ) -> Option<Step> {
        let state = view.state();
        for project in state.record_ids::<ProjectUpdates>(String::new()) {
            // A long download for another project must not delay the return of this one's data.
            if let Some(update) = state.current_update(project).filter(Update::is_under_way) {
                return undo(state, project, update).filter(|_| now >= self.undo_at);
            }
        }

        let wanted = wanted(state);
        self.follow(state, &wanted, now);
        let all = || wanted.iter().zip(&self.images);
        if let Some((image, _)) = all().find(|(_, pace)| pace.check.next_at <= run_began) {
            return Some(check(state, image));
        }
        let time = crate::nightly::time(view, wall);
        let mut ready: Vec<&Wanted<'_>> = Vec::new();
        for (image, pace) in all() {
            let is_ready = match image.standing(view, time) {
                Standing::Ready => now >= pace.deploy.next_at.max(pace.quiet_until),
                // The download may take longer than the window lasts.
                Standing::Waiting(Wait::Window(_)) => false,
                _ => continue,
            };
            if is_ready && pace.check.has_succeeded() && !pace.check.is_fresh(now) {
                return Some(check(state, image));
            }
            if !pace.fetch.has_succeeded() || is_ready && !pace.fetch.is_fresh(now) {
                if now >= pace.fetch.next_at {
                    return Some(fetch(state, image, &pace.digest));
                }
            } else if is_ready {
                ready.push(image);
            }
        }
        // The images of one project often fit only each other, so they go into one release.
        let project = ready.first()?.project;
        let own = ready.iter().filter(|image| image.project == project);
        Some(deploy(
            project,
            own.map(|image| image.name.to_owned()).collect(),
        ))
    }

    /// Gives `self.images` an entry for each of `wanted`, in the same order.
    fn follow(&mut self, state: &State, wanted: &[Wanted<'_>], now: Millis) {
        let mut known = std::mem::take(&mut self.images);
        for image in wanted {
            let is_own =
                |pace: &ImagePace| pace.project == image.project && pace.name == image.name;
            let mut pace = match known.iter().position(is_own) {
                Some(index) => known.swap_remove(index),
                None => ImagePace {
                    project: image.project.to_owned(),
                    name: image.name.to_owned(),
                    ..ImagePace::default()
                },
            };
            let inputs = Some(CheckInputs {
                running: image.running.to_owned(),
                policy: image.policy.clone(),
                login: source(state, image).login,
            });
            if pace.inputs != inputs {
                pace.inputs = inputs;
                pace.check = Attempts::default();
                pace.fetch = Attempts::default();
            }
            if let Some(newer) = image.newer().filter(|newer| newer.latest != pace.digest) {
                pace.digest.clone_from(&newer.latest);
                pace.fetch = Attempts::default();
                pace.deploy = Attempts::default();
            }
            let update = state.current_update(image.project);
            if let Some(failed) = update.filter(|update| update.stage != UpdateStage::Deployed)
                && std::mem::replace(&mut pace.seen_failure, failed.since) != failed.since
            {
                pace.quiet_until = now.plus(ALERT_MS);
            }
            self.images.push(pace);
        }
    }

    /// Notes how a step has ended, and returns what the fleet must record of that.
    pub fn note(&mut self, now: Millis, step: Step, answer: UpdateAnswer) -> Option<UpdateRequest> {
        if let Some(since) = step.undoes {
            self.undo_at = now.plus(UNDO_RETRY_MS);
            let UpdateAnswer::Failed { message, .. } = answer else {
                self.undo_at = now;
                return None;
            };
            return Some(UpdateRequest::UndoFailed { since, message });
        }

        let stage = match step.kind {
            StepKind::Work(UpdateWork::Check { .. }) => Preparation::Check,
            StepKind::Work(UpdateWork::Fetch { .. }) => Preparation::Fetch,
            _ => Preparation::Deploy,
        };
        let mut failures = 0;
        for pace in &mut self.images {
            if pace.project != step.project || !step.images.contains(&pace.name) {
                continue;
            }
            let inputs = pace.inputs.as_ref();
            let interval_ms = inputs.map_or(RETRY_MS_MAX, |inputs| inputs.policy.interval_ms);
            let (attempts, pause_ms, retry_ms_max) = match stage {
                Preparation::Check => (&mut pace.check, interval_ms, interval_ms),
                Preparation::Fetch => (&mut pace.fetch, 0, RETRY_MS_MAX),
                Preparation::Deploy => (&mut pace.deploy, REDEPLOY_MS, RETRY_MS_MAX),
            };
            match &answer {
                UpdateAnswer::Failed { retry_after_ms, .. } => {
                    attempts.fail(now, retry_ms_max, *retry_after_ms);
                }
                _ => attempts.succeed(now, pause_ms),
            }
            failures = attempts.failures;
        }
        let image = step.images.first()?.clone();
        match answer {
            UpdateAnswer::Sighted(sighting) => Some(UpdateRequest::Sighted { image, sighting }),
            UpdateAnswer::Failed {
                message,
                is_passing,
                ..
            } if !is_passing || failures >= PASSING_FAILURES_MIN => Some(UpdateRequest::Failed {
                images: step.images,
                failure: StepFailure {
                    stage,
                    message,
                    is_passing,
                },
            }),
            UpdateAnswer::Done if stage == Preparation::Fetch => {
                Some(UpdateRequest::Fetched { image })
            }
            _ => None,
        }
    }
}

fn work(project: &str, images: BTreeSet<String>, work: UpdateWork) -> Step {
    Step {
        project: project.to_owned(),
        images,
        kind: StepKind::Work(work),
        undoes: None,
    }
}

fn source(state: &State, image: &Wanted<'_>) -> ImageSource {
    let mut services = image.services.iter();
    let login = services.find_map(|service| state.file(&service.id.as_str().into()));
    ImageSource {
        name: image.name.to_owned(),
        login: login.map(|file| String::from_utf8_lossy(&file.spec.data).into_owned()),
    }
}

fn check(state: &State, image: &Wanted<'_>) -> Step {
    let will_pull = image.policy.mode == UpdateMode::Apply;
    // A check that was made only to notify the owner has not compared the images' volumes.
    let is_enough = |sighting: &Sighting| {
        sighting.running == image.running && (!will_pull || sighting.changed_volumes.is_some())
    };
    let check = UpdateWork::Check {
        source: source(state, image),
        running: image.running.to_owned(),
        known: image.record.sighting.clone().filter(is_enough),
        will_pull,
    };
    work(image.project, [image.name.to_owned()].into(), check)
}

/// Only the boards that run the image need it first. The leader makes its further copies later.
fn fetch(state: &State, image: &Wanted<'_>, digest: &str) -> Step {
    let mut boards = BTreeSet::new();
    let changed = image.scope(state).changed;
    for service in changed.iter().filter_map(|name| state.service_named(name)) {
        let tasks = state.assignments_of(&service.id);
        let nodes: BTreeSet<&NodeId> = tasks
            .filter(|task| task.is_live())
            .flat_map(|task| &task.node)
            .collect();
        if nodes.is_empty() || service.spec.mode.is_global() {
            let placement = service.spec.task_template.placement.clone();
            boards.insert(placement.unwrap_or_default().constraints);
        } else {
            boards.extend(nodes.iter().map(|node| vec![format!("node.id=={node}")]));
        }
    }
    let fetch = UpdateWork::Fetch {
        source: source(state, image),
        digest: digest.to_owned(),
        boards,
    };
    work(image.project, [image.name.to_owned()].into(), fetch)
}

fn deploy(project: &str, images: BTreeSet<String>) -> Step {
    Step {
        project: project.to_owned(),
        images: images.clone(),
        kind: StepKind::Request(UpdateRequest::Deploy { images }),
        undoes: None,
    }
}

/// Returns the step that takes a failed update back with its data, unless the fleet is at that already.
fn undo(state: &State, project: &str, update: Update) -> Option<Step> {
    if update.stage != UpdateStage::Undoing || state.is_changing_data(project) {
        return None;
    }
    let kind = match update.protection {
        Protection::Point { name, .. } if state.isolation(project).is_some() => {
            StepKind::Work(UpdateWork::ReturnToPoint {
                revision: update.from,
                point: name,
            })
        }
        // 0.5.0 has begun it, and has let others write meanwhile.
        _ => StepKind::Request(UpdateRequest::UndoFailed {
            since: update.since,
            message: "others may have written since".to_owned(),
        }),
    };
    Some(Step {
        project: project.to_owned(),
        images: BTreeSet::new(),
        kind,
        undoes: Some(update.since),
    })
}
