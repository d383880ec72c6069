//! Connects the userspace overlay to the QUIC transport, which tunnels containers' Ethernet frames
//! through the swarm port.

use super::Swarm;
use crate::network::Courier;
use crate::transport::Landing;
use skep_control::engine::Contact;
use std::sync::Arc;

/// Sends frames through the transport. Drops them while the port is closed.
struct ThroughPort(Swarm);

impl Courier for ThroughPort {
    fn carry(&self, to: &Contact, vni: u32, frame: &[u8]) {
        if let Some(transport) = self.0.transport() {
            transport.carry(to, vni, frame);
        }
    }
}

impl Swarm {
    pub(super) fn carry_frames(&self) {
        let port = Box::new(ThroughPort(self.clone()));
        self.0.ferries.set_courier(port);
    }

    /// Returns the callback that delivers frames received from other nodes.
    pub(super) fn landing(&self) -> Landing {
        let ferries = self.0.ferries.clone();
        Arc::new(move |from, vni, frame| ferries.land(from, vni, frame))
    }
}
