//! Lets a task join the namespaces of another service's task, their *owner*.
//!
//! Invariant: such a task does not outlast the owner's container, whose network goes with it. Its
//! next attempt joins the next container.

use super::Executor;
use super::stop::StopOptions;
use crate::container::Container;
use skep_base::error::{Error, Result};
use skep_model::{ContainerId, HostConfig, OWNER_PREFIX, TaskId};
use skep_oci::task::SERVICE_NAME_LABEL;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// An attempt fails after this many intervals, so that the task's further steps get their turn.
const POLLS_MAX: usize = 75;

impl Executor {
    /// Replaces each mode `service:NAME` with that service's container on this node.
    pub(super) async fn resolve_owners(&self, task: &TaskId, host: &mut HostConfig) -> Result<()> {
        for mode in [
            &mut host.network_mode,
            &mut host.pid_mode,
            &mut host.ipc_mode,
        ] {
            if let Some(owner) = mode.strip_prefix(OWNER_PREFIX) {
                let what = format!("service {owner}, whose namespace it joins");
                let id = self
                    .inner
                    .observer
                    .explain(Some(task), &what, self.wait_for_owner(owner))
                    .await?;
                *mode = format!("container:{id}");
            }
        }
        Ok(())
    }

    async fn wait_for_owner(&self, owner: &str) -> Result<ContainerId> {
        for _ in 0..POLLS_MAX {
            let running = self
                .inner
                .containers
                .all()
                .into_iter()
                .filter_map(|container| {
                    let inner = container.lock();
                    let service = inner.record.create.config.labels.get(SERVICE_NAME_LABEL)?;
                    (service == owner && inner.record.task.is_some() && inner.state.is_running())
                        .then(|| (inner.record.created, container.id.clone()))
                });
            if let Some((_, id)) = running.max() {
                return Ok(id);
            }
            smol::Timer::after(POLL_INTERVAL).await;
        }
        Err(Error::conflict(format!(
            "service {owner}, whose namespace this task joins, does not run on this node: see \"service ps {owner}\""
        )))
    }

    /// Stops a task's container once one of its owners has exited. Sets `is_stopped` before that.
    pub(super) async fn stop_with_owners(
        &self,
        container: &Arc<Container>,
        is_stopped: &AtomicBool,
    ) {
        let mut exited: Option<smol::future::Boxed<()>> = None;
        for id in owners(container) {
            let shim = self
                .inner
                .containers
                .find(&id)
                .ok()
                .and_then(|it| it.lock().shim.clone());
            let next = async move {
                if let Some(shim) = shim {
                    shim.wait().await;
                }
            };
            exited = Some(match exited {
                Some(earlier) => Box::pin(smol::future::or(earlier, next)),
                None => Box::pin(next),
            });
        }
        let Some(exited) = exited else { return };
        exited.await;
        let _serial = container.op_lock.lock().await;
        is_stopped.store(true, Ordering::Relaxed);
        if let Err(error) = self.stop_locked(container, StopOptions::default()).await {
            log::warn!("container {}: {error}", container.id);
        }
    }
}

/// Returns the IDs of the containers whose namespaces a task's container has joined.
fn owners(container: &Container) -> Vec<String> {
    let record = &container.lock().record;
    let host = &record.create.host;
    let modes = [&host.network_mode, &host.pid_mode, &host.ipc_mode].into_iter();
    let ids = modes.filter_map(|mode| mode.strip_prefix("container:"));
    ids.filter(|_| record.task.is_some())
        .map(str::to_owned)
        .collect()
}
