//! Makes a tag mean its latest load on any node. A node tells the leader of each tag that a user
//! sets, and asks it before it trusts its own.
//!
//! Invariants: a restricted worker's loads are not recorded, and a fetch never takes a tag away
//! from a later load.

use super::ImageSharing;
use super::copies::hostname;
use super::protocol::ImageRequest;
use super::resolve::LOOKUP_TIMEOUT;
use serde::{Deserialize, Serialize};
use skep_base::clock::with_timeout;
use skep_base::error::{Error, Result};
use skep_base::threads::unblock;
use skep_control::engine::Request;
use skep_control::wire::Peer;
use skep_images::{Digest, Distribution, Reference};
use skep_model::{ImageTag, NodeId, NodeRole, WORKER_ACCESS_REMEDY, WorkerAccess};
use std::time::{Duration, Instant};

/// Timeout for reading a record from the leader. A task may be waiting.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the leader to find the image: on the node that loaded it, and then on others.
const SEARCH_TIMEOUT: Duration = LOOKUP_TIMEOUT.saturating_mul(3);
/// Maximum number of those others.
const HOLDERS_MAX: usize = 8;
/// Time to record a load. It covers an election.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The latest load of a tag.
#[derive(Serialize, Deserialize)]
pub(super) struct LatestLoad {
    pub(super) image: Digest,
    pub(super) node: NodeId,
    hostname: String,
    /// As in [`ImageTag`].
    #[serde(default)]
    pub(super) is_update: bool,
}

/// Returns the fully qualified tag, unless `name` has a digest.
fn canonical_tag(name: &str) -> Option<String> {
    let reference = name.parse::<Reference>().ok()?;
    reference
        .digest
        .is_none()
        .then(|| reference.tagged().to_string())
}

impl ImageSharing {
    /// Tells the swarm, if there is one, that a user has just given `image` the tag `name` here.
    ///
    /// # Errors
    /// No leader recorded it, or this node is a restricted worker.
    pub(crate) async fn announce_tag(&self, name: &str, image: &str) -> Result<()> {
        self.shared.new_images.add_permits(1);
        let _announcing = self.shared.tag_moves.read().await;
        self.reclaim_tag(name, image).await?;
        let store = self.shared.store.clone();
        let local = name.to_owned();
        let image = unblock(move || store.target_of(&local)).await;
        let own = self.shared.engine.node_id().await;
        let Some(own) = own else {
            return Ok(());
        };
        let Some(image) = image else {
            return Ok(());
        };
        let Some(tag) = canonical_tag(name) else {
            return Ok(());
        };
        let is_restricted = self.shared.engine.view(|view| {
            let role = view
                .node_id()
                .map(|own| view.effective_role(own, NodeRole::Manager));
            role == Some(NodeRole::Worker)
        });
        if is_restricted.await {
            return Err(Error::forbidden(format!(
                "services will not get {name} from this worker: load it on a manager, or \
                 {WORKER_ACCESS_REMEDY}"
            )));
        }
        let request = ImageRequest::Tag(tag.clone(), image);
        let started = Instant::now();
        while started.elapsed() < RECORD_TIMEOUT {
            let recorded = if self.shared.engine.view(|view| view.is_leader()).await {
                Ok(self.record_tag(own.clone(), tag.clone(), image).await)
            } else {
                self.query_leader(&request, RECORD_TIMEOUT).await
            };
            if let Ok(Some(())) = recorded {
                return Ok(());
            }
            smol::Timer::after(RETRY_DELAY).await;
        }
        Err(Error::unavailable(format!(
            "no leader recorded the tag {name}, so services may get an earlier image of that \
             name: run \"skep tag {name} {name}\" here once the swarm has a leader"
        )))
    }

    /// Returns a tag to the user's `image`, if a fetch has just moved it to the load before.
    async fn reclaim_tag(&self, name: &str, image: &str) -> Result<()> {
        let store = self.shared.store.clone();
        let names = [name, image].map(str::to_owned);
        let found = unblock(move || names.map(|it| store.resolve(&it, None).ok()));
        if let [Some(tagged), Some(loaded)] = found.await
            && tagged.id != loaded.id
            && let Some(recorded) = self.latest_load(name).await
            && recorded.image == tagged.target.digest
        {
            let store = self.shared.store.clone();
            let name = name.to_owned();
            let image = image.to_owned();
            unblock(move || store.tag(&image, &name)).await?;
        }
        Ok(())
    }

