//! Fetches this node's listing from a manager, and keeps the last one for the next agent.
//!
//! Invariant: no request is sent while the listing has the leader's stamp and covers every reader.

use super::{Sources, store};
use crate::stored_files::LISTING;
use serde::{Deserialize, Serialize};
use skep_base::backoff::Backoff;
use skep_base::clock::with_timeout;
use skep_base::error::{Error, Result};
use skep_base::threads::{Task, spawn};
use skep_control::catalog::listing::Listing;
use smol::Timer;
use std::sync::Arc;
use std::time::Duration;

const FILE: &str = "listing";
/// Delay before a fetch that follows a fruitless one. It doubles each time. A manager that is not
/// the leader lags by about this long.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3);
/// Timeout for one manager's whole response. It allows for the largest listing over a slow link.
const FETCH_TIMEOUT: Duration = Duration::from_secs(20);

/// A listing, and the leader's stamp from before its fetch.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Stamped {
    stamp: Option<u64>,
    listing: Arc<Listing>,
}

pub(super) struct ListingCache {
    held: Stamped,
    fetch: Option<Task<Result<Stamped>>>,
    /// The number of fetches that have ended.
    fetches: u64,
    /// The delay before the next fetch.
    delay: Duration,
    backoff: Backoff,
}

impl ListingCache {
    pub(super) async fn load(sources: &Sources) -> Self {
        let held = match store::read(&sources.executor, FILE).await {
            Some(held) => {
                store_on_disk(sources, &held).await;
                Some(held)
            }
            None => {
                let bytes = sources.files.read(LISTING).await;
                bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok())
            }
        };
        Self {
            held: held.unwrap_or_default(),
            fetch: None,
            fetches: 0,
            delay: Duration::ZERO,
            backoff: Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX),
        }
    }

    pub(super) fn listing(&self) -> &Arc<Listing> {
        &self.held.listing
    }

    pub(super) fn fetches(&self) -> u64 {
        self.fetches
    }

    /// Returns true unless the leader's `stamp` says that the listing has changed.
    pub(super) fn is_current(&self, stamp: Option<u64>) -> bool {
        stamp.is_none() || stamp == self.held.stamp
    }

    /// Starts a fetch if one `is_needed` and none is under way.
    pub(super) fn fetch_if(&mut self, sources: &Arc<Sources>, is_needed: bool) {
        if !is_needed {
            self.reset_delay();
        } else if self.fetch.is_none() {
            self.fetch = Some(spawn(fetch(sources.clone(), self.delay)));
        }
    }

    fn reset_delay(&mut self) {
        self.delay = Duration::ZERO;
        self.backoff.reset();
    }

    /// Resolves when a fetch has ended. May be cancelled.
    pub(super) async fn fetched(&mut self) {
        let Some(fetch) = &mut self.fetch else {
            return std::future::pending().await;
        };
        let fetched = fetch.await;
        self.fetch = None;
        self.fetches += 1;
        let delay = self.backoff.next_pause();
        let has_reached_max = delay == RETRY_DELAY_MAX && self.delay < delay;
        self.delay = delay;
        match fetched {
            Ok(new) => {
                if new.stamp != self.held.stamp {
                    self.reset_delay();
                }
                self.held = new;
            }
            Err(error) if has_reached_max => {
                log::warn!("the service catalogue lacks new services and labels: {error}");
            }
            Err(_) => {}
        }
    }
}

async fn fetch(sources: Arc<Sources>, delay: Duration) -> Result<Stamped> {
    Timer::after(delay).await;
    let fetched = ask_managers(&sources).await?;
    store::write(&sources.executor, FILE, fetched.clone()).await;
    store_on_disk(&sources, &fetched).await;
    Ok(fetched)
}

/// Keeps the listing for a boot without a manager.
async fn store_on_disk(sources: &Sources, listing: &Stamped) {
    if let Ok(bytes) = serde_json::to_vec(listing) {
        sources.files.write(LISTING, bytes).await;
    }
}

/// Returns the first listing that is as new as the leader's stamp, beginning with this node's own.
async fn ask_managers(sources: &Sources) -> Result<Stamped> {
    let known = sources.engine.view(|view| {
        let own = view.node_id().filter(|_| view.is_manager());
        let own = own.map(|id| Listing::for_node(view.state(), id));
        let mut managers = view.other_managers();
        managers.retain(|manager| view.is_up(&manager.node));
        (view.catalog().listing_stamp(), own, managers)
    });
    let (stamp, own, managers) = known.await;
    let stamped = |listing: Listing| Stamped {
        stamp,
        listing: Arc::new(listing),
    };
    if let Some(own) = own.filter(|own| own.includes(stamp)) {
        return Ok(stamped(own));
    }
    let mut last_error = Error::unavailable("no manager is up");
    for manager in managers {
        let fetched = with_timeout(
            FETCH_TIMEOUT,
            skep_api::fetch_listing(&sources.peers, &manager),
        )
        .await;
        let error = match fetched.unwrap_or_else(|| Err(Error::unavailable("no response in time")))
        {
            Ok(listing) if listing.includes(stamp) => return Ok(stamped(listing)),
            Ok(_) => Error::unavailable("it lags behind the leader"),
            Err(error) => error,
        };
        last_error = error.context(format!("manager {}", manager.node));
    }
    Err(last_error)
}

#[cfg(test)]
mod compat {
    #[test]
    fn reads_format_1() {
        skep_compat::json::<super::Stamped>("catalog-listing");
    }
}
