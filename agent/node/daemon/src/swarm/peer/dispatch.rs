//! Opens and closes the swarm's UDP port, and passes messages between the transport and the engine.
//!
//! Invariant: sending never blocks the engine loop. Incoming messages wait for the engine, so QUIC
//! flow control slows down the sender.

use super::api_access;
use crate::swarm::{Swarm, lock};
use skep_base::error::Result;
use skep_base::threads::Task;
use skep_control::engine::{Contact, Datagram, Input, Message, Trust};
use skep_model::NodeRole;
use skep_transport::identity::Membership;
use skep_transport::{Event, Settings, Transport};
use smol::channel::{Receiver, bounded};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// Maximum number of transport events queued for the engine. Each holds one received message.
const EVENTS_MAX: usize = 256;
/// Delay between attempts to bind a port that is in use.
const RETRY_DELAY: Duration = Duration::from_secs(5);

impl Swarm {
    /// Sends the engine's messages and applies its trust changes. Never blocks.
    pub(crate) fn apply_effects(
        &self,
        sends: Vec<(Contact, Message)>,
        datagrams: Vec<Datagram>,
        trust: Option<Trust>,
        slowdown: u64,
    ) {
        if sends.is_empty() && datagrams.is_empty() && trust.is_none() {
            return;
        }
        // Store this first, because a concurrent `open` reads it.
        if let Some(trust) = &trust {
            *lock(&self.shared.trust) = Some(trust.clone());
        }
        let transport = self.transport();
        if let Some(trust) = trust {
            if let Some(transport) = &transport
                && let Err(error) = transport.set_trust(&trust)
            {
                log::error!("failed to load the swarm's CA certificates: {error}");
            }
            self.wake_renewal();
        }
        let Some(transport) = transport else {
            return;
        };
        transport.set_slowdown(slowdown);
        for (to, message) in sends {
            transport.send(&to, message);
        }
        for Datagram { to, bytes } in datagrams {
            transport.send_datagram(&to, bytes);
        }
    }

    pub(crate) fn transport(&self) -> Option<Transport> {
        self.shared.endpoint.transport()
    }

    /// Returns the path MTU to each node for which it is lower than usual.
    pub(crate) fn reduced_path_mtus(&self) -> BTreeMap<IpAddr, u32> {
        let transport = self.transport();
        let paths = transport.map(|transport| transport.reduced_mtus());
        paths.unwrap_or_default()
    }

    /// Opens the port if it is not open yet.
    ///
    /// # Errors
    /// Fails if the port is in use.
    pub(crate) fn open(
        &self,
        listen: SocketAddr,
        member: Option<&Membership>,
    ) -> Result<Transport> {
        self.shared
            .endpoint
            .open_with(|| self.start_transport(listen, member))
    }

    fn start_transport(
        &self,
        listen: SocketAddr,
        member: Option<&Membership>,
    ) -> Result<(Transport, Task<()>)> {
        let (key, clock) = {
            let identity = lock(&self.shared.identity);
            (identity.key()?, identity.clock.clone())
        };
        let settings = Settings {
            listen,
            key,
            clock,
            on_frame: self.frame_handler(),
        };
        let (tx, events) = bounded(EVENTS_MAX);
        let transport = Transport::start(settings, member, tx).map_err(|e| {
            e.context(format!(
                "cannot listen on udp {listen} (see --listen of skep agent)"
            ))
        })?;
        // Removed nodes must still be rejected after a restart.
        if let Some(trust) = &*lock(&self.shared.trust) {
            transport.set_trust(trust)?;
        }
        let dispatcher = skep_base::threads::spawn(dispatch_events(self.clone(), events));
        Ok((transport, dispatcher))
    }

    /// Makes the transport present the current membership certificate to peers.
    pub(crate) fn present_certificate(&self) -> Result<()> {
        match (self.transport(), self.membership()) {
            (Some(transport), Some(member)) => transport.set_membership(Some(&member)),
            _ => Ok(()),
        }
    }

    /// Closes the connections gracefully, and then the port.
    pub(crate) async fn close(&self) {
        self.shared.endpoint.close().await;
    }

    /// Opens the port of an existing member, retrying for as long as it is in use. The node's
    /// containers do not wait for this.
    pub(crate) async fn open_at_start(self) {
        while let Some(member) = self.membership() {
            let addrs = self.member_addrs(&member);
            match self.open(addrs.listen, Some(&member)) {
                Ok(_) => {
                    *lock(&self.shared.last_error) = None;
                    break;
                }
                Err(error) => {
                    log::error!("{error}; trying again");
                    *lock(&self.shared.last_error) = Some(error.message);
                    smol::Timer::after(RETRY_DELAY).await;
                }
            }
        }
    }

    async fn role_of(&self, peer: &skep_control::engine::Peer) -> NodeRole {
        let node = peer.node.clone();
        let role = peer.role;
        self.shared
            .engine
            .view(move |view| view.effective_role(&node, role))
            .await
    }
}

/// Dispatches transport events to their handlers.
async fn dispatch_events(swarm: Swarm, events: Receiver<Event>) {
    while let Ok(event) = events.recv().await {
        match event {
            Event::Engine(received) => swarm.send_input(Input::Heard(received)).await,
            Event::Api { from, stream } => {
                let engine = &swarm.shared.engine;
                let no_worker_requests = swarm.shared.flags.no_worker_requests;
                let stream =
                    api_access::admit(engine, no_worker_requests, from.clone(), stream).await;
                // If the queue is full, drop the stream. The peer sees it close, and other events
                // are not delayed.
                if swarm.shared.streams.try_send(stream).is_err() {
                    log::warn!(
                        "node {}: too many requests at once; one is refused",
                        from.node
                    );
                }
            }
            Event::Client(client) => {
                skep_base::threads::spawn(swarm.shared.key_clients.clone().serve(client)).detach();
            }
            Event::File { from, stream } => {
                skep_base::threads::spawn(
                    swarm
                        .shared
                        .secret_transfer
                        .clone()
                        .serve_file(from.node, stream),
                )
                .detach();
            }
            Event::Image { mut from, stream } => {
                // The role comes through the engine's queue. If this loop waited for it, each
                // request for an image would hold up the Raft messages behind it.
                let swarm = swarm.clone();
                skep_base::threads::spawn(async move {
                    from.role = swarm.role_of(&from).await;
                    let image_sharing = swarm.shared.image_sharing.clone();
                    image_sharing.serve_image(from, stream).await;
                })
                .detach();
            }
            Event::Round { from, stream } => swarm.shared.replication.receive(from.node, stream),
            Event::Point { from, stream } => {
                swarm.shared.replication.serve_point(from.node, stream)
            }
            Event::Join {
                from,
                request,
                reply,
            } => {
                skep_base::threads::spawn(swarm.clone().handle_join(from, request, reply)).detach();
            }
            Event::RejectedAsRemoved(by) => swarm.record_rejection(by),
            Event::RejectedAsExpired(by) => swarm.handle_expiry_report(&by).await,
            Event::ExpiredForCaller(from) => swarm.handle_caller_report(from).await,
        }
    }
}
