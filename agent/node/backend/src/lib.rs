//! The interface between the API and the node.
//!
//! Defines a trait for each resource, which `daemon::Node` implements, and their data types
//! (snapshots, streams, options). It depends on neither HTTP nor the executor, so each can be tested
//! alone. Each handler of the API is generic over the traits that it uses.
//!
//! Invariants: the types are plain data, and a snapshot is a copy that never changes. Streams are
//! pull-based, so a container's output is read no faster than the client consumes it.

pub mod caller;
mod container;
mod drivers;
pub mod endpoint_options;
mod event;
mod exec;
mod network;
mod node;
mod stream;
mod swarm;
mod traits;
mod unlock;
mod volume;
mod volume_export;
mod volume_restore;

pub use container::*;
pub use drivers::{LOG_DRIVERS, NETWORK_DRIVERS, unknown_log_driver};
pub use event::*;
pub use exec::*;
pub use network::*;
pub use node::*;
pub use skep_model::stats::*;
pub use stream::*;
pub use swarm::*;
pub use traits::*;
pub use unlock::*;
pub use volume::*;
pub use volume_export::*;
pub use volume_restore::*;
