//! Flows of containers that are to be forgotten, aside from all else.
//!
//! To look for a namespace's flows the kernel walks the table of all, which
//! takes tens of milliseconds even when there are none: names and virtual
//! addresses of many containers cannot wait for that. Invariants: what was
//! asked last of a container holds, and is looked for after its tables were
//! changed; one thread does it, and ends when nothing is left to do.

use super::balance::Led;
use super::conntrack::{self, Flows};
use super::core::warn;
use super::netlink::Conversation;
use super::nft::Protocol;
use crate::error::Result;
use std::collections::{BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Bytes: a dump's answers lie on the heap.
const THREAD_STACK_BYTES: usize = 128 << 10;

/// A socket of netfilter's in a container's namespace.
pub(super) type Socket = Arc<Mutex<Conversation>>;

/// What misleads, of one container.
pub(super) struct Task {
    pub(super) socket: Socket,
    /// Its virtual addresses, by network.
    pub(super) led: Vec<Arc<Led>>,
    /// Its tables are others by now, and another task follows.
    pub(super) is_outdated: Arc<AtomicBool>,
    /// Who lives in the cluster.
    pub(super) alive: Arc<BTreeSet<IpAddr>>,
    /// Who answers nothing any more, whatever the others say.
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
    /// One a container.
    waiting: VecDeque<Task>,
    /// Whose flows the node itself is to forget: all of them, and UDP's.
    here: [BTreeSet<IpAddr>; 2],
    is_busy: bool,
}

#[derive(Clone, Default)]
pub(super) struct Forgetting(Arc<Mutex<Queue>>);

impl Forgetting {
    /// In a container.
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

    /// In the node's own namespace: flows that one of these takes part in.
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
        // It stands in the namespace of who starts it.
        let thread = std::thread::Builder::new()
            .name("flows".into())
            .stack_size(THREAD_STACK_BYTES)
            .spawn(move || worker.work());
        match thread {
            Ok(_) => queue.is_busy = true,
            // They wait for the next change.
            Err(e) => log::warn!("network: flows to who is gone are kept: {e}"),
        }
    }

    fn work(&self) {
        while let Some((here, task)) = self.next() {
            for (gone, only) in here.iter().zip([None, Some(Protocol::Udp)]) {
                warn("flows", conntrack::forget(Flows::Of(gone, only)));
            }
            if let Some(task) = task {
                warn("flows of a container", task.forget());
            }
        }
    }

    /// `None`: nothing is left.
    fn next(&self) -> Option<([BTreeSet<IpAddr>; 2], Option<Task>)> {
        let mut queue = self.queue();
        let (here, task) = (std::mem::take(&mut queue.here), queue.waiting.pop_front());
        queue.is_busy = task.is_some() || here.iter().any(|gone| !gone.is_empty());
        queue.is_busy.then_some((here, task))
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until all is forgotten.
    #[cfg(test)]
    pub(super) fn settle(&self) {
        while self.queue().is_busy {
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
    }
}
