//! How a client chooses the node that answers, and has names found on any node.

use serde::{Deserialize, Serialize};

/// Docker's message, with status 404, for a path that is no route. A missing object has the same status.
pub const NO_SUCH_ROUTE: &str = "page not found";
/// What [`NO_SUCH_ROUTE`] means for one of skep's own routes. No feature has a fallback for such a node.
pub const MISSING_ROUTE_ADVICE: &str = "the node that must answer lacks this route, so it runs an older skep or none: upgrade it with \"skep swarm upgrade\"";

/// `PREFIX/NODE/PATH` is `PATH` on that node. A manager passes the request on, within its caller's
/// role. A route that is about the swarm, and not about one node, is served as without the prefix.
pub const ON_NODE_PREFIX: &str = "/skep/v1/on";
/// A response header with the percent-encoded host name of the node that has acted. It is set for a
/// request under the prefix, and for a change to an object that was found by its name.
pub const NODE_HEADER: &str = "skep-node";
/// A request header that has names found across the swarm: [`OBJECTS`] or [`SERVICES`].
pub const RESOLVE_HEADER: &str = "skep-resolve";
/// For a client with an access key, a container or a local volume may be on any node.
pub const OBJECTS: &str = "objects";
/// Like [`OBJECTS`], and a service's name stands for the container of its only running task.
pub const SERVICES: &str = "services";
/// `GET PATH/NAME` returns a container's [`Place`].
pub const PLACES_PATH: &str = "/skep/v1/places";

/// Where a container is: `here`, or on another node.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Place {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub addr: Option<std::net::SocketAddr>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub here: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<skep_model::NodeId>,
    /// The container's ID, if the name was a service's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container: Option<String>,
    /// Whether the lookup matched an ID prefix. Set only in responses to other nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub is_id_prefix: Option<bool>,
}
