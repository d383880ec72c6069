//! Verifies the image store, reports its damaged files, and repairs them from other nodes or from
//! an image's registry.
//!
//! All images are verified after the agent starts, once a week, and when `doctor` asks. One image is
//! verified when a task of it fails, or when it cannot be read for another node.

use super::ImageSharing;
use skep_base::backoff::Backoff;
use skep_base::damage;
use skep_base::error::Result;
use skep_base::mutex::lock;
use skep_base::reactor::Timer;
use skep_base::threads::{spawn, unblock};
use skep_images::{Digest, Platform, Verified};
use smol::channel::{Receiver, Sender, bounded};
use smol::future::or;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Interval at which suspects are verified, and the first delay after a failed repair.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
const FULL_INTERVAL: Duration = Duration::from_secs(7 * 24 * 3600);
/// Suspects wait this many times as long as the last ones took, so that a crash loop keeps the disk
/// busy for 1 % of the time.
const SUSPECT_PAUSE_FACTOR: u32 = 100;
/// The delay between repairs of an image doubles up to this.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(600);
/// How long a client waits for a verification, which then continues without it.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);

/// The state that verification, repair and their clients share.
pub(super) struct Repairs {
    /// Requests to verify everything. Each sender is dropped when that is done.
    requests: (Sender<Sender<()>>, Receiver<Sender<()>>),
    /// Wakes the repairs.
    found: (Sender<()>, Receiver<()>),
    /// The paths that are reported as damaged.
    reported: std::sync::Mutex<BTreeSet<PathBuf>>,
}

impl Default for Repairs {
    fn default() -> Self {
        Self {
            requests: bounded(1),
            found: bounded(1),
            reported: Default::default(),
        }
    }
}

impl ImageSharing {
    /// Verifies all images. Returns false if that takes too long to wait for.
    pub(crate) async fn verify_images(&self) -> bool {
        let (done, ended) = bounded(1);
        let verified = async {
            let _ = self.shared.repairs.requests.0.send(done).await;
            let _ = ended.recv().await;
        };
        skep_base::clock::with_timeout(CLIENT_TIMEOUT, verified)
            .await
            .is_some()
    }

    /// Never returns.
    pub(super) async fn watch_store(self) {
        spawn(self.clone().repair_images()).detach();
        // Images that arrive later are verified as they do.
        let mut at_start = Some(self.targets(None).await);
        let mut full_at = Instant::now() + FULL_INTERVAL;
        let mut suspects_at = Instant::now();
        loop {
            self.report_damage().await;
            let tick = async {
                Timer::next_tick(POLL_INTERVAL).await;
                None
            };
            let client = or(
                async { self.shared.repairs.requests.1.recv().await.ok() },
                tick,
            )
            .await;
            let now = Instant::now();
            let at_start = at_start.take();
            if client.is_some() || full_at <= now {
                self.verify(self.targets(None).await).await;
                full_at = now + FULL_INTERVAL;
            } else if let Some(targets) = at_start.filter(|it| !it.is_empty()) {
                self.verify(targets).await;
            } else if suspects_at <= now {
                let mut targets = BTreeSet::new();
                for blob in self.shared.store.take_suspects() {
                    targets.extend(self.targets(Some(blob)).await);
                }
                if !targets.is_empty() {
                    self.verify(targets.into_iter().collect()).await;
                    suspects_at = now + now.elapsed() * SUSPECT_PAUSE_FACTOR;
                }
            }
        }
    }

    async fn targets(&self, blob: Option<Digest>) -> Vec<Digest> {
        let store = self.shared.store.clone();
        unblock(move || store.targets(blob.as_ref())).await
    }

    async fn verify(&self, targets: Vec<Digest>) {
        let store = self.shared.store.clone();
        if let Err(error) = unblock(move || store.verify_table()).await {
            log::error!("the image table is damaged, and cannot be written again: {error}");
        }
        let mut verified = Verified::default();
        for target in targets {
            let store = self.shared.store.clone();
            let read = unblock(move || (store.verify(&target, &mut verified), verified));
            let damage;
            (damage, verified) = read.await;
            if damage.is_some() {
                self.report_damage().await;
                let _ = self.shared.repairs.found.0.try_send(());
            }
        }
        self.report_damage().await;
    }

    /// Passes the store's findings on to the log, `info` and `doctor`.
    async fn report_damage(&self) {
        let mut names = BTreeMap::new();
        for target in self.shared.store.damaged().into_keys() {
            let store = self.shared.store.clone();
            let image = unblock(move || store.resolve(&target.to_string(), None)).await;
            names.extend(
                image
                    .ok()
                    .and_then(|mut it| Some((target, it.repo_tags.pop()?))),
            );
        }
        let mut reported = lock(&self.shared.repairs.reported);
        let mut current = BTreeMap::new();
        for (target, found) in self.shared.store.damaged() {
            let name = names.remove(&target).unwrap_or_else(|| target.to_string());
            current.extend(found.paths.into_iter().map(|path| (path, name.clone())));
        }
        for path in reported.iter().filter(|it| !current.contains_key(*it)) {
            damage::forget(path);
        }
        for path in self.shared.store.take_repaired() {
            damage::repaired(&path, "the image store has restored it");
        }
        for (path, name) in &current {
            let remedy =
                "no other node has repaired it yet: load or pull the image again, or remove it";
            damage::report(
                path,
                format_args!("it belongs to image {name}, and {remedy}"),
            );
        }
        if current.keys().any(|path| !reported.contains(path)) {
            let _ = self.shared.repairs.found.0.try_send(());
        }
        *reported = current.into_keys().collect();
    }

    /// Never returns.
    async fn repair_images(self) {
        let found = &self.shared.repairs.found.1;
        let mut backoff = Backoff::new(POLL_INTERVAL, RETRY_DELAY_MAX);
        loop {
            let is_needed = !self.shared.store.damaged().is_empty();
            let is_news = if is_needed {
                skep_base::clock::with_timeout(backoff.next_pause(), found.recv())
                    .await
                    .is_some()
            } else {
                found.recv().await.is_ok()
            };
            if is_news {
                backoff.reset();
            }
            for (target, damage) in self.shared.store.damaged() {
                for platform in damage.platforms {
                    if let Err(error) = self.repair(target, platform).await {
                        log::debug!("failed to repair image {target}: {error}");
                    }
                }
                self.report_damage().await;
            }
        }
    }

    async fn repair(&self, target: Digest, platform: Platform) -> Result<()> {
        // It may be gone, or repaired along with another image.
        if !self.shared.store.damaged().contains_key(&target) {
            return Ok(());
        }
        let name = format!("damaged@{target}");
        let Err(error) = self.download_copy(&name, target, platform.clone()).await else {
            return Ok(());
        };
        let store = self.shared.store.clone();
        let registries = self.shared.registries.clone();
        unblock(move || {
            let name = format!(
                "{}@{target}",
                store.repositories(&target).first().ok_or(error)?
            );
            let pulled = registries.pull(&store, &name, Some(&platform), None, &mut |_| Ok(()));
            if pulled.map_err(|failure| failure.error)?.was_brought {
                Ok(())
            } else {
                Ok(store.came_by_itself(&target)?)
            }
        })
        .await
    }
}
