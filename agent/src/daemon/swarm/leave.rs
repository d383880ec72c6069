//! Parting: for good, or until the agent is started again.

use super::place::Place;
use super::{Swarm, lock};
use crate::error::Result;
use skep_control::engine::{Answer, Input, Request};
use std::time::Duration;

/// For the last words to be on their way before the port closes.
const LAST_WORDS: Duration = Duration::from_millis(200);
/// A leader hands over in a few round trips and one write of two disks; who
/// waits longer finds nobody to hand over to.
const HANDOVER: Duration = Duration::from_secs(1);
/// Between two looks at whether it has.
const LOOK_EVERY: Duration = Duration::from_millis(10);

impl Swarm {
    /// Leaves the swarm, or ends a join that is under way.
    pub(in super::super) async fn leave(&self, force: bool) -> Result<Answer> {
        if self.cancel_join().await {
            return Ok(Answer::Done);
        }
        *lock(&self.0.joining) = Default::default();
        let _turn = self.0.turn.lock().await;
        let asked = self.0.spine.request(Request::SwarmLeave { force }).await;
        let is_in = self.0.spine.view(|view| view.is_member()).await;
        let answer = match asked {
            // The engine left the last time, and the disk did not take it.
            Err(_) if !is_in && self.member().is_some() => Answer::Done,
            asked => asked?,
        };
        // The engine has forgotten the cluster and says good-bye.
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

    /// The agent ends: a leader hands over first. If the containers run on,
    /// the others are told that it is back soon.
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
            log::warn!("no manager took over the lead: the others have to elect one");
        })
        .await;
    }
}
