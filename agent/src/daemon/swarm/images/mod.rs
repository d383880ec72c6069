//! Peer-to-peer image transfer: fetches images that tasks need from other nodes, and
//! serves this node's images to them.
//!
//! ```text
//!   find   resolves a name to a digest, and a digest to the nodes that have it
//!   bring  fetches an image: documents, then layers; callers share one fetch
//!   take   downloads a layer in parts, from several nodes at once
//!   give   serves other nodes' requests
//!   turn   chooses the node that pulls from a registry if no node has the image
//!   need   decides which worker may download which image
//!   words  the wire protocol, one request per stream
//!   rate   the `--image-rate` limit
//! ```
//!
//! A "document" is an image's index, manifest or config.
//!
//! **Invariant:** a worker can resolve a name or download content only if `authorization` allows it.
//!
//! `skep_control::share` decides which part goes to which node. `skep_images` verifies the
//! received data.

mod authorization;
mod fetch;
mod layer_download;
mod protocol;
mod pull_lease;
mod rate_limit;
mod resolve;
mod server;

use super::lock;
use crate::executor::Came;
use rate_limit::Rate;
use skep_control::model::NodeId;
use skep_control::pulls::Pulls;
use skep_images::{Digest, Store};
use smol::channel::Sender;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Instant;

/// This node's state for peer-to-peer image transfer.
pub(super) struct Images {
    store: Store,
    since: Instant,
    /// The callers that wait for each running fetch.
    awaited: Mutex<BTreeMap<String, Vec<Sender<Came>>>>,
    /// Layers that a fetch is downloading. Other fetches that need one of them wait.
    busy: Mutex<BTreeSet<Digest>>,
    /// Layer downloads in progress, for peers that request the same layers.
    taken: Mutex<BTreeMap<Digest, Arc<layer_download::Taking>>>,
    /// Layers that this node is serving.
    given: Mutex<BTreeMap<Digest, Arc<server::Giving>>>,
    needs: Mutex<authorization::Needs>,
    /// Which nodes pull from registries. Used only while this node is the leader.
    pulls: Mutex<Pulls>,
    /// One lock per peer, held while a part is sent to it.
    turns: Mutex<BTreeMap<NodeId, Arc<smol::lock::Mutex<()>>>>,
    sent: Rate,
    received: Rate,
}

impl Images {
    /// `rate` is the limit in bytes per second, for each direction.
    pub(super) fn new(store: Store, rate: Option<u64>) -> Self {
        Self {
            store,
            since: Instant::now(),
            awaited: Mutex::default(),
            busy: Mutex::default(),
            taken: Mutex::default(),
            given: Mutex::default(),
            needs: Mutex::default(),
            pulls: Mutex::default(),
            turns: Mutex::default(),
            sent: Rate::new(rate),
            received: Rate::new(rate),
        }
    }
}
