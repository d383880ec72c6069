//! Resolves image names to digests, and finds the nodes that have a digest.

use super::ImageSharing;
use super::protocol::{
    DOCUMENT_BYTES_MAX, ImageRequest, RESPONSE_TIMEOUT, read_message, with_timeout, write_message,
};
use serde::de::DeserializeOwned;
use skep_base::error::{Error, Result};
use skep_control::distribution::scheduler::designated_holder;
use skep_control::engine::{Contact, View};
use skep_control::gossip::Record;
use skep_control::wire::StreamKind;
use skep_images::{Digest, Distribution, Reference, unpacked};
use skep_model::{NodeId, WORKER_ACCESS_REMEDY, WorkerAccess};
use smol::channel::bounded;
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io;
use std::time::Duration;

/// Maximum number of nodes to query for one item.
pub(super) const QUERIED_MAX: usize = 64;
/// Maximum number of nodes queried concurrently. In a larger swarm, an image that no node
/// advertises is requested only from managers and from nodes with unlisted images.
const CONCURRENCY: usize = 16;
/// If no answer has come in this time, one more node is queried. It doubles each time, so that a
/// busy swarm does not get more queries for being slow.
const HEDGE_DELAY: Duration = Duration::from_millis(500);
/// Timeout for a node to report whether it has an item.
pub(super) const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a manager to query all nodes, one of which may have just died.
const SEARCH_TIMEOUT: Duration = LOOKUP_TIMEOUT.saturating_mul((QUERIED_MAX / CONCURRENCY) as u32);

/// The candidate nodes for an image. Each list is in query order.
pub(super) struct Sources {
    /// Nodes that advertise the image, or on which a user loaded it.
    pub(super) holders: Vec<Contact>,
    /// Nodes that may have it all the same.
    pub(super) others: Vec<Contact>,
    /// A further node has it, but is out of reach.
    pub(super) has_unreached_holder: bool,
}

impl ImageSharing {
    /// Resolves an image name across the cluster.
    pub(super) async fn resolve_image_name(&self, name: &str) -> Result<Distribution> {
        let load = self.latest_load(name).await;
        self.resolve_load(name, load.as_ref()).await
    }

    /// Resolves a name whose latest load is not known. Only managers can search all nodes, so a
    /// worker queries the managers.
    ///
    /// # Errors
    /// Returns `No such image`, with a note on which other nodes were queried.
    pub(super) async fn search_nodes(&self, name: &str) -> Result<Distribution> {
        let store = self.shared.store.clone();
        let own = name.to_owned();
        let own = skep_base::threads::unblock(move || store.distribution(&own)).await;
        // A user-supplied image on another node takes precedence over a cached registry image here.
        if own.as_ref().is_ok_and(|found| !found.is_cached)
            || self.shared.endpoint.transport().is_none()
        {
            return Ok(own?);
        }
        let (is_manager, others) = self
            .shared
            .engine
            .view(|view| (view.is_manager(), live_peers(view)))
            .await;
        // Otherwise a compromised worker could choose the image that all nodes run under a name.
        let distrusts_workers = self.worker_access().await != WorkerAccess::Full;
        let targets = if is_manager && !distrusts_workers {
            others
        } else {
            self.shared.engine.view(|view| view.other_managers()).await
        };
        let (enough, timeout) = if is_manager {
            (usize::MAX, LOOKUP_TIMEOUT)
        } else {
            (1, SEARCH_TIMEOUT)
        };
        let request = ImageRequest::Resolve(name.to_owned());
        let responses = self.query_nodes::<Vec<u8>>(&targets, &request, enough, timeout);
        let responses = responses.await;
        let responses = responses
            .iter()
            .filter_map(|(_, json)| serde_json::from_slice(json).ok());
        let mut found: Vec<Distribution> = responses.chain(own.as_ref().ok().cloned()).collect();
        // No worker's word counts against an image that a user has brought to a manager.
        if is_manager && distrusts_workers && found.iter().all(|image| image.is_cached) {
            found.extend(self.search_kept_images(&request).await);
        }
        pick_by_vote(found.into_iter()).ok_or_else(|| {
            let absent = own.err().map(|absent| absent.message).unwrap_or_default();
            let message = match is_manager {
                true if distrusts_workers => {
                    format!(
                        "{absent}: no manager has it, and a load on a worker does not count: load it on a manager, or {WORKER_ACCESS_REMEDY}"
                    )
                }
                true if targets.is_empty() => absent,
                true => format!("{absent}: no other node that is up has it"),
                // The manager may know the image: workers can resolve only their tasks' images.
                false => format!("{absent}: no node has it, or no task of this worker uses it; check the name, then pull, load or prefetch it"),
            };
            Error::not_found(message)
        })
    }

