//! Detects that this node's address has changed, and advertises the new one.

use super::advertise_addr::Place;
use super::{Swarm, lock};
use crate::error::Result;
use crate::identity::Membership;
use skep_control::engine::Input;
use std::time::Duration;

/// Poll interval for the host's addresses. A poll is one call that takes tens of microseconds.
const LOOK_EVERY: Duration = Duration::from_secs(5);

impl Swarm {
    /// Polls for address changes for the lifetime of the agent.
    pub(super) async fn follow_address(self) {
        loop {
            smol::Timer::after(LOOK_EVERY).await;
            let place = lock(&self.0.place).clone();
            let Some(moved) = place.and_then(|place| place.moved()) else {
                continue;
            };
            let addr = moved.addr;
            match self.relocate(moved).await {
                Ok(()) => log::info!("this node's advertise address changed to {addr}"),
                Err(error) => {
                    log::error!("failed to change this node's advertise address to {addr}: {error}")
                }
            }
        }
    }

    async fn relocate(&self, place: Place) -> Result<()> {
        let _turn = self.0.turn.lock().await;
        let addr = place.addr;
        if let Some(member) = self.member() {
            self.keep_place(place).await?;
            self.enter(Membership { addr, ..member }).await?;
            self.tell(Input::Moved(addr)).await;
        }
        Ok(())
    }

    /// Returns the member's addresses. If none were stored, uses the flags and the membership.
    pub(super) fn place_of_member(&self, member: &Membership) -> Place {
        let mut place = lock(&self.0.place);
        place
            .get_or_insert_with(|| Place::at(self.0.flags.listen, member.addr))
            .clone()
    }
}
