//! Transfers secrets and configs from any manager that has them to the node whose task needs them.
//!
//! Invariant: a manager sends a file only to a node that is currently assigned a task that uses it.
//! The node is identified by its certificate.

use super::Swarm;
use crate::error::{Error, Result};
use crate::executor::{Ask, Content};
use crate::transport::Stream;
use skep_control::engine::{Contact, View};
use skep_control::model::{FileId, FileKind, ID_LEN, NodeId};
use skep_control::wire::Kind;
use smol::channel::Receiver;
use smol::future::or;
use smol::io::{AsyncReadExt as _, AsyncWriteExt as _};
use std::time::Duration;

/// Timeout for one manager's response. It allows for the largest file over a slow link.
const ANSWER: Duration = Duration::from_secs(20);
/// Maximum size of a response's framing, in bytes.
const FRAME: u64 = 64;

impl Swarm {
    /// Serves the executor's requests, each in its own task.
    pub(in super::super) async fn bring_all(self, asks: Receiver<Ask>) {
        while let Ok(ask) = asks.recv().await {
            crate::threads::spawn(self.clone().serve(ask)).detach();
        }
    }

    /// Handles one request. Send errors are ignored, because the caller may have given up.
    async fn serve(self, ask: Ask) {
        match ask {
            Ask::File { file, answer } => {
                let _ = answer.try_send(self.bring(&file).await);
            }
            Ask::Image {
                name,
                platform,
                answer,
            } => self.want_image(name, platform, answer),
            Ask::Missed { image, answer } => {
                let _ = answer.try_send(self.is_missed(image).await);
            }
            Ask::Turn {
                image,
                said,
                answer,
            } => {
                let _ = answer.try_send(self.pull_turn(image, said).await);
            }
        }
    }

    async fn bring(&self, file: &FileId) -> Result<Content> {
        let wanted = file.clone();
        let here = self.0.spine.view(move |view| {
            let own = view.node_id().cloned().unwrap_or_default();
            (content_for(view, &own, &wanted), managers(view))
        });
        let (own, managers) = here.await;
        if let Some(own) = own {
            return Ok(own);
        }
        let mut why = Error::unavailable("no known manager to fetch it from");
        for manager in managers {
            let patience = async {
                smol::Timer::after(ANSWER).await;
                Err(Error::unavailable("no response in time"))
            };
            match or(self.fetch(&manager, file), patience).await {
                Ok(Some(content)) => return Ok(content),
                Ok(None) => {
                    let node = &manager.node;
                    why =
                        Error::not_found(format!("manager {node} did not provide it to this node"));
                }
                Err(error) => why = error.within(format!("manager {}", manager.node)),
            }
        }
        Err(why)
    }

    /// Fetches a file from one manager. Returns `None` if that manager knows of no task on this
    /// node that uses it.
    async fn fetch(&self, manager: &Contact, file: &FileId) -> Result<Option<Content>> {
        let transport = self.transport();
        let transport = transport
            .ok_or_else(|| Error::unavailable("this node is not connected to other nodes"))?;
        let lost = |e: std::io::Error| Error::unavailable(e.to_string());
        let mut stream = transport.open(manager, Kind::File).await?;
        stream
            .write_all(file.as_str().as_bytes())
            .await
            .map_err(lost)?;
        stream.close().await.map_err(lost)?;
        let max = FileKind::Config.bytes_max() as u64 + FRAME;
        let mut bytes = Vec::new();
        let mut answer = stream.take(max);
        answer.read_to_end(&mut bytes).await.map_err(lost)?;
        postcard::from_bytes(&bytes).map_err(|e| Error::unavailable(format!("its answer: {e}")))
    }

    /// Serves another node's request for a file.
    pub(super) async fn give_file(self, to: NodeId, stream: Stream) {
        let patience = async {
            smol::Timer::after(ANSWER).await;
            Err(std::io::ErrorKind::TimedOut.into())
        };
        if let Err(error) = or(self.answer_file(&to, stream), patience).await {
            log::debug!("failed to serve a file to node {to}: {error}");
        }
    }

    async fn answer_file(&self, to: &NodeId, mut stream: Stream) -> std::io::Result<()> {
        let mut file = String::new();
        let mut question = (&mut stream).take(ID_LEN as u64);
        question.read_to_string(&mut file).await?;
        let (node, file) = (to.clone(), FileId(file));
        let content = self
            .0
            .spine
            .view(move |view| content_for(view, &node, &file));
        let bytes = postcard::to_stdvec(&content.await).unwrap_or_default();
        stream.write_all(&bytes).await?;
        stream.close().await
    }
}

fn content_for(view: View<'_>, node: &NodeId, file: &FileId) -> Option<Content> {
    let file = view.file_for(node, file)?;
    Some(Content {
        data: file.spec.data.clone(),
        is_template: file.spec.templating.is_some(),
    })
}

/// Returns the other managers. The leader is first, because the rest may not have its latest
/// assignments.
pub(super) fn managers(view: View<'_>) -> Vec<Contact> {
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
