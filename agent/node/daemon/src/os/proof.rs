//! Finds out whether this board, with a profile on trial, reaches whoever can send its next order.
//!
//! Invariant: only a request that crosses the network after the profile is up counts. Gossip would
//! show the other nodes as up for some seconds more.

use crate::site::OrderSource;
use crate::upgrade::Upgrader;
use skep_control::engine::{Contact, View};
use skep_os::Proof;
use smol::future::block_on;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

const ATTEMPT_INTERVAL: Duration = Duration::from_secs(1);
/// The first request may have been on its way before the profile was up, and its sender may not have
/// got the response. A third follows only the response to the second.
const REQUESTS_MIN: u64 = 3;
/// The most nodes that a leader tries to reach in one attempt.
const PEERS_MAX: usize = 3;

/// Counts the requests that have reached this board.
#[derive(Default)]
pub(super) struct Contacts {
    pub(super) orders: AtomicU64,
    pub(super) admin_requests: AtomicU64,
}

#[derive(Clone, Copy)]
enum Sender {
    /// The leader, or on the leader any other node.
    Fleet,
    Channel,
    Laptop,
}

/// Returns other nodes that are up, managers first.
fn peers(view: View<'_>) -> Vec<Contact> {
    let mut others: Vec<_> = view
        .state()
        .nodes()
        .filter(|node| view.node_id() != Some(&node.id) && view.is_up(&node.id))
        .collect();
    others.sort_by_key(|node| node.raft_id.is_none());
    let contacts = others.into_iter().filter_map(|node| view.contact(&node.id));
    contacts.take(PEERS_MAX).collect()
}

/// Returns whether gossip shows another node as up. A worker knows only its leader for certain.
pub(super) fn has_fleet(view: View<'_>) -> bool {
    !peers(view).is_empty() || view.is_connected() && !view.is_leader()
}

/// Returns `None` if the board reaches no sender over the network now. Blocks.
pub(super) fn choose(
    upgrader: &Arc<Upgrader>,
    contacts: &Arc<Contacts>,
    is_from_network: bool,
) -> Option<Proof> {
    let engine = &upgrader.engine;
    let mut senders = Vec::new();
    if block_on(engine.view(|view| !view.is_leader() || !peers(view).is_empty())) {
        senders.push(Sender::Fleet);
    }
    // Any manager of a site may have to poll its channel one day.
    if block_on(OrderSource::find(engine)) == Some(OrderSource::Server) {
        senders.push(Sender::Channel);
    }
    if senders.is_empty() && is_from_network {
        senders.push(Sender::Laptop);
    }
    if senders.is_empty() {
        return None;
    }
    let upgrader = upgrader.clone();
    let contacts = contacts.clone();
    Some(Box::new(move |deadline| {
        let mut senders = senders.iter();
        senders.try_for_each(|sender| wait_for(*sender, &upgrader, &contacts, deadline))
    }))
}

fn wait_for(
    sender: Sender,
    upgrader: &Upgrader,
    contacts: &Contacts,
    deadline: Instant,
) -> Result<(), String> {
    let counter = match sender {
        Sender::Laptop => &contacts.admin_requests,
        Sender::Fleet | Sender::Channel => &contacts.orders,
    };
    let first = counter.load(Ordering::Relaxed);
    loop {
        let is_reached = counter.load(Ordering::Relaxed) - first >= REQUESTS_MIN;
        let reason = match sender {
            Sender::Fleet | Sender::Laptop if is_reached => return Ok(()),
            Sender::Fleet if block_on(leads_others(upgrader)) => return Ok(()),
            Sender::Fleet => "the board does not reach the rest of its fleet".to_owned(),
            Sender::Laptop => "\"skep os apply\" no longer reaches the board".to_owned(),
            Sender::Channel => match block_on(OrderSource::Server.check(&upgrader.engine)) {
                Ok(()) => return Ok(()),
                Err(reason) => format!("the board does not reach its site's channel ({reason})"),
            },
        };
        if Instant::now() >= deadline {
            return Err(reason);
        }
        std::thread::sleep(ATTEMPT_INTERVAL);
    }
}

/// Returns whether this node is the leader, and another responds to it.
async fn leads_others(upgrader: &Upgrader) -> bool {
    let others = upgrader
        .engine
        .view(|view| view.is_leader().then(|| peers(view)));
    for other in others.await.unwrap_or_default() {
        if skep_api::reaches(&upgrader.peers, &other).await {
            return true;
        }
    }
    false
}
