//! Deletes stale conntrack entries on a background thread.
//!
//! To dump one namespace's flows, the kernel walks the global table, which takes tens of
//! milliseconds even if there are none. DNS and VIP updates for many containers cannot wait for
//! that.
//!
//! Invariants: the latest request for a container replaces earlier ones, and runs after the
//! container's tables have been updated. A single thread does the work and exits when the queue is
//! empty.

use super::conntrack::{self, FlowFilter};
use super::netlink::NetlinkSocket;
use super::nft::Protocol;
use skep_base::error::Result;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The worker's stack size. It can be small because dump replies are stored on the heap.
const THREAD_STACK_BYTES: usize = 128 << 10;

/// The backends of each VIP. The list may be empty.
pub(crate) type VipBackends = BTreeMap<IpAddr, Vec<IpAddr>>;

/// A netfilter netlink socket in a container's namespace.
pub(crate) type SharedSocket = Arc<Mutex<NetlinkSocket>>;

/// A request to delete one container's stale flows.
pub(crate) struct FlushTask {
    pub(crate) socket: SharedSocket,
    /// The container's VIPs and their backends, per network.
    pub(crate) vips: Vec<Arc<VipBackends>>,
    /// Set when the container's tables have changed again and a newer task will follow.
    pub(crate) is_outdated: Arc<AtomicBool>,
    /// The addresses of all running containers in the cluster.
    pub(crate) alive: Arc<BTreeSet<IpAddr>>,
    /// Addresses whose flows are deleted regardless of the other fields.
    pub(crate) gone: BTreeSet<IpAddr>,
}

impl FlushTask {
    fn flush(&self) -> Result<()> {
        let vips: VipBackends = self.vips.iter().flat_map(|vips| (**vips).clone()).collect();
        let filter = FlowFilter::Stale {
            is_outdated: &self.is_outdated,
            vips: &vips,
            alive: &self.alive,
            gone: &self.gone,
        };
        let mut socket = self.socket.lock().unwrap_or_else(PoisonError::into_inner);
        conntrack::flush_with(&mut socket, filter)
    }
}

#[derive(Default)]
struct Queue {
    /// At most one task per container.
    tasks: VecDeque<FlushTask>,
    /// Addresses whose flows are deleted in the host namespace: first for all protocols, then for
    /// UDP only.
    host_addresses: [BTreeSet<IpAddr>; 2],
    is_busy: bool,
}

#[derive(Clone, Default)]
pub(crate) struct ConntrackFlusher(Arc<Mutex<Queue>>);

impl ConntrackFlusher {
    /// Queues a cleanup in a container's namespace.
    pub(crate) fn enqueue(&self, mut task: FlushTask) {
        let mut queue = self.queue();
        let mut tasks = queue.tasks.iter_mut();
        if let Some(existing) = tasks.find(|queued| Arc::ptr_eq(&queued.socket, &task.socket)) {
            task.gone.append(&mut existing.gone);
            *existing = task;
        } else {
            queue.tasks.push_back(task);
        }
        self.ensure_worker(queue);
    }

    /// Queues the deletion of these addresses' flows in the host namespace.
    pub(crate) fn enqueue_host(&self, gone: BTreeSet<IpAddr>, is_udp_only: bool) {
        if gone.is_empty() {
            return;
        }
        let mut queue = self.queue();
        queue.host_addresses[usize::from(is_udp_only)].extend(gone);
        self.ensure_worker(queue);
    }

    fn ensure_worker(&self, mut queue: MutexGuard<'_, Queue>) {
        if queue.is_busy {
            return;
        }
        let worker = self.clone();
        // The thread inherits the caller's network namespace.
        let thread = std::thread::Builder::new()
            .name("flows".into())
            .stack_size(THREAD_STACK_BYTES)
            .spawn(move || worker.run());
        match thread {
            Ok(_) => queue.is_busy = true,
            // The tasks stay queued until the next change.
            Err(e) => log::warn!("network: cannot start the conntrack flush thread: {e}"),
        }
    }

    fn run(&self) {
        while let Some((host_addresses, task)) = self.pop() {
            for (gone, only) in host_addresses.iter().zip([None, Some(Protocol::Udp)]) {
                if let Err(e) = conntrack::flush(FlowFilter::Addresses(gone, only)) {
                    log::warn!("network: failed to flush the host's conntrack entries: {e}");
                }
            }
            if let Some(Err(e)) = task.as_ref().map(FlushTask::flush) {
                log::warn!("network: failed to flush a container's conntrack entries: {e}");
            }
        }
    }

    /// Takes the next work from the queue. Returns `None` if it is empty.
    fn pop(&self) -> Option<([BTreeSet<IpAddr>; 2], Option<FlushTask>)> {
        let mut queue = self.queue();
        let (host_addresses, task) = (
            std::mem::take(&mut queue.host_addresses),
            queue.tasks.pop_front(),
        );
        queue.is_busy = task.is_some() || host_addresses.iter().any(|gone| !gone.is_empty());
        queue.is_busy.then_some((host_addresses, task))
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the queue has been processed.
    #[cfg(test)]
    pub(crate) fn wait_idle(&self) {
        while self.queue().is_busy {
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
    }
}
