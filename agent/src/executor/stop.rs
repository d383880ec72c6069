//! Stops, kills, restarts and pauses containers.

use super::Executor;
use super::container::{By, Container};
use super::record::Status;
use super::signal::{self, KILL, TERM};
use crate::disk::{self, Durability};
use crate::error::{Error, Kind, Result};
use crate::shim::cgroup;
use skep_control::worker::Observation;
use smol::future::FutureExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Default time between the stop signal and SIGKILL.
const GRACE_SECONDS: i64 = 10;
/// Timeout for a process to exit after SIGKILL. A process that is stuck in the kernel, for example
/// on a dead NFS server, is then reported as an error.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Options for stopping a container.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stopping<'a> {
    /// If empty, the container's stop signal is used.
    pub(super) signal: &'a str,
    /// `None` uses the container's stop timeout. A negative value waits forever.
    pub(super) grace_ms: Option<i64>,
}

impl Executor {
    /// Stops a container at a user's request. Returns when its process has exited.
    pub(crate) async fn stop(
        &self,
        wanted: &str,
        signal: &str,
        grace_seconds: Option<i64>,
    ) -> Result<()> {
        let container = self.find(wanted)?;
        let _serial = container.serial.lock().await;
        if container.life().state.status.is_restarting() {
            return self.give_up_restart(&container).await;
        }
        if !container.life().state.is_running() {
            return Err(Error::not_modified("container is already stopped"));
        }
        self.by_user(&container).await;
        let grace_ms = grace_seconds.map(|seconds| seconds.saturating_mul(1000));
        self.stop_locked(&container, Stopping { signal, grace_ms })
            .await?;
        self.tell(&container, "stop", &[]);
        Ok(())
    }

    /// Stops a container that is waiting to restart, by cancelling the restart.
    async fn give_up_restart(&self, container: &Arc<Container>) -> Result<()> {
        container.life().state.status = Status::Exited;
        self.by_user(container).await;
        self.observe(Observation::LocalForgotten {
            container: container.id.clone(),
        })
        .await;
        self.tell(container, "stop", &[]);
        Ok(())
    }

    /// Records that a user stopped the container, so that its restart policy does not apply. A
    /// write error does not prevent the stop, because this container may be what fills the disk.
    async fn by_user(&self, container: &Arc<Container>) {
        let durability = {
            let mut life = container.life();
            life.state.stopped_by_user = true;
            match life.record.create.host.restart_policy.name.as_str() {
                "" | "no" => return,
                _ => life.durability(),
            }
        };
        let container = container.clone();
        crate::threads::unblock(move || {
            if let Err(error) = container.save_state(durability) {
                let id = &container.id;
                log::error!(
                    "container {id}: the next start of the agent may bring it back: {error}"
                );
            }
        })
        .await;
    }

    /// Sends the stop signal, waits for the grace period, then kills. The caller must hold
    /// `serial`.
    pub(super) async fn stop_locked(
        &self,
        container: &Arc<Container>,
        stopping: Stopping<'_>,
    ) -> Result<()> {
        let (own_signal, own_grace) = {
            let life = container.life();
            let config = &life.record.create.config;
            (config.stop_signal.clone(), config.stop_timeout)
        };
        let signal = match (stopping.signal, own_signal.as_str()) {
            ("", "") => TERM,
            ("", own) => signal::parse(own).unwrap_or(TERM),
            (asked, _) => signal::parse(asked)?,
        };
        let own_ms = own_grace.unwrap_or(GRACE_SECONDS).saturating_mul(1000);
        let grace_ms = stopping.grace_ms.unwrap_or(own_ms);
        // Register before signalling, because the exit may be immediate.
        let exit = container.next_exit();
        if !container.life().state.is_running() {
            return Ok(());
        }
        match self.signal(container, signal).await {
            Ok(()) => {}
            // The process has already exited.
            Err(error) if error.kind == Kind::NotFound => {}
            Err(error) => return Err(error),
        }
        let Ok(grace_ms) = u64::try_from(grace_ms) else {
            let _ = exit.recv().await;
            return Ok(());
        };
        if within(Duration::from_millis(grace_ms), exit.recv())
            .await
            .is_some()
        {
            return Ok(());
        }
        self.kill_locked(container).await
    }

