//! Periodically measures the node's condition and sends changes to the engine.
//!
//! Invariant: an idle node sends nothing. Images are checked more often than load, because other
//! nodes may want to download them.

use super::address;
use super::engine_loop::{Message, Spine};
use super::swarm::Swarm;
use crate::executor::Executor;
use crate::network::Network;
use skep_control::engine::{Condition, Images, Input, Load};
use skep_control::gossip::Translated;
use smol::lock::Mutex;
use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;
use std::time::Duration;

/// Poll interval for state that is held in memory.
const LOOK_EVERY: Duration = Duration::from_secs(10);
/// Load is measured once per this many polls, because it is a one-minute average.
const LOAD_EVERY: u32 = 6;
/// Load is reported in units of 1/`PARTS` of capacity.
const PARTS: f64 = 16.0;

/// Holds the condition last sent to the engine. Clones share it.
#[derive(Clone)]
pub(super) struct Said {
    spine: Spine,
    network: Network,
    last: Arc<Mutex<Condition>>,
}

impl Said {
    /// Refreshes the node's listening ports now, so that a request is not rejected because of a
    /// port that was just released.
    pub(super) async fn look_at_ports(&self) {
        self.change(|_| {}).await;
    }

    async fn change(&self, change: impl FnOnce(&mut Condition)) {
        let mut last = self.last.lock().await;
        let mut next = last.clone();
        change(&mut next);
        next.listeners = self.network.listeners().await;
        if next != *last {
            last.clone_from(&next);
            self.spine
                .send(Message::Input(Input::Condition(next)))
                .await;
        }
    }
}

/// Starts the measurement task, which runs for the lifetime of the agent.
pub(super) fn watch(
    spine: &Spine,
    swarm: &Swarm,
    executor: &Executor,
    images: &skep_images::Store,
    cpus: u32,
) -> Said {
    let said = Said {
        spine: spine.clone(),
        network: executor.network().clone(),
        last: Arc::default(),
    };
    crate::threads::spawn(run(said.clone(), swarm.clone(), images.clone(), cpus)).detach();
    said
}

async fn run(said: Said, swarm: Swarm, images: skep_images::Store, cpus: u32) {
    let Said { spine, network, .. } = &said;
    let mut elsewhere = BTreeSet::new();
    for look in 0_u32.. {
        look_from_outside(spine, network, &mut elsewhere).await;
        network.set_paths(swarm.narrow_paths()).await;
        let store = images.clone();
        // This can block: writers hold the image table's lock during a slow fsync.
        let images = crate::threads::unblock(move || held(&store)).await;
        let (lacks_vxlan, link_mtu) = (network.lacks_vxlan().await, network.link_mtu().await);
        let load = (look % LOAD_EVERY == 0).then(|| measure(cpus));
        swarm.measure_labels().await;
        swarm.forget_given();
        let change = |next: &mut Condition| {
            (next.images, next.data_path) = (images, swarm.data_path());
            (next.lacks_vxlan, next.link_mtu) = (lacks_vxlan, link_mtu);
            if let Some(load) = load.filter(|load| next.load.is_news(*load)) {
                next.load = load;
            }
        };
        said.change(change).await;
        smol::Timer::after(LOOK_EVERY).await;
    }
}

/// Detects from the addresses that peers report whether this node is behind NAT. `known` holds the
/// reports from the previous poll.
async fn look_from_outside(spine: &Spine, network: &Network, known: &mut BTreeSet<Translated>) {
    let seen = spine.view(|view| view.elsewhere()).await;
    if seen == *known {
        return;
    }
    // Check each report only once: a local address may be removed later.
    let mut news = seen.difference(known);
    let translated = news.find(|of| !address::is_own(of.from));
    if translated.is_some() || seen.is_empty() {
        let translated = translated.map(|of| of.said);
        network.set_translated(translated).await;
    }
    *known = seen;
}

fn held(store: &skep_images::Store) -> Images {
    Images::of(store.manifests().iter().map(skep_images::Digest::start))
}

fn measure(cpus: u32) -> Load {
    let running = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let memory = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    Load {
        cpu: parts(running_of(&running), f64::from(cpus)),
        memory: parts(used(&memory), kilobytes(&memory, "MemTotal:")),
    }
}

/// Returns the one-minute load average from the text of `/proc/loadavg`.
fn running_of(loadavg: &str) -> f64 {
    let first = loadavg.split_ascii_whitespace().next();
    first.and_then(|of| of.parse().ok()).unwrap_or(0.0)
}

fn used(meminfo: &str) -> f64 {
    kilobytes(meminfo, "MemTotal:") - kilobytes(meminfo, "MemAvailable:")
}

fn kilobytes(meminfo: &str, name: &str) -> f64 {
    let line = meminfo.lines().find_map(|line| line.strip_prefix(name));
    let number = line.and_then(|rest| rest.split_ascii_whitespace().next());
    number.and_then(|of| of.parse().ok()).unwrap_or(0.0)
}

/// Returns `some / whole` in sixteenths, rounded and capped at `u8::MAX`.
fn parts(some: f64, whole: f64) -> u8 {
    if whole <= 0.0 {
        return 0;
    }
    // A float-to-integer cast saturates.
    (some / whole * PARTS).round() as u8
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_is_measured_in_sixteenths_and_small_changes_are_ignored() {
        assert_eq!(parts(running_of("1.50 0.7 0.5 2/300 999\n"), 4.0), 6);
        assert_eq!(parts(running_of("900.0 1 1"), 1.0), u8::MAX);
        assert_eq!(parts(running_of(""), 0.0), 0);
        let memory = "MemTotal:    1000 kB\nMemFree: 10 kB\nMemAvailable:  250 kB\n";
        assert_eq!(parts(used(memory), kilobytes(memory, "MemTotal:")), 12);
        let said = Load { cpu: 4, memory: 8 };
        assert!(!said.is_news(Load { cpu: 5, memory: 7 }));
        assert!(said.is_news(Load { cpu: 4, memory: 10 }));
    }
}
