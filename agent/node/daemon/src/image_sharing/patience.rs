//! Decides whether a fetch that has failed is tried again.
//!
//! Invariant: an image counts as missing only when every queried node has reported that it lacks
//! it. While one of them is up but busy or times out, a task retries instead of using a registry.

use super::ImageSharing;
use super::copies::hostname;
use crate::mutex::lock;
use skep_control::model::NodeId;
use skep_images::Reference;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// How long a task waits for a node that advertises its image. After that, the task pulls from
/// the registry.
const HOLDER_PATIENCE: Duration = Duration::from_secs(300);
/// How long a task waits for a node that does not advertise the image, but may have or resolve it.
const OTHER_PATIENCE: Duration = Duration::from_secs(30);

/// When each node last was too busy for a request, or did not answer it.
#[derive(Default)]
pub(super) struct BusyNodes {
    noticed_at: Mutex<BTreeMap<NodeId, Instant>>,
}

impl BusyNodes {
    pub(super) fn note(&self, node: &NodeId) {
        let mut noticed_at = lock(&self.noticed_at);
        noticed_at.retain(|_, time| time.elapsed() < HOLDER_PATIENCE);
        noticed_at.insert(node.clone(), Instant::now());
    }

    fn since(&self, start: Instant) -> Vec<NodeId> {
        let noticed_at = lock(&self.noticed_at);
        let recent = noticed_at.iter().filter(|(_, time)| **time >= start);
        recent.map(|(node, _)| node.clone()).collect()
    }
}

impl ImageSharing {
    /// Returns the host name of a busy node if the fetch of `image` should be retried. The last
    /// attempt began at `attempted_at`, and the fetch has been failing for `waited`.
    pub(super) async fn node_to_wait_for(
        &self,
        image: &str,
        attempted_at: Instant,
        waited: Duration,
    ) -> Option<String> {
        let mut busy = self.shared.busy_nodes.since(attempted_at);
        if busy.is_empty() || waited >= HOLDER_PATIENCE {
            return None;
        }
        if waited >= OTHER_PATIENCE {
            let reference: Reference = image.parse().ok()?;
            let holders = self
                .find_sources(reference.digest?, self.loader_of(&reference).await)
                .await
                .holders;
            busy.retain(|node| holders.iter().any(|holder| holder.node == *node));
        }
        let awaited = self.shared.engine.view(move |view| {
            let mut reachable = busy
                .iter()
                .filter(|node| view.is_up(node) && !view.is_out_of_reach(node));
            reachable.next().map(|node| hostname(view, node))
        });
        awaited.await
    }
}
