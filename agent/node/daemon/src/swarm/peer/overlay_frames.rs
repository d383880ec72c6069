//! Connects the userspace overlay to the QUIC transport, which tunnels containers' Ethernet frames
//! through the swarm port.

use crate::endpoint::Endpoint;
use crate::swarm::Swarm;
use skep_control::engine::Contact;
use skep_network::FrameSender;
use skep_transport::FrameHandler;
use std::sync::Arc;

/// Sends frames through the transport. Drops them while the port is closed.
struct TransportFrameSender {
    endpoint: Endpoint,
}

impl FrameSender for TransportFrameSender {
    fn send_frames(&self, to: &Contact, vni: u32, frames: &[[&[u8]; 2]]) {
        if let Some(transport) = self.endpoint.transport() {
            transport.send_frames(to, vni, frames);
        }
    }
}

impl Swarm {
    pub(crate) fn install_frame_sender(&self) {
        let port = Box::new(TransportFrameSender {
            endpoint: self.shared.endpoint.clone(),
        });
        self.shared.forwarders.set_sender(port);
    }

    /// Returns the callback that delivers frames received from other nodes.
    pub(super) fn frame_handler(&self) -> FrameHandler {
        let forwarders = self.shared.forwarders.clone();
        Arc::new(move |from, frames| forwarders.deliver(from, frames))
    }
}
