//! The node description sent with a certificate request, and the digests of the trusted CAs.

use crate::error::{Error, Result};
use crate::identity::{certificates, digest};
use serde::{Deserialize, Serialize};
use skep_control::model::{NodeDescription, NodeRole};

/// The payload of [`JoinAsk::description`], which describes the requesting node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct About {
    pub(super) description: NodeDescription,
    /// The role requested for a renewed certificate.
    pub(super) wants: NodeRole,
    /// Set when a manager forwards the request. It is then not forwarded again.
    pub(super) is_relayed: bool,
}

impl About {
    /// Serializes the description with postcard.
    ///
    /// # Errors
    /// Does not fail for values that the agent builds itself.
    pub(super) fn encode(&self) -> Result<Vec<u8>> {
        postcard::to_stdvec(self).map_err(|e| Error::internal(format!("description: {e}")))
    }
}

/// Returns the digests of the given CA certificates.
pub(super) fn digests(ca_certs_pem: &[String]) -> Result<Vec<String>> {
    let of = |pem: &String| Ok(certificates(pem)?.iter().map(digest).collect::<Vec<_>>());
    let all: Result<Vec<_>> = ca_certs_pem.iter().map(of).collect();
    Ok(all?.concat())
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::postcard::<About>("join-description");
    }
}