    /// Asks the restricted workers that have images from the time when they were trusted, and returns
    /// only such images.
    pub(super) async fn search_kept_images(&self, request: &ImageRequest) -> Vec<Distribution> {
        let workers = self.shared.engine.view(|view| {
            let mut peers = live_peers(view);
            peers.retain(|peer| view.state().has_kept_images(&peer.node));
            peers
        });
        let workers = workers.await;
        let responses = self.query_nodes::<Vec<u8>>(&workers, request, usize::MAX, LOOKUP_TIMEOUT);
        let responses = responses.await;
        let kept = self.shared.engine.view(move |view| {
            let images = responses.into_iter().filter_map(|(worker, json)| {
                let image: Distribution = serde_json::from_slice(&json).ok()?;
                let digest = image.descriptor.digest;
                // A node that has only the unpacked layers gossips another digest.
                let mut prefixes = [digest.start(), unpacked(&digest).start()].into_iter();
                let state = view.state();
                let digest = digest.to_string();
                let counts = prefixes.any(|it| state.counts_kept_image(&worker, &digest, it));
                counts.then_some(image)
            });
            images.collect::<Vec<_>>()
        });
        kept.await
    }

    /// Returns whether any of `holders` reports that the image came from the registry in its name,
    /// or `None` if none has the whole image.
    pub(super) async fn is_cached(
        &self,
        holders: &[Contact],
        image: Digest,
        name: &Reference,
    ) -> Option<bool> {
        /// Number of responses to collect. A node that has just fetched the image has not yet
        /// recorded its origin.
        const RESPONSES_MAX: usize = 3;
        let name = name.to_string();
        let request = ImageRequest::Cached { image, name };
        let responses = self
            .query_nodes::<bool>(holders, &request, RESPONSES_MAX, LOOKUP_TIMEOUT)
            .await;
        responses.iter().map(|(_, is_cached)| *is_cached).max()
    }

    /// Splits the other live nodes into those that advertise the manifest or index `digest`, and
    /// the rest.
    pub(super) async fn holders(&self, digest: Digest) -> (Vec<Contact>, Vec<Contact>) {
        let read = self.shared.engine.view(move |view| {
            let peers = live_peers(view).into_iter();
            peers.partition(|peer: &Contact| advertises(view, &peer.node, digest))
        });
        read.await
    }

    /// Selects the nodes to query for the manifest or index `digest`. `loader` is the node on which
    /// a user loaded it, if known.
    pub(super) async fn find_sources(&self, digest: Digest, loader: Option<NodeId>) -> Sources {
        let (mut holders, mut others) = self.holders(digest).await;
        // Its advertisement may still be on its way.
        holders.extend(others.extract_if(.., |other| Some(&other.node) == loader.as_ref()));
        let chosen = self.shared.engine.view(move |view| {
            let holder_count = holders.len();
            for nodes in [&mut holders, &mut others] {
                nodes.retain(|contact| !view.is_out_of_reach(&contact.node));
                // The order depends on this node's ID, which spreads the swarm's queries.
                nodes.sort_by_cached_key(|contact| {
                    BuildHasherDefault::<DefaultHasher>::new()
                        .hash_one((view.node_id(), &contact.node))
                });
            }
            if others.len() > CONCURRENCY {
                let managers = live_managers(view);
                let has_unlisted =
                    |node: &NodeId| view.said_by(node).is_some_and(Record::has_unlisted_images);
                let is_likely =
                    |other: &&Contact| managers.contains(other) || has_unlisted(&other.node);
                others = others.iter().filter(is_likely).cloned().collect();
            }
            Sources {
                has_unreached_holder: holders.len() < holder_count,
                holders,
                others,
            }
        });
        chosen.await
    }

    /// Queries the leader, if that is another node and it is up. The timeout includes connecting.
    pub(super) async fn query_leader<T: DeserializeOwned>(
        &self,
        request: &ImageRequest,
        timeout: Duration,
    ) -> io::Result<Option<T>> {
        let leader = self.shared.engine.view(|view| {
            view.leader()
                .filter(|it| view.is_up(&it.node) && view.node_id() != Some(&it.node))
        });
        let leader = leader.await.ok_or(io::ErrorKind::NotConnected)?;
        let query = self.query_node(&leader, request, DOCUMENT_BYTES_MAX, timeout);
        let response = with_timeout(timeout, query).await;
        self.note_if_silent(&leader.node, &response);
        response
    }

