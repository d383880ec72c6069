//! Shows a service's progress for `create`, `update`, `scale` and `rollback` until it converges,
//! which is when every task has been running for the monitor period.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use skep_control::labels::SCHEDULE_LABEL;
use skep_types::node::Node;
use skep_types::service::{Service, UpdateStatus};
use skep_types::task::Task;

use super::screen::Screen;
use super::target::path;
use crate::args::command::Invocation;
use crate::client::Query;
use crate::client::filters::Filters;
use crate::output::exit::{CliResult, Exit};
use crate::output::format::short_id;
use crate::term::signals::Signals;

/// Poll interval for the service's state.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Default monitor period, used if the service sets none.
const DEFAULT_MONITOR: Duration = Duration::from_secs(5);
/// Services with more tasks than this get no per-task lines.
const BARS_MAX: u64 = 20;
/// Number of steps in a task's progress bar, up to `running` (or `complete` for jobs).
const STEPS: u64 = 9;
const JOB_STEPS: u64 = 10;
/// Width of the longest state name shown next to a bar, `preparing`.
const STATE_WIDTH: usize = 9;
/// The text that precedes the cause in a container start error.
const START_FAILURE: &str = "unable to start container process: ";

/// Returns a state's 1-based position in the task lifecycle, or 0 if it is unknown. Terminal states
/// come after `running`.
fn step(state: &str) -> u64 {
    const STATES: [&str; 15] = [
        "new",
        "allocated",
        "pending",
        "assigned",
        "accepted",
        "preparing",
        "ready",
        "starting",
        "running",
        "complete",
        "shutdown",
        "failed",
        "rejected",
        "remove",
        "orphaned",
    ];
    STATES
        .iter()
        .position(|s| *s == state)
        .and_then(|n| u64::try_from(n).ok())
        .map_or(0, |n| n + 1)
}

pub(crate) fn is_terminal(state: &str) -> bool {
    step(state) > step("running")
}

/// The convergence target for each service mode.
enum Goal {
    Replicated { slots: BTreeMap<u64, u64> },
    Global,
    Job { total: u64, concurrent: u64 },
    GlobalJob { nodes: Vec<String> },
}

struct Progress {
    screen: Screen,
    goal: Goal,
    started: bool,
    done: bool,
}

/// Handles Ctrl-C while waiting. The first press stops waiting and lets the operation continue in
/// the background. The second exits immediately.
pub(crate) struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    /// Takes over SIGINT. Call it before the first request, while there is only one thread. With
    /// `detach`, SIGINT keeps its default action.
    pub(crate) fn install(detach: bool) -> CliResult<Self> {
        let pressed = Arc::new(AtomicBool::new(false));
        if detach {
            return Ok(Self(pressed));
        }
        let mut signals = Signals::block(&[libc::SIGINT])?;
        let flag = Arc::clone(&pressed);
        std::thread::spawn(move || {
            while signals.next().is_ok() {
                if flag.swap(true, Ordering::SeqCst) {
                    std::process::exit(128 + libc::SIGINT);
                }
            }
        });
        Ok(Self(pressed))
    }

    pub(crate) fn is_pressed(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }
}

/// Whether to keep waiting, based on the update status.
enum WaitAction {
    Continue,
    Finished,
}

/// State kept between polls.
#[derive(Default)]
struct WaitState {
    /// When all tasks were first seen running.
    converged_at: Option<Instant>,
    converged: bool,
    rollback: bool,
    /// The rollback message to print at the end.
    message: Option<String>,
}

impl WaitState {
    fn apply_status(
        &mut self,
        status: &UpdateStatus,
        screen: &mut Screen,
    ) -> CliResult<WaitAction> {
        let text = status.message.as_str();
        match status.state.as_str() {
            "updating" => self.rollback = false,
            "completed" if !self.converged => return Ok(WaitAction::Finished),
            "paused" => return Err(Exit::failure(format!("service update paused: {text}"))),
            "rollback_started" => {
                if !self.rollback && !text.is_empty() {
                    screen.show("rollback", text)?;
                }
                self.rollback = true;
            }
            "rollback_paused" => {
                return Err(Exit::failure(format!("service rollback paused: {text}")));
            }
            "rollback_completed" => {
                if !self.converged {
                    self.message = Some(text.to_owned());
                }
                self.rollback = true;
            }
            _ => {}
        }
        Ok(WaitAction::Continue)
    }

    /// Shows the remaining monitor time, or reports that a task failed during it.
    fn verify(&mut self, monitor: Duration, screen: &mut Screen) -> CliResult {
        if self.converged {
            let since = *self.converged_at.get_or_insert_with(Instant::now);
            let left = monitor.saturating_sub(since.elapsed()).as_secs() + 1;
            let text = format!("Waiting {left} seconds to verify that tasks are stable...");
            return screen.show("verify", &text);
        }
        match self.converged_at.take() {
            Some(_) => screen.show("verify", "Detected task failure"),
            None => Ok(()),
        }
    }
}

