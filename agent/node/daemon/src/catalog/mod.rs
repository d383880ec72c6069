//! Sends each reader, a task with a catalogue config, its catalogue whenever that changes.
//!
//! ```text
//!   gossip ──► feed ────┐
//!                       ├─► one catalogue for each set of networks ─► the executor, which renders
//!   manager ─► listing ─┘
//! ```
//!
//! Invariants: a fetch from a manager never delays a change that gossip brought. Without a reader,
//! nothing is held and nothing runs.

mod listing;
mod store;

use crate::engine_handle::EngineHandle;
use crate::peers::SwarmPeers;
use crate::stored_files::StoredFiles;
use listing::ListingCache;
use skep_base::clock::monotonic;
use skep_base::threads::unblock;
use skep_control::catalog::Catalog;
use skep_control::catalog::feed::{DEBOUNCE_MS, Feed, RECALL_MS};
use skep_control::catalog::listing::Scope;
use skep_executor::{CatalogUpdate, Executor};
use skep_model::{Millis, NetworkId, TaskId};
use smol::Timer;
use smol::channel::{Receiver, Sender};
use smol::future::FutureExt as _;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const FEED_FILE: &str = "feed";

/// Where the catalogue comes from, and where this node keeps it.
pub(super) struct Sources {
    pub(super) engine: EngineHandle,
    pub(super) peers: SwarmPeers,
    pub(super) executor: Executor,
    pub(super) files: Arc<StoredFiles>,
}

/// A reader's request for its catalogue. It ends when the reader drops its receiver.
pub(super) struct Subscription {
    pub(super) task: TaskId,
    pub(super) updates: Sender<CatalogUpdate>,
}

struct Reader {
    subscription: Subscription,
    /// `None` if the engine no longer knows the task.
    scope: Option<Scope>,
    sent: Option<CatalogUpdate>,
    /// The number of fetches that had ended when it subscribed.
    fetches_before: u64,
}

/// The state while this node has readers.
struct Publisher {
    sources: Arc<Sources>,
    readers: Vec<Reader>,
    feed: Feed,
    cache: ListingCache,
    /// The catalogues of the last round, by the readers' networks.
    catalogs: BTreeMap<Vec<NetworkId>, Arc<Catalog>>,
    /// The number of fetches that had ended at the last round.
    fetches: u64,
}

/// Serves the subscriptions for the lifetime of the agent.
pub(super) async fn run(sources: Arc<Sources>, subscriptions: Receiver<Subscription>) {
    let mut recalls_until = Some(monotonic().plus(RECALL_MS));
    while let Ok(first) = subscriptions.recv().await {
        let recalls_until = recalls_until.take().filter(|until| monotonic() < *until);
        let mut publisher = Publisher::load(sources.clone(), recalls_until).await;
        publisher.add(first);
        while let Some(version) = publisher.round().await {
            publisher.wait(version, &subscriptions).await;
        }
        store::write(&sources.executor, FEED_FILE, Feed::default()).await;
    }
}

impl Publisher {
    async fn load(sources: Arc<Sources>, recalls_until: Option<Millis>) -> Self {
        let mut feed = Feed::default();
        if let Some(until) = recalls_until {
            feed = store::read(&sources.executor, FEED_FILE)
                .await
                .unwrap_or_default();
            feed.recall_until(until);
        }
        Self {
            cache: ListingCache::load(&sources).await,
            sources,
            readers: Vec::new(),
            feed,
            catalogs: BTreeMap::new(),
            fetches: 0,
        }
    }

    fn add(&mut self, subscription: Subscription) {
        self.readers.push(Reader {
            subscription,
            scope: None,
            sent: None,
            fetches_before: self.cache.fetches(),
        });
    }

