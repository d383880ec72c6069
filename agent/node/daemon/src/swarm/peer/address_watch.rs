//! Detects that this node's address has changed, and advertises the new one.

use super::address_choice::Surroundings;
use super::advertise_addr::NodeAddrs;
use crate::host::addresses;
use crate::swarm::{Swarm, lock};
use skep_base::error::Result;
use skep_base::interfaces::{self, HostAddress};
use skep_base::reactor::Timer;
use skep_control::engine::Input;
use skep_transport::identity::Membership;
use std::time::Duration;

/// Poll interval for the host's addresses. A poll is one call that takes tens of microseconds.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// For this many polls after the host's addresses have changed, each poll also looks at the peers.
/// From then on, one in this many does.
const ATTENTIVE_POLLS: u64 = 12;
/// Number of polls in a row that must make the same tentative choice. They outlast a dead connection.
const TENTATIVE_POLLS: u32 = 6;
/// Maximum number of peers whose routes one poll looks up.
const ROUTES_MAX: usize = 32;

impl Swarm {
    /// Polls for address changes for the lifetime of the agent.
    pub(crate) async fn watch_address(self) {
        let mut own = Vec::new();
        let mut quiet_polls = 0;
        let mut tentative = None;
        loop {
            Timer::next_tick(POLL_INTERVAL).await;
            let Some(addrs) = lock(&self.shared.addresses).clone() else {
                continue;
            };
            let listed = skep_base::threads::unblock(interfaces::addresses).await;
            let before = std::mem::replace(&mut own, listed);
            let is_settled = before == own && tentative.is_none();
            quiet_polls = if is_settled { quiet_polls + 1 } else { 0 };
            if quiet_polls > ATTENTIVE_POLLS && quiet_polls % ATTENTIVE_POLLS != 0 {
                continue;
            }
            let (next, is_tentative) = addrs.refreshed(&self.surroundings(own.clone()).await);
            let addr = next.addr;
            let polls = match tentative.take() {
                Some((same, polls)) if same == addr => polls + 1,
                _ => 1,
            };
            if is_tentative && polls < TENTATIVE_POLLS {
                tentative = Some((addr, polls));
            } else if let Err(error) = self.change_addresses(&addrs, next).await {
                log::error!("failed to change this node's advertise address to {addr}: {error}");
            }
        }
    }

    async fn surroundings(&self, own: Vec<HostAddress>) -> Surroundings {
        let members = self.shared.engine.view(|view| {
            let heard = view.said().filter_map(|(node, ..)| view.contact(node));
            let others = heard
                .chain(view.managers())
                .filter(|it| Some(&it.node) != view.node_id());
            others.map(|it| it.addr.ip()).collect()
        });
        let members = members.await;
        let peers = self.transport().map(|it| it.connected_addrs());
        let peers = peers.into_iter().flatten().take(ROUTES_MAX);
        skep_base::threads::unblock(move || Surroundings {
            own,
            default_sources: addresses::default_route_sources(),
            peer_sources: peers.filter_map(addresses::source_for).collect(),
            members,
        })
        .await
    }

    /// Stores and announces what differs, unless a membership change has replaced `old` meanwhile.
    async fn change_addresses(&self, old: &NodeAddrs, new: NodeAddrs) -> Result<()> {
        let _guard = self.shared.membership_lock.lock().await;
        let is_current = lock(&self.shared.addresses).as_ref() == Some(old);
        let Some(member) = self.membership().filter(|_| is_current) else {
            return Ok(());
        };
        let addr = new.addr;
        if new != *old {
            self.store_addrs(new).await?;
        }
        // Also after a power cut between the two writes.
        if member.addr != addr {
            self.store_membership(Membership { addr, ..member }).await?;
            self.send_input(Input::Moved(addr)).await;
            log::info!("this node's advertise address changed to {addr}");
        }
        Ok(())
    }

    /// Returns the member's addresses. If none were stored, uses the flags and the membership.
    pub(super) fn member_addrs(&self, member: &Membership) -> NodeAddrs {
        let mut addrs = lock(&self.shared.addresses);
        addrs
            .get_or_insert_with(|| NodeAddrs::new(self.shared.flags.listen, member.addr))
            .clone()
    }
}
