//! Keeps the catalogue configs of tasks up to date, and tells the tasks of changes.
//!
//! Each container with such a config has one [`Follower`], from its creation to its exit. The
//! follower gets the task's catalogue from the daemon. `files` renders and writes, `process` checks
//! that a signal can be handled, and `skep_control::catalog::reload` decides.

mod files;
mod process;

pub(crate) use files::Manifest;

use crate::cluster_requests::{CatalogUpdate, ClusterClient, agent_stopping};
use crate::container::Container;
use crate::container::record::Status;
use crate::events::Events;
use crate::observations::Observer;
use crate::secrets::{LivePaths, SecretStore};
use crate::step_queues::StepQueues;
use files::{LiveFiles, Refreshed};
use skep_base::clock::monotonic;
use skep_base::clock::with_timeout;
use skep_base::error::Result;
use skep_base::mutex::lock;
use skep_base::threads::{spawn, unblock};
use skep_control::catalog::reload::{Reload, RenderStatus, SignalGate};
use skep_model::TaskId;
use smol::Timer;
use smol::channel::Receiver;
use smol::future::FutureExt as _;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Interval between attempts to send a signal that is due.
const SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Delay before a failed write is repeated.
const WRITE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Starts the followers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LiveConfigs {
    secrets: SecretStore,
    cluster: ClusterClient,
    steps: StepQueues,
    events: Events,
    observer: Observer,
    /// Held while rendering, so that templates take at most one core and one template's memory.
    render_lock: Arc<smol::lock::Mutex<()>>,
}

impl LiveConfigs {
    pub(crate) fn new(
        secrets: SecretStore,
        cluster: ClusterClient,
        steps: StepQueues,
        events: Events,
        observer: Observer,
    ) -> Self {
        Self {
            secrets,
            cluster,
            steps,
            events,
            observer,
            render_lock: Arc::default(),
        }
    }

    /// Renders the configs of a container that has not started, and follows the catalogue from
    /// then on. Waits for the catalogue for as long as the task is desired.
    pub(crate) async fn start(&self, container: &Arc<Container>, manifest: Manifest) -> Result<()> {
        let task = manifest.task.task.clone();
        let updates = self.cluster.follow_catalog(&task).await;
        let received = async { updates.recv().await.map_err(|_| agent_stopping()) };
        let cancelled = async { Err(self.steps.wait_until_cancelled(&task).await) };
        let what = "the service catalogue from a manager";
        let first = self
            .observer
            .explain(Some(&task), what, received.or(cancelled));
        let first = first.await?;
        let paths = self.secrets.live_paths(container.id.as_str());
        let _guard = self.render_lock.lock().await;
        let files = unblock(move || LiveFiles::create(paths, manifest, &first.catalog)).await?;
        let follower = self.follower(container.clone(), task, files);
        spawn(follower.run(updates)).detach();
        Ok(())
    }

    /// Follows the catalogue for a container of an earlier agent, if it has such configs.
    pub(crate) fn resume(&self, container: Arc<Container>) {
        let task = {
            let record = &container.lock().record;
            record.task.clone().filter(|_| !record.files.is_empty())
        };
        let Some(task) = task else { return };
        let configs = self.clone();
        let paths = self.secrets.live_paths(container.id.as_str());
        let resumed = async move {
            match unblock(move || LiveFiles::open(paths)).await {
                Ok(None) => {}
                Ok(Some(files)) => {
                    let updates = configs.cluster.follow_catalog(&task).await;
                    configs.follower(container, task, files).run(updates).await;
                }
                Err(error) => {
                    log::error!("task {task}: its configs are no longer updated: {error}");
                    let status = RenderStatus {
                        error: error.message,
                        wants_replacement: false,
                    };
                    configs.cluster.report_render(&task, status).await;
                }
            }
        };
        spawn(resumed).detach();
    }

    fn follower(&self, container: Arc<Container>, task: TaskId, files: LiveFiles) -> Follower {
        Follower {
            paths: self.secrets.live_paths(container.id.as_str()),
            configs: self.clone(),
            container,
            task,
            files: Arc::new(Mutex::new(files)),
            state: Refreshed::default(),
            gate: SignalGate::default(),
            reported: None,
        }
    }
}