    /// Queries `nodes` in order until `enough` of them have returned a value. At most `enough`
    /// queries are in flight, plus one hedged request each time the hedge delay expires.
    pub(super) async fn query_nodes<T: DeserializeOwned + Send + 'static>(
        &self,
        nodes: &[Contact],
        request: &ImageRequest,
        enough: usize,
        timeout: Duration,
    ) -> Vec<(NodeId, T)> {
        let (answer, answers) = bounded(CONCURRENCY);
        let mut unasked = nodes.iter().take(QUERIED_MAX);
        // Dropping the tasks cancels the remaining queries.
        let mut tasks = Vec::new();
        let mut results = Vec::new();
        let mut in_flight = 0;
        let mut hedges = 0;
        let mut hedge_delay = HEDGE_DELAY;
        while results.len() < enough {
            let wanted = (enough - results.len())
                .saturating_add(hedges)
                .min(CONCURRENCY);
            for node in unasked.by_ref().take(wanted.saturating_sub(in_flight)) {
                let sharing = self.clone();
                let node = node.clone();
                let answer = answer.clone();
                let request = request.clone();
                in_flight += 1;
                tasks.push(skep_base::threads::spawn(async move {
                    let result = sharing
                        .query_node::<T>(&node, &request, DOCUMENT_BYTES_MAX, timeout)
                        .await;
                    if let Err(error) = &result {
                        log::debug!("image query to node {} failed: {error}", node.node);
                    }
                    let _ = answer
                        .send(result.ok().flatten().map(|value| (node.node, value)))
                        .await;
                }));
            }
            if in_flight == 0 {
                break;
            }
            match skep_base::clock::with_timeout(hedge_delay, answers.recv()).await {
                Some(result) => {
                    in_flight -= 1;
                    results.extend(result.ok().flatten());
                }
                None => {
                    hedges += 1;
                    hedge_delay = (hedge_delay * 2).min(timeout);
                }
            }
        }
        results
    }

    /// Queries one node. Returns `None` if the node has no result.
    pub(super) async fn query_node<T: DeserializeOwned>(
        &self,
        node: &Contact,
        request: &ImageRequest,
        max: usize,
        timeout: Duration,
    ) -> io::Result<Option<T>> {
        let transport = self
            .shared
            .endpoint
            .transport()
            .ok_or(io::ErrorKind::NotConnected)?;
        let exchange = async {
            let stream = transport.open_stream(node, StreamKind::Image).await;
            let mut stream = stream.map_err(io::Error::other)?;
            with_timeout(RESPONSE_TIMEOUT, write_message(&mut stream, request)).await?;
            with_timeout(timeout, read_message(&mut stream, max)).await
        };
        let response = exchange.await;
        self.note_if_silent(&node.node, &response);
        response
    }

    fn note_if_silent<T>(&self, node: &NodeId, response: &io::Result<T>) {
        // A node closes the stream of a request that it refuses, and an invalid response is a response too.
        let answers = [io::ErrorKind::UnexpectedEof, io::ErrorKind::InvalidData];
        if response
            .as_ref()
            .is_err_and(|error| !answers.contains(&error.kind()))
        {
            self.shared.busy_nodes.note(node);
        }
    }
}

/// Returns whether a node's gossip record lists the manifest or index `digest`.
pub(super) fn advertises(view: View<'_>, node: &NodeId, digest: Digest) -> bool {
    view.said_by(node).is_some_and(|record| {
        record.holds(digest.start()) || record.holds(unpacked(&digest).start())
    })
}

/// Picks the image that most nodes have under a name. Ties are broken deterministically, so that
/// nodes that resolve the name at different times run the same image. A user-supplied image takes
/// precedence over a cached registry image.
fn pick_by_vote(responses: impl Iterator<Item = Distribution>) -> Option<Distribution> {
    let mut votes: BTreeMap<Digest, (usize, Distribution)> = BTreeMap::new();
    for candidate in responses {
        let is_cached = candidate.is_cached;
        let (votes, image) = votes
            .entry(candidate.descriptor.digest)
            .or_insert((0, candidate));
        *votes += 1;
        image.is_cached &= is_cached;
    }
    let winner = votes
        .into_values()
        .max_by_key(|(votes, image)| (!image.is_cached, *votes));
    winner.map(|(_, image)| image)
}

/// Returns whether this node is the one chosen to keep an image, among its holders. Only holders
/// with the same platform count, because each has only its own variant of an index. `id` is set if
/// some layers exist here only unpacked. A node with the compressed layers is then preferred,
/// because only those have the digests that the manifest names.
pub(super) fn is_designated_holder(view: View<'_>, image: &Digest, id: Option<&Digest>) -> bool {
    let Some(own) = view.node_id() else {
        return false;
    };
    let platform = &view.said_by(own).map(|own| own.description().platform);
    let holders = |digest: &Digest| {
        let start = digest.start();
        let holders = view.said().filter(move |(_, is_up, record)| {
            *is_up && record.holds(start) && Some(record.description().platform) == *platform
        });
        holders.map(|(node, ..)| node)
    };
    if id.is_some() && holders(image).any(|node| node != own) {
        return false;
    }
    let holders = holders(id.unwrap_or(image));
    designated_holder(&image.to_string(), holders.chain([own])) == Some(own)
}

/// Returns the other managers that are up, the leader first. A manager that is down would make
/// every query wait for its timeout.
pub(super) fn live_managers(view: View<'_>) -> Vec<Contact> {
    let mut live = view.other_managers();
    live.retain(|manager| view.is_up(&manager.node));
    live
}

/// Returns the other nodes that are up.
pub(super) fn live_peers(view: View<'_>) -> Vec<Contact> {
    let records = view.said();
    let others = records.filter(|(node, is_up, _)| *is_up && Some(*node) != view.node_id());
    others.filter_map(|(node, ..)| view.contact(node)).collect()
}
