//! Deletes stale conntrack entries on a background thread.
//!
//! To dump one namespace's flows, the kernel walks the global table, which takes tens of
//! milliseconds even if there are none. DNS and VIP updates for many containers cannot wait for
//! that. A walk is skipped where no flow can exist, and a pause after each round lets one walk
//! serve many changes.
//!
//! Invariants: the latest request for a container replaces earlier ones, and runs after the
//! container's tables have been updated. A single thread does the work and exits when the queue is
//! empty.

use super::conntrack::{self, FlowFilter};
use super::links::Links;
use super::netlink::NetlinkSocket;
use super::nft::Protocol;
use skep_base::error::Result;
use skep_base::mutex::lock;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// The pause after a round, as a multiple of the round's duration.
const PAUSE_FACTOR: u32 = 50;
/// The longest pause. A client of a removed backend waits this much longer.
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// The longest pause if single walks are slow, as on an overloaded node.
const SLOW_PAUSE_MAX: Duration = Duration::from_secs(4);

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
        let mut socket = lock(&self.socket);
        conntrack::flush_with(&mut socket, filter).map(drop)
    }
}

#[derive(Default)]
struct Queue {
    /// At most one task per container.
    tasks: VecDeque<FlushTask>,
    /// Removed backends, whose UDP flows are deleted in the host namespace.
    udp_backends: BTreeSet<IpAddr>,
    /// Containers that have left the cluster, whose flows are deleted in the host namespace.
    departed: BTreeSet<IpAddr>,
    /// The name of the bridge over which the host's DNATed flows reach other nodes.
    ingress_bridge: String,
    /// The last walk for `departed`, if it left no DNATed flow. An equal one would find none.
    empty_walk: Option<Walk>,
    is_busy: bool,
}

/// The conditions of a walk over the host's flows.
#[derive(PartialEq)]
struct Walk {
    families: BTreeSet<u8>,
    /// The ingress bridge's index and the number of packets that it has sent, if it exists.
    sent: Option<(u32, u64)>,
}

#[derive(Clone, Default)]
pub(crate) struct ConntrackFlusher {
    queue: Arc<Mutex<Queue>>,
}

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

    /// Queues the deletion of the host's UDP flows to these backends.
    pub(crate) fn enqueue_udp_backends(&self, gone: BTreeSet<IpAddr>) {
        if gone.is_empty() {
            return;
        }
        let mut queue = self.queue();
        queue.udp_backends.extend(gone);
        self.ensure_worker(queue);
    }

    /// Queues the deletion of the host's flows to these containers of other nodes.
    pub(crate) fn enqueue_departed(&self, gone: BTreeSet<IpAddr>, ingress_bridge: String) {
        if gone.is_empty() {
            return;
        }
        let mut queue = self.queue();
        queue.departed.extend(gone);
        queue.ingress_bridge = ingress_bridge;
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
        while let Some(tasks) = self.start_round() {
            let start = Instant::now();
            let backends = std::mem::take(&mut self.queue().udp_backends);
            let flushed = conntrack::flush(FlowFilter::Addresses(&backends, Some(Protocol::Udp)));
            if let Err(e) = flushed.and(self.flush_departed()) {
                log::warn!("network: failed to flush the host's conntrack entries: {e}");
            }
            for task in std::iter::from_fn(|| self.queue().tasks.pop_front()).take(tasks) {
                if let Err(e) = task.flush() {
                    log::warn!("network: failed to flush a container's conntrack entries: {e}");
                }
            }
            let pause = start.elapsed() * PAUSE_FACTOR;
            let for_one_walk = pause / (tasks as u32 + 1);
            std::thread::sleep(pause.min(for_one_walk.clamp(PAUSE_MAX, SLOW_PAUSE_MAX)));
        }
    }

    /// Returns the number of queued tasks, or `None` if there is no work at all.
    fn start_round(&self) -> Option<usize> {
        let mut queue = self.queue();
        queue.is_busy =
            !(queue.tasks.is_empty() && queue.udp_backends.is_empty() && queue.departed.is_empty());
        queue.is_busy.then_some(queue.tasks.len())
    }

    fn flush_departed(&self) -> Result<()> {
        let gone = std::mem::take(&mut self.queue().departed);
        if gone.is_empty() {
            return Ok(());
        }
        let bridge = self.queue().ingress_bridge.clone();
        let filter = FlowFilter::Addresses(&gone, None);
        let walk = Some(Walk {
            families: filter.families(),
            sent: Links::open()?.sent_packets(&bridge)?,
        });
        if self.queue().empty_walk != walk {
            let has_dnated = conntrack::flush_with(&mut NetlinkSocket::open_netfilter()?, filter)?;
            self.queue().empty_walk = walk.filter(|_| !has_dnated);
        }
        Ok(())
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        lock(&self.queue)
    }

    /// Waits until the queue has been processed.
    #[cfg(test)]
    pub(crate) fn wait_idle(&self) {
        while self.queue().is_busy {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}
