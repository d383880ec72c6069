//! The service catalogue, and the templates that are rendered from it.
//!
//! A [`Catalog`] holds what one task may see. A [`CatalogTemplate`] is a Go template with
//! consul-template's functions. `docs/reference/catalog.md` describes the language and the labels.
//!
//! Invariant: a rendering depends only on its arguments, and not on the order of their lists.

mod data;
pub mod feed;
mod functions;
mod labels;
pub mod listing;
mod lookup;
mod patterns;
pub mod reload;
mod render;
mod route;
mod route_check;
#[cfg(test)]
mod tests;
mod text;

use crate::template::TaskContext;
use skep_model::Labels;
use std::net::IpAddr;

pub use labels::{check_labels, used_labels};
pub use render::{CatalogTemplate, OUTPUT_BYTES_MAX};
pub use route_check::route_warnings;

/// The name of the template driver.
pub const DRIVER: &str = "catalog";

/// The services and nodes that one task may see. The lists may be in any order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Catalog {
    pub services: Vec<Service>,
    pub nodes: Vec<Node>,
}

/// A service. One without instances still has its routes. A further entry of the same name holds
/// the tasks of an earlier spec, whose labels and ports only say where those tasks listen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Service {
    pub name: String,
    /// The result of [`used_labels`]. Other labels are ignored.
    pub labels: Labels,
    /// The target ports of the published ports, in the order of the spec.
    pub published: Vec<u16>,
    /// The ports that the image exposes.
    pub exposed: Vec<u16>,
    pub instances: Vec<Instance>,
}

/// A task of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Instance {
    pub task: String,
    /// The task's address on a network that it shares with the reader.
    pub address: IpAddr,
    pub health: Health,
    /// The [`Node::id`] of the task's node. An instance whose node is not listed is still shown.
    pub node: String,
    /// The ports that the task's own image exposes. If there are any, they replace the service's,
    /// because an update may change them.
    pub exposed: Vec<u16>,
}

/// The state of an instance, in Consul's words.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Health {
    /// The task runs, and has passed its health check if it has one.
    Passing,
    /// The task has started, and has not yet passed its health check.
    Warning,
    /// The task fails its health check.
    Critical,
}

/// A node of the swarm.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Node {
    pub id: String,
    /// The hostname.
    pub name: String,
    pub address: Option<IpAddr>,
    /// All labels of the node's spec.
    pub labels: Labels,
}

/// The task whose file is rendered.
#[derive(Clone, Copy, Debug)]
pub struct Reader<'a> {
    /// Supplies `.Service`, `.Node` and `.Task`, as in a `golang` template, and the default `node`.
    pub task: &'a TaskContext,
    /// The task's environment, as `NAME=value`.
    pub env: &'a [String],
}