/// Waits until a service has converged, showing its progress.
pub(crate) fn wait(inv: &Invocation, name: &str, quiet: bool, interrupt: &Interrupt) -> CliResult {
    let mut progress: Option<Progress> = None;
    let mut watch = WaitState::default();
    loop {
        let service: Service = inv.client.get_as(&path(name, ""))?;
        let update_config = service.spec.update_config.as_ref();
        let monitor = match update_config.map_or(0, |config| config.monitor) {
            0 => DEFAULT_MONITOR,
            n => Duration::from_nanos(u64::try_from(n).unwrap_or(0)),
        };
        let progress = match &mut progress {
            Some(progress) => progress,
            none => none.insert(Progress::new(&service, quiet)?),
        };
        if is_idle(&service) {
            return progress.screen.show("", "It runs on its schedule.");
        }
        if let Some(status) = &service.update_status
            && let WaitAction::Finished = watch.apply_status(status, &mut progress.screen)?
        {
            return Ok(());
        }
        if watch.converged && watch.converged_at.is_some_and(|at| at.elapsed() >= monitor) {
            progress
                .screen
                .show("verify", &format!("Service {name} converged"))?;
            return match &watch.message {
                Some(message) => progress.screen.show("rollback", message),
                None => Ok(()),
            };
        }
        watch.converged = progress.poll(inv, &service, watch.rollback)?;
        if watch.converged && service.job_status.is_some() {
            return progress.screen.show("", "job complete");
        }
        watch.verify(monitor, &mut progress.screen)?;
        std::thread::sleep(POLL_INTERVAL);
        if interrupt.is_pressed() {
            if !watch.converged {
                progress
                    .screen
                    .show("", "Operation continuing in background.")?;
                let hint = format!("Use `{} service ps {name}` to check progress.", inv.program);
                progress.screen.show("", &hint)?;
            }
            return Ok(());
        }
    }
}

/// Returns true for a scheduled job that has not run yet. Its first run could be weeks away.
fn is_idle(service: &Service) -> bool {
    let has_run = service
        .job_status
        .is_some_and(|job| job.last_execution.seconds() > 0);
    !has_run && service.spec.labels.contains_key(SCHEDULE_LABEL)
}

impl Progress {
    fn new(service: &Service, quiet: bool) -> CliResult<Self> {
        let mode = &service.spec.mode;
        let goal = if mode.replicated.is_some() {
            Goal::Replicated {
                slots: BTreeMap::new(),
            }
        } else if mode.global.is_some() {
            Goal::Global
        } else if let Some(job) = &mode.replicated_job {
            Goal::Job {
                total: job.total_completions.unwrap_or(0),
                concurrent: job.max_concurrent.unwrap_or(0),
            }
        } else if mode.global_job.is_some() {
            Goal::GlobalJob { nodes: Vec::new() }
        } else {
            return Err(Exit::failure("unrecognized service mode"));
        };
        Ok(Self {
            screen: Screen::new(quiet),
            goal,
            started: false,
            done: false,
        })
    }

    /// Polls the tasks once and returns whether the goal is reached.
    fn poll(&mut self, inv: &Invocation, service: &Service, rollback: bool) -> CliResult<bool> {
        let mut filters = Filters::default();
        filters.add("service", service.id.as_str());
        filters.add("_up-to-date", "true");
        let url = Query::new().filters(&filters).append_to("/tasks");
        let mut tasks: Vec<Task> = inv.client.get_as(&url)?;
        tasks.retain(|task| step(&task.desired_state) != 0 && step(&task.status.state) != 0);
        let nodes: Vec<Node> = inv.client.get_as("/nodes")?;
        let up_nodes = nodes.iter().filter(|node| node.status.state != "down");
        let up_nodes: Vec<&str> = up_nodes.map(|node| node.id.as_str()).collect();
        let iteration = service.job_status.unwrap_or_default().job_iteration.index;
        match &mut self.goal {
            Goal::Replicated { .. } => self.update_replicated(service, &tasks, &up_nodes, rollback),
            Goal::Global => self.update_global(&tasks, &up_nodes, rollback),
            Goal::Job { total, concurrent } => {
                let (total, concurrent) = (*total, *concurrent);
                self.update_job(&tasks, iteration, total, concurrent)
            }
            Goal::GlobalJob { .. } => self.update_global_job(&tasks, iteration, &up_nodes),
        }
    }

    fn show_overall(&mut self, done: u64, all: u64, rollback: bool) -> CliResult {
        let prefix = if rollback {
            "rolling back update: "
        } else {
            ""
        };
        self.screen.show(
            "overall progress",
            &format!("{prefix}{done} out of {all} tasks"),
        )
    }

