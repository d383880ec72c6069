//! Lets a task join the namespaces, or mount the volumes, of another service's task, their *owner*.
//!
//! Invariant: a task in its namespaces does not outlast the owner's container, whose network goes with it. Its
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
        let observer = &self.inner.observer;
        for mode in [
            &mut host.network_mode,
            &mut host.pid_mode,
            &mut host.ipc_mode,
        ] {
            if let Some(owner) = mode.strip_prefix(OWNER_PREFIX) {
                let what = format!("service {owner}, whose namespace it joins");
                let found = self.wait_for_owner(owner, true);
                let id = observer.explain(Some(task), &what, found).await?;
                *mode = format!("container:{id}");
            }
        }
        for source in &mut host.volumes_from {
            let named = source.strip_prefix(OWNER_PREFIX);
            if let Some((owner, mode)) = named.and_then(|named| named.split_once(':')) {
                let what = format!("service {owner}, whose volumes it mounts");
                let found = self.wait_for_owner(owner, false);
                let id = observer.explain(Some(task), &what, found).await?;
                *source = format!("{id}:{mode}");
            }
        }
        Ok(())
    }

    async fn wait_for_owner(&self, owner: &str, must_run: bool) -> Result<ContainerId> {
        for _ in 0..POLLS_MAX {
            let running = self
                .inner
                .containers
                .all()
                .into_iter()
                .filter_map(|container| {
                    let inner = container.lock();
                    let service = inner.record.create.config.labels.get(SERVICE_NAME_LABEL)?;
                    let runs = inner.state.is_running();
                    (service == owner && inner.record.task.is_some() && (runs || !must_run))
                        .then(|| (runs, inner.record.created, container.id.clone()))
                });
            if let Some((.., id)) = running.max() {
                return Ok(id);
            }
            smol::Timer::after(POLL_INTERVAL).await;
        }
        Err(Error::conflict(format!(
            "service {owner}, which this container needs beside it, does not run on this board: start that service"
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
