//! Periodically measures the node's condition and sends changes to the engine.
//!
//! Invariant: an idle node sends nothing. Images are checked more often than load, because other
//! nodes may want to download them. A node that joins a swarm reports its link at once.

use super::engine_handle::{EngineHandle, Message};
use super::host::addresses;
use super::image_sharing::ImageSharing;
use super::swarm::Swarm;
use skep_base::machine;
use skep_base::reactor::Timer;
use skep_control::engine::{Condition, Images, Input, Load};
use skep_control::gossip::NatMapping;
use skep_executor::Executor;
use skep_network::Network;
use smol::lock::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Poll interval for state that is held in memory.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Load is measured once per this many polls, because it is a one-minute average.
const POLLS_PER_LOAD: u64 = 6;
/// Load is reported in units of 1/`LOAD_SCALE` of capacity.
const LOAD_SCALE: f64 = 16.0;

/// Holds the condition last sent to the engine. Clones share it.
#[derive(Clone)]
pub(crate) struct ConditionReporter {
    engine: EngineHandle,
    network: Network,
    last: Arc<Mutex<Condition>>,
}

impl ConditionReporter {
    /// Refreshes the node's listening ports now, so that a request is not rejected because of a
    /// port that was just released.
    pub(crate) async fn refresh_ports(&self) {
        self.update(|_| {}).await;
    }

    async fn update(&self, change: impl FnOnce(&mut Condition)) {
        let mut last = self.last.lock().await;
        let mut next = last.clone();
        change(&mut next);
        next.listeners = self.network.listeners().await;
        if next != *last {
            last.clone_from(&next);
            self.engine
                .send(Message::Input(Input::Condition(next)))
                .await;
        }
    }
}

/// Starts the measurement task, which runs for the lifetime of the agent.
pub(crate) fn spawn(
    engine: &EngineHandle,
    swarm: &Swarm,
    sharing: &ImageSharing,
    executor: &Executor,
    images: &skep_images::Store,
    cpus: u32,
) -> ConditionReporter {
    let reporter = ConditionReporter {
        engine: engine.clone(),
        network: executor.network().clone(),
        last: Arc::default(),
    };
    let swarm = swarm.clone();
    let sharing = sharing.clone();
    let images = images.clone();
    skep_base::threads::spawn(run(reporter.clone(), swarm, sharing, images, cpus)).detach();
    reporter
}

async fn run(
    reporter: ConditionReporter,
    swarm: Swarm,
    sharing: ImageSharing,
    images: skep_images::Store,
    cpus: u32,
) {
    let ConditionReporter {
        engine, network, ..
    } = &reporter;
    let mut nat_reports = BTreeSet::new();
    let link_changes = network.link_changes().await;
    for tick in 0..u64::MAX {
        detect_nat(engine, network, &mut nat_reports).await;
        network.set_path_mtus(swarm.reduced_path_mtus()).await;
        let store = images.clone();
        // This can block: writers hold the image table's lock during a slow fsync.
        let images = skep_base::threads::unblock(move || local_images(&store)).await;
        let lacks_vxlan = network.lacks_vxlan().await;
        let link_mtu = network.link_mtu().await;
        let load = (tick % POLLS_PER_LOAD == 0).then(|| measure_load(cpus));
        swarm.measure_labels().await;
        sharing.prune();
        let change = |next: &mut Condition| {
            next.images = images;
            next.data_path = swarm.data_path();
            next.lacks_vxlan = lacks_vxlan;
            next.link_mtu = link_mtu;
            if let Some(load) = load.filter(|load| next.load.is_news(*load)) {
                next.load = load;
            }
        };
        reporter.update(change).await;
        // The network holds the sender, so the channel stays open.
        let link_changed = async { link_changes.recv().await.unwrap_or(()) };
        let changed = smol::future::or(link_changed, sharing.wait_for_new_image());
        smol::future::or(Timer::next_tick(POLL_INTERVAL), changed).await;
    }
}

/// Detects from the addresses that peers report whether this node is behind NAT. `previous` holds
/// the reports from the previous poll.
async fn detect_nat(engine: &EngineHandle, network: &Network, previous: &mut BTreeSet<NatMapping>) {
    let current = engine.view(|view| view.elsewhere()).await;
    if current == *previous {
        return;
    }
    // Check each report only once: a local address may be removed later.
    let added: Vec<_> = current.difference(previous).cloned().collect();
    let find = move || {
        added
            .into_iter()
            .find(|item| !addresses::is_local(item.from))
    };
    let translated = skep_base::threads::unblock(find).await;
    if translated.is_some() || current.is_empty() {
        let translated = translated.map(|item| item.said);
        network.set_nat_address(translated).await;
    }
    *previous = current;
}

fn local_images(store: &skep_images::Store) -> Images {
    Images::of(store.manifests().iter().map(skep_images::Digest::start))
}

fn measure_load(cpus: u32) -> Load {
    let (used, total) = machine::memory();
    Load {
        cpu: scaled_ratio(machine::load_average(), f64::from(cpus)),
        memory: scaled_ratio(used as f64, total as f64),
    }
}

/// Returns `some / whole` in sixteenths, rounded and capped at `u8::MAX`.
fn scaled_ratio(part: f64, total: f64) -> u8 {
    if total <= 0.0 {
        return 0;
    }
    // A float-to-integer cast saturates.
    (part / total * LOAD_SCALE).round() as u8
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_is_measured_in_sixteenths_and_small_changes_are_ignored() {
        assert_eq!(scaled_ratio(1.5, 4.0), 6);
        assert_eq!(scaled_ratio(900.0, 1.0), u8::MAX);
        assert_eq!(scaled_ratio(0.0, 0.0), 0);
        let reporter = Load { cpu: 4, memory: 8 };
        assert!(!reporter.is_news(Load { cpu: 5, memory: 7 }));
        assert!(reporter.is_news(Load { cpu: 4, memory: 10 }));
    }
}