    /// Updates the feed and the readers. Returns the engine's version of the catalogue, or `None`
    /// if no reader is left.
    async fn round(&mut self) -> Option<u64> {
        self.readers
            .retain(|it| !it.subscription.updates.is_closed());
        if self.readers.is_empty() {
            return None;
        }
        let tasks = self.readers.iter().map(|it| it.subscription.task.clone());
        let tasks: Vec<TaskId> = tasks.collect();
        let mut feed = std::mem::take(&mut self.feed);
        let listing = self.cache.listing().clone();
        let seen = self.sources.engine.view(move |view| {
            let source = view.catalog();
            let is_changed = source.update(monotonic(), &mut feed, &listing);
            let scopes: Vec<_> = tasks.iter().map(|task| source.scope(task)).collect();
            (
                feed,
                is_changed,
                scopes,
                source.listing_stamp(),
                source.version(),
            )
        });
        let (feed, is_changed, scopes, stamp, version) = seen.await;
        self.feed = feed;
        if is_changed || self.fetches != self.cache.fetches() {
            self.fetches = self.cache.fetches();
            self.catalogs.clear();
        }
        let listing = self.cache.listing();
        let mut live = scopes.iter().flatten().filter(|scope| scope.is_live);
        let is_current = self.cache.is_current(stamp);
        let needs_fetch = !is_current || live.any(|scope| !listing.covers(scope));
        self.cache.fetch_if(&self.sources, needs_fetch);
        for (reader, scope) in self.readers.iter_mut().zip(scopes) {
            reader.scope = scope;
        }
        if is_changed {
            // Store first, so that the next agent does not go back behind the files.
            self.feed = store::write(
                &self.sources.executor,
                FEED_FILE,
                std::mem::take(&mut self.feed),
            )
            .await;
        }
        self.publish(is_current).await;
        Some(version)
    }

    /// Sends each reader its catalogue if that has changed. If the listing is not current, a
    /// reader's first catalogue waits for one attempt to fetch it.
    async fn publish(&mut self, is_current: bool) {
        let mut readers = std::mem::take(&mut self.readers);
        for reader in &mut readers {
            let listing = self.cache.listing().clone();
            let Some(scope) = reader.scope.as_ref().filter(|it| listing.covers(it)) else {
                continue;
            };
            if reader.sent.is_none() && !is_current && reader.fetches_before == self.fetches {
                continue;
            }
            let update = CatalogUpdate {
                catalog: self.catalog(&scope.networks).await,
                reload: listing.reload(&scope.service),
            };
            if reader.sent.as_ref() != Some(&update) {
                // This replaces an update that the reader has not taken yet.
                let _ = reader.subscription.updates.force_send(update.clone());
            }
            reader.sent = Some(update);
        }
        self.readers = readers;
    }

    async fn catalog(&mut self, networks: &[NetworkId]) -> Arc<Catalog> {
        if let Some(catalog) = self.catalogs.get(networks) {
            return catalog.clone();
        }
        let feed = std::mem::take(&mut self.feed);
        let listing = self.cache.listing().clone();
        let key = networks.to_vec();
        let built = unblock(move || (Arc::new(feed.catalog(&listing, &key)), feed, key));
        let (catalog, feed, key) = built.await;
        self.feed = feed;
        self.catalogs.insert(key, catalog.clone());
        catalog
    }

    /// Waits until a round is due: the engine's catalogue has changed since `version`, a fetch has
    /// ended, or a reader has come or the last one has gone.
    async fn wait(&mut self, version: u64, subscriptions: &Receiver<Subscription>) {
        let engine = &self.sources.engine;
        let readers = &self.readers;
        let due = self.feed.due();
        let changed = async {
            engine
                .wait_for(move |view| (view.catalog().version() != version).then_some(()))
                .await;
            Timer::after(Duration::from_millis(DEBOUNCE_MS)).await;
        };
        let expired = async {
            let left = due.map(|due| Duration::from_millis(due.since(monotonic())));
            left.map_or_else(Timer::never, Timer::after).await;
        };
        let deserted = async {
            for reader in readers {
                reader.subscription.updates.closed().await;
            }
        };
        let others = async {
            changed
                .or(expired)
                .or(deserted)
                .or(self.cache.fetched())
                .await;
            None
        };
        let subscribed = async {
            match subscriptions.recv().await {
                Ok(subscription) => Some(subscription),
                // The agent is exiting.
                Err(_) => std::future::pending().await,
            }
        };
        let new = subscribed.or(others).await;
        let queued = std::iter::from_fn(|| subscriptions.try_recv().ok());
        new.into_iter().chain(queued).for_each(|it| self.add(it));
    }
}
