//! The tasks for a board that loses its network: they take the card's profiles, watch the links, and
//! keep the keys that may sign a stick's profile.

use super::System;
use skep_base::error::Result;
use skep_base::mutex::lock;
use skep_base::reactor::Timer;
use skep_base::threads::{spawn, unblock};
use skep_control::engine::View;
use skep_model::labels::BUNDLE_KEYS_LABEL;
use skep_model::site::Site;
use skep_os::{Agent as _, repair, watch};
use smol::future::FutureExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// A worker does not have the swarm's labels, and fetches the keys this often.
const KEYS_INTERVAL: Duration = Duration::from_secs(24 * 3600);
const KEYS_RETRY_DELAY: Duration = Duration::from_secs(60);
/// The looks at the links between two for what an OS release has cost the board.
const LOOKS_PER_LOSS: u64 = 8;

pub(super) fn start(system: &Arc<System>, card_dir: Option<PathBuf>) {
    spawn(watch_network(system.clone(), card_dir)).detach();
    spawn(keep_keys(system.clone())).detach();
}

/// Never returns.
async fn watch_network(system: Arc<System>, card_dir: Option<PathBuf>) {
    if let Some(card_dir) = card_dir {
        unblock(move || repair::from_card(&card_dir)).await;
    }
    let mut watcher = watch::Watcher::new(&system.dir);
    for looks in 0..u64::MAX {
        if watch::is_possible() || system.updater.warning().is_some() {
            let system = system.clone();
            let look = move || {
                watcher.look(&|| system.has_fleet());
                *lock(&system.link_warnings) = watcher.warnings().to_vec();
                if looks.is_multiple_of(LOOKS_PER_LOSS) {
                    system.updater.look_for_lost(&*system);
                }
                watcher
            };
            watcher = unblock(look).await;
        }
        Timer::next_tick(watch::INTERVAL).await;
    }
}

/// A change of these may be one of the keys.
#[derive(Clone, Default, PartialEq)]
struct KeySources {
    is_member: bool,
    label: Option<String>,
    is_site: bool,
}

/// Returns `None` while the node's state may be outdated.
fn key_sources(view: View<'_>) -> Option<KeySources> {
    let labels = view.cluster().map(|cluster| &cluster.spec.labels);
    (view.is_connected() || !view.is_member()).then(|| KeySources {
        is_member: view.is_member(),
        label: labels
            .and_then(|labels| labels.get(BUNDLE_KEYS_LABEL))
            .cloned(),
        is_site: view.state().record_version::<Site>("") > 0,
    })
}

/// Never returns.
async fn keep_keys(system: Arc<System>) {
    let engine = &system.upgrader.engine;
    loop {
        let sources = engine.wait_for(key_sources).await;
        let delay = match store_keys(&system).await {
            Ok(()) => KEYS_INTERVAL,
            Err(error) => {
                log::debug!("the keys for a stick's profile are not renewed: {error}");
                KEYS_RETRY_DELAY
            }
        };
        let has_changed =
            move |view: View<'_>| key_sources(view).filter(|now| *now != sources).map(drop);
        let timer = async { _ = smol::Timer::after(delay).await };
        timer.or(engine.wait_for(has_changed)).await;
    }
}

async fn store_keys(system: &System) -> Result<()> {
    let mut keys = skep_api::trusted_keys(&system.upgrader.peers).await?;
    let site = system
        .upgrader
        .engine
        .view(|view| view.state().record::<Site>(""));
    if let Some(Ok(key)) = site.await.map(|site| site.enrolment.recovery_key.parse()) {
        keys.push(key);
    }
    let dir = system.dir.clone();
    let kept = unblock(move || repair::keep_keys(&dir, &keys)).await;
    kept.map_err(skep_base::error::Error::internal)
}
