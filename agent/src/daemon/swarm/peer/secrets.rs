//! Transfers secrets and configs from any manager that has them to the node whose task needs them.
//!
//! Invariant: a manager sends a file only to a node that is currently assigned a task that uses it.
//! The node is identified by its certificate.

use crate::daemon::swarm::Swarm;
use skep_base::error::{Error, Result};
use skep_control::engine::{Contact, View};
use skep_control::model::{FileId, FileKind, ID_LEN, NodeId};
use skep_control::wire::StreamKind;
use skep_executor::{ClusterRequest, FileContent};
use skep_transport::Stream;
use smol::channel::Receiver;
use smol::future::or;
use smol::io::{AsyncReadExt as _, AsyncWriteExt as _};
use std::time::Duration;

/// Timeout for one manager's response. It allows for the largest file over a slow link.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum size of a response's framing, in bytes.
const FRAMING_BYTES_MAX: u64 = 64;

impl Swarm {
    /// Serves the executor's requests, each in its own task.
    pub(crate) async fn serve_executor(self, requests: Receiver<ClusterRequest>) {
        while let Ok(request) = requests.recv().await {
            skep_base::threads::spawn(self.clone().handle_executor_request(request)).detach();
        }
    }

    /// Handles one request. Send errors are ignored, because the caller may have given up.
    async fn handle_executor_request(self, request: ClusterRequest) {
        match request {
            ClusterRequest::File { file, reply } => {
                let _ = reply.try_send(self.fetch_file(&file).await);
            }
            ClusterRequest::Image {
                name,
                platform,
                reply,
            } => self.start_image_fetch(name, platform, reply),
            ClusterRequest::MustKeep { image, reply } => {
                let _ = reply.try_send(self.must_keep_image(image).await);
            }
            ClusterRequest::PullLease {
                image,
                status,
                reply,
            } => {
                let _ = reply.try_send(self.request_pull_lease(image, status).await);
            }
        }
    }

    async fn fetch_file(&self, file: &FileId) -> Result<FileContent> {
        let file_id = file.clone();
        let local = self.0.engine.view(move |view| {
            let own = view.node_id().cloned().unwrap_or_default();
            (content_for(view, &own, &file_id), other_managers(view))
        });
        let (own, managers) = local.await;
        if let Some(own) = own {
            return Ok(own);
        }
        let mut last_error = Error::unavailable("no known manager to fetch it from");
        for manager in managers {
            let timeout = async {
                smol::Timer::after(RESPONSE_TIMEOUT).await;
                Err(Error::unavailable("no response in time"))
            };
            match or(self.fetch_file_from(&manager, file), timeout).await {
                Ok(Some(content)) => return Ok(content),
                Ok(None) => {
                    let node = &manager.node;
                    last_error =
                        Error::not_found(format!("manager {node} did not provide it to this node"));
                }
                Err(error) => last_error = error.context(format!("manager {}", manager.node)),
            }
        }
        Err(last_error)
    }

    /// Fetches a file from one manager. Returns `None` if that manager knows of no task on this
    /// node that uses it.
    async fn fetch_file_from(
        &self,
        manager: &Contact,
        file: &FileId,
    ) -> Result<Option<FileContent>> {
        let transport = self.transport();
        let transport = transport
            .ok_or_else(|| Error::unavailable("this node is not connected to other nodes"))?;
        let to_error = |e: std::io::Error| Error::unavailable(e.to_string());
        let mut stream = transport.open_stream(manager, StreamKind::File).await?;
        stream
            .write_all(file.as_str().as_bytes())
            .await
            .map_err(to_error)?;
        stream.close().await.map_err(to_error)?;
        let max = FileKind::Config.bytes_max() as u64 + FRAMING_BYTES_MAX;
        let mut bytes = Vec::new();
        let mut reply = stream.take(max);
        reply.read_to_end(&mut bytes).await.map_err(to_error)?;
        postcard::from_bytes(&bytes)
            .map_err(|e| Error::unavailable(format!("invalid response: {e}")))
    }

    /// Serves another node's request for a file.
    pub(super) async fn serve_file(self, to: NodeId, stream: Stream) {
        let timeout = async {
            smol::Timer::after(RESPONSE_TIMEOUT).await;
            Err(std::io::ErrorKind::TimedOut.into())
        };
        if let Err(error) = or(self.send_file(&to, stream), timeout).await {
            log::debug!("failed to serve a file to node {to}: {error}");
        }
    }

    async fn send_file(&self, to: &NodeId, mut stream: Stream) -> std::io::Result<()> {
        let mut file = String::new();
        let mut request = (&mut stream).take(ID_LEN as u64);
        request.read_to_string(&mut file).await?;
        let (node, file) = (to.clone(), FileId(file));
        let content = self
            .0
            .engine
            .view(move |view| content_for(view, &node, &file));
        let bytes = postcard::to_stdvec(&content.await).unwrap_or_default();
        stream.write_all(&bytes).await?;
        stream.close().await
    }
}

fn content_for(view: View<'_>, node: &NodeId, file: &FileId) -> Option<FileContent> {
    let file = view.file_for(node, file)?;
    Some(FileContent {
        data: file.spec.data.clone(),
        is_template: file.spec.templating.is_some(),
    })
}

/// Returns the other managers. The leader is first, because the rest may not have its latest
/// assignments.
pub(crate) fn other_managers(view: View<'_>) -> Vec<Contact> {
    let leader = view.leader();
    let mut managers = view.managers();
    managers.sort_by_key(|manager| {
        leader
            .as_ref()
            .is_none_or(|leader| leader.node != manager.node)
    });
    managers.retain(|manager| Some(&manager.node) != view.node_id());
    managers
}
