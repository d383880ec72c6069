//! Coordinates registry pulls of images that no node has. The leader chooses the node that pulls,
//! using `skep_control::pulls`.

use super::super::Swarm;
use super::lock;
use super::protocol::{QUESTION_MAX, Question};
use crate::daemon::engine_loop::monotonic;
use skep_control::model::NodeId;
use skep_control::pulls::{Said, Turn};
use smol::future::or;
use std::time::Duration;

/// Timeout for the leader's decision. Without one, a node pulls from the registry itself.
const PATIENCE: Duration = Duration::from_secs(3);

impl Swarm {
    /// Reports this node's pull status for an image to the leader, and returns what to do next.
    /// Returns `None` if no leader responds.
    pub(in super::super) async fn pull_turn(&self, image: String, said: Said) -> Option<Turn> {
        let known = self.0.spine.view(|view| {
            let own = view.node_id().cloned();
            (own, view.is_leader(), view.leader())
        });
        let (own, leads, leader) = known.await;
        if leads {
            return Some(self.give_turn(&own?, image, said).await);
        }
        let leader = leader?;
        let question = Question::Pull { image, said };
        let asked = self.ask_one(&leader, &question, QUESTION_MAX, PATIENCE);
        let late = async {
            smol::Timer::after(PATIENCE).await;
            Ok(None)
        };
        or(asked, late).await.ok().flatten()
    }

    /// Decides what the node `to`, which may be this node, should do given its reported status.
    pub(super) async fn give_turn(&self, to: &NodeId, image: String, said: Said) -> Turn {
        // The executor's key is the image name, a space, and the other values that must match.
        let name = image.split(' ').next().unwrap_or_default().to_owned();
        let node = to.clone();
        let is_to_run = self.0.spine.view(move |view| view.runs_image(&node, &name));
        let is_to_run = is_to_run.await;
        lock(&self.0.images.pulls).hear(monotonic(), to, &image, said, is_to_run)
    }
}