    /// Sends SIGKILL and waits for the exit. The caller must hold `serial`.
    pub(super) async fn kill_locked(&self, container: &Arc<Container>) -> Result<()> {
        let exit = container.next_exit();
        if !container.life().state.is_running() {
            return Ok(());
        }
        match self.signal(container, KILL).await {
            Err(error) if error.kind != Kind::NotFound => return Err(error),
            _ => {}
        }
        match within(KILL_TIMEOUT, exit.recv()).await {
            Some(_) => Ok(()),
            None => Err(Error::internal(format!(
                "cannot kill container {}: its process did not end within {} s of SIGKILL; it is stuck in the kernel",
                container.id,
                KILL_TIMEOUT.as_secs()
            ))),
        }
    }

    /// Sends a signal. A paused container is unpaused so that it can receive it.
    async fn signal(&self, container: &Arc<Container>, signal: i32) -> Result<()> {
        let (shim, paused) = {
            let life = container.life();
            (life.shim.clone(), life.state.status == Status::Paused)
        };
        let shim = shim.ok_or_else(|| Error::not_found("its process is gone"))?;
        shim.signal(signal, false).await?;
        self.tell(container, "kill", &[("signal", signal.to_string())]);
        if paused {
            self.freeze(container, false).await?;
        }
        Ok(())
    }

    /// Handles `docker kill`. Takes no lock, so that it works on a container that is being stopped.
    pub(crate) async fn kill(&self, wanted: &str, signal: &str) -> Result<()> {
        let container = self.find(wanted)?;
        let number = match signal {
            "" => KILL,
            text => signal::parse(text)?,
        };
        {
            let life = container.life();
            life.state.check_kill(container.id.as_str())?;
        }
        self.by_user(&container).await;
        if number != KILL {
            return self.signal(&container, number).await;
        }
        let exit = container.next_exit();
        match self.signal(&container, KILL).await {
            Err(error) if error.kind != Kind::NotFound => return Err(error),
            _ => {}
        }
        // Like Docker, wait for the exit, but only for a limited time.
        let _ = within(KILL_TIMEOUT, exit.recv()).await;
        Ok(())
    }

    /// Stops the container if it is running, and starts it again.
    pub(crate) async fn restart(
        &self,
        wanted: &str,
        signal: &str,
        grace_seconds: Option<i64>,
    ) -> Result<()> {
        let container = self.find(wanted)?;
        let _serial = container.serial.lock().await;
        // Validate the signal before anything is stopped.
        if !signal.is_empty() {
            signal::parse(signal)?;
        }
        let ran = container.life().state.is_running();
        container.life().stays = true;
        let grace_ms = grace_seconds.map(|seconds| seconds.saturating_mul(1000));
        let stopped = self
            .stop_locked(&container, Stopping { signal, grace_ms })
            .await;
        container.life().stays = false;
        stopped?;
        if ran {
            self.tell(&container, "stop", &[]);
        }
        self.start_locked(&container, By::User).await?;
        self.tell(&container, "restart", &[]);
        Ok(())
    }

    pub(crate) async fn pause(&self, wanted: &str) -> Result<()> {
        let container = self.find(wanted)?;
        self.pause_as(&container, false).await
    }

    /// Pauses a container temporarily, until [`Self::go_on`]. If this agent exits first, the next
    /// one resumes the container.
    pub(super) async fn hold(&self, container: &Arc<Container>) -> Result<()> {
        self.pause_as(container, true).await
    }

    /// Ends a temporary pause. Does nothing if a user has unpaused the container since, even if
    /// they paused it again.
    pub(super) async fn go_on(&self, container: &Arc<Container>) -> Result<()> {
        let _serial = container.serial.lock().await;
        match self.held_mark(container).exists() {
            true => self.freeze(container, false).await,
            false => Ok(()),
        }
    }

    /// Returns the path of the marker file that exists during a temporary pause. It is deleted with
    /// the run directory.
    pub(super) fn held_mark(&self, container: &Container) -> PathBuf {
        self.run_folder(container.id.as_str()).join("held")
    }

