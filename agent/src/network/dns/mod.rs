//! The embedded DNS server that each container reaches at 127.0.0.11.
//!
//! Contains the zone (the names on each network), the query handling, and the sockets in the
//! containers' namespaces. The caller fills the zone.
//!
//! Invariants: a container sees only the names of its own networks. All other queries are forwarded
//! to the node's or the container's upstream resolvers. Every query takes bounded time and memory,
//! whatever its content.

mod answer;
mod forward;
mod serve;
mod upstream;
mod upstream_health;
mod zone;

pub(super) use serve::{Server, Sockets};
pub(super) use upstream::{NodeResolvers, select_upstreams};
pub(super) use zone::{ClientView, Service, SrvPort, Zone};

use std::sync::{Arc, RwLock};

/// The node's zone, shared by the resolvers of all its containers.
pub(super) type SharedZone = Arc<RwLock<Zone>>;