    fn update_replicated(
        &mut self,
        service: &Service,
        tasks: &[Task],
        up_nodes: &[&str],
        rollback: bool,
    ) -> CliResult<bool> {
        let desired = service.spec.mode.replicas();
        if !self.started {
            self.show_overall(0, desired, rollback)?;
            if desired <= BARS_MAX {
                for n in 1..=desired {
                    self.screen.show(&format!("{n}/{desired}"), " ")?;
                }
            }
            self.started = true;
        }
        let current = current_tasks(
            tasks,
            |t| t.slot,
            |t| t.node_id.is_empty() || up_nodes.contains(&t.node_id.as_str()),
        );
        self.note_failures(current.values());
        let mut running = 0;
        for (slot, task) in &current {
            let row = match &mut self.goal {
                Goal::Replicated { slots } => {
                    let next = u64::try_from(slots.len()).unwrap_or(0) + 1;
                    *slots.entry(*slot).or_insert(next)
                }
                _ => *slot,
            };
            running += u64::from(is_running(task));
            if desired <= BARS_MAX && row <= desired {
                self.show_task(&format!("{row}/{desired}"), task, STEPS)?;
            }
        }
        self.finish_poll(running, desired, rollback)
    }

    /// Resumes progress reporting if a task is no longer running.
    fn note_failures<'t>(&mut self, mut tasks: impl Iterator<Item = &'t &'t Task>) {
        if self.done && tasks.any(|task| task.status.state != "running") {
            self.done = false;
        }
    }

    fn finish_poll(&mut self, running: u64, desired: u64, rollback: bool) -> CliResult<bool> {
        if !self.done {
            self.show_overall(running, desired, rollback)?;
            self.done = running == desired;
        }
        Ok(running == desired)
    }

    fn update_global(
        &mut self,
        tasks: &[Task],
        up_nodes: &[&str],
        rollback: bool,
    ) -> CliResult<bool> {
        let current = current_tasks(tasks, |t| t.node_id.clone(), |_| true);
        let desired = u64::try_from(current.len()).unwrap_or(0);
        if !self.started {
            if desired == 0 {
                self.screen
                    .show("overall progress", "waiting for new tasks")?;
                return Ok(false);
            }
            self.show_overall(0, desired, rollback)?;
            self.started = true;
        }
        self.note_failures(current.values());
        let mut running = 0;
        for (node, task) in current
            .iter()
            .filter(|(node, _)| up_nodes.contains(&node.as_str()))
        {
            running += u64::from(is_running(task));
            if desired <= BARS_MAX {
                self.show_task(&short_id(node), task, STEPS)?;
            }
        }
        self.finish_poll(running, desired, rollback)
    }

    /// Shows a task's error or progress bar.
    fn show_task(&mut self, id: &str, task: &Task, steps: u64) -> CliResult {
        if self.done {
            return Ok(());
        }
        let (state, error) = (task.status.state.as_str(), task.status.err.as_str());
        if !error.is_empty() {
            // The cause comes last, after Docker's chain of "failed to".
            let cause = error.rsplit(START_FAILURE).next().unwrap_or(error);
            let cause = cause.trim_end_matches(": unknown").replace('\n', " ");
            let line = self.screen.truncate(id, &cause);
            return self.screen.show(id, &line);
        }
        let terminated = is_terminal(&task.desired_state) || is_terminal(state);
        if terminated && steps == STEPS {
            return Ok(());
        }
        self.screen
            .show_bar(id, &format!("{state:<STATE_WIDTH$}"), step(state), steps)
    }

    fn update_job(
        &mut self,
        tasks: &[Task],
        iteration: u64,
        total: u64,
        concurrent: u64,
    ) -> CliResult<bool> {
        if !self.started {
            self.show_job_progress(0, total)?;
            self.show_active(0, total.min(concurrent), concurrent)?;
            if total <= BARS_MAX {
                for n in 1..=total {
                    self.screen.show(&format!("{n}/{total}"), " ")?;
                }
            }
            self.started = true;
        }
        let current = current_job_tasks(tasks, iteration, |t| t.slot);
        let (mut active, mut complete) = (0, 0);
        for (slot, task) in &current {
            if total <= BARS_MAX {
                self.show_task(&format!("{}/{total}", slot + 1), task, JOB_STEPS)?;
            }
            let state = task.status.state.as_str();
            active += u64::from(step(state) < step("complete"));
            complete += u64::from(state == "complete");
        }
        self.show_job_progress(complete, total)?;
        self.show_active(
            active,
            total.saturating_sub(complete).min(concurrent),
            concurrent,
        )?;
        Ok(complete == total)
    }

    fn show_job_progress(&mut self, complete: u64, total: u64) -> CliResult {
        let width = total.to_string().len();
        let text = format!("{complete:width$} out of {total} complete");
        self.screen.show_bar("job progress", &text, complete, total)
    }

    fn show_active(&mut self, active: u64, desired: u64, concurrent: u64) -> CliResult {
        let width = concurrent.to_string().len();
        self.screen.show(
            "active tasks",
            &format!("{active:width$} out of {desired:width$} tasks"),
        )
    }

    fn update_global_job(
        &mut self,
        tasks: &[Task],
        iteration: u64,
        up_nodes: &[&str],
    ) -> CliResult<bool> {
        let current = current_job_tasks(tasks, iteration, |t| t.node_id.clone());
        if !self.started {
            if tasks.is_empty() && !up_nodes.is_empty() {
                self.screen.show("job progress", "waiting for tasks")?;
                return Ok(false);
            }
            if let Goal::GlobalJob { nodes } = &mut self.goal {
                *nodes = current.keys().cloned().collect();
            }
            self.started = true;
        }
        let nodes = match &self.goal {
            Goal::GlobalJob { nodes } => nodes.clone(),
            _ => Vec::new(),
        };
        let total = u64::try_from(nodes.len()).unwrap_or(0);
        let mut complete = 0;
        for (node, task) in current.iter().filter(|(node, _)| nodes.contains(node)) {
            if total <= BARS_MAX {
                self.show_task(&short_id(node), task, JOB_STEPS)?;
            }
            complete += u64::from(task.status.state == "complete");
        }
        self.show_job_progress(complete, total)?;
        Ok(complete == total)
    }
}

