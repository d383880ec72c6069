//! Coordinates registry pulls. If no node has an image, one of the nodes that need it pulls it. The
//! others wait and then download it from that node.

use super::Executor;
use super::cluster_requests::Ask;
use crate::error::Result;
use crate::oci::task::SERVICE_ID_LABEL;
use crate::threads::EndsElsewhere;
use skep_control::model::{Labels, TaskId};
use skep_control::pulls::{SAY_EVERY_MS, Said, Turn};
use skep_control::worker::Observation;
use skep_images::Platform;
use smol::Timer;
use smol::channel::bounded;
use smol::future::or;
use smol::lock::{Semaphore, SemaphoreGuard};
use std::time::Duration;

const SAY_EVERY: Duration = Duration::from_millis(SAY_EVERY_MS);
/// Number of consecutive unanswered queries after which a waiting node pulls the image itself.
/// Electing a new leader takes much less time.
const UNHEARD_MAX: u32 = 5;

impl Executor {
    /// Obtains a task's image, by pulling it here or from the node that the leader chose to pull
    /// it. `place` is a permit from this node's pull semaphore.
    pub(super) async fn pull_in_turn(
        &self,
        task: &TaskId,
        name: &str,
        registry: &str,
        labels: &Labels,
        place: SemaphoreGuard<'_>,
    ) -> Result<()> {
        // Key on service and platform too: credentials differ by service, and layers by platform.
        let service = labels.get(SERVICE_ID_LABEL).map_or("", String::as_str);
        let image = format!("{name} {service} {}", Platform::host());
        let Some(_place) = self.take_after(task, name, &image, place).await? else {
            return Ok(());
        };
        let pulled = or(
            self.pull(task, name, registry, labels),
            self.keep_turn(&image),
        )
        .await;
        let said = match pulled {
            Ok(()) => Said::Has,
            Err(_) => Said::Failed,
        };
        let executor = self.clone();
        let telling = async move { executor.turn(&image, said).await };
        crate::threads::spawn(telling).detach();
        pulled
    }

    /// Waits while another node pulls the image, then downloads it from that node. Returns a pull
    /// permit if this node must pull the image itself.
    async fn take_after<'a>(
        &'a self,
        task: &TaskId,
        name: &str,
        image: &str,
        place: SemaphoreGuard<'a>,
    ) -> Result<Option<SemaphoreGuard<'a>>> {
        let ask = |is_first: bool| async move {
            let turn = self.turn(image, Said::Wants).await;
            if is_first && turn == Some(Turn::Wait) {
                let (task, message) = (task.clone(), format!("another node is pulling {name}"));
                self.observe(Observation::Preparing { task, message }).await;
            }
            turn
        };
        let awaited = async { Ok(await_turn(self.pull_places(), place, SAY_EVERY, ask).await) };
        let unwanted = async { Err(self.overtaken(task).await) };
        let (turn, place) = or(awaited, unwanted).await?;
        if turn != Turn::Take {
            return Ok(Some(place));
        }
        drop(place);
        match self.resolve_image(name, None, Some(task)).await {
            Ok((_, hold)) => {
                drop(EndsElsewhere::new(hold));
                Ok(None)
            }
            Err(why) if self.is_overtaken(task) => Err(why),
            Err(why) => {
                log::info!("image {name} does not come from the node that pulled it: {why}");
                self.pull_place(task).await.map(Some)
            }
        }
    }

    /// Periodically reports to the leader that this node is still pulling. Never resolves.
    async fn keep_turn(&self, image: &str) -> Result<()> {
        loop {
            Timer::after(SAY_EVERY).await;
            self.turn(image, Said::Wants).await;
        }
    }

    /// Reports this node's pull status for an image. Returns the leader's decision, if there is
    /// one.
    async fn turn(&self, image: &str, said: Said) -> Option<Turn> {
        let (answer, told) = bounded(1);
        let ask = Ask::Turn {
            image: image.to_owned(),
            said,
            answer,
        };
        self.0.files.asks.send(ask).await.ok()?;
        told.recv().await.ok()?
    }
}

/// Polls the leader until the decision is no longer `Turn::Wait`. Releases the permit between
/// polls, because other tasks may have been chosen to pull their images.
async fn await_turn<'a, F: Future<Output = Option<Turn>>>(
    places: &'a Semaphore,
    mut place: SemaphoreGuard<'a>,
    pause: Duration,
    ask: impl Fn(bool) -> F,
) -> (Turn, SemaphoreGuard<'a>) {
    let mut turn = ask(true).await.unwrap_or(Turn::Pull);
    let mut unheard = 0;
    while turn == Turn::Wait {
        drop(place);
        Timer::after(pause).await;
        place = places.acquire().await;
        let told = ask(false).await;
        unheard = if told.is_none() { unheard + 1 } else { 0 };
        turn = match told {
            Some(turn) => turn,
            None if unheard < UNHEARD_MAX => Turn::Wait,
            None => Turn::Pull,
        };
    }
    (turn, place)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::ready;
    use std::sync::Mutex;

    #[test]
    fn waiting_for_another_node_releases_the_pull_permit() {
        let places = Semaphore::new(1);
        let place = places.try_acquire().expect("it is free");
        let waiting = async {
            let ask = |_| ready(Some(Turn::Wait));
            drop(await_turn(&places, place, SAY_EVERY, ask).await);
            false
        };
        let other = async { places.try_acquire().is_some() };
        assert!(smol::future::block_on(or(waiting, other)));
    }

    #[test]
    fn waiting_survives_a_leader_change_but_ends_without_a_leader() {
        let after = |answers: &[Option<Turn>]| {
            let places = Semaphore::new(1);
            let place = places.try_acquire().expect("it is free");
            let answers = Mutex::new(answers.iter().copied());
            let ask = |_| ready(answers.lock().expect("one asks").next().flatten());
            smol::future::block_on(await_turn(&places, place, Duration::ZERO, ask)).0
        };
        let (wait, take) = (Some(Turn::Wait), Some(Turn::Take));
        assert_eq!(after(&[wait, None, wait, None, take]), Turn::Take);
        assert_eq!(after(&[wait]), Turn::Pull, "nobody leads");
        assert_eq!(after(&[None, take]), Turn::Pull, "nobody pulls");
    }
}
