//! Feeds the conditions with what only an agent can see: its own warnings and, on the leader, the
//! credentials among services' packed files.

use super::*;
use crate::engine_handle::Message;
use skep_backend::{Images, SwarmView, System};
use skep_control::engine::Input;
use skep_control::health::{AgentFaults, AgentWarning};

/// It shares its wake-up with the sensors'.
const INTERVAL: Duration = Duration::from_secs(10);
/// A node without faults looks at only one in this many ticks, because that reads the firewall.
const IDLE_TICKS: u64 = 6;
const SEARCH_INTERVAL: Duration = Duration::from_secs(30);

impl Health {
    /// Has the node gossip its faults. Every reader of the warnings calls this, so the managers hear
    /// of whatever `info` has shown.
    pub(crate) async fn note_warnings(&self, warnings: &[AgentWarning]) {
        let faults = AgentFaults::of(warnings);
        let mut published = self.agent_faults.lock().await;
        if *published != faults {
            self.engine.send(Message::Input(Input::Agent(faults))).await;
            *published = faults;
        }
    }
}

pub(super) async fn watch_warnings(health: Arc<Health>, node: impl System) {
    for tick in 0..u64::MAX {
        Timer::next_tick(INTERVAL).await;
        // The end of a passing fault must be known before that fault is old enough for an alert.
        let has_faults = !health.agent_faults.lock().await.is_empty();
        if has_faults || tick.is_multiple_of(IDLE_TICKS) {
            node.warnings().await;
        }
    }
}

/// Searches each image once. It fetches none, since packed files could fill the leader's disk.
pub(super) async fn search_packed_files(health: Arc<Health>, node: impl Images + SwarmView) {
    let engine = &health.engine;
    loop {
        engine.wait_for(|view| view.is_leader().then_some(())).await;
        Timer::next_tick(SEARCH_INTERVAL).await;
        let shared = health.clone();
        let images = engine.view(move |view| lock(&shared.monitor).unsearched_images(view));
        for image in images.await {
            match skep_api::credentials_in(&node, image.clone()).await {
                Ok(found) => lock(&health.monitor).note_credentials(image, found),
                Err(error) => log::debug!("failed to search {image} for credentials: {error}"),
            }
        }
    }
}
