//! Health checks: periodically runs a command in a container and derives a health status from its
//! exit codes.
//!
//! The status logic does no I/O. Probing runs from the container's start to its exit. After an
//! agent restart it resumes with the previous status and a reset failure count.
//!
//! A task gets no traffic until it is healthy, so until then it also gets early probes, whose
//! failures do not count.

use crate::container::Container;
use crate::container::record::Status;
use crate::events::Events;
use crate::id::random_id;
use crate::observations::{Observer, to_engine_health};
use crate::paths::Paths;
use crate::time::now;
use rustix::process::{Pid, Signal, kill_process};
use skep_backend::{ContainerExit, Health, HealthStatus, Probe};
use skep_base::clock::with_timeout;
use skep_base::threads::Task;
use skep_control::worker::Observation;
use skep_model::HealthConfig;
use skep_shim::{AttachOptions, ExecSpec, Shim};
use smol::channel::Receiver;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Docker's defaults.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(30);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const DEFAULT_START_INTERVAL: Duration = Duration::from_secs(5);
const DEFAULT_RETRIES: u32 = 3;
/// Delay of a task's first early probe. It doubles up to the default start interval.
const EARLY_DELAY_MIN: Duration = Duration::from_secs(1);
/// Docker's lower bound. Shorter intervals only waste CPU.
const INTERVAL_MIN: Duration = Duration::from_millis(1);
/// The number of probe results kept, and the output bytes kept for each. Both are Docker's limits.
const PROBES_MAX: usize = 5;
const OUTPUT_BYTES_MAX: usize = 4096;
/// Length of a clock tick in /proc, in milliseconds. It is fixed by the kernel ABI.
const TICK_MS: u64 = 10;
/// Exit code of a probe that timed out or could not be run.
const EXIT_UNKNOWN: i64 = -1;
/// A container whose exit takes longer is stuck, and its failed probes count.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// A container's health check with defaults applied.
#[derive(Clone, Debug, PartialEq, Eq)]
struct HealthCheck {
    command: Vec<String>,
    interval: Duration,
    timeout: Duration,
    start_period: Duration,
    start_interval: Duration,
    retries: u32,
}

impl HealthCheck {
    /// Returns the container's health check, or `None` if it has none.
    fn from_config(config: &skep_model::Config) -> Option<Self> {
        let check = config.healthcheck.as_ref()?;
        let (kind, rest) = check.test.split_first()?;
        let command = match kind.as_str() {
            "CMD" => rest.to_vec(),
            "CMD-SHELL" => {
                let shell = if config.shell.is_empty() {
                    vec!["/bin/sh".to_owned(), "-c".to_owned()]
                } else {
                    config.shell.clone()
                };
                [shell, vec![rest.join(" ")]].concat()
            }
            _ => return None,
        };
        if command.is_empty() {
            return None;
        }
        Some(Self {
            command,
            ..Self::with_timings(check)
        })
    }

    fn with_timings(check: &HealthConfig) -> Self {
        let or = |nanos: i64, default: Duration| match u64::try_from(nanos) {
            Ok(nanos) if nanos > 0 => Duration::from_nanos(nanos).max(INTERVAL_MIN),
            _ => default,
        };
        Self {
            command: Vec::new(),
            interval: or(check.interval, DEFAULT_INTERVAL),
            timeout: or(check.timeout, DEFAULT_TIMEOUT),
            start_period: or(check.start_period, Duration::ZERO),
            start_interval: or(check.start_interval, DEFAULT_START_INTERVAL),
            retries: match u32::try_from(check.retries) {
                Ok(retries) if retries > 0 => retries,
                _ => DEFAULT_RETRIES,
            },
        }
    }

    /// Returns the delay until the next probe. `uptime` is the time since the container started.
    fn next_delay(&self, health: &Health, uptime: Duration) -> Duration {
        if health.status == HealthStatus::Starting && uptime < self.start_period {
            self.start_interval
        } else {
            self.interval
        }
    }

    /// Returns the delay until an early probe of a starting task, if one comes before the `regular`
    /// one. A start interval that the user has chosen is kept.
    fn early_delay(&self, uptime: Duration, regular: Duration) -> Option<Duration> {
        let is_chosen = uptime < self.start_period && self.start_interval != DEFAULT_START_INTERVAL;
        let delay = uptime.clamp(EARLY_DELAY_MIN, DEFAULT_START_INTERVAL);
        (!is_chosen && delay < regular).then_some(delay)
    }

