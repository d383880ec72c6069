//! Coordinates registry pulls. If no node has an image, one of the nodes that need it pulls it. The
//! others wait and then download it from that node.

use super::Puller;
use skep_base::error::Result;
use skep_base::threads::BackgroundDrop;
use skep_control::distribution::pull_lease::{PullDirective, PullStatus, REPORT_INTERVAL_MS};
use skep_control::worker::Observation;
use skep_images::Platform;
use skep_model::{Labels, TaskId};
use skep_oci::task::SERVICE_ID_LABEL;
use smol::Timer;
use smol::future::or;
use smol::lock::{Semaphore, SemaphoreGuard};
use std::time::Duration;

const REPORT_INTERVAL: Duration = Duration::from_millis(REPORT_INTERVAL_MS);
/// Number of consecutive unanswered queries after which a waiting node pulls the image itself.
/// Electing a new leader takes much less time.
const UNANSWERED_MAX: u32 = 5;

impl Puller {
    /// Obtains a task's image, by pulling it here or from the node that the leader chose to pull
    /// it. `permit` is a permit from this node's pull semaphore.
    pub(super) async fn pull_with_lease(
        &self,
        task: &TaskId,
        name: &str,
        registry: &str,
        labels: &Labels,
        permit: SemaphoreGuard<'_>,
    ) -> Result<()> {
        // Key on service and platform too: credentials differ by service, and layers by platform.
        let service = labels.get(SERVICE_ID_LABEL).map_or("", String::as_str);
        let image = format!("{name} {service} {}", Platform::host());
        let Some(_permit) = self.wait_for_peer_pull(task, name, &image, permit).await? else {
            return Ok(());
        };
        let pulled = or(
            self.pull(task, name, registry, labels),
            self.renew_pull_lease(&image),
        )
        .await;
        let status = match pulled {
            Ok(()) => PullStatus::Has,
            Err(_) => PullStatus::Failed,
        };
        let cluster = self.images.cluster.clone();
        let report = async move { cluster.report_pull_status(&image, status).await };
        skep_base::threads::spawn(report).detach();
        pulled
    }

    /// Waits while another node pulls the image, then downloads it from that node. Returns a pull
    /// permit if this node must pull the image itself.
    async fn wait_for_peer_pull<'a>(
        &'a self,
        task: &TaskId,
        name: &str,
        image: &str,
        permit: SemaphoreGuard<'a>,
    ) -> Result<Option<SemaphoreGuard<'a>>> {
        let query = |is_first: bool| async move {
            let decision = self
                .images
                .cluster
                .report_pull_status(image, PullStatus::Wants)
                .await;
            if is_first && decision == Some(PullDirective::Wait) {
                let task = task.clone();
                let message = format!("another node is pulling {name}");
                self.images
                    .observer
                    .observe(Observation::Preparing { task, message })
                    .await;
            }
            decision
        };
        let awaited =
            async { Ok(await_decision(&self.state.permits, permit, REPORT_INTERVAL, query).await) };
        let cancelled = async { Err(self.images.steps.wait_until_cancelled(task).await) };
        let (decision, permit) = or(awaited, cancelled).await?;
        if decision != PullDirective::Take {
            return Ok(Some(permit));
        }
        drop(permit);
        match self.images.resolve_image(name, None, Some(task)).await {
            Ok((_, hold)) => {
                drop(BackgroundDrop::new(hold));
                Ok(None)
            }
            Err(error) if self.images.steps.is_superseded(task) => Err(error),
            Err(error) => {
                log::info!("image {name} does not come from the node that pulled it: {error}");
                self.acquire_pull_permit(task).await.map(Some)
            }
        }
    }

    /// Periodically reports to the leader that this node is still pulling. Never resolves.
    async fn renew_pull_lease(&self, image: &str) -> Result<()> {
        loop {
            Timer::after(REPORT_INTERVAL).await;
            self.images
                .cluster
                .report_pull_status(image, PullStatus::Wants)
                .await;
        }
    }
}

/// Polls the leader until the decision is no longer `Wait`. Releases the permit between
/// polls, because other tasks may have been chosen to pull their images.
async fn await_decision<'a, F: Future<Output = Option<PullDirective>>>(
    permits: &'a Semaphore,
    mut permit: SemaphoreGuard<'a>,
    interval: Duration,
    query: impl Fn(bool) -> F,
) -> (PullDirective, SemaphoreGuard<'a>) {
    let mut decision = query(true).await.unwrap_or(PullDirective::Pull);
    let mut unanswered = 0;
    while decision == PullDirective::Wait {
        drop(permit);
        Timer::after(interval).await;
        permit = permits.acquire().await;
        let response = query(false).await;
        unanswered = if response.is_none() {
            unanswered + 1
        } else {
            0
        };
        decision = match response {
            Some(decision) => decision,
            None if unanswered < UNANSWERED_MAX => PullDirective::Wait,
            None => PullDirective::Pull,
        };
    }
    (decision, permit)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::ready;
    use std::sync::Mutex;

    #[test]
    fn waiting_for_another_node_releases_the_pull_permit() {
        let permits = Semaphore::new(1);
        let permit = permits.try_acquire().expect("it is free");
        let waiting = async {
            let query = |_| ready(Some(PullDirective::Wait));
            drop(await_decision(&permits, permit, REPORT_INTERVAL, query).await);
            false
        };
        let other = async { permits.try_acquire().is_some() };
        assert!(smol::future::block_on(or(waiting, other)));
    }

    #[test]
    fn waiting_survives_a_leader_change_but_ends_without_a_leader() {
        let after = |responses: &[Option<PullDirective>]| {
            let permits = Semaphore::new(1);
            let permit = permits.try_acquire().expect("it is free");
            let responses = Mutex::new(responses.iter().copied());
            let query = |_| ready(responses.lock().expect("one asks").next().flatten());
            smol::future::block_on(await_decision(&permits, permit, Duration::ZERO, query)).0
        };
        let wait = Some(PullDirective::Wait);
        let take = Some(PullDirective::Take);
        assert_eq!(after(&[wait, None, wait, None, take]), PullDirective::Take);
        assert_eq!(after(&[wait]), PullDirective::Pull, "nobody leads");
        assert_eq!(after(&[None, take]), PullDirective::Pull, "nobody pulls");
    }
}
