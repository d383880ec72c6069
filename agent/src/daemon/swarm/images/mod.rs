//! Images that other nodes hold: brought here when a task wants one, and given
//! to who asks.
//!
//! ```text
//!   find   a name → a digest, a digest → who has it
//!   bring  one image: documents, then its layers; one fetch for all who wait
//!   take   a layer, in parts, from several nodes at once
//!   give   answers to others        turn   who asks a registry, where nobody has it
//!   need   which worker may have which image
//!   words  what is said, on a stream a question      rate  `--image-rate`
//! ```
//!
//! **Invariants:** a worker is told a name, and given content, only as `need` has it.
//! Which part goes where is decided in `skep_control::share`; what came
//! is checked in `skep_images`.

mod bring;
mod find;
mod give;
mod need;
mod rate;
mod take;
mod turn;
mod words;

use super::lock;
use crate::executor::Came;
use rate::Rate;
use skep_control::model::NodeId;
use skep_control::pulls::Pulls;
use skep_images::{Digest, Store};
use smol::channel::Sender;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Instant;

/// What this node has to do with others' images.
pub(super) struct Images {
    store: Store,
    since: Instant,
    /// Who waits for what.
    awaited: Mutex<BTreeMap<String, Vec<Sender<Came>>>>,
    /// Layers that a fetch is busy with; another one that wants one waits.
    busy: Mutex<BTreeSet<Digest>>,
    /// Layers that are coming, for others who want them, too.
    taken: Mutex<BTreeMap<Digest, Arc<take::Taking>>>,
    /// Layers that others take.
    given: Mutex<BTreeMap<Digest, Arc<give::Giving>>>,
    needs: Mutex<need::Needs>,
    /// Who asks registries, as far as this node leads.
    pulls: Mutex<Pulls>,
    /// Whose turn it is to send to a node.
    turns: Mutex<BTreeMap<NodeId, Arc<smol::lock::Mutex<()>>>>,
    sent: Rate,
    received: Rate,
}

impl Images {
    /// `rate`: bytes a second, each way.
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
