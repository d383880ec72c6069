//! Checks that a service responds to every request while something happens to its swarm.

use crate::lan::Lan;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// Requests all `urls` in a loop while `act` runs, and asserts that no request fails.
///
/// # Panics
/// When one fails, or hardly any was made.
pub fn assert_available_during(lan: &Lan, urls: &[String], act: impl FnOnce()) {
    let stop = AtomicBool::new(false);
    let requests = AtomicUsize::new(0);
    let failed = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                for url in urls {
                    requests.fetch_add(1, Ordering::Relaxed);
                    let output = lan.get(url);
                    if output.code != 0 {
                        eprintln!("{output}");
                        failed.fetch_add(1, Ordering::Relaxed);
                    }
                }
            }
        });
        // Stop the request thread even if `act` panics.
        let _guard = StopOnDrop { stop: &stop };
        act();
    });
    let requests = requests.into_inner();
    let failed = failed.into_inner();
    eprintln!("{requests} requests, {failed} of them failed");
    assert!(
        requests > 20 && failed == 0,
        "{failed} of {requests} requests failed"
    );
}

/// Sets a flag when it is dropped, so that a panic also ends the thread that watches the flag.
pub struct StopOnDrop<'a> {
    pub stop: &'a AtomicBool,
}

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}
