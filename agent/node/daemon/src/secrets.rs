//! Transfers secrets and configs from any manager that has them to the node whose task needs them.
//!
//! Invariant: a manager sends a file only to a node that is currently assigned a task that uses it.
//! The node is identified by its certificate.

use super::endpoint::Endpoint;
use super::engine_handle::EngineHandle;
use skep_base::error::{Error, Result};
use skep_control::engine::{Contact, View};
use skep_control::wire::StreamKind;
use skep_executor::FetchedFile;
use skep_model::{FileId, FileKind, ID_LEN, NodeId};
use skep_transport::Stream;
use smol::future::or;
use smol::io::{AsyncReadExt as _, AsyncWriteExt as _};
use std::time::Duration;

/// Timeout for one manager's response. It allows for the largest file over a slow link.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum size of a response's framing, in bytes.
const FRAMING_BYTES_MAX: u64 = 64;

/// The file, if the manager knows a task on the node that uses it, and whether it has been removed.
type Response = (Option<FetchedFile>, bool);

/// Fetches secrets and configs for this node's tasks, and serves them to other nodes.
#[derive(Clone)]
pub(super) struct SecretTransfer {
    engine: EngineHandle,
    endpoint: Endpoint,
}

impl SecretTransfer {
    pub(super) fn new(engine: EngineHandle, endpoint: Endpoint) -> Self {
        Self { engine, endpoint }
    }

    /// Returns a file that a task on this node uses, from the local state or from a manager.
    ///
    /// # Errors
    /// `NotFound` if the file has been removed. Any other failure may pass.
    pub(super) async fn fetch_file(&self, file: &FileId) -> Result<FetchedFile> {
        let file_id = file.clone();
        let local = self.engine.view(move |view| {
            let own = view.node_id().cloned().unwrap_or_default();
            (content_for(view, &own, &file_id), view.other_managers())
        });
        let (own, managers) = local.await;
        match own {
            (Some(own), _) => return Ok(own),
            (None, true) => return Err(gone()),
            (None, false) => {}
        }
        let mut last_error = Error::unavailable("no known manager to fetch it from");
        for manager in managers {
            let timeout = async {
                smol::Timer::after(RESPONSE_TIMEOUT).await;
                Err(Error::unavailable("no response in time"))
            };
            match or(self.fetch_file_from(&manager, file), timeout).await {
                Ok((Some(content), _)) => return Ok(content),
                Ok((None, true)) => return Err(gone()),
                Ok((None, false)) => {
                    let node = &manager.node;
                    last_error = Error::unavailable(format!(
                        "manager {node} did not provide it to this node"
                    ));
                }
                Err(error) => {
                    last_error = Error::unavailable(format!("manager {}: {error}", manager.node))
                }
            }
        }
        Err(last_error)
    }

    /// Fetches a file from one manager.
    async fn fetch_file_from(&self, manager: &Contact, file: &FileId) -> Result<Response> {
        let transport = self.endpoint.transport();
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
        let invalid = |e| Error::unavailable(format!("invalid response: {e}"));
        match postcard::take_from_bytes(&bytes).map_err(invalid)? {
            (true, file) => Ok((Some(FetchedFile::decode(file).map_err(invalid)?), false)),
            (false, rest) => Ok((None, postcard::from_bytes(rest).unwrap_or(false))),
        }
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
        let node = to.clone();
        let file = FileId(file);
        let content = self
            .engine
            .view(move |view| content_for(view, &node, &file));
        let bytes = postcard::to_vec(&content.await).unwrap_or_default();
        stream.write_all(&bytes).await?;
        stream.close().await
    }
}

fn content_for(view: View<'_>, node: &NodeId, file: &FileId) -> Response {
    let content = view
        .file_for(node, file)
        .map(|it| FetchedFile::from(&it.spec));
    (content, view.is_file_gone(node, file))
}

fn gone() -> Error {
    Error::not_found("it no longer exists: update the service to use another")
}
