//! The body of `GET /skep/v1/data-path?nodes=ID,ID`, which maps each ID to a [`PathTest`].

use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

pub const DATA_PATH_ROUTE: &str = "/skep/v1/data-path";
/// The most nodes that one request may name. The receiving node tests them all at once.
pub const DATA_PATH_NODES_MAX: usize = 32;

/// The result of a test between the receiving node and another one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all_fields = "PascalCase")]
pub enum PathTest {
    Vxlan {
        local: SocketAddr,
        remote: SocketAddr,
        /// Whether packets arrive at `remote`.
        outbound: bool,
        /// Whether packets arrive at `local`.
        inbound: bool,
    },
    /// The two nodes use no VXLAN between them.
    Quic,
    /// Holds the reason.
    Untested(String),
}
