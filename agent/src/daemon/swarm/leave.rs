//! `swarm leave`, and the leadership handover when the agent stops.

use super::advertise_addr::Place;
use super::{Swarm, lock};
use crate::error::Result;
use skep_control::engine::{Answer, Input, Request};
use std::time::Duration;

/// Delay that lets the final messages go out before the port closes.
const LAST_WORDS: Duration = Duration::from_millis(200);
/// Timeout for a leadership transfer, which takes a few round trips and one write on each of two
/// disks. If it takes longer, no other manager is available.
const HANDOVER: Duration = Duration::from_secs(1);
/// Poll interval while waiting for the transfer.
const LOOK_EVERY: Duration = Duration::from_millis(10);

impl Swarm {
    /// Leaves the swarm, or cancels a join in progress.
    pub(in super::super) async fn leave(&self, force: bool) -> Result<Answer> {
        if self.cancel_join().await {
            return Ok(Answer::Done);
        }
        *lock(&self.0.joining) = Default::default();
        let _turn = self.0.turn.lock().await;
        let asked = self.0.spine.request(Request::SwarmLeave { force }).await;
        let is_in = self.0.spine.view(|view| view.is_member()).await;
        let answer = match asked {
            // The engine left in an earlier attempt, but removing the membership from disk failed.
            Err(_) if !is_in && self.member().is_some() => Answer::Done,
            asked => asked?,
        };
        // The engine has dropped the cluster state and is sending its leave messages.
        smol::Timer::after(LAST_WORDS).await;
        let swarm = self.clone();
        let was_locked = self.is_locked();
        crate::threads::unblock(move || {
            let _changing = lock(&swarm.0.secrets);
            let left = lock(&swarm.0.identity).leave();
            Place::forget(&swarm.0.flags.data_dir);
            left
        })
        .await?;
        if was_locked {
            self.give_keys().await?;
            self.go_in();
        }
        *lock(&self.0.place) = None;
        *lock(&self.0.trust) = None;
        *lock(&self.0.trouble) = None;
        self.forget_removal();
        self.close().await;
        log::info!("this node left its swarm");
        Ok(answer)
    }

    /// Prepares for the agent's exit. A leader transfers leadership first. If the containers keep
    /// running (`is_back_soon`), the peers are notified that this node will return shortly.
    pub(in super::super) async fn hand_over(&self, is_back_soon: bool) {
        if self.transport().is_none() {
            return;
        }
        let others = self.0.spine.view(|view| {
            let said = view.said();
            said.filter(|(node, is_up, _)| *is_up && view.node_id() != Some(*node))
                .count()
        });
        if is_back_soon && others.await > 0 {
            self.tell(Input::BackSoon).await;
            smol::Timer::after(LAST_WORDS).await;
        }
        let leads = || {
            self.0
                .spine
                .view(|view| view.is_leader() && view.managers().len() > 1)
        };
        let led = leads().await;
        self.tell(Input::Stopping).await;
        let handed_over = async {
            while leads().await {
                smol::Timer::after(LOOK_EVERY).await;
            }
            if led {
                log::info!("the lead is handed over to another manager");
            }
        };
        smol::future::or(handed_over, async {
            smol::Timer::after(HANDOVER).await;
            log::warn!("leadership transfer timed out: the other managers must elect a leader");
        })
        .await;
    }
}
