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
//!   advertise_addr  listen and advertise addresses
//!   init      `swarm init`
//!   join      `swarm join`
//!   admission a manager's handling of certificate requests
//!   renewal   renewal of this node's certificate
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

mod autolock;
mod ca;
mod image_sharing;
mod info;
mod membership;
mod peer;

pub(super) use ca::rotation::tls_description;

use super::Flags;
use super::engine_loop::{EngineHandle, Message};
use skep_backend::PeerStream;
use skep_base::error::{Error, Result};
use skep_control::engine::{Input, Trust};
use skep_control::model::{Labels, NodeDescription};
use skep_network::Forwarders;
use skep_transport::identity::{Identity, Membership};
use smol::channel::{Receiver, Sender, bounded};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A cloneable handle to this node's swarm membership state.
#[derive(Clone)]
pub(super) struct Swarm(Arc<Shared>);

pub(super) struct Shared {
    flags: Flags,
    engine: EngineHandle,
    description: NodeDescription,
    /// The engine labels that the agent measured last.
    labels: Mutex<Labels>,
    identity: Mutex<Identity>,
    /// Held while changing the identity's secrets. Lock it before `identity`.
    secrets: Mutex<()>,
    /// Open while this node is a member of a swarm or is joining one.
    port: Mutex<Option<peer::endpoint::Port>>,
    addresses: Mutex<Option<peer::advertise_addr::NodeAddrs>>,
    /// Passes other nodes' streams to this node's API server.
    streams: Sender<PeerStream>,
    forwarders: Forwarders,
    images: image_sharing::ImageTransfers,
    joining: Mutex<membership::join::JoinState>,
    /// What this node knows about its own removal from the swarm.
    removal: Mutex<membership::removal::RemovalState>,
    /// Reports from managers that this node's certificate has expired.
    expiry: Mutex<ca::renewal::ExpiryReports>,
    /// A user-facing description of what prevents this node from participating in its swarm.
    last_error: Mutex<Option<String>>,
    /// The engine's latest trust configuration. `None` until the engine has sent one.
    trust: Mutex<Option<Trust>>,
    /// Wakes the certificate renewal task.
    renewal_wake: (Sender<()>, Receiver<()>),
    /// Pending changes to the encryption of this node's keys.
    pending_encryption: Mutex<autolock::PendingKeyChanges>,
    /// Wakes the task that applies `pending_encryption`.
    encryption_wake: (Sender<()>, Receiver<()>),
    /// Held while changing the membership.
    membership_lock: smol::lock::Mutex<()>,
}

/// The parts of this node that other nodes can access.
pub(super) struct PeerServices {
    /// Passes their streams to this node's API server.
    pub(super) streams: Sender<PeerStream>,
    pub(super) forwarders: Forwarders,
    pub(super) images: skep_images::Store,
}

impl Swarm {
    pub(super) fn new(
        flags: &Flags,
        engine: EngineHandle,
        description: NodeDescription,
        identity: Identity,
        services: PeerServices,
    ) -> Self {
        let swarm = Self(Arc::new(Shared {
            flags: flags.clone(),
            engine,
            labels: Mutex::new(super::host::labels::measure(
                &flags.run_dir,
                description.resources.memory_bytes,
            )),
            description,
            identity: Mutex::new(identity),
            secrets: Mutex::default(),
            port: Mutex::default(),
            addresses: Mutex::default(),
            streams: services.streams,
            forwarders: services.forwarders,
            images: image_sharing::ImageTransfers::new(services.images, flags.image_rate),
            joining: Mutex::default(),
            removal: Mutex::default(),
            expiry: Mutex::default(),
            last_error: Mutex::default(),
            trust: Mutex::default(),
            renewal_wake: bounded(1),
            pending_encryption: Mutex::default(),
            encryption_wake: bounded(1),
            membership_lock: smol::lock::Mutex::new(()),
        }));
        swarm.install_frame_sender();
        swarm
    }

    /// Starts the background tasks and, unless this node is locked, connects to the swarm.
    pub(super) fn start(&self) {
        // The membership has most of this information too, so an error is not fatal.
        let addresses = peer::advertise_addr::NodeAddrs::load(&self.0.flags.data_dir)
            .unwrap_or_else(|error| {
                log::error!("{error}; this node uses the listen address from its flags");
                None
            });
        *lock(&self.0.addresses) = addresses;
        skep_base::threads::spawn(self.clone().run_key_writer()).detach();
        if self.is_locked() {
            log::warn!(
                "this manager is locked: its containers keep running; run `swarm unlock` \
                 to resume swarm operations"
            );
        } else {
            self.connect();
        }
    }

    /// Opens the port if this node is a member, and starts the tasks that keep its certificate and
    /// address current.
    fn connect(&self) {
        let swarm = self.clone();
        skep_base::threads::spawn(async move {
            if let Err(error) = swarm.resume_init().await {
                log::error!(
                    "failed to finish an interrupted swarm init: \
                     {error}"
                );
            }
            swarm.clone().open_at_start().await;
            skep_base::threads::spawn(swarm.clone().watch_address()).detach();
            swarm.run_renewal().await;
        })
        .detach();
    }

    fn membership(&self) -> Option<Membership> {
        lock(&self.0.identity).member().cloned()
    }

    /// Stores a membership durably and starts presenting it to peers. The caller must hold the
    /// `membership_lock` lock.
    async fn store_membership(&self, member: Membership) -> Result<()> {
        let swarm = self.clone();
        skep_base::threads::unblock(move || {
            let Some(entry) = lock(&swarm.0.identity).prepare_membership(member)? else {
                return Ok(());
            };
            entry.write()?;
            lock(&swarm.0.identity).commit_membership(entry);
            Ok::<(), Error>(())
        })
        .await?;
        self.wake_key_writer();
        self.present_certificate()?;
        self.send_description().await;
        Ok(())
    }

    fn wake_renewal(&self) {
        // One pending wake-up is enough.
        let _ = self.0.renewal_wake.0.try_send(());
    }

    async fn send_input(&self, input: Input) {
        self.0.engine.send(Message::Input(input)).await;
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Poisoning can be ignored, because a panic ends the agent anyway.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn already_in_swarm() -> Error {
    Error::unavailable(
        "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm \
         and join another one.",
    )
}