    /// Sets the tag of `name` after a fetch of `fetched`. It queries the leader only now, because a
    /// user may have loaded that tag during the transfer.
    pub(super) async fn settle_tag(&self, name: &Reference, fetched: Digest) -> Result<()> {
        if name.tag.is_none() {
            return Ok(());
        }
        let tag = Reference {
            digest: None,
            ..name.clone()
        };
        let _moving = self.shared.tag_moves.write().await;
        let store = self.shared.store.clone();
        let load = self.latest_load(&tag.to_string()).await;
        let settle = move || match (load, store.target_of(&tag.to_string())) {
            (Some(load), tagged) if load.image == fetched || tagged == Some(fetched) => {
                store.adopt_tag(&load.image, &tag, true)
            }
            (Some(_), _) => Ok(()),
            (None, tagged) => {
                let is_users = tagged.is_some_and(|it| store.was_brought(&it));
                store.adopt_tag(&fetched, &tag, !is_users)
            }
        };
        Ok(unblock(settle).await?)
    }

    async fn record_tag(&self, node: NodeId, tag: String, image: Digest) -> Option<()> {
        let operation = Request::TagImage(tag, ImageTag::new(image.to_string(), node));
        let reply = with_timeout(RECORD_TIMEOUT, self.shared.engine.request(operation));
        reply.await?.ok().map(drop)
    }

    async fn is_trusted(&self, peer: &Peer) -> bool {
        peer.role == NodeRole::Manager || self.worker_access().await == WorkerAccess::Full
    }

    pub(super) async fn serve_tag(&self, from: &Peer, tag: &str, image: Digest) -> Option<()> {
        if self.is_trusted(from).await {
            self.record_tag(from.node.clone(), canonical_tag(tag)?, image)
                .await
        } else {
            Some(())
        }
    }

    pub(super) async fn serve_latest_load(&self, from: &Peer, tag: &str) -> Option<LatestLoad> {
        let may_ask = self.is_trusted(from).await || self.may_resolve(&from.node, tag).await;
        self.read_tag(may_ask.then(|| tag.to_owned())?).await
    }

    pub(super) async fn serve_latest_image(&self, from: &Peer, tag: &str) -> Option<Vec<u8>> {
        let load = self.serve_latest_load(from, tag).await?;
        serde_json::to_vec(&self.search_load(tag, &load).await?).ok()
    }

    async fn read_tag(&self, tag: String) -> Option<LatestLoad> {
        let read = self.shared.engine.view(move |view| {
            let record: ImageTag = view.state().record(&tag)?;
            Some(LatestLoad {
                image: record.digest.parse().ok()?,
                hostname: hostname(view, &record.node),
                node: record.node,
                is_update: record.is_update,
            })
        });
        read.await
    }

    /// Returns the recorded load of a tag. A follower asks too, because its state may lag.
    pub(super) async fn latest_load(&self, name: &str) -> Option<LatestLoad> {
        let tag = canonical_tag(name)?;
        let request = ImageRequest::LatestLoad(tag.clone());
        match self.query_leader(&request, READ_TIMEOUT).await {
            Ok(load) => load,
            Err(_) => self.read_tag(tag).await,
        }
    }

    /// Returns the recorded load of a tag, and whether a node that is up still has it.
    pub(crate) async fn describe_load(&self, name: &str) -> Option<skep_types::bundle::LatestLoad> {
        let Some(load) = self.latest_load(name).await else {
            // An image that was loaded before the node was in a swarm has no record.
            let store = self.shared.store.clone();
            let local = name.to_owned();
            let own = unblock(move || store.distribution(&local).ok()).await;
            return Some(skep_types::bundle::LatestLoad {
                name: name.to_owned(),
                digest: own.filter(|own| !own.is_cached)?.descriptor.digest,
                is_available: true,
                is_update: false,
            });
        };
        Some(skep_types::bundle::LatestLoad {
            name: name.to_owned(),
            digest: load.image,
            is_available: self.find_load(name, &load).await.is_some(),
            is_update: load.is_update,
        })
    }

    /// Returns the node on which a user loaded the pinned image `name`, if it is its tag's latest.
    pub(super) async fn loader_of(&self, name: &Reference) -> Option<NodeId> {
        let load = self.latest_load_behind(name).await?;
        (Some(load.image) == name.digest).then_some(load.node)
    }

