//! Deletes stale conntrack entries on a background thread.
//!
//! To dump one namespace's flows, the kernel walks the global table, which takes tens of
//! milliseconds even if there are none. DNS and VIP updates for many containers cannot wait for
//! that.
//!
//! Invariants: the latest request for a container replaces earlier ones, and runs after the
//! container's tables have been updated. A single thread does the work and exits when the queue is
//! empty.

use super::conntrack::{self, Flows};
use super::core::warn;
use super::netlink::Conversation;
use super::nft::Protocol;
use super::vip::Led;
use crate::error::Result;
use std::collections::{BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The worker's stack size. It can be small because dump replies are stored on the heap.
const THREAD_STACK_BYTES: usize = 128 << 10;

/// A netfilter netlink socket in a container's namespace.
pub(super) type Socket = Arc<Mutex<Conversation>>;

/// A request to delete one container's stale flows.
pub(super) struct Task {
    pub(super) socket: Socket,
    /// The container's VIPs and their backends, per network.
    pub(super) led: Vec<Arc<Led>>,
    /// Set when the container's tables have changed again and a newer task will follow.
    pub(super) is_outdated: Arc<AtomicBool>,
    /// The addresses of all running containers in the cluster.
    pub(super) alive: Arc<BTreeSet<IpAddr>>,
    /// Addresses whose flows are deleted regardless of the other fields.
    pub(super) gone: BTreeSet<IpAddr>,
}

impl Task {
    fn forget(&self) -> Result<()> {
        let led: Led = self.led.iter().flat_map(|led| (**led).clone()).collect();
        let flows = Flows::Misled {
            is_outdated: &self.is_outdated,
            led: &led,
            alive: &self.alive,
            gone: &self.gone,
        };
        let mut socket = self.socket.lock().unwrap_or_else(PoisonError::into_inner);
        conntrack::forget_over(&mut socket, flows)
    }
}

#[derive(Default)]
struct Queue {
    /// At most one task per container.
    waiting: VecDeque<Task>,
    /// Addresses whose flows are deleted in the host namespace: first for all protocols, then for
    /// UDP only.
    here: [BTreeSet<IpAddr>; 2],
    is_busy: bool,
}

#[derive(Clone, Default)]
pub(super) struct Forgetting(Arc<Mutex<Queue>>);

impl Forgetting {
    /// Queues a cleanup in a container's namespace.
    pub(super) fn add(&self, mut task: Task) {
        let mut queue = self.queue();
        let mut waiting = queue.waiting.iter_mut();
        if let Some(same) = waiting.find(|of| Arc::ptr_eq(&of.socket, &task.socket)) {
            task.gone.append(&mut same.gone);
            *same = task;
        } else {
            queue.waiting.push_back(task);
        }
        self.wake(queue);
    }

    /// Queues the deletion of these addresses' flows in the host namespace.
    pub(super) fn add_here(&self, gone: BTreeSet<IpAddr>, is_udp_only: bool) {
        if gone.is_empty() {
            return;
        }
        let mut queue = self.queue();
        queue.here[usize::from(is_udp_only)].extend(gone);
        self.wake(queue);
    }

    fn wake(&self, mut queue: MutexGuard<'_, Queue>) {
        if queue.is_busy {
            return;
        }
        let worker = self.clone();
        // The thread inherits the caller's network namespace.
        let thread = std::thread::Builder::new()
            .name("flows".into())
            .stack_size(THREAD_STACK_BYTES)
            .spawn(move || worker.work());
        match thread {
            Ok(_) => queue.is_busy = true,
            // The tasks stay queued until the next change.
            Err(e) => log::warn!("network: flows to who is gone are kept: {e}"),
        }
    }

    fn work(&self) {
        while let Some((here, task)) = self.next() {
            for (gone, only) in here.iter().zip([None, Some(Protocol::Udp)]) {
                warn("flows", conntrack::forget(Flows::Of(gone, only)));
            }
            if let Some(task) = task {
                warn(
                    "failed to flush a container's conntrack entries",
                    task.forget(),
                );
            }
        }
    }

    /// Takes the next work from the queue. Returns `None` if it is empty.
    fn next(&self) -> Option<([BTreeSet<IpAddr>; 2], Option<Task>)> {
        let mut queue = self.queue();
        let (here, task) = (std::mem::take(&mut queue.here), queue.waiting.pop_front());
        queue.is_busy = task.is_some() || here.iter().any(|gone| !gone.is_empty());
        queue.is_busy.then_some((here, task))
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the queue has been processed.
    #[cfg(test)]
    pub(super) fn settle(&self) {
        while self.queue().is_busy {
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
    }
}
