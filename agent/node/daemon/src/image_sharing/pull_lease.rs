//! Coordinates registry pulls of images that no node has. The leader chooses the node that pulls,
//! using `skep_control::distribution::pull_lease`.

use super::ImageSharing;
use super::protocol::{ImageRequest, REQUEST_BYTES_MAX};
use skep_base::clock::monotonic;
use skep_base::mutex::lock;
use skep_control::distribution::pull_lease::{PullDirective, PullStatus};
use skep_model::NodeId;
use smol::future::or;
use std::time::Duration;

/// Timeout for the leader's decision. Without one, a node pulls from the registry itself.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

impl ImageSharing {
    /// Reports this node's pull status for an image to the leader, and returns what to do next.
    /// Returns `None` if no leader responds.
    pub(crate) async fn request_pull_lease(
        &self,
        image: String,
        status: PullStatus,
    ) -> Option<PullDirective> {
        let state = self.shared.engine.view(|view| {
            let own = view.node_id().cloned();
            (own, view.is_leader(), view.leader())
        });
        let (own, is_leader, leader) = state.await;
        if is_leader {
            return Some(self.decide_pull_lease(&own?, image, status).await);
        }
        let leader = leader?;
        let request = ImageRequest::Pull { image, status };
        let response = self.query_node(&leader, &request, REQUEST_BYTES_MAX, LEADER_TIMEOUT);
        let timeout = async {
            smol::Timer::after(LEADER_TIMEOUT).await;
            Ok(None)
        };
        or(response, timeout).await.ok().flatten()
    }

    /// Decides what the node `to`, which may be this node, should do given its reported status.
    pub(super) async fn decide_pull_lease(
        &self,
        to: &NodeId,
        image: String,
        status: PullStatus,
    ) -> PullDirective {
        // The executor's key is the image name, a space, and the other values that must match.
        let name = image.split(' ').next().unwrap_or_default().to_owned();
        let node = to.clone();
        let runs_image = self
            .shared
            .engine
            .view(move |view| view.runs_image(&node, &name));
        let runs_image = runs_image.await;
        lock(&self.shared.pulls).hear(monotonic(), to, &image, status, runs_image)
    }
}