    /// Records a probe result. Returns whether the health status changed.
    fn record(&self, health: &mut Health, probe: Probe, uptime: Duration) -> bool {
        let before = health.status;
        if probe.exit_code == 0 {
            health.failing_streak = 0;
            health.status = HealthStatus::Healthy;
        } else if before != HealthStatus::Starting || uptime >= self.start_period {
            health.failing_streak = health.failing_streak.saturating_add(1);
            if health.failing_streak >= self.retries {
                health.status = HealthStatus::Unhealthy;
            }
        }
        log_probe(health, probe);
        health.status != before
    }
}

fn log_probe(health: &mut Health, probe: Probe) {
    if health.log.len() >= PROBES_MAX {
        health.log.remove(0);
    }
    health.log.push(probe);
}

/// Returns what a starting task waits for. A probe's output may hold secrets, and stays on the node.
fn wait_reason(health: &Health) -> String {
    match health.log.last().map(|probe| probe.exit_code) {
        None => "its health check".to_owned(),
        Some(EXIT_UNKNOWN) => "its health check, which times out or cannot run".to_owned(),
        Some(code) => format!("its health check, which exits with {code}"),
    }
}

/// Runs the health checks of containers and reports status changes. Cheap to clone.
#[derive(Clone)]
pub(crate) struct HealthMonitor {
    events: Events,
    observer: Observer,
    paths: Paths,
}

impl HealthMonitor {
    pub(crate) fn new(events: Events, observer: Observer, paths: Paths) -> Self {
        Self {
            events,
            observer,
            paths,
        }
    }

    /// Starts probing a running container until it exits, if it has a health check.
    pub(crate) fn start(&self, container: &Arc<Container>, shim: &Shim) {
        let Some(check) = HealthCheck::from_config(&container.lock().record.create.config) else {
            return;
        };
        container.lock().health.get_or_insert_default();
        let exit = container.next_exit();
        let monitor = self.clone();
        let container = container.clone();
        let shim = shim.clone();
        let probing = async move { monitor.run(&container, &shim, &check, exit).await };
        skep_base::threads::spawn(probing).detach();
    }

    async fn run(
        &self,
        container: &Arc<Container>,
        shim: &Shim,
        check: &HealthCheck,
        exit: Receiver<ContainerExit>,
    ) {
        let now = Instant::now();
        // Use the process's age, because a previous agent may have started the container.
        let started = now.checked_sub(process_age(shim.pid())).unwrap_or(now);
        let task = container.lock().record.task.clone();
        let mut pending = PendingProbe::default();
        let mut shown = String::new();
        // The uptime at which the next regular probe is due.
        let mut due = None;
        loop {
            let health = container.lock().health.clone().unwrap_or_default();
            let starting = task
                .as_ref()
                .filter(|_| health.status == HealthStatus::Starting);
            if let Some(task) = starting.filter(|_| shown != wait_reason(&health)) {
                shown = wait_reason(&health);
                self.observer.waits_for(task, &shown).await;
            }
            let uptime = started.elapsed();
            let regular = *due.get_or_insert_with(|| uptime + check.next_delay(&health, uptime));
            let delay = regular.saturating_sub(uptime);
            let early = starting.and_then(|_| check.early_delay(uptime, delay));
            due = early.and(due);
            if with_timeout(early.unwrap_or(delay), exit.recv())
                .await
                .is_some()
            {
                return;
            }
            if !container.lock().state.is_running() {
                return;
            }
            let Some(probe) = probe_thawed(container, check, shim, &mut pending).await else {
                continue;
            };
            // The kernel kills a running probe when init exits, so discard that failure.
            if probe.exit_code != 0
                && shim.is_exiting()
                && with_timeout(EXIT_TIMEOUT, exit.recv()).await.is_some()
            {
                return;
            }
            if !container.lock().state.is_running() {
                return;
            }
            if early.is_some() && probe.exit_code != 0 {
                log_probe(container.lock().health.get_or_insert_default(), probe);
            } else {
                due = None;
                self.record_probe(container, check, probe, started.elapsed())
                    .await;
            }
        }
    }

    async fn record_probe(
        &self,
        container: &Arc<Container>,
        check: &HealthCheck,
        probe: Probe,
        uptime: Duration,
    ) {
        let output = probe.output.clone();
        let (changed, status, task) = {
            let mut inner = container.lock();
            let health = inner.health.get_or_insert_default();
            let changed = check.record(health, probe, uptime);
            let status = health.status;
            (changed, status, inner.record.task.clone())
        };
        if !changed {
            return;
        }
        // The run directory keeps the status across an agent restart, but not across a reboot.
        let file = health_file(&self.paths.container_run_dir(container.id.as_str()));
        if let Err(error) = std::fs::write(&file, status.as_str()) {
            log::warn!("{}", skep_base::disk::io_error("write", &file, &error));
        }
        self.events.emit(
            container,
            &format!("health_status: {}", status.as_str()),
            &[],
        );
        if let Some(task) = task {
            let health = to_engine_health(status);
            self.observer
                .observe(Observation::Health {
                    task,
                    health,
                    output,
                })
                .await;
        }
    }
}