/// Updates the configs of one container.
struct Follower {
    configs: LiveConfigs,
    container: Arc<Container>,
    task: TaskId,
    paths: LivePaths,
    files: Arc<Mutex<LiveFiles>>,
    state: Refreshed,
    gate: SignalGate,
    reported: Option<RenderStatus>,
}

impl Follower {
    /// Returns when the container has exited or is removed.
    async fn run(self, updates: Receiver<CatalogUpdate>) {
        let exit = self.container.next_exit();
        let has_ended = {
            let inner = self.container.lock();
            !inner.awaits_start() && !inner.state.is_running()
        };
        if !has_ended {
            let exited = async { drop(exit.recv().await) };
            exited.or(self.follow(updates)).await;
        }
    }

    async fn follow(mut self, updates: Receiver<CatalogUpdate>) {
        let Ok(mut update) = updates.recv().await else {
            return;
        };
        let mut is_stale = true;
        loop {
            let started = Instant::now();
            if is_stale {
                self.refresh(update.clone()).await;
            }
            let took = started.elapsed();
            self.reload(update.reload).await;
            self.report(update.reload).await;
            // Rest for as long, so that an expensive template takes at most half a core.
            Timer::after(took).await;
            let awaits_signal =
                self.state.is_reload_due && matches!(update.reload, Reload::Signal(_));
            let next = match (self.state.should_retry, awaits_signal) {
                (true, _) => with_timeout(WRITE_RETRY_DELAY, updates.recv()).await,
                (_, true) => with_timeout(SIGNAL_POLL_INTERVAL, updates.recv()).await,
                _ => Some(updates.recv().await),
            };
            is_stale = next.is_some() || self.state.should_retry;
            match next {
                Some(Ok(next)) => update = next,
                Some(Err(_)) => return,
                None => {}
            }
        }
    }

    async fn refresh(&mut self, update: CatalogUpdate) {
        let files = self.files.clone();
        let _guard = self.configs.render_lock.lock().await;
        let refreshed = unblock(move || {
            let mut files = lock(&files);
            files.refresh(&update.catalog, update.reload)
        });
        self.state = refreshed.await;
    }

    /// Sends the signal if it is due and can be handled. A process that starts after this check
    /// reads the new files, and needs no reload.
    async fn reload(&mut self, reload: Reload) {
        if !self.state.is_reload_due {
            return;
        }
        let has_started = {
            let inner = self.container.lock();
            inner.is_starting || !inner.awaits_start()
        };
        let is_done = match reload {
            _ if !has_started => true,
            Reload::Never => true,
            Reload::Signal(signal) => self.signal(signal).await,
            Reload::Restart => false,
        };
        if is_done {
            self.state.is_reload_due = false;
            // If this fails, the task gets one reload too many.
            let _ = std::fs::remove_file(self.paths.reload_mark());
        }
    }

    /// Returns true if the signal was sent. A container that is starting, paused or being stopped
    /// gets none.
    async fn signal(&mut self, signal: i32) -> bool {
        let Some(_guard) = self.container.op_lock.try_lock() else {
            return false;
        };
        let (shim, pid) = {
            let inner = self.container.lock();
            let is_running = inner.state.status == Status::Running;
            (inner.shim.clone().filter(|_| is_running), inner.state.pid)
        };
        let Some(shim) = shim else { return false };
        let process = unblock(move || process::examine(pid, signal)).await;
        if !process.is_some_and(|(since, handler)| self.gate.admit(monotonic(), since, handler)) {
            return false;
        }
        if let Err(error) = shim.signal(signal, false).await {
            log::debug!("task {}: signal {signal}: {error}", self.task);
            return false;
        }
        let attributes = [("signal", signal.to_string())];
        self.configs
            .events
            .emit(&self.container, "kill", &attributes);
        true
    }

    async fn report(&mut self, reload: Reload) {
        let status = RenderStatus {
            error: self.state.error.clone().unwrap_or_default(),
            wants_replacement: self.state.is_reload_due && reload == Reload::Restart,
        };
        if self.reported.as_ref() == Some(&status) {
            return;
        }
        if !status.error.is_empty() {
            log::warn!("task {} keeps its file: {}", self.task, status.error);
        }
        self.reported = Some(status.clone());
        self.configs.cluster.report_render(&self.task, status).await;
    }
}
