//! Resolves image names to digests, and finds the nodes that have a digest.

use super::super::Swarm;
use super::super::files::managers;
use super::protocol::{ANSWER, DOCUMENT_MAX, Question, hear, say, within};
use crate::error::{Error, Result};
use serde::de::DeserializeOwned;
use skep_control::engine::{Contact, View};
use skep_control::model::NodeId;
use skep_control::model::WorkerAccess;
use skep_control::share::keeper;
use skep_control::wire::Kind;
use skep_images::{Digest, Distribution, Reference, unpacked};
use smol::channel::bounded;
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

/// Maximum number of nodes to query, including those that do not advertise the image.
/// Advertisements take a few seconds to spread, and list only some images if a node has many.
pub(super) const ASKED_MAX: usize = 64;
/// Number of nodes queried concurrently.
const AT_ONCE: usize = 16;
/// Timeout for a node to report whether it has an item.
pub(super) const NAMED: Duration = Duration::from_secs(5);
/// Timeout for a manager to query all nodes, one of which may have just died.
const SEARCHED: Duration = NAMED.saturating_mul((ASKED_MAX / AT_ONCE) as u32);

impl Swarm {
    /// Resolves an image name across the cluster. Only managers can search all nodes, so a worker
    /// queries the managers.
    ///
    /// # Errors
    /// Returns `No such image`, with a note on which other nodes were queried.
    pub(in super::super::super) async fn find_name(&self, name: &str) -> Result<Distribution> {
        let (store, own) = (self.0.images.store.clone(), name.to_owned());
        let own = crate::threads::unblock(move || store.distribution(&own)).await;
        // A user-supplied image on another node takes precedence over a cached registry image here.
        if own.as_ref().is_ok_and(|found| !found.is_cached) || self.transport().is_none() {
            return Ok(own?);
        }
        let (is_manager, others) = self
            .0
            .spine
            .view(|view| (view.is_manager(), up(view)))
            .await;
        // Otherwise a compromised worker could choose the image that all nodes run under a name.
        let doubts_workers = self.worker_access().await != WorkerAccess::Full;
        let asked = match is_manager && !doubts_workers {
            true => others,
            false => self.0.spine.view(managers).await,
        };
        let (enough, patience) = match is_manager {
            true => (usize::MAX, NAMED),
            false => (1, SEARCHED),
        };
        let question = Question::Name(name.to_owned());
        let told = self.ask_all::<Vec<u8>>(&asked, &question, enough, patience);
        let told = told.await;
        let told = told
            .iter()
            .filter_map(|(_, json)| serde_json::from_slice(json).ok());
        most(told.chain(own.as_ref().ok().cloned())).ok_or_else(|| {
            let absent = own.err().map(|absent| absent.message).unwrap_or_default();
            let message = match is_manager {
                true if doubts_workers => {
                    format!(
                        "{absent}: no manager has it, and workers are not asked while their access is restricted"
                    )
                }
                true if asked.is_empty() => absent,
                true => format!("{absent}: no other node that is up has it"),
                // The manager may know the image: workers can resolve only their tasks' images.
                false => format!("{absent}: this worker may take only the images of its tasks from other nodes; pull or load it here, or prefetch it"),
            };
            Error::not_found(message)
        })
    }

    /// Returns whether any of `holders` reports that the image came from the registry in its name.
    pub(super) async fn is_cached(
        &self,
        holders: &[Contact],
        image: Digest,
        name: &Reference,
    ) -> bool {
        /// Number of responses to collect. A node that has just fetched the image has not yet
        /// recorded its origin.
        const WITNESSES: usize = 3;
        let name = name.to_string();
        let question = Question::Cached { image, name };
        let told = self
            .ask_all::<bool>(holders, &question, WITNESSES, NAMED)
            .await;
        told.iter().any(|(_, is_cached)| *is_cached)
    }

    /// Splits the other live nodes into those that advertise the manifest or index `digest`, and
    /// the rest.
    pub(super) async fn holders(&self, digest: Digest) -> (Vec<Contact>, Vec<Contact>) {
        let read = self.0.spine.view(move |view| {
            let starts = [digest, unpacked(&digest)].map(|digest| digest.start());
            up(view).into_iter().partition(|node: &Contact| {
                let said = view.said_by(&node.node);
                said.is_some_and(|record| starts.iter().any(|start| record.holds(*start)))
            })
        });
        read.await
    }

    /// Returns whether this node must keep an image for the cluster: a service runs it or would
    /// roll back to it, and no other node is chosen to keep it. Assumes that it is needed if no
    /// manager responds.
    pub(in super::super) async fn is_missed(&self, image: Digest) -> bool {
        let store = self.0.images.store.clone();
        let id = crate::threads::unblock(move || store.id_instead(&image)).await;
        let here = self.0.spine.view(move |view| {
            let is_missed = match is_kept_here(view, &image, id.as_ref()) {
                true => misses(view, &image),
                false => Some(false),
            };
            (is_missed, managers_up(view))
        });
        let (is_missed, managers) = here.await;
        if let Some(is_missed) = is_missed {
            return is_missed;
        }
        let question = Question::Missed(image);
        let told = self.ask_all::<bool>(&managers, &question, 1, NAMED).await;
        told.first().is_none_or(|(_, is_missed)| *is_missed)
    }

