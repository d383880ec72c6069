//! Swarm membership: how this node joins a swarm, stays in it and leaves.
//!
//! Owns the node's identity, and opens and closes its endpoint. The engine defines the messages
//! between nodes.
//!
//! Invariants:
//! - Membership changes happen one at a time, and are durable before they are announced.
//! - The engine loop never blocks on the network.
//!
//! ```text
//!   membership  init, restore, join, leave, admission of other nodes, renewal and removal
//!   peer        this node's addresses, and the dispatch of the transport's events
//!   ca          signs certificates and rotates the root CA
//!   autolock    encryption of keys at rest, and `swarm unlock`
//!   info        this node's description, its swarm status, and task locations
//! ```

mod autolock;
mod ca;
mod info;
mod membership;
mod peer;

pub(super) use ca::tls_description;
pub(super) use membership::unattended::Enrolment;

use super::endpoint::Endpoint;
use super::engine_handle::{EngineHandle, Message};
use super::image_sharing::ImageSharing;
use super::replication::Replication;
use super::secrets::SecretTransfer;
use skep_backend::PeerStream;
use skep_base::error::{Error, Result};
use skep_base::mutex::lock;
use skep_control::engine::{Input, Request, RequestReply, Trust};
use skep_control::membership::removal::RemovalDetector;
use skep_control::membership::renewal::RenewalSchedule;
use skep_model::{Labels, NodeDescription};
use skep_network::Forwarders;
use skep_provision::flags::Flags;
use skep_transport::identity::{Identity, Membership};
use smol::channel::{Receiver, Sender, bounded};
use std::sync::{Arc, Mutex};

/// A cloneable handle to this node's swarm membership state.
#[derive(Clone)]
pub(super) struct Swarm {
    shared: Arc<Shared>,
}

struct Shared {
    flags: Flags,
    engine: EngineHandle,
    description: NodeDescription,
    /// The name that the agent read last.
    hostname: Mutex<String>,
    /// The engine labels that the agent measured last.
    labels: Mutex<Labels>,
    identity: Arc<Mutex<Identity>>,
    /// Held while changing the identity's secrets. Lock it before `identity`.
    secrets: Mutex<()>,
    ca: ca::CertificateAuthority,
    endpoint: Endpoint,
    addresses: Mutex<Option<peer::advertise_addr::NodeAddrs>>,
    unresolved_names: peer::manager_names::UnresolvedNames,
    /// Passes other nodes' streams to this node's API server.
    streams: Sender<PeerStream>,
    key_clients: super::key_clients::KeyClients,
    forwarders: Forwarders,
    image_sharing: ImageSharing,
    secret_transfer: SecretTransfer,
    replication: Replication,
    joining: Mutex<membership::join::JoinState>,
    removal: Mutex<RemovalDetector>,
    renewal: Mutex<RenewalSchedule>,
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

/// The endpoint, and the parts of this node that other nodes can access through it.
pub(super) struct PeerServices {
    pub(super) endpoint: Endpoint,
    /// Passes their streams to this node's API server.
    pub(super) streams: Sender<PeerStream>,
    pub(super) key_clients: super::key_clients::KeyClients,
    pub(super) forwarders: Forwarders,
    pub(super) image_sharing: ImageSharing,
    pub(super) secret_transfer: SecretTransfer,
    pub(super) replication: Replication,
}

impl Swarm {
    pub(super) fn new(
        flags: &Flags,
        engine: EngineHandle,
        description: NodeDescription,
        identity: Identity,
        services: PeerServices,
    ) -> Self {
        let identity = Arc::new(Mutex::new(identity));
        let swarm = Self {
            shared: Arc::new(Shared {
                flags: flags.clone(),
                ca: ca::CertificateAuthority::new(engine.clone(), identity.clone()),
                engine,
                labels: Mutex::new(super::host::labels::measure(
                    &flags.run_dir,
                    description.resources.memory_bytes,
                )),
                hostname: Mutex::new(description.hostname.clone()),
                description,
                identity,
                secrets: Mutex::default(),
                endpoint: services.endpoint,
                addresses: Mutex::default(),
                unresolved_names: Default::default(),
                streams: services.streams,
                key_clients: services.key_clients,
                forwarders: services.forwarders,
                image_sharing: services.image_sharing,
                secret_transfer: services.secret_transfer,
                replication: services.replication,
                joining: Mutex::default(),
                removal: Mutex::default(),
                renewal: Mutex::default(),
                last_error: Mutex::default(),
                trust: Mutex::default(),
                renewal_wake: bounded(1),
                pending_encryption: Mutex::default(),
                encryption_wake: bounded(1),
                membership_lock: smol::lock::Mutex::new(()),
            }),
        };
        swarm.install_frame_sender();
        swarm
    }

    /// Starts the background tasks and, unless this node is locked, connects to the swarm.
    pub(super) fn start(&self) {
        *lock(&self.shared.addresses) =
            peer::advertise_addr::NodeAddrs::load(&self.shared.flags.data_dir);
        skep_base::threads::spawn(self.clone().run_key_writer()).detach();
        if !self.is_locked() {
            self.connect();
        } else if self.key_loss().is_none() {
            log::warn!(
                "this manager is locked: its containers keep running; run `swarm unlock` \
                 to resume swarm operations"
            );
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
            // First, because the address to listen on may have changed.
            skep_base::threads::spawn(swarm.clone().watch_address()).detach();
            swarm.clone().open_at_start().await;
            skep_base::threads::spawn(swarm.clone().watch_clock()).detach();
            swarm.run_renewal().await;
        })
        .detach();
    }

    /// Handles `swarm update`, and starts a CA rotation if the spec requests one.
    pub(super) async fn update_swarm(&self, mut request: Request) -> Result<RequestReply> {
        let next = match &mut request {
            Request::SwarmUpdate { spec, .. } => {
                self.shared
                    .ca
                    .requested_rotation(&mut spec.ca_config)
                    .await?
            }
            _ => None,
        };
        let answer = self.shared.engine.request(request).await?;
        if let Some(rotate) = next {
            let request = Request::CaRotate(Box::new(rotate));
            self.shared.engine.request(request).await?;
            log::info!("rotating the swarm's root certificate");
            self.wake_renewal();
        }
        self.wait_for_keys().await?;
        Ok(answer)
    }

    fn membership(&self) -> Option<Membership> {
        lock(&self.shared.identity).member().cloned()
    }

    /// Stores a membership durably and starts presenting it to peers. The caller must hold the
    /// `membership_lock` lock.
    async fn store_membership(&self, member: Membership) -> Result<()> {
        let swarm = self.clone();
        skep_base::threads::unblock(move || {
            let Some(entry) = lock(&swarm.shared.identity).prepare_membership(member)? else {
                return Ok(());
            };
            entry.write()?;
            lock(&swarm.shared.identity).commit_membership(entry);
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
        let _ = self.shared.renewal_wake.0.try_send(());
    }

    async fn send_input(&self, input: Input) {
        self.shared.engine.send(Message::Input(input)).await;
    }
}

fn already_in_swarm() -> Error {
    Error::unavailable(
        "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm \
         and join another one.",
    )
}
