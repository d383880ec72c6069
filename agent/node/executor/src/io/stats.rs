//! Resource usage and process list of a running container.

use crate::container::index::ContainerIndex;
use crate::events::Events;
use crate::paths::Paths;
use crate::time::now;
use skep_backend::Stats;
use skep_base::error::{Error, Result};
use skep_control::worker::Observation;
use skep_model::TaskId;
use skep_shim::cgroup::{self, stats};

/// Reads the cgroups of containers.
pub struct StatsReader {
    containers: ContainerIndex,
    events: Events,
    paths: Paths,
}

impl StatsReader {
    pub(crate) fn new(containers: ContainerIndex, events: Events, paths: Paths) -> Self {
        Self {
            containers,
            events,
            paths,
        }
    }

    /// Returns the PIDs of a container's processes, in the host's PID namespace.
    pub async fn pids(&self, name_or_id: &str) -> Result<Vec<u32>> {
        let container = self.containers.find(name_or_id)?;
        {
            let inner = container.lock();
            if !inner.state.is_running() {
                return Err(Error::conflict(format!(
                    "container {} is not running",
                    container.id
                )));
            }
        }
        self.events.emit(&container, "top", &[]);
        let group = self.paths.cgroup(&container.lock().record);
        let pids = skep_base::threads::unblock(move || cgroup::pids(&group)).await?;
        Ok(pids
            .into_iter()
            .filter_map(|pid| u32::try_from(pid).ok())
            .collect())
    }

    /// Returns a task's resource usage, or `None` if it is not running.
    pub(crate) async fn usage(&self, task: TaskId) -> Option<Observation> {
        let container = self.containers.owned_by(&task)?;
        let (group, pid) = {
            let inner = container.lock();
            (self.paths.cgroup(&inner.record), inner.state.pid)
        };
        if pid == 0 {
            return None;
        }
        let usage = skep_base::threads::unblock(move || stats::usage(&group, pid)).await;
        Some(Observation::Used { task, usage })
    }

    /// Returns one stats sample. As in Docker, it is all zero if the container is not running.
    pub async fn sample(&self, name_or_id: &str) -> Result<Stats> {
        let container = self.containers.find(name_or_id)?;
        let (group, pid) = {
            let inner = container.lock();
            (
                self.paths.cgroup(&inner.record),
                i32::try_from(inner.state.pid).unwrap_or(0),
            )
        };
        let sample = match pid {
            0 => Stats::default(),
            pid => skep_base::threads::unblock(move || stats::read(&group, pid)).await,
        };
        Ok(Stats {
            read: now(),
            ..sample
        })
    }
}
