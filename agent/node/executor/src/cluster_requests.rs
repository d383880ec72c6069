//! Requests from the executor to other nodes. The swarm module sends them.

use postcard::{DeserializerError, UnexpectedEnd};
use serde::{Deserialize, Serialize};
use skep_base::error::{Error, Result};
use skep_control::catalog::Catalog;
use skep_control::catalog::reload::{Reload, RenderStatus};
use skep_control::distribution::copies::Removal;
use skep_control::distribution::pull_lease::{PullDirective, PullStatus};
use skep_images::transfer::Transfer;
use skep_images::{Digest, Platform};
use skep_model::{FileId, FileSpec, TaskId};
use smol::channel::{Receiver, Sender, bounded};
use std::convert::Infallible;
use std::sync::Arc;

/// A request and the channel for its response.
pub enum ClusterRequest {
    /// Fetches a secret or config from a manager.
    File {
        file: FileId,
        reply: Sender<Result<FetchedFile>>,
    },
    /// Follows a task's service catalogue, until the receiver of `updates` is dropped.
    Catalog {
        task: TaskId,
        updates: Sender<CatalogUpdate>,
    },
    /// Reports the state of a task's catalogue configs. The reply keeps the reports in order.
    Rendered {
        task: TaskId,
        status: RenderStatus,
        reply: Sender<()>,
    },
    /// Reports the project's files that a task's volumes did not get.
    HeldBack { task: TaskId, files: String },
    /// Reports files that were taken out of a task's volumes, and the way to get them back.
    SetAside { task: TaskId, notice: String },
    /// Passes an order on to this node's engine. The reply follows once the engine has it, and says
    /// whether the task's container may start again.
    Order {
        task: TaskId,
        order: TaskOrder,
        reply: Sender<bool>,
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
    MustKeep {
        image: Digest,
        removal: Removal,
        reply: Sender<bool>,
    },
    /// Queries whether a task is to wait, once prepared, until another has stopped.
    IsSuccessor { task: TaskId, reply: Sender<bool> },
    /// Queries the pinned reference of a tag's latest load, if this node has an earlier one.
    NewerImage {
        name: String,
        reply: Sender<Option<String>>,
    },
    /// Reports this node's pull status for an image that only a registry has, and gets the leader's
    /// decision on what to do, if there is a leader.
    PullLease {
        image: String,
        status: PullStatus,
        reply: Sender<Option<PullDirective>>,
    },
}

/// What the engine is to do with a task on this node.
pub enum TaskOrder {
    /// Replace it, for a reason that is no failure.
    Restart { reason: String },
    /// Stop its container, and keep that stopped.
    Stop,
    /// Start its lasting container again.
    Start,
}

/// What a task may see of the services, and how it learns of a changed file.
#[derive(Clone, PartialEq, Eq)]
pub struct CatalogUpdate {
    pub catalog: Arc<Catalog>,
    pub reload: Reload,
}

/// A secret or config as received from a manager. Encoded with postcard, it is format 1's
/// [`FileContent`] and then the driver, which format 1 ignores.
#[derive(Clone, Serialize)]
pub struct FetchedFile {
    pub(crate) content: FileContent,
    /// The template driver. Empty if there is none, or if a format 1 agent sent or stored the file.
    pub(crate) driver: String,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct FileContent {
    pub(crate) data: Vec<u8>,
    /// Whether the data is a template that is expanded for each task.
    pub(crate) is_template: bool,
}

impl FetchedFile {
    /// Returns true for a template from a format 1 agent, which may be a catalogue config.
    pub fn lacks_driver(&self) -> bool {
        self.content.is_template && self.driver.is_empty()
    }

    /// Decodes the file, with or without its driver.
    pub fn decode(bytes: &[u8]) -> Result<Self, DeserializerError<UnexpectedEnd, Infallible>> {
        let (content, rest) = postcard::take_from_bytes(bytes)?;
        let driver = match rest {
            [] => String::new(),
            rest => postcard::from_bytes(rest)?,
        };
        Ok(Self { content, driver })
    }
}

impl From<&FileSpec> for FetchedFile {
    fn from(spec: &FileSpec) -> Self {
        let driver = spec.templating.as_ref();
        Self {
            content: FileContent {
                data: spec.data.clone(),
                is_template: driver.is_some(),
            },
            driver: driver.map(|it| it.name.clone()).unwrap_or_default(),
        }
    }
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
    pub(crate) async fn fetch_file(&self, file: &FileId) -> Result<FetchedFile> {
        let (reply, reply_rx) = bounded(1);
        let file = file.clone();
        let is_sent = self
            .requests
            .send(ClusterRequest::File { file, reply })
            .await
            .is_ok();
        let response = if is_sent {
            reply_rx.recv().await.ok()
        } else {
            None
        };
        response.unwrap_or_else(|| Err(agent_stopping()))
    }

    /// Returns a channel that holds the task's latest catalogue whenever that has changed. It is
    /// closed if the agent is stopping.
    pub(crate) async fn follow_catalog(&self, task: &TaskId) -> Receiver<CatalogUpdate> {
        let (updates, received) = bounded(1);
        let task = task.clone();
        let _ = self
            .requests
            .send(ClusterRequest::Catalog { task, updates })
            .await;
        received
    }

    pub(crate) async fn report_set_aside(&self, task: TaskId, notice: String) {
        let request = ClusterRequest::SetAside { task, notice };
        // An agent that is stopping has no use for it.
        let _ = self.requests.send(request).await;
    }

    pub(crate) async fn report_held_back(&self, task: TaskId, files: String) {
        let request = ClusterRequest::HeldBack { task, files };
        // An agent that is stopping has no use for it.
        let _ = self.requests.send(request).await;
    }

    /// See [`ClusterRequest::Order`].
    pub(crate) async fn order(&self, task: TaskId, order: TaskOrder) -> Result<bool> {
        let (reply, response) = bounded(1);
        let request = ClusterRequest::Order { task, order, reply };
        let sent = self.requests.send(request).await;
        sent.map_err(|_| agent_stopping())?;
        response.recv().await.map_err(|_| agent_stopping())
    }

    /// Reports the state of a task's catalogue configs.
    pub(crate) async fn report_render(&self, task: &TaskId, status: RenderStatus) {
        let (reply, done) = bounded(1);
        let task = task.clone();
        let request = ClusterRequest::Rendered {
            task,
            status,
            reply,
        };
        if self.requests.send(request).await.is_ok() {
            let _ = done.recv().await;
        }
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

    pub(crate) async fn is_successor(&self, task: &TaskId) -> bool {
        let (reply, response) = bounded(1);
        let task = task.clone();
        let request = ClusterRequest::IsSuccessor { task, reply };
        self.requests.send(request).await.is_ok() && response.recv().await == Ok(true)
    }

    pub(crate) async fn newer_image(&self, name: &str) -> Option<String> {
        let (reply, response) = bounded(1);
        let name = name.to_owned();
        let request = ClusterRequest::NewerImage { name, reply };
        self.requests.send(request).await.ok()?;
        response.recv().await.ok()?
    }

    /// Returns whether the cluster still needs an image that is about to be evicted. Blocks until
    /// the response arrives.
    pub(crate) fn must_keep_image(&self, image: Digest, removal: Removal) -> bool {
        let (reply, reply_rx) = bounded(1);
        let request = ClusterRequest::MustKeep {
            image,
            removal,
            reply,
        };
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