/// Reads the health status that the previous agent saved for a container that is still running.
pub(crate) fn read_saved_health(run_dir: &Path) -> Option<Health> {
    let text = std::fs::read_to_string(health_file(run_dir)).ok()?;
    let known = [HealthStatus::Healthy, HealthStatus::Unhealthy];
    let status = known.into_iter().find(|status| status.as_str() == text)?;
    Some(Health {
        status,
        ..Health::default()
    })
}

fn health_file(run_dir: &Path) -> PathBuf {
    run_dir.join("health")
}

/// Returns a process's age on the boot-time clock, which cannot be set. Returns zero if the process
/// is gone.
fn process_age(pid: i32) -> Duration {
    let stat = std::fs::read(format!("/proc/{pid}/stat")).unwrap_or_default();
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
    let nanos = u32::try_from(now.tv_nsec).unwrap_or(0);
    let since = parse_start_time(&String::from_utf8_lossy(&stat));
    since.map_or(Duration::ZERO, |since| {
        Duration::new(seconds, nanos).saturating_sub(since)
    })
}

/// Parses a process's start time since boot from the text of `/proc/PID/stat`.
fn parse_start_time(stat: &str) -> Option<Duration> {
    // The process name, in parentheses, may contain any character.
    let (_, fields) = stat.rsplit_once(')')?;
    let ticks: u64 = fields.split_whitespace().nth(19)?.parse().ok()?;
    Some(Duration::from_millis(ticks.saturating_mul(TICK_MS)))
}

/// Runs a probe, unless the container is paused. One that fails during a volume's freeze does not
/// count, and is repeated while freezes wait. So frequent freezes cannot hide a hung container.
async fn probe_thawed(
    container: &Container,
    check: &HealthCheck,
    shim: &Shim,
    pending: &mut PendingProbe,
) -> Option<Probe> {
    let is_paused = || container.lock().state.status == Status::Paused;
    if is_paused() {
        return None;
    }
    let start = Instant::now();
    let probe = run_probe(check, shim, pending).await;
    if probe.exit_code == 0 || !container.was_frozen_after(start) {
        return Some(probe);
    }
    let _thawed = container.keep_thawed().await;
    // The container may have been restarted meanwhile.
    let is_same_run = container.lock().shim.as_ref().map(Shim::pid) == Some(shim.pid());
    if !is_same_run {
        return None;
    }
    let result = run_probe(check, shim, pending).await;
    (!is_paused()).then_some(result)
}

/// Runs one probe.
async fn run_probe(check: &HealthCheck, shim: &Shim, pending: &mut PendingProbe) -> Probe {
    let mut probe = Probe {
        start: now(),
        ..Probe::default()
    };
    let (exit_code, output) = match exec_probe(check, shim, pending).await {
        Ok(result) => result,
        Err(reason) => (EXIT_UNKNOWN, reason),
    };
    probe.end = now();
    probe.exit_code = exit_code;
    probe.output = output;
    probe
}

async fn exec_probe(
    check: &HealthCheck,
    shim: &Shim,
    pending: &mut PendingProbe,
) -> Result<(i64, String), String> {
    let spec = ExecSpec {
        id: random_id().map_err(|e| e.message)?,
        args: check.command.clone(),
        attach: AttachOptions {
            stdin: false,
            stdout: true,
            stderr: true,
        },
        ..ExecSpec::default()
    };
    let exceeded = || format!("Health check exceeded timeout ({:?})", check.timeout);
    // If the container is at its memory or process limit, even starting the probe may hang.
    let shim_ref = shim.clone();
    let start = async move { shim_ref.exec(spec).await };
    let started = pending.run_with_timeout(check.timeout, start, |started| {
        if let Ok(exec) = started {
            kill(exec.pid);
        }
    });
    let started = started.await;
    let mut exec = started
        .ok_or_else(exceeded)?
        .map_err(|failure| failure.message)?;
    let ended = with_timeout(check.timeout, async {
        let mut output = Vec::new();
        while let Some(chunk) = exec.streams.output.next().await {
            let space = OUTPUT_BYTES_MAX.saturating_sub(output.len());
            output.extend(chunk.data.into_iter().take(space));
        }
        (shim.wait_exec(&exec.id).await, output)
    })
    .await;
    match ended {
        Some((Ok(code), output)) => Ok((
            i64::from(code),
            String::from_utf8_lossy(&output).into_owned(),
        )),
        Some((Err(error), _)) => Err(error.message),
        None => {
            kill(exec.pid);
            Err(exceeded())
        }
    }
}

