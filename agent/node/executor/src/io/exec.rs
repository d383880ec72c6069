//! `exec`: creates, starts and inspects additional processes in running containers.
//!
//! Invariant: a start that fails gives its client an HTTP error, or an exit code other than 0.

use super::stdio;
use crate::container::index::ContainerIndex;
use crate::events::Events;
use crate::id::random_id;
use skep_backend::{AttachedIo, Exec, ExecConfig, ExecStart, TerminalSize};
use skep_base::error::{Error, Result};
use skep_base::mutex::lock;
use skep_model::ContainerId;
use skep_shim::{AttachOptions, ExecSpec, Shim};
use smol::channel::{Receiver, Sender, bounded};
use smol::stream::{self, StreamExt};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// How long a resize waits for its exec to start, as in dockerd, and how often it checks.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const START_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Maximum number of exec sessions to keep, at about 300 bytes each. Health checks and scripts
/// create many, and their exit codes are read soon or never.
const SESSIONS_MAX: usize = 1024;

/// Exit code of a command that the runtime could not start.
const EXIT_NOT_STARTED: i64 = 126;
/// The shim's exit code for a command that does not exist.
const EXIT_NOT_FOUND: i32 = 127;

#[derive(Default)]
struct SessionTable {
    sessions: BTreeMap<String, Session>,
    /// The number of sessions created so far. It orders sessions, so that the oldest is evicted
    /// first.
    count: u64,
}

struct Session {
    exec: Exec,
    sequence: u64,
    /// Whether a start has claimed the session. A session can be started only once.
    started: bool,
}

impl SessionTable {
    fn get(&mut self, id: &str) -> Result<&mut Session> {
        self.sessions
            .get_mut(id)
            .ok_or_else(|| Error::not_found(format!("No such exec instance: {id}")))
    }

    fn unstarted(&mut self, id: &str) -> Result<&mut Session> {
        let session = self.get(id)?;
        if !session.started {
            return Ok(session);
        }
        let how = if session.exec.running {
            "is already running"
        } else {
            "has already run"
        };
        Err(Error::conflict(format!("Error: Exec command {id} {how}")))
    }

    fn insert(&mut self, exec: Exec) {
        if self.sessions.len() >= SESSIONS_MAX {
            let oldest = self
                .sessions
                .iter()
                .filter(|(_, session)| !session.exec.running)
                .min_by_key(|(_, session)| session.sequence)
                .map(|(id, _)| id.clone());
            if let Some(oldest) = oldest {
                self.sessions.remove(&oldest);
            }
        }
        self.count += 1;
        let session = Session {
            sequence: self.count,
            started: false,
            exec,
        };
        self.sessions.insert(session.exec.id.clone(), session);
    }
}

/// The exec sessions of all containers. Clones share them.
#[derive(Clone)]
pub struct ExecSessions {
    containers: ContainerIndex,
    events: Events,
    table: Arc<Mutex<SessionTable>>,
}

impl ExecSessions {
    pub(crate) fn new(containers: ContainerIndex, events: Events) -> Self {
        Self {
            containers,
            events,
            table: Arc::default(),
        }
    }

