//! `swarm leave`, and the leadership handover when the agent stops.

use crate::swarm::peer::advertise_addr::NodeAddrs;
use crate::swarm::{Swarm, lock};
use skep_base::error::Result;
use skep_control::engine::{Input, Request, RequestReply};
use std::time::Duration;

/// Delay that lets the final messages go out before the port closes.
const FLUSH_DELAY: Duration = Duration::from_millis(200);
/// Timeout for a leadership transfer, which takes a few round trips and one write on each of two
/// disks. If it takes longer, no other manager is available.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// Poll interval while waiting for the transfer.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Swarm {
    /// Leaves the swarm, or cancels a join in progress.
    pub(crate) async fn leave(&self, force: bool) -> Result<RequestReply> {
        if self.cancel_join().await {
            return Ok(RequestReply::Done);
        }
        *lock(&self.shared.joining) = Default::default();
        let _guard = self.shared.membership_lock.lock().await;
        let result = self
            .shared
            .engine
            .request(Request::SwarmLeave { force })
            .await;
        let is_member = self.shared.engine.view(|view| view.is_member()).await;
        let answer = match result {
            // The engine left in an earlier attempt, but removing the membership from disk failed.
            Err(_) if !is_member && self.membership().is_some() => RequestReply::Done,
            result => result?,
        };
        // The engine has dropped the cluster state and is sending its leave messages.
        smol::Timer::after(FLUSH_DELAY).await;
        let swarm = self.clone();
        let was_locked = self.is_locked();
        skep_base::threads::unblock(move || {
            let _changing = lock(&swarm.shared.secrets);
            let left = lock(&swarm.shared.identity).leave();
            NodeAddrs::remove(&swarm.shared.flags.data_dir);
            left
        })
        .await?;
        if was_locked {
            self.send_keys_to_engine().await?;
            self.connect();
        }
        *lock(&self.shared.addresses) = None;
        *lock(&self.shared.trust) = None;
        *lock(&self.shared.last_error) = None;
        self.reset_removal();
        self.close().await;
        log::info!("this node left its swarm");
        Ok(answer)
    }

    /// Prepares for the agent's exit. A leader transfers leadership first. If the containers keep
    /// running (`is_back_soon`), the peers are notified that this node will return shortly.
    pub(crate) async fn prepare_exit(&self, is_back_soon: bool) {
        if self.transport().is_none() {
            return;
        }
        let others = self.shared.engine.view(|view| {
            let records = view.said();
            records
                .filter(|(node, is_up, _)| *is_up && view.node_id() != Some(*node))
                .count()
        });
        if is_back_soon && others.await > 0 {
            self.send_input(Input::BackSoon).await;
            smol::Timer::after(FLUSH_DELAY).await;
        }
        let is_leader = || {
            self.shared
                .engine
                .view(|view| view.is_leader() && view.managers().len() > 1)
        };
        let was_leader = is_leader().await;
        self.send_input(Input::Stopping).await;
        let transferred = async {
            while is_leader().await {
                smol::Timer::after(POLL_INTERVAL).await;
            }
            if was_leader {
                log::info!("the lead is handed over to another manager");
            }
        };
        smol::future::or(transferred, async {
            smol::Timer::after(TRANSFER_TIMEOUT).await;
            log::warn!("leadership transfer timed out: the other managers must elect a leader");
        })
        .await;
    }
}
