//! The swarm's single UDP port, through which the agent dials other nodes. It is open only while
//! this node is a member of a swarm or is joining one.

use skep_base::error::Result;
use skep_base::mutex::lock;
use skep_base::threads::Task;
use skep_transport::Transport;
use std::sync::{Arc, Mutex};

/// A cloneable handle to the port.
#[derive(Clone, Default)]
pub(super) struct Endpoint {
    port: Arc<Mutex<Option<OpenPort>>>,
}

/// The open transport and the task that dispatches its events.
struct OpenPort {
    transport: Transport,
    _dispatcher: Task<()>,
}

impl Endpoint {
    /// Returns the transport, or `None` while the port is closed.
    pub(super) fn transport(&self) -> Option<Transport> {
        lock(&self.port).as_ref().map(|port| port.transport.clone())
    }

    /// Returns the transport. If the port is closed, first calls `start`, which returns a new
    /// transport and the task that dispatches its events. Other callers wait meanwhile.
    pub(super) fn open_with(
        &self,
        start: impl FnOnce() -> Result<(Transport, Task<()>)>,
    ) -> Result<Transport> {
        let mut port = lock(&self.port);
        if let Some(port) = &*port {
            return Ok(port.transport.clone());
        }
        let (transport, dispatcher) = start()?;
        *port = Some(OpenPort {
            transport: transport.clone(),
            _dispatcher: dispatcher,
        });
        Ok(transport)
    }

    /// Closes the connections gracefully, and then the port.
    pub(super) async fn close(&self) {
        let port = lock(&self.port).take();
        if let Some(port) = port {
            port.transport.stop().await;
        }
    }
}
