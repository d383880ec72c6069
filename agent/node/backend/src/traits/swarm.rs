//! The operations on the swarm.

use crate::{Handle, JoinRequest};
use skep_base::error::Result;
use skep_control::engine::{Request, RequestReply, View};
use skep_model::{Cluster, TlsDescription};

/// Reads the cluster state as this node knows it.
pub trait SwarmView: Handle {
    /// Reads a consistent view of the cluster state. `read` runs on the engine's loop, so it should
    /// copy what it needs and return.
    fn view<T, F>(&self, read: F) -> later!(T)
    where
        T: Send + 'static,
        F: FnOnce(View<'_>) -> T + Send + 'static;
}

/// Changes the cluster state.
pub trait SwarmRequests: SwarmView {
    /// Sends a request to the engine. Resolves when the result is durable.
    fn request(&self, request: Request) -> later!(Result<RequestReply>);
}

/// Joins and unlocks a swarm, and describes its CA.
pub trait Membership: Handle {
    /// Returns the cluster's certificate issuer and trust root.
    fn tls(&self, cluster: &Cluster) -> TlsDescription;
    /// Joins a swarm and resolves once this node is a member. After 20 seconds it returns Docker's
    /// timeout error and keeps trying in the background.
    fn swarm_join(&self, join: JoinRequest) -> later!(Result<()>);
    /// Unlocks a locked node's state with the unlock key (`SWMKEY-1-…`).
    fn swarm_unlock(&self, key: &str) -> later!(Result<()>);
}
