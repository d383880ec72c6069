//! The node description sent with a certificate request, and the digests of the trusted CAs.

use serde::{Deserialize, Serialize};
use skep_base::error::{Error, Result};
use skep_model::{NodeDescription, NodeRole};
use skep_transport::identity::{digest, parse_pem_certs};

/// The payload of [`JoinRequest::description`], which describes the requesting node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JoinPayload {
    pub(crate) description: NodeDescription,
    /// The role requested for a renewed certificate.
    #[serde(rename = "wants")]
    pub(crate) desired_role: NodeRole,
    /// Set when a manager forwards the request. It is then not forwarded again.
    pub(crate) is_relayed: bool,
}

impl JoinPayload {
    /// Serializes the description with postcard.
    ///
    /// # Errors
    /// Does not fail for values that the agent builds itself.
    pub(crate) fn encode(&self) -> Result<Vec<u8>> {
        postcard::to_vec(self).map_err(|e| Error::internal(format!("description: {e}")))
    }
}

/// Returns the digests of the given CA certificates.
pub(crate) fn ca_digests(ca_certs_pem: &[String]) -> Result<Vec<String>> {
    let digests_of =
        |pem: &String| Ok(parse_pem_certs(pem)?.iter().map(digest).collect::<Vec<_>>());
    let all: Result<Vec<_>> = ca_certs_pem.iter().map(digests_of).collect();
    Ok(all?.concat())
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::postcard::<JoinPayload>("join-description");
    }
}
