//! Detects that this node's address has changed, and advertises the new one.

use super::advertise_addr::NodeAddrs;
use crate::daemon::swarm::{Swarm, lock};
use skep_base::error::Result;
use skep_base::reactor::Timer;
use skep_control::engine::Input;
use skep_transport::identity::Membership;
use std::time::Duration;

/// Poll interval for the host's addresses. A poll is one call that takes tens of microseconds.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

impl Swarm {
    /// Polls for address changes for the lifetime of the agent.
    pub(crate) async fn watch_address(self) {
        loop {
            Timer::next_tick(POLL_INTERVAL).await;
            let addrs = lock(&self.0.addresses).clone();
            let Some(moved) = addrs.and_then(|addrs| addrs.refreshed()) else {
                continue;
            };
            let addr = moved.addr;
            match self.change_address(moved).await {
                Ok(()) => log::info!("this node's advertise address changed to {addr}"),
                Err(error) => {
                    log::error!("failed to change this node's advertise address to {addr}: {error}")
                }
            }
        }
    }

    async fn change_address(&self, addrs: NodeAddrs) -> Result<()> {
        let _guard = self.0.membership_lock.lock().await;
        let addr = addrs.addr;
        if let Some(member) = self.membership() {
            self.store_addrs(addrs).await?;
            self.store_membership(Membership { addr, ..member }).await?;
            self.send_input(Input::Moved(addr)).await;
        }
        Ok(())
    }

    /// Returns the member's addresses. If none were stored, uses the flags and the membership.
    pub(super) fn member_addrs(&self, member: &Membership) -> NodeAddrs {
        let mut addrs = lock(&self.0.addresses);
        addrs
            .get_or_insert_with(|| NodeAddrs::new(self.0.flags.listen, member.addr))
            .clone()
    }
}
