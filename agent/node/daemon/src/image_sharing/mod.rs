//! Peer-to-peer image transfer: fetches images that tasks need from other nodes, and
//! serves this node's images to them.
//!
//! ```text
//!   resolve         resolves a name to a digest, and a digest to the nodes that have it
//!   tags            records the latest load of each tag, and resolves a tag to it
//!   copies          keeps each needed image on several nodes
//!   removal         asks the swarm before this node removes an image
//!   repair          verifies the image store, and repairs it from other nodes
//!   fetch           fetches an image: documents, then layers; callers share one fetch
//!   patience        retries a fetch while a queried node is busy or times out
//!   layer_download  downloads a layer in parts, from several nodes at once
//!   server          serves other nodes' requests
//!   pull_lease      chooses the node that pulls from a registry if no node has the image
//!   authorization   asks the managers which worker may download which image
//!   protocol        the wire protocol, one request per stream
//!   rate_limit      the `--image-rate` limit
//! ```
//!
//! A "document" is an image's index, manifest or config.
//!
//! Invariant: a worker can resolve a name or download content only if `authorization` allows it.
//!
//! `skep_control::distribution` decides what is authorized and which part goes to which node.
//! `skep_images` verifies the received data.

mod authorization;
mod copies;
mod fetch;
mod layer_download;
mod patience;
mod protocol;
mod pull_lease;
mod rate_limit;
mod removal;
mod repair;
mod resolve;
mod server;
mod tags;

use super::endpoint::Endpoint;
use super::engine_handle::EngineHandle;
use rate_limit::RateLimiter;
use skep_control::distribution::authorization::{ApprovalCache, Authorizer};
use skep_control::distribution::copies::Keepers;
use skep_control::distribution::pull_lease::PullCoordinator;
use skep_executor::FetchEvent;
use skep_images::{Digest, Store};
use skep_model::{NodeId, WorkerAccess};
use skep_provision::flags::Flags;
use skep_registry::Registries;
use smol::channel::Sender;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};
use std::time::Instant;

/// A cloneable handle to this node's peer-to-peer image transfer.
#[derive(Clone)]
pub(super) struct ImageSharing {
    shared: Arc<Shared>,
}

struct Shared {
    engine: EngineHandle,
    endpoint: Endpoint,
    no_worker_requests: bool,
    store: Store,
    registries: Registries,
    started: Instant,
    /// The callers that wait for each running fetch.
    waiters: Mutex<BTreeMap<String, Vec<Sender<FetchEvent>>>>,
    /// The layers and the image IDs that a fetch is downloading. Other fetches that need one wait.
    locked_blobs: Mutex<BTreeSet<Digest>>,
    /// Layer downloads in progress, for peers that request the same layers.
    downloads: Mutex<BTreeMap<Digest, Arc<layer_download::LayerDownload>>>,
    /// Layers that this node is serving.
    uploads: Mutex<BTreeMap<Digest, Arc<server::LayerUpload>>>,
    /// What workers may download besides their tasks' images. Used only on a manager.
    authorizer: Mutex<Authorizer<Digest>>,
    approvals: Mutex<ApprovalCache>,
    /// Images being downloaded. Their layers can be served before the store links them to an image.
    incoming: Mutex<Vec<Weak<authorization::IncomingImage>>>,
    /// Which nodes pull from registries. Used only while this node is the leader.
    pulls: Mutex<PullCoordinator>,
    /// Which nodes keep which images, and the term in which this node, as the leader, learned it.
    keepers: Mutex<Option<(u64, Keepers)>>,
    repairs: repair::Repairs,
    busy_nodes: patience::BusyNodes,
    /// Gets a permit when a user adds an image, so that this node advertises it without delay.
    new_images: smol::lock::Semaphore,
    /// Shared while a user's tag is announced, and exclusive while a fetch moves a tag.
    tag_moves: smol::lock::RwLock<()>,
    /// One lock per peer, held while a part is sent to it.
    send_locks: Mutex<BTreeMap<NodeId, Arc<smol::lock::Mutex<()>>>>,
    send_limit: RateLimiter,
    receive_limit: RateLimiter,
}

impl ImageSharing {
    pub(super) fn new(
        flags: &Flags,
        engine: EngineHandle,
        endpoint: Endpoint,
        store: Store,
        registries: Registries,
    ) -> Self {
        Self {
            shared: Arc::new(Shared {
                engine,
                endpoint,
                no_worker_requests: flags.no_worker_requests,
                store,
                registries,
                started: Instant::now(),
                waiters: Mutex::default(),
                locked_blobs: Mutex::default(),
                downloads: Mutex::default(),
                uploads: Mutex::default(),
                authorizer: Mutex::default(),
                approvals: Mutex::default(),
                incoming: Mutex::default(),
                keepers: Mutex::default(),
                repairs: repair::Repairs::default(),
                busy_nodes: patience::BusyNodes::default(),
                new_images: smol::lock::Semaphore::new(0),
                tag_moves: smol::lock::RwLock::default(),
                pulls: Mutex::default(),
                send_locks: Mutex::default(),
                send_limit: RateLimiter::new(flags.image_rate),
                receive_limit: RateLimiter::new(flags.image_rate),
            }),
        }
    }

    /// Starts the tasks that keep images copied and intact for the lifetime of the agent.
    pub(super) fn start(&self) {
        skep_base::threads::spawn(self.clone().maintain_copies()).detach();
        skep_base::threads::spawn(self.clone().watch_store()).detach();
    }

    /// Waits until a user adds an image to this node.
    pub(super) async fn wait_for_new_image(&self) {
        self.shared.new_images.acquire().await.forget();
    }

    async fn worker_access(&self) -> WorkerAccess {
        self.shared
            .engine
            .worker_access(self.shared.no_worker_requests)
            .await
    }
}
