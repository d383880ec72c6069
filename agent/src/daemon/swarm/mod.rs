//! This node among others: how it gets into a swarm, stays in and leaves.
//!
//! Owns the identity and the one port, which is open only while this node is
//! in a swarm or asks to be. Invariants: membership changes one at a time, and
//! is durable before anybody is told of it; the engine's loop is never kept
//! waiting by the network. What nodes say to each other is the engine's.
//!
//! ```text
//!   port     the transport: open, closed, its events to the engine
//!   place    where it listens, where others find it
//!   found    `swarm init`             join     `swarm join`
//!   admit    a manager's answer       certify  certificates of its own
//!   watch    addresses that change    leave    and how a leader stops
//!   dial     streams to others' APIs  sign     by the swarm's key, or by servers outside
//!   frames   between containers, where they go in datagrams
//!   rotate   another root certificate    facts   what `info` says, who is where
//!   removed  how a node hears that it is out
//!   files    secrets and configs for tasks     images   those of other nodes
//!   autolock what lies sealed on the disk; `swarm unlock`
//! ```

mod about;
mod admit;
mod autolock;
mod certify;
mod dial;
mod facts;
mod files;
mod found;
mod frames;
mod images;
mod join;
mod leave;
mod place;
mod port;
mod removed;
mod rotate;
mod sign;
mod watch;

pub(super) use rotate::tls;

use super::Flags;
use super::spine::{Message, Spine};
use crate::backend::PeerStream;
use crate::error::{Error, Result};
use crate::identity::{Identity, Membership};
use crate::network::Ferries;
use skep_control::engine::{Input, Trust};
use skep_control::model::{Labels, NodeDescription};
use smol::channel::{Receiver, Sender, bounded};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The node's place among others; clones are the same.
#[derive(Clone)]
pub(super) struct Swarm(Arc<Shared>);

pub(super) struct Shared {
    flags: Flags,
    spine: Spine,
    about: NodeDescription,
    /// The engine labels that the agent measured last.
    labels: Mutex<Labels>,
    identity: Mutex<Identity>,
    /// Held by who changes its secrets, and taken before it.
    secrets: Mutex<()>,
    /// Open while this node is in a swarm, or asks to be.
    port: Mutex<Option<port::Port>>,
    place: Mutex<Option<place::Place>>,
    /// Streams of other nodes, to this node's API.
    streams: Sender<PeerStream>,
    ferries: Ferries,
    images: images::Images,
    joining: Mutex<join::Joining>,
    /// Whether it was removed, as far as is known.
    removal: Mutex<removed::Removal>,
    /// Whether its certificate has run out by others' clocks.
    expiry: Mutex<certify::Expiry>,
    /// What keeps this node out of its swarm, for people.
    trouble: Mutex<Option<String>>,
    /// What the engine said last; `None` before it did.
    trust: Mutex<Option<Trust>>,
    /// Something about certificates may have changed.
    news: (Sender<()>, Receiver<()>),
    /// What is still to be sealed, and how.
    sealing: Mutex<autolock::Sealing>,
    /// There is something to be sealed.
    to_seal: (Sender<()>, Receiver<()>),
    /// Held by who changes the membership.
    turn: smol::lock::Mutex<()>,
}

/// What other nodes reach here.
pub(super) struct Others {
    /// Takes their streams to this node's API.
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

    /// Begins: goes among the others unless this node is locked.
    pub(super) fn start(&self) {
        // The membership says most of it, too: no reason to stay away for ever.
        let place = place::Place::load(&self.0.flags.data_dir).unwrap_or_else(|error| {
            log::error!("{error}; this node listens where its flags say");
            None
        });
        *lock(&self.0.place) = place;
        crate::threads::spawn(self.clone().keep_sealed()).detach();
        if self.is_locked() {
            log::warn!(
                "this manager is locked: its containers run on; `swarm unlock` for the rest"
            );
        } else {
            self.go_in();
        }
    }

    /// Talks to the others if there are any, and keeps the certificate and the
    /// address right from now on.
    fn go_in(&self) {
        let swarm = self.clone();
        crate::threads::spawn(async move {
            if let Err(error) = swarm.finish_founding().await {
                log::error!("a swarm that was not founded whole: {error}");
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

    /// Makes a membership durable and shows it to the others from now on. For
    /// who holds the turn.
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
        // One that waits already is enough.
        let _ = self.0.news.0.try_send(());
    }

    async fn tell(&self, input: Input) {
        self.0.spine.send(Message::Input(input)).await;
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Nothing is left half-made by a panic that would end the agent anyway.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn already() -> Error {
    Error::unavailable(
        "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm \
         and join another one.",
    )
}
