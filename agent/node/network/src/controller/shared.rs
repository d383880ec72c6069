//! The lock around the controller, which knows for how long it has been held.
//!
//! A call can hold it without limit: it may write to a disk that hangs, or wait for the kernel's
//! network lock (RTNL), which every driver of the machine shares.

use super::NetworkController;
use skep_base::mutex::lock;
use std::sync::Mutex;
use std::time::{Duration, Instant};

pub(crate) struct SharedController {
    controller: Mutex<NetworkController>,
    /// When the call that is running got the lock.
    call_began: Mutex<Option<Instant>>,
}

impl SharedController {
    pub(crate) fn new(controller: NetworkController) -> Self {
        Self {
            controller: Mutex::new(controller),
            call_began: Mutex::default(),
        }
    }

    /// Blocks until no other call runs, and then runs `operation`.
    pub(crate) fn call<T>(&self, operation: impl FnOnce(&mut NetworkController) -> T) -> T {
        let mut controller = lock(&self.controller);
        *lock(&self.call_began) = Some(Instant::now());
        let result = operation(&mut controller);
        *lock(&self.call_began) = None;
        result
    }

    /// Returns for how long the current call has run, or zero if there is none.
    pub(crate) fn busy_for(&self) -> Duration {
        lock(&self.call_began).map_or(Duration::ZERO, |began| began.elapsed())
    }
}
