//! The operations on the connections to other nodes.

use crate::{Duplex, Leadership, RemoteTask, SwarmInfo, SwarmView};
use skep_base::error::Result;
use skep_control::engine::Contact;
use std::time::Duration;

/// Finds the node that must handle a request, and connects to it.
pub trait Peers: SwarmView {
    /// Returns this node's status in its swarm.
    fn swarm_info(&self) -> later!(SwarmInfo);
    /// Returns this node's current view of the leader. `Local` is unconfirmed until
    /// [`Self::read_barrier`] succeeds.
    fn leader(&self) -> later!(Leadership);
    /// How long a request should wait for a leader.
    fn leader_timeout(&self) -> later!(Duration);
    /// Why the data directory cannot be written, if it cannot.
    fn disk_error(&self) -> later!(Option<String>);
    /// Opens a byte stream to another node's API, which speaks HTTP/1.1 as on its socket. Returns
    /// `Kind::Unavailable` if the node is not reached within a few seconds. The other node never
    /// forwards these requests.
    fn dial(&self, to: &Contact) -> later!(Result<Box<dyn Duplex>>);
    /// Read barrier: reads after it resolves include every write acknowledged before the call.
    /// Returns `Unavailable` if this node is not the leader or cannot confirm its leadership.
    fn read_barrier(&self) -> later!(Result<()>);
    /// Returns the other node that has a task or container. Accepts a full ID, a unique ID prefix,
    /// or a task name in full (`web.2.<id>`) or short form (`web.2`, the newest attempt). Returns
    /// `None` if it is local or unknown. Uses only local state, which on managers covers every
    /// task.
    fn locate(&self, task_or_container: &str) -> later!(Option<RemoteTask>);
}