    /// Queries `nodes`, `AT_ONCE` at a time, until `enough` of them have returned a value.
    pub(super) async fn ask_all<T: DeserializeOwned + Send + 'static>(
        &self,
        nodes: &[Contact],
        question: &Question,
        enough: usize,
        patience: Duration,
    ) -> Vec<(NodeId, T)> {
        let mut given = Vec::new();
        for some in nodes
            .get(..nodes.len().min(ASKED_MAX))
            .unwrap_or_default()
            .chunks(AT_ONCE)
        {
            let (to, answers) = bounded(AT_ONCE);
            let asking = some.iter().map(|node| {
                let (swarm, node, to) = (self.clone(), node.clone(), to.clone());
                let question = question.clone();
                crate::threads::spawn(async move {
                    let asked = swarm.ask_one(&node, &question, DOCUMENT_MAX, patience);
                    let asked = asked.await;
                    match asked {
                        Ok(answer) => drop(to.send((node.node, answer)).await),
                        Err(error) => {
                            log::debug!("image query to node {} failed: {error}", node.node)
                        }
                    }
                })
            });
            // Dropping the tasks cancels the remaining queries.
            let _asking: Vec<_> = asking.collect();
            drop(to);
            while let Ok((node, answer)) = answers.recv().await {
                given.extend(answer.map(|answer: T| (node, answer)));
                if given.len() >= enough {
                    return given;
                }
            }
        }
        given
    }

    /// Queries one node. Returns `None` if the node has no result.
    pub(super) async fn ask_one<T: DeserializeOwned>(
        &self,
        node: &Contact,
        question: &Question,
        max: usize,
        patience: Duration,
    ) -> io::Result<Option<T>> {
        let transport = self.transport().ok_or(io::ErrorKind::NotConnected)?;
        let stream = transport.open(node, Kind::Image).await;
        let mut stream = stream.map_err(io::Error::other)?;
        within(ANSWER, say(&mut stream, question)).await?;
        within(patience, hear(&mut stream, max)).await
    }
}

/// Picks the image that most nodes have under a name. Ties are broken deterministically, so that
/// nodes that resolve the name at different times run the same image. A user-supplied image takes
/// precedence over a cached registry image.
fn most(told: impl Iterator<Item = Distribution>) -> Option<Distribution> {
    let mut votes: BTreeMap<Digest, (usize, Distribution)> = BTreeMap::new();
    for one in told {
        let is_cached = one.is_cached;
        let (votes, image) = votes.entry(one.descriptor.digest).or_insert((0, one));
        *votes += 1;
        image.is_cached &= is_cached;
    }
    let most = votes
        .into_values()
        .max_by_key(|(votes, image)| (!image.is_cached, *votes));
    most.map(|(_, image)| image)
}

/// Returns whether this node is the one chosen to keep an image, among its holders. Only holders
/// with the same platform count, because each has only its own variant of an index. `id` is set if
/// some layers exist here only unpacked. A node with the compressed layers is then preferred,
/// because older nodes need those.
fn is_kept_here(view: View<'_>, image: &Digest, id: Option<&Digest>) -> bool {
    let Some(own) = view.node_id() else {
        return false;
    };
    let platform = &view.said_by(own).map(|own| own.description().platform);
    let holders = |what: &Digest| {
        let start = what.start();
        let holders = view.said().filter(move |(_, is_up, record)| {
            *is_up && record.holds(start) && Some(record.description().platform) == *platform
        });
        holders.map(|(node, ..)| node)
    };
    if id.is_some() && holders(image).any(|node| node != own) {
        return false;
    }
    let holders = holders(id.unwrap_or(image));
    keeper(&image.to_string(), holders.chain([own])) == Some(own)
}

/// Returns whether a service needs the image, or `None` if this node is not a manager.
pub(super) fn misses(view: View<'_>, image: &Digest) -> Option<bool> {
    let is_manager = view.is_manager();
    is_manager.then(|| view.misses_image(&image.to_string()))
}

/// Returns the other managers that are up, the leader first. A manager that is down would make
/// every query wait for its timeout.
pub(super) fn managers_up(view: View<'_>) -> Vec<Contact> {
    let mut near = managers(view);
    near.retain(|manager| view.is_up(&manager.node));
    near
}

/// Returns the other nodes that are up.
pub(super) fn up(view: View<'_>) -> Vec<Contact> {
    let said = view.said();
    let others = said.filter(|(node, is_up, _)| *is_up && Some(*node) != view.node_id());
    others.filter_map(|(node, ..)| view.contact(node)).collect()
}