fn is_running(task: &Task) -> bool {
    !is_terminal(&task.desired_state) && task.status.state == "running"
}

/// Picks one task per slot or node: the one with the earliest desired state, then the earliest
/// actual state. A replacement therefore hides the task that it replaces.
fn current_tasks<K: Ord>(
    tasks: &[Task],
    key: impl Fn(&Task) -> K,
    include: impl Fn(&Task) -> bool,
) -> BTreeMap<K, &Task> {
    let mut current: BTreeMap<K, &Task> = BTreeMap::new();
    let rank = |t: &Task| (step(&t.desired_state), step(&t.status.state));
    for task in tasks.iter().filter(|t| include(t)) {
        match current.get(&key(task)) {
            Some(old) if rank(old) <= rank(task) => {}
            _ => {
                current.insert(key(task), task);
            }
        }
    }
    current
}

/// Picks one task of a job iteration per slot or node: the one with the earliest state.
fn current_job_tasks<K: Ord>(
    tasks: &[Task],
    iteration: u64,
    key: impl Fn(&Task) -> K,
) -> BTreeMap<K, &Task> {
    let mut current: BTreeMap<K, &Task> = BTreeMap::new();
    for task in tasks
        .iter()
        .filter(|t| t.job_iteration.unwrap_or_default().index == iteration)
    {
        match current.get(&key(task)) {
            Some(old) if step(&old.status.state) <= step(&task.status.state) => {}
            _ => {
                current.insert(key(task), task);
            }
        }
    }
    current
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn task(slot: u64, desired: &str, state: &str) -> Task {
        let task = json!({"Slot": slot, "DesiredState": desired, "Status": {"State": state}});
        skep_types::decode(task).unwrap()
    }

    #[test]
    fn a_replacement_task_represents_its_slot() {
        let tasks = [
            task(1, "shutdown", "failed"),
            task(1, "running", "starting"),
            task(2, "running", "running"),
        ];
        let current = current_tasks(&tasks, |t| t.slot, |_| true);
        assert_eq!(current[&1].status.state, "starting");
        assert!(is_running(current[&2]) && !is_running(current[&1]));
    }

    #[test]
    fn a_scheduled_job_is_idle_until_its_first_run() {
        let job = |labels: serde_json::Value, last: &str| {
            let job = json!({"Spec": {"Labels": labels}, "JobStatus": {"LastExecution": last}});
            skep_types::decode::<Service>(job).unwrap()
        };
        let scheduled = json!({"skep.schedule": "0 3 * * *"});
        let never = "0001-01-01T00:00:00Z";
        assert!(is_idle(&job(scheduled.clone(), never)));
        assert!(!is_idle(&job(scheduled, "2026-03-01T03:00:00Z")));
        assert!(!is_idle(&job(json!({}), never)));
    }

    #[test]
    fn states_are_in_order() {
        assert!(step("preparing") < step("running") && step("running") < step("complete"));
        assert!(is_terminal("orphaned"));
        assert!(is_terminal("failed") && !is_terminal("running") && step("nonsense") == 0);
        assert_eq!(step("running"), STEPS);
    }
}
