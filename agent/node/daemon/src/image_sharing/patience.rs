//! Decides whether a fetch that has failed is tried again.
//!
//! Invariant: an image counts as missing only when every queried node has reported that it lacks
//! it. While one of them is up but busy or times out, a task retries instead of using a registry.

use super::ImageSharing;
use super::copies::hostname;
use super::resolve::advertises;
use skep_base::mutex::lock;
use skep_images::Reference;
use skep_model::NodeId;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// How long a task waits for a node that advertises its image. After that, the task pulls from
/// the registry.
const HOLDER_PATIENCE: Duration = Duration::from_secs(300);
/// How long a task waits for a node that does not advertise the image, but may have or resolve it.
const OTHER_PATIENCE: Duration = Duration::from_secs(30);
/// How long a task waits in an overload for a node about which gossip may be wrong.
const OVERLOAD_PATIENCE: Duration = Duration::from_secs(120);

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

/// How another node has responded to a failed attempt.
enum Link {
    Answers,
    /// It was too busy for a request of the attempt, or did not answer one.
    Busy,
    OutOfReach,
    Down,
}

/// Why a node may have the image.
enum Claim {
    None,
    Advertised,
    /// A user loaded the image there, so a registry may lack it.
    Loaded,
}

/// Returns how long a task waits for a node before it tries the registry.
fn patience(link: Link, claim: Claim, is_overloaded: bool) -> Duration {
    match (link, claim) {
        // An overload delays a node's advertisement, and the leader's answer about the loader.
        (Link::Busy, Claim::None) if is_overloaded => OVERLOAD_PATIENCE,
        (Link::Busy, Claim::None) => OTHER_PATIENCE,
        (Link::Busy, _) => HOLDER_PATIENCE,
        // A node that reaches both, such as a manager, may be fetching the image.
        (Link::OutOfReach, Claim::Loaded) => HOLDER_PATIENCE,
        // In an overload, gossip may take a busy holder for a dead or unreachable one.
        (Link::OutOfReach | Link::Down, Claim::Advertised | Claim::Loaded) if is_overloaded => {
            OVERLOAD_PATIENCE
        }
        // A failover must not wait for a dead node while a registry has the image.
        (Link::OutOfReach | Link::Down | Link::Answers, _) => Duration::ZERO,
    }
}

impl ImageSharing {
    /// Returns the host name of a node for which the fetch of `image` should be retried. The last
    /// attempt began at `attempted_at`, and the fetch has been failing for `waited`.
    pub(super) async fn node_to_wait_for(
        &self,
        image: &str,
        attempted_at: Instant,
        waited: Duration,
    ) -> Option<String> {
        let busy = self.shared.busy_nodes.since(attempted_at);
        let reference: Reference = image.parse().ok()?;
        let engine = &self.shared.engine;
        let reaches_all =
            engine.view(|view| view.said().all(|(node, ..)| !view.is_out_of_reach(node)));
        // Finding the loader costs the leader a query, and the leader may be the busy node.
        let needs_loader = waited >= OTHER_PATIENCE || !reaches_all.await;
        let loader = if needs_loader {
            self.loader_of(&reference).await
        } else {
            None
        };
        let awaited = engine.view(move |view| {
            let is_awaited = |node: &&NodeId| {
                let link = if !view.is_up(node) {
                    Link::Down
                } else if view.is_out_of_reach(node) {
                    Link::OutOfReach
                } else if busy.contains(node) {
                    Link::Busy
                } else {
                    Link::Answers
                };
                let claim = if loader.as_ref() == Some(node) {
                    Claim::Loaded
                } else if reference
                    .digest
                    .is_some_and(|digest| advertises(view, node, digest))
                {
                    Claim::Advertised
                } else {
                    Claim::None
                };
                waited < patience(link, claim, view.is_overloaded())
            };
            // The attempt has not queried the holders that are down or out of reach.
            let members = view.said().map(|(node, ..)| node);
            let node = loader.iter().chain(&busy).chain(members).find(is_awaited)?;
            Some(hostname(view, node))
        });
        awaited.await
    }

    /// Returns the host name of a node that advertises `image`, and is down or out of reach.
    pub(super) async fn absent_holder(&self, image: &str) -> Option<String> {
        let digest = image.parse::<Reference>().ok()?.digest?;
        let found = self.shared.engine.view(move |view| {
            let (node, ..) = view.said().find(|(node, is_up, _)| {
                (!is_up || view.is_out_of_reach(node)) && advertises(view, node, digest)
            })?;
            Some(hostname(view, node))
        });
        found.await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_waits_for_an_absent_holder_only_in_an_overload() {
        let cases = [
            (Link::Down, Claim::Loaded, true, OVERLOAD_PATIENCE),
            (Link::Down, Claim::Advertised, true, OVERLOAD_PATIENCE),
            (Link::OutOfReach, Claim::Advertised, true, OVERLOAD_PATIENCE),
            (Link::Busy, Claim::None, true, OVERLOAD_PATIENCE),
            (Link::Busy, Claim::Advertised, true, HOLDER_PATIENCE),
            (Link::Down, Claim::None, true, Duration::ZERO),
            (Link::Answers, Claim::Advertised, true, Duration::ZERO),
            (Link::Down, Claim::Loaded, false, Duration::ZERO),
            (Link::OutOfReach, Claim::Advertised, false, Duration::ZERO),
            (Link::Busy, Claim::None, false, OTHER_PATIENCE),
        ];
        for (row, (link, claim, is_overloaded, expected)) in cases.into_iter().enumerate() {
            assert_eq!(patience(link, claim, is_overloaded), expected, "row {row}");
        }
    }
}
