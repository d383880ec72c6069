//! Installs the allocator, and has the agent return the memory of each peak.

use skep_base::reactor::Timer;
use skep_heap::Heap;
use std::time::Duration;

/// Interval between trims. It shares its wake-up with the load monitor's.
const TRIM_INTERVAL: Duration = Duration::from_secs(10);

/// A build for glibc keeps that library's allocator, so that heap profilers work.
#[cfg_attr(target_env = "musl", global_allocator)]
static HEAP: Heap = Heap::new();

/// Returns the bytes that are allocated, if this build counts them.
pub(crate) fn live_bytes() -> Option<usize> {
    cfg!(target_env = "musl").then(|| HEAP.live_bytes())
}

/// Runs for the lifetime of the agent.
pub(crate) async fn trim_periodically() {
    loop {
        Timer::next_tick(TRIM_INTERVAL).await;
        HEAP.trim();
    }
}
