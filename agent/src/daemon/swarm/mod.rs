//! Swarm membership: how this node joins a swarm, stays in it and leaves.
//!
//! Owns the node's identity and the swarm's single UDP port, which is open only while this
//! node is a member or is joining. The engine defines the messages between nodes.
//!
//! Invariants:
//! - Membership changes happen one at a time, and are durable before they are announced.
//! - The engine loop never blocks on the network.
//!
//! ```text
//!   port      opens and closes the transport, and dispatches its events
//!   place     listen and advertise addresses
//!   found     `swarm init`
//!   join      `swarm join`
//!   admit     a manager's handling of certificate requests
//!   certify   renewal of this node's certificate
//!   watch     detects address changes
//!   leave     `swarm leave`, and leadership handover on exit
//!   dial      streams to other nodes' APIs
//!   sign      signs certificates with the swarm's CA key or an external CA
//!   frames    container traffic tunnelled in QUIC datagrams
//!   rotate    root CA rotation
//!   facts     swarm status for `info`, and task locations
//!   removed   detects that this node was removed
//!   files     secrets and configs for tasks
//!   images    peer-to-peer image transfer
//!   autolock  encryption of keys at rest, and `swarm unlock`
//! ```

mod admission;
mod advertise_addr;
mod autolock;
mod dial;
mod facts;
mod files;
mod frames;
mod images;
mod init;
mod join;
mod join_request;
mod leave;
mod port;
mod removed;
mod renewal;
mod rotate;
mod sign;
mod watch;

pub(super) use rotate::tls;

use super::Flags;
use super::engine_loop::{Message, Spine};
use crate::backend::PeerStream;
use crate::error::{Error, Result};
use crate::identity::{Identity, Membership};
use crate::network::Ferries;
use skep_control::engine::{Input, Trust};
use skep_control::model::{Labels, NodeDescription};
use smol::channel::{Receiver, Sender, bounded};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A cloneable handle to this node's swarm membership state.
#[derive(Clone)]
pub(super) struct Swarm(Arc<Shared>);

pub(super) struct Shared {
    flags: Flags,
    spine: Spine,
    about: NodeDescription,
    /// The engine labels that the agent measured last.
    labels: Mutex<Labels>,
    identity: Mutex<Identity>,
    /// Held while changing the identity's secrets. Lock it before `identity`.
    secrets: Mutex<()>,
    /// Open while this node is a member of a swarm or is joining one.
    port: Mutex<Option<port::Port>>,
    place: Mutex<Option<advertise_addr::Place>>,
    /// Passes other nodes' streams to this node's API server.
    streams: Sender<PeerStream>,
    ferries: Ferries,
    images: images::Images,
    joining: Mutex<join::Joining>,
    /// What this node knows about its own removal from the swarm.
    removal: Mutex<removed::Removal>,
    /// Reports from managers that this node's certificate has expired.
    expiry: Mutex<renewal::Expiry>,
    /// A user-facing description of what prevents this node from participating in its swarm.
    trouble: Mutex<Option<String>>,
    /// The engine's latest trust configuration. `None` until the engine has sent one.
    trust: Mutex<Option<Trust>>,
    /// Wakes the certificate renewal task.
    news: (Sender<()>, Receiver<()>),
    /// Pending changes to the encryption of this node's keys.
    sealing: Mutex<autolock::Sealing>,
    /// Wakes the task that applies `sealing`.
    to_seal: (Sender<()>, Receiver<()>),
    /// Held while changing the membership.
    turn: smol::lock::Mutex<()>,
}

/// The parts of this node that other nodes can access.
pub(super) struct Others {
    /// Passes their streams to this node's API server.
    pub(super) streams: Sender<PeerStream>,
    pub(super) ferries: Ferries,
    pub(super) images: skep_images::Store,
}

impl Swarm {
    pub(super) fn new(
        flags: &Flags,
        spine: Spine,
        about: NodeDescription,
        identity: Identity,
        others: Others,
    ) -> Self {
        let swarm = Self(Arc::new(Shared {
            flags: flags.clone(),
            spine,
            labels: Mutex::new(super::labels::measure(
                &flags.run_dir,
                about.resources.memory_bytes,
            )),
            about,
            identity: Mutex::new(identity),
            secrets: Mutex::default(),
            port: Mutex::default(),
            place: Mutex::default(),
            streams: others.streams,
            ferries: others.ferries,
            images: images::Images::new(others.images, flags.image_rate),
            joining: Mutex::default(),
            removal: Mutex::default(),
            expiry: Mutex::default(),
            trouble: Mutex::default(),
            trust: Mutex::default(),
            news: bounded(1),
            sealing: Mutex::default(),
            to_seal: bounded(1),
            turn: smol::lock::Mutex::new(()),
        }));
        swarm.carry_frames();
        swarm
    }

    /// Starts the background tasks and, unless this node is locked, connects to the swarm.
    pub(super) fn start(&self) {
        // The membership has most of this information too, so an error is not fatal.
        let place = advertise_addr::Place::load(&self.0.flags.data_dir).unwrap_or_else(|error| {
            log::error!("{error}; this node uses the listen address from its flags");
            None
        });
        *lock(&self.0.place) = place;
        crate::threads::spawn(self.clone().keep_sealed()).detach();
        if self.is_locked() {
            log::warn!(
                "this manager is locked: its containers keep running; run `swarm unlock` \
                 to resume swarm operations"
            );
        } else {
            self.go_in();
        }
    }

    /// Opens the port if this node is a member, and starts the tasks that keep its certificate and
    /// address current.
    fn go_in(&self) {
        let swarm = self.clone();
        crate::threads::spawn(async move {
            if let Err(error) = swarm.finish_founding().await {
                log::error!(
                    "failed to finish initializing a swarm that was not founded completely: \
                     {error}"
                );
            }
            swarm.clone().open_at_start().await;
            crate::threads::spawn(swarm.clone().follow_address()).detach();
            swarm.keep_certified().await;
        })
        .detach();
    }

    fn member(&self) -> Option<Membership> {
        lock(&self.0.identity).member().cloned()
    }

    /// Stores a membership durably and starts presenting it to peers. The caller must hold the
    /// `turn` lock.
    async fn enter(&self, member: Membership) -> Result<()> {
        let swarm = self.clone();
        crate::threads::unblock(move || {
            let Some(entry) = lock(&swarm.0.identity).entry(member)? else {
                return Ok(());
            };
            entry.write()?;
            lock(&swarm.0.identity).entered(entry);
            Ok::<(), Error>(())
        })
        .await?;
        self.seal_now();
        self.show()?;
        self.describe().await;
        Ok(())
    }

    fn ring(&self) {
        // One pending wake-up is enough.
        let _ = self.0.news.0.try_send(());
    }

    async fn tell(&self, input: Input) {
        self.0.spine.send(Message::Input(input)).await;
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Poisoning can be ignored, because a panic ends the agent anyway.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn already() -> Error {
    Error::unavailable(
        "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm \
         and join another one.",
    )
}