    fn table(&self) -> MutexGuard<'_, SessionTable> {
        lock(&self.table)
    }

    /// Creates an exec session and returns its ID.
    pub async fn create(&self, name_or_id: &str, config: ExecConfig) -> Result<String> {
        let container = self.containers.find(name_or_id)?;
        container.lock().state.check_exec(container.id.as_str())?;
        if config.command.first().is_none_or(String::is_empty) {
            return Err(Error::invalid("No exec command specified"));
        }
        if !config.working_dir.is_empty() && !config.working_dir.starts_with('/') {
            let directory = &config.working_dir;
            return Err(Error::invalid(format!(
                "Cwd must be an absolute path, not {directory:?}"
            )));
        }
        let id = random_id()?;
        let line = config.command.join(" ");
        self.table().insert(Exec {
            id: id.clone(),
            container: container.id.clone(),
            config,
            ..Exec::default()
        });
        let extra = [("execID", id.clone())];
        self.events
            .emit(&container, &format!("exec_create: {line}"), &extra);
        Ok(id)
    }

    /// Returns an exec that can start now. One that is refused here may be started later.
    pub fn startable(&self, exec: &str) -> Result<Exec> {
        let prepared = self.table().unstarted(exec)?.exec.clone();
        let container = self.containers.find(prepared.container.as_str())?;
        container.lock().state.check_exec(container.id.as_str())?;
        Ok(prepared)
    }

    /// Starts an exec session.
    pub async fn start(&self, exec: &str, start: ExecStart) -> Result<AttachedIo> {
        let prepared = {
            let mut execs = self.table();
            let session = execs.unstarted(exec)?;
            session.started = true;
            session.exec.clone()
        };
        let result = self.spawn_exec(&prepared, start).await;
        if result.is_err() {
            // The client may have its HTTP status already, and takes a missing exit code for 0.
            let mut execs = self.table();
            let session = execs.get(exec)?;
            session.exec.exit_code.get_or_insert(EXIT_NOT_STARTED);
        }
        result
    }

    async fn spawn_exec(&self, prepared: &Exec, start: ExecStart) -> Result<AttachedIo> {
        let container = self.containers.find(prepared.container.as_str())?;
        container.lock().state.check_exec(container.id.as_str())?;
        let shim = container.lock().shim.clone();
        let shim = shim
            .ok_or_else(|| Error::conflict(format!("container {} is not running", container.id)))?;
        let started = match shim.exec(exec_spec(prepared, start)).await {
            Ok(started) => started,
            Err(failure) => {
                // As in dockerd, only a missing command has its own exit code.
                if failure.exit_code == EXIT_NOT_FOUND {
                    self.finish_exec(&prepared.id, i64::from(EXIT_NOT_FOUND));
                }
                return Err(failure.into());
            }
        };
        {
            let mut execs = self.table();
            let session = execs.get(&prepared.id)?;
            session.exec.running = true;
            session.exec.pid = u32::try_from(started.pid).unwrap_or(0);
        }
        let line = prepared.config.command.join(" ");
        let extra = [("execID", prepared.id.clone())];
        self.events
            .emit(&container, &format!("exec_start: {line}"), &extra);
        let (done_tx, done_rx) = bounded(1);
        self.watch_exec(shim, prepared.id.clone(), container.id.clone(), done_tx);
        Ok(if start.detach {
            AttachedIo::empty()
        } else {
            hold_until_exit(stdio::to_attached(started.streams), done_rx)
        })
    }

    /// Waits in the background for the command to exit. Drops `done_tx` once the exit code is
    /// recorded.
    fn watch_exec(&self, shim: Shim, exec: String, container_id: ContainerId, done_tx: Sender<()>) {
        let sessions = self.clone();
        skep_base::threads::spawn(async move {
            let code = match shim.wait_exec(&exec).await {
                Ok(code) => i64::from(code),
                Err(error) => {
                    log::warn!("exec {exec}: {error}");
                    EXIT_NOT_STARTED
                }
            };
            sessions.finish_exec(&exec, code);
            drop(done_tx);
            if let Ok(container) = sessions.containers.find(container_id.as_str()) {
                let extra = [("execID", exec), ("exitCode", code.to_string())];
                sessions.events.emit(&container, "exec_die", &extra);
            }
        })
        .detach();
    }

    fn finish_exec(&self, exec: &str, code: i64) {
        if let Ok(session) = self.table().get(exec) {
            session.exec.running = false;
            session.exec.exit_code = Some(code);
        }
    }

    pub async fn resize(&self, exec: &str, size: TerminalSize) -> Result<()> {
        // Clients resize as soon as the start's connection is upgraded.
        let deadline = Instant::now() + START_TIMEOUT;
        let container_id = loop {
            let found = self.inspect(exec)?;
            if found.running {
                break found.container;
            }
            if found.exit_code.is_some() || Instant::now() > deadline {
                return Err(Error::conflict(format!("exec {exec} is not running")));
            }
            smol::Timer::after(START_POLL_INTERVAL).await;
        };
        let shim = self
            .containers
            .find(container_id.as_str())?
            .lock()
            .shim
            .clone();
        let shim = shim
            .ok_or_else(|| Error::conflict(format!("container {container_id} is not running")))?;
        shim.resize_exec(exec, size.rows, size.columns).await
    }

    pub fn inspect(&self, exec: &str) -> Result<Exec> {
        Ok(self.table().get(exec)?.exec.clone())
    }

    /// Returns the IDs of the exec sessions that are running in a container.
    pub(crate) fn running_in(&self, container: &ContainerId) -> Vec<String> {
        let execs = self.table();
        let sessions = execs.sessions.values();
        sessions
            .filter(|session| session.exec.running && session.exec.container == *container)
            .map(|session| session.exec.id.clone())
            .collect()
    }

    /// Drops the sessions of a removed container.
    pub(crate) fn remove_all(&self, container: &ContainerId) {
        self.table()
            .sessions
            .retain(|_, session| session.exec.container != *container);
    }
}

fn exec_spec(exec: &Exec, start: ExecStart) -> ExecSpec {
    let config = &exec.config;
    let size = start.size.or(config.size).unwrap_or_default();
    let wants = |stream: bool| stream && !start.detach;
    ExecSpec {
        id: exec.id.clone(),
        args: config.command.clone(),
        env: config.env.clone(),
        user: config.user.clone(),
        working_dir: config.working_dir.clone(),
        tty: config.tty,
        privileged: config.privileged,
        attach: AttachOptions {
            stdin: wants(config.stdin),
            stdout: wants(config.stdout || (config.tty && config.stderr)),
            stderr: wants(config.stderr && !config.tty),
        },
        height: size.rows,
        width: size.columns,
    }
}

/// Delays the end of the output stream until the exit code is available.
fn hold_until_exit(attached: AttachedIo, done_rx: Receiver<()>) -> AttachedIo {
    let last = stream::once_future(async move {
        // Nothing is sent: the channel closes when the command has exited.
        let _ = done_rx.recv().await;
        stream::empty()
    })
    .flatten();
    AttachedIo {
        input: attached.input,
        output: Box::pin(attached.output.chain(last)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_are_bounded_and_running_ones_stay() {
        let mut execs = SessionTable::default();
        for number in 0..SESSIONS_MAX + 10 {
            execs.insert(Exec {
                id: format!("{number:08}"),
                running: number == 0,
                ..Exec::default()
            });
        }
        assert_eq!(execs.sessions.len(), SESSIONS_MAX);
        assert!(execs.get("00000000").is_ok());
        let message = execs.get("00000001").err().expect("forgotten").message;
        assert_eq!(message, "No such exec instance: 00000001");
    }
}