fn kill(pid: i32) {
    if let Some(pid) = Pid::from_raw(pid) {
        // The process may have just exited.
        let _ = kill_process(pid, Signal::KILL);
    }
}

/// Tracks a probe whose start timed out and is still pending.
#[derive(Default)]
struct PendingProbe {
    task: Option<Task<()>>,
}

impl PendingProbe {
    /// Returns the future's value if it completes within `timeout`. A later value is passed to
    /// `cleanup`, because the abandoned probe still starts. No new future is polled until then:
    /// each holds one of the shim's few connections, and stopping the container needs a free one.
    async fn run_with_timeout<T: Send + 'static>(
        &mut self,
        timeout: Duration,
        future: impl Future<Output = T> + Send + 'static,
        cleanup: impl FnOnce(T) + Send + 'static,
    ) -> Option<T> {
        if let Some(before) = &mut self.task {
            with_timeout(timeout, before).await?;
        }
        self.task = None;
        let mut future = Box::pin(future);
        let value = with_timeout(timeout, &mut future).await;
        if value.is_none() {
            let cleanup_task = async move { cleanup(future.await) };
            self.task = Some(skep_base::threads::spawn(cleanup_task));
        }
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(test: &[&str]) -> Option<HealthCheck> {
        HealthCheck::from_config(&skep_model::Config {
            healthcheck: Some(HealthConfig {
                test: test.iter().map(|word| (*word).to_owned()).collect(),
                start_period: 10_000_000_000,
                retries: 2,
                ..HealthConfig::default()
            }),
            ..skep_model::Config::default()
        })
    }

    #[test]
    fn parses_cmd_cmd_shell_and_none() {
        let shell = check(&["CMD-SHELL", "a && b"]).expect("is a check");
        assert_eq!(shell.command, ["/bin/sh", "-c", "a && b"]);
        assert_eq!((shell.interval, shell.retries), (DEFAULT_INTERVAL, 2));
        assert_eq!(
            check(&["CMD", "a", "b"]).expect("is a check").command,
            ["a", "b"]
        );
        assert_eq!(check(&["NONE"]), None);
        assert_eq!(check(&[]), None);
    }

    #[test]
    fn parses_a_process_start_time_from_proc_stat() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 9 0 0 0 5 6 0 0 20 0 1 0 1234 8192 1";
        assert_eq!(parse_start_time(stat), Some(Duration::from_millis(12_340)));
        assert_eq!(parse_start_time(""), None);
        assert_eq!(process_age(-1), Duration::ZERO);
    }

    #[test]
    fn a_late_probe_is_ended_before_the_next_one_starts() {
        let (begin, start) = smol::channel::bounded(1);
        let (end, ended) = smol::channel::bounded(1);
        let mut pending = PendingProbe::default();
        smol::future::block_on(async {
            let first = async move { start.recv().await };
            let first = pending.run_with_timeout(INTERVAL_MIN, first, move |value| {
                let _ = end.try_send(value);
            });
            assert_eq!(first.await, None);
            let second = pending.run_with_timeout(INTERVAL_MIN, async { 8 }, drop);
            assert_eq!(second.await, None, "it would be stuck, too");
            begin.send(7).await.expect("it is still waited for");
            let third = pending.run_with_timeout(DEFAULT_TIMEOUT, async { 9 }, drop);
            assert_eq!(third.await, Some(9));
            assert_eq!(ended.try_recv(), Ok(Ok(7)));
        });
    }

    #[test]
    fn failures_count_after_the_start_period_and_success_ends_it() {
        let check = check(&["CMD", "a"]).expect("is a check");
        let mut health = Health::default();
        let mut record = |exit_code, seconds| {
            let probe = Probe {
                exit_code,
                ..Probe::default()
            };
            let changed = check.record(&mut health, probe, Duration::from_secs(seconds));
            (changed, health.status, health.failing_streak)
        };
        assert_eq!(record(1, 1), (false, HealthStatus::Starting, 0));
        assert_eq!(record(1, 11), (false, HealthStatus::Starting, 1));
        assert_eq!(record(1, 12), (true, HealthStatus::Unhealthy, 2));
        assert_eq!(record(0, 13), (true, HealthStatus::Healthy, 0));
        assert_eq!(record(1, 14), (false, HealthStatus::Healthy, 1));
        assert_eq!(record(0, 15), (false, HealthStatus::Healthy, 0));
        assert_eq!(health.log.len(), PROBES_MAX);
    }
}
