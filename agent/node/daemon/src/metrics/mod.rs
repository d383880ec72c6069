//! Prometheus metrics: the node's counters and a snapshot of its state, served over HTTP.
//!
//! This module defines the metric names, labels and output format. It uses Docker's and Swarm's
//! names where they exist (`engine_daemon_…`, `swarm_…`), so that their dashboards work. Metrics
//! specific to skep start with `skep_`. The caller supplies the [`Snapshot`].
//!
//! Invariants:
//! - Updating a counter costs one atomic operation, whether or not it is scraped.
//! - The names and IDs of the swarm's objects are the only label values of unbounded cardinality.
//! - The output contains no secrets, since the endpoint is unauthenticated.

mod health;
mod page;
mod serve;
#[cfg(test)]
mod tests;

pub(crate) use page::{ManagerMetrics, Snapshot, SwarmMetrics};
pub(crate) use serve::Server;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use std::sync::Arc;
use std::time::Duration;

/// The smallest bucket of the engine step histogram, in seconds. Each further bucket is four times
/// larger, up to 0.25 s, which indicates a struggling engine.
const STEP_SECONDS_MIN: f64 = 15e-6;
const STEP_BUCKETS: u16 = 8;

/// The node's counters. Clones share the same counters.
#[derive(Clone)]
pub(crate) struct Metrics {
    counters: Arc<Counters>,
}

struct Counters {
    requests: Family<StatusLabels, Counter>,
    steps: Histogram,
    written: Family<LogLabels, Counter>,
    syncs: Counter,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StatusLabels {
    code: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct LogLabels {
    log: &'static str,
}

impl Default for Metrics {
    fn default() -> Self {
        Self {
            counters: Arc::new(Counters {
                requests: Family::default(),
                steps: Histogram::new(exponential_buckets(STEP_SECONDS_MIN, 4.0, STEP_BUCKETS)),
                written: Family::default(),
                syncs: Counter::default(),
            }),
        }
    }
}

impl Metrics {
    /// Counts an API response with this HTTP status.
    pub(crate) fn record_response(&self, code: u16) {
        self.counters
            .requests
            .get_or_create(&StatusLabels { code })
            .inc();
    }

    /// Records how long the engine took to process one input.
    pub(crate) fn record_step(&self, elapsed: Duration) {
        self.counters.steps.observe(elapsed.as_secs_f64());
    }

    /// Counts bytes written to one of the engine's logs.
    pub(crate) fn record_write(&self, log: &'static str, bytes: usize) {
        let counter = self
            .counters
            .written
            .get_or_create_owned(&LogLabels { log });
        counter.inc_by(u64::try_from(bytes).unwrap_or(u64::MAX));
    }

    /// Counts one fsync of the engine's logs.
    pub(crate) fn record_sync(&self) {
        self.counters.syncs.inc();
    }
}