    /// Returns the recorded load of the tag in a name that has both a tag and a digest.
    pub(super) async fn latest_load_behind(&self, name: &Reference) -> Option<LatestLoad> {
        name.digest.and(name.tag.as_ref())?;
        let tag = Reference {
            digest: None,
            ..name.clone()
        };
        self.latest_load(&tag.to_string()).await
    }

    /// Describes the image of `load`, if a node that is up still has it under that tag.
    async fn find_load(&self, name: &str, load: &LatestLoad) -> Option<Distribution> {
        if let Some(found) = self.search_load(name, load).await {
            return Some(found);
        }
        let request = ImageRequest::LatestImage(canonical_tag(name)?);
        let json: Vec<u8> = self.query_leader(&request, SEARCH_TIMEOUT).await.ok()??;
        serde_json::from_slice(&json).ok()
    }

    /// Looks on this node and, if it is the leader, on others.
    async fn search_load(&self, name: &str, load: &LatestLoad) -> Option<Distribution> {
        let is_match = |found: &Distribution| found.descriptor.digest == load.image;
        // An update fetches its image by the digest, so no node need have it under the tag.
        let name = if load.is_update {
            &format!("{name}@{}", load.image)
        } else {
            name
        };
        let store = self.shared.store.clone();
        let local = name.to_owned();
        let own = unblock(move || store.distribution(&local).ok())
            .await
            .filter(is_match);
        if own.is_some() || !self.shared.engine.view(|view| view.is_leader()).await {
            return own;
        }
        let (mut holders, others) = self.holders(load.image).await;
        let loader = holders
            .iter()
            .chain(&others)
            .find(|it| it.node == load.node);
        let loader = Vec::from_iter(loader.cloned());
        let managers = self.shared.engine.view(super::resolve::live_managers).await;
        holders.retain(|it| !managers.contains(it));
        holders.truncate(match self.worker_access().await {
            WorkerAccess::Full => HOLDERS_MAX,
            _ => 0,
        });
        let request = ImageRequest::Resolve(name.to_owned());
        for nodes in [loader, [managers, holders].concat()] {
            let responses =
                self.query_nodes::<Vec<u8>>(&nodes, &request, usize::MAX, LOOKUP_TIMEOUT);
            let responses = responses.await.into_iter();
            let mut images = responses.filter_map(|(_, json)| serde_json::from_slice(&json).ok());
            if let Some(found) = images.find(is_match) {
                return Some(found);
            }
        }
        let kept = self.search_kept_images(&request).await;
        kept.into_iter().find(is_match)
    }

    /// Resolves a name for a deploy, which means its latest load.
    ///
    /// # Errors
    /// Returns `No such image`, or a conflict if the nodes that are up have only another image of that name.
    pub(crate) async fn resolve_latest(&self, name: &str) -> Result<Distribution> {
        let load = self.latest_load(name).await;
        let found = self.resolve_load(name, load.as_ref()).await?;
        match load.filter(|load| load.image != found.descriptor.digest && !found.is_cached) {
            Some(LatestLoad { hostname, .. }) => Err(skep_base::error::Error::conflict(format!(
                "image {name}: no board that is up has what was last loaded under that name, on \
                 {hostname}: switch that board on, or load the image again"
            ))),
            None => Ok(found),
        }
    }

    /// Resolves a name to `load`, or to another image of that name if no node has that any more.
    pub(super) async fn resolve_load(
        &self,
        name: &str,
        load: Option<&LatestLoad>,
    ) -> Result<Distribution> {
        if let Some(load) = load
            && let Some(found) = self.find_load(name, load).await
        {
            return Ok(found);
        }
        self.search_nodes(name).await
    }

    /// If this node's image of the tag `name` is not the latest load for its platform, returns a
    /// pinned reference to that load.
    pub(crate) async fn newer_image(&self, name: &str) -> Option<String> {
        let load = self.latest_load(name).await?;
        let store = self.shared.store.clone();
        let local = name.to_owned();
        let own = unblock(move || store.resolve(&local, None).ok()).await;
        let own = own.filter(|own| own.target.digest != load.image)?;
        let latest = self.find_load(name, &load).await?;
        let tag = canonical_tag(name)?;
        let is_usable = !latest.is_cached && latest.platforms.contains(&own.platform);
        is_usable.then(|| format!("{tag}@{}", latest.descriptor.digest))
    }
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::json::<LatestLoad>("image-latest-load");
    }
}
