//! The body of `GET /skep/v1/addresses`: a list of [`FloatingAddress`].

use serde::{Deserialize, Serialize};

pub const ADDRESSES_ROUTE: &str = "/skep/v1/addresses";

/// A floating address or an mDNS name, as the receiving node knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct FloatingAddress {
    /// An IP address, or `NAME.local`.
    pub address: String,
    pub services: Vec<String>,
    /// `held`, `pending`, `conflict` or `vacant`.
    pub state: String,
    /// The holder, or empty.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The MAC address of a foreign machine that uses the address, or the IP address of one that
    /// uses the name.
    pub conflict: String,
    pub message: String,
}
