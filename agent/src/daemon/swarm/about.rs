//! What a node that asks for a certificate says of itself, and whom it believes.

use crate::error::{Error, Result};
use crate::identity::{certificates, digest};
use serde::{Deserialize, Serialize};
use skep_control::model::{NodeDescription, NodeRole};

/// What a node says of itself when it asks; [`JoinAsk::description`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct About {
    pub(super) description: NodeDescription,
    /// What a renewed certificate is to say.
    pub(super) wants: NodeRole,
    /// A manager asks in another's stead: nobody passes it on again.
    pub(super) is_relayed: bool,
}

impl About {
    /// # Errors
    /// Never, for what this program says itself.
    pub(super) fn encode(&self) -> Result<Vec<u8>> {
        postcard::to_stdvec(self).map_err(|e| Error::internal(format!("description: {e}")))
    }
}

/// Of authorities that are believed.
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
