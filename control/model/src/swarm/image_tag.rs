//! What an image tag means in a swarm.

use crate::*;

/// The latest load of a tag on any node. The order of the Raft log decides which load that is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageTag {
    /// Of the image's manifest or index.
    pub digest: String,
    /// The node on which it was loaded.
    pub node: NodeId,
    /// An automatic update has given the tag this image, and no user.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_update: bool,
}

impl ImageTag {
    pub fn new(digest: String, node: NodeId) -> Self {
        Self {
            digest,
            node,
            is_update: false,
        }
    }
}

#[cfg(test)]
mod compat {
    #[test]
    fn reads_format_1() {
        skep_compat::json::<super::ImageTag>("image-tag");
    }
}
