//! Requests from the executor to other nodes. The swarm module sends them.

use crate::mounts::secrets::FileContent;
use skep_base::error::Result;
use skep_control::distribution::pull_lease::{PullDirective, PullStatus};
use skep_control::model::FileId;
use skep_images::registry::Transfer;
use skep_images::{Digest, Platform};
use smol::channel::Sender;

/// A request and the channel for its response.
pub enum ClusterRequest {
    /// Fetches a secret or config from a manager.
    File {
        file: FileId,
        reply: Sender<Result<FileContent>>,
    },
    /// Fetches a missing image from any node that has it.
    Image {
        name: String,
        /// `None` means this host's platform.
        platform: Option<Platform>,
        reply: Sender<FetchEvent>,
    },
    /// Queries whether this node must keep an image that it does not use itself. `image` is the
    /// digest that the image's tags point to.
    MustKeep { image: Digest, reply: Sender<bool> },
    /// Reports this node's pull status for an image that only a registry has, and gets the leader's
    /// decision on what to do, if there is a leader.
    PullLease {
        image: String,
        status: PullStatus,
        reply: Sender<Option<PullDirective>>,
    },
}

/// A progress update or the result of an image fetch.
#[derive(Clone, Debug)]
pub enum FetchEvent {
    /// A human-readable status message.
    Status(String),
    /// The download progress of a layer.
    Progress(Transfer),
    /// The final result. On success, the image is in the store.
    Done(Result<()>),
}
