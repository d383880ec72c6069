//! Resource usage and process list of a running container.

use super::Executor;
use crate::backend::Stats;
use crate::error::{Error, Result};
use crate::shim::{cgroup, stats};
use skep_control::model::TaskId;
use skep_control::worker::Observation;

impl Executor {
    /// Returns the PIDs of a container's processes, in the host's PID namespace.
    pub(crate) async fn pids(&self, name_or_id: &str) -> Result<Vec<u32>> {
        let container = self.find(name_or_id)?;
        {
            let inner = container.lock();
            if !inner.state.is_running() {
                return Err(Error::conflict(format!(
                    "container {} is not running",
                    container.id
                )));
            }
        }
        self.emit(&container, "top", &[]);
        let group = self.cgroup(&container.lock().record);
        let pids = crate::threads::unblock(move || cgroup::pids(&group)).await?;
        Ok(pids
            .into_iter()
            .filter_map(|pid| u32::try_from(pid).ok())
            .collect())
    }

    /// Returns a task's resource usage, or `None` if it is not running.
    pub(super) async fn usage(&self, task: TaskId) -> Option<Observation> {
        let container = self.task_container(&task)?;
        let (group, pid) = {
            let inner = container.lock();
            (self.cgroup(&inner.record), inner.state.pid)
        };
        if pid == 0 {
            return None;
        }
        let usage = crate::threads::unblock(move || stats::usage(&group, pid)).await;
        Some(Observation::Used { task, usage })
    }

    /// Returns one stats sample. As in Docker, it is all zero if the container is not running.
    pub(crate) async fn stats(&self, name_or_id: &str) -> Result<Stats> {
        let container = self.find(name_or_id)?;
        let (group, pid) = {
            let inner = container.lock();
            (
                self.cgroup(&inner.record),
                i32::try_from(inner.state.pid).unwrap_or(0),
            )
        };
        let sample = match pid {
            0 => Stats::default(),
            pid => crate::threads::unblock(move || stats::read(&group, pid)).await,
        };
        Ok(Stats {
            read: super::now(),
            ..sample
        })
    }
}
