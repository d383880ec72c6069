//! The embedded DNS server that each container reaches at 127.0.0.11.
//!
//! Contains the zone (the names on each network), the query handling, and the sockets in the
//! containers' namespaces. The caller fills the zone.
//!
//! Invariants: a container sees only the names of its own networks. All other queries are forwarded
//! to the node's or the container's upstream resolvers. Every query takes bounded time and memory,
//! whatever its content.

pub(crate) mod container_names;
mod forward;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod response;
mod server;
mod upstream;
mod upstream_health;
mod zone;

pub(crate) use server::{Server, Sockets};
pub(crate) use upstream::{NodeResolvers, select_upstreams};
pub(crate) use zone::{ClientView, Service, SrvPort, Zone};

use std::sync::{Arc, RwLock};

/// The node's zone, shared by the resolvers of all its containers.
pub(crate) type SharedZone = Arc<RwLock<Zone>>;
