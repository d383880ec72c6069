//! Requests from the executor to other nodes. The swarm module sends them.

use serde::{Deserialize, Serialize};
use skep_base::error::{Error, Result};
use skep_control::distribution::pull_lease::{PullDirective, PullStatus};
use skep_control::model::FileId;
use skep_images::registry::Transfer;
use skep_images::{Digest, Platform};
use smol::channel::{Receiver, Sender, bounded};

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

/// A secret or config as received from a manager.
#[derive(Clone, Serialize, Deserialize)]
pub struct FileContent {
    pub data: Vec<u8>,
    /// Whether the data is a template that is expanded for each task.
    pub is_template: bool,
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

/// Sends each [`ClusterRequest`] and receives its response. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ClusterClient {
    requests: Sender<ClusterRequest>,
}

impl ClusterClient {
    pub(crate) fn new(requests: Sender<ClusterRequest>) -> Self {
        Self { requests }
    }

    /// Requests a file from the managers once, without caching it.
    pub(crate) async fn fetch_file(&self, file: &FileId) -> Result<FileContent> {
        let (reply, reply_rx) = bounded(1);
        let file = file.clone();
        let is_sent = self
            .requests
            .send(ClusterRequest::File { file, reply })
            .await
            .is_ok();
        let response = match is_sent {
            true => reply_rx.recv().await.ok(),
            false => None,
        };
        response.unwrap_or_else(|| Err(agent_stopping()))
    }

    /// Starts to fetch an image from other nodes, and returns the fetch's events.
    pub(crate) async fn fetch_image(
        &self,
        name: &str,
        platform: Option<Platform>,
    ) -> Result<Receiver<FetchEvent>> {
        let (reply, events) = bounded(1);
        let request = ClusterRequest::Image {
            name: name.to_owned(),
            platform,
            reply,
        };
        let sent = self.requests.send(request).await;
        sent.map(|()| events).map_err(|_| agent_stopping())
    }

    /// Returns whether the cluster still needs an image that is about to be evicted. Blocks until
    /// the response arrives.
    pub(crate) fn must_keep_image(&self, image: Digest) -> bool {
        let (reply, reply_rx) = bounded(1);
        let request = ClusterRequest::MustKeep { image, reply };
        let sent = self.requests.send_blocking(request);
        // If the agent is stopping, keep the image.
        sent.is_err() || reply_rx.recv_blocking().unwrap_or(true)
    }

    /// Reports this node's pull status for an image. Returns the leader's decision, if there is
    /// one.
    pub(crate) async fn report_pull_status(
        &self,
        image: &str,
        status: PullStatus,
    ) -> Option<PullDirective> {
        let (reply, response) = bounded(1);
        let request = ClusterRequest::PullLease {
            image: image.to_owned(),
            status,
            reply,
        };
        self.requests.send(request).await.ok()?;
        response.recv().await.ok()?
    }
}

/// Returns the error for a request whose channel was closed.
pub(crate) fn agent_stopping() -> Error {
    Error::unavailable("the agent is stopping")
}