    async fn pause_as(&self, container: &Arc<Container>, is_held: bool) -> Result<()> {
        let _serial = container.serial.lock().await;
        container.life().state.pause(container.id.as_str())?;
        let group = self.cgroup(&container.life().record);
        let mark = self.held_mark(container);
        let paused = crate::threads::unblock(move || {
            // Write the marker first: the agent could be killed right after the freeze.
            if is_held {
                disk::write(&mark, b"", Durability::Cached)?;
            }
            cgroup::freeze(&group, true)
        });
        if let Err(error) = paused.await {
            // Undo the freeze, or processes blocked on a slow disk would freeze once it responds.
            let _ = self.thaw(container).await;
            let mut life = container.life();
            // Do not mark it as running if it has exited in the meantime.
            life.state.check_kill(container.id.as_str())?;
            life.state.status = Status::Running;
            return Err(error);
        }
        container.keep_state().await;
        self.tell(container, "pause", &[]);
        Ok(())
    }

    pub(crate) async fn unpause(&self, wanted: &str) -> Result<()> {
        let container = self.find(wanted)?;
        let _serial = container.serial.lock().await;
        self.freeze(&container, false).await?;
        Ok(())
    }

    async fn freeze(&self, container: &Arc<Container>, frozen: bool) -> Result<()> {
        debug_assert!(!frozen, "pause checks first");
        container
            .life()
            .state
            .clone()
            .unpause(container.id.as_str())?;
        self.thaw(container).await?;
        // If the container was killed and has exited in the meantime, there is nothing to save.
        if container
            .life()
            .state
            .unpause(container.id.as_str())
            .is_ok()
        {
            container.keep_state().await;
        }
        self.tell(container, "unpause", &[]);
        Ok(())
    }

    async fn thaw(&self, container: &Container) -> Result<()> {
        let group = self.cgroup(&container.life().record);
        let mark = self.held_mark(container);
        crate::threads::unblock(move || thaw(&group, &mark)).await
    }

    /// Stops all containers, for `--drain-on-exit` or a host shutdown. This does not count as a
    /// user's stop, so restart policies apply when the next agent starts. Tasks are marked as
    /// `cut_off`.
    pub(crate) async fn stop_all(&self) {
        let mut running = self.all();
        running.retain(|container| container.life().state.is_running());
        // Mark all of them first, because stopping one container may make another exit.
        let marks: Vec<_> = running
            .iter()
            .cloned()
            .map(|container| crate::threads::unblock(move || cut_off(&container)))
            .collect();
        for mark in marks {
            mark.await;
        }
        let stopping: Vec<_> = running
            .into_iter()
            .map(|container| {
                let executor = self.clone();
                crate::threads::spawn(async move {
                    let _serial = container.serial.lock().await;
                    container.life().stays = true;
                    if let Err(error) = executor.stop_locked(&container, Stopping::default()).await
                    {
                        log::error!("container {}: {error}", container.id);
                    }
                })
            })
            .collect();
        for task in stopping {
            task.await;
        }
    }
}

/// Thaws a container's cgroup and removes its temporary pause marker.
pub(super) fn thaw(group: &Path, mark: &Path) -> Result<()> {
    cgroup::freeze(group, false)?;
    let _ = std::fs::remove_file(mark);
    Ok(())
}

/// Marks a task's run as interrupted by the agent. Otherwise a task that exits with 0 on its stop
/// signal would count as completed.
fn cut_off(container: &Container) {
    {
        let mut life = container.life();
        if life.record.task.is_none() || !life.state.is_running() {
            return;
        }
        life.state.cut_off = true;
    }
    if let Err(error) = container.save_state(Durability::Synced) {
        log::error!(
            "container {}: failed to save its state: {error}",
            container.id
        );
    }
}

/// Runs `future` with a timeout. Returns `None` if the timeout expires first.
pub(super) async fn within<T>(time: Duration, future: impl Future<Output = T>) -> Option<T> {
    let value = async { Some(future.await) };
    let late = async {
        smol::Timer::after(time).await;
        None
    };
    value.or(late).await
}
