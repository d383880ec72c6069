//! The memory that all decompressors of a process share, so that concurrent imports, loads and pulls
//! take turns instead of exhausting a small node.
//!
//! A thread may need a second decoder while it holds one, as for a layer in a compressed bundle. Two
//! such threads could wait for each other, so one at a time may *overdraw*: it takes more than is
//! free, and does not wait.
//!
//! Invariants: the shares exceed the budget only by those of one thread. Every wait is logged and
//! ends, because the holder of a share may be waiting for a client that has stalled.

use std::io;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, ThreadId};
use std::time::Duration;

/// It holds two decoders for `xz -9`, and beside them two for the usual zstd window of 8 MiB.
const BUDGET_BYTES: u64 = 160 << 20;
/// What only small shares may take, so that gzip layers pass while large decoders have stalled.
const RESERVE_BYTES: u64 = 8 << 20;
/// The largest share that counts as small.
const SMALL_BYTES_MAX: u64 = 1 << 20;
/// Long enough for a board to decompress some archives of other clients first.
const WAIT_MAX: Duration = Duration::from_secs(600);

pub(crate) static DECODER_MEMORY: Budget = Budget::new(BUDGET_BYTES, WAIT_MAX);

pub(crate) struct Budget {
    bytes: u64,
    wait_max: Duration,
    state: Mutex<State>,
    released: Condvar,
}

struct State {
    /// The bytes of each thread that has opened a decoder which still holds any.
    holders: Vec<Holder>,
    overdrawn_by: Option<ThreadId>,
}

struct Holder {
    thread: ThreadId,
    bytes: u64,
}

impl State {
    fn total(&self) -> u64 {
        self.holders.iter().map(|holder| holder.bytes).sum()
    }

    fn holder(&mut self, thread: ThreadId) -> Option<&mut Holder> {
        let mut holders = self.holders.iter_mut();
        holders.find(|holder| holder.thread == thread)
    }

    /// Gives `bytes` to `thread`, unless it must wait for the total to fall.
    fn take(&mut self, thread: ThreadId, bytes: u64, total_max: u64) -> bool {
        if self.total() + bytes > total_max {
            let may_overdraw = self.overdrawn_by.is_none_or(|other| other == thread);
            if !may_overdraw || self.holder(thread).is_none() {
                return false;
            }
            self.overdrawn_by = Some(thread);
        }
        match self.holder(thread) {
            Some(holder) => holder.bytes += bytes,
            None => self.holders.push(Holder { thread, bytes }),
        }
        true
    }
}

impl Budget {
    const fn new(bytes: u64, wait_max: Duration) -> Self {
        Self {
            bytes,
            wait_max,
            state: Mutex::new(State {
                holders: Vec::new(),
                overdrawn_by: None,
            }),
            released: Condvar::new(),
        }
    }

    /// Returns an empty share. It counts as the calling thread's, wherever its decoder runs.
    pub(crate) fn share(&self) -> Share<'_> {
        Share {
            budget: self,
            thread: thread::current().id(),
            bytes: 0,
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One decoder's part of a budget, which returns to it on drop.
pub(crate) struct Share<'a> {
    budget: &'a Budget,
    thread: ThreadId,
    bytes: u64,
}

impl Share<'_> {
    #[cfg(test)]
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Raises the share to at least `bytes`, and waits if they are not free.
    pub(crate) fn grow_to(&mut self, bytes: u64, format: &str) -> io::Result<()> {
        let more = bytes.saturating_sub(self.bytes);
        if more == 0 {
            return Ok(());
        }
        let budget = self.budget;
        let total_max = if bytes <= SMALL_BYTES_MAX {
            budget.bytes
        } else {
            budget.bytes - RESERVE_BYTES
        };
        let mut is_taken = budget.lock().take(self.thread, more, total_max);
        if !is_taken {
            log::warn!("a stream in {format} waits for memory that other decompressors hold");
            let must_wait = |state: &mut State| {
                is_taken = state.take(self.thread, more, total_max);
                !is_taken
            };
            let waited =
                (budget.released).wait_timeout_while(budget.lock(), budget.wait_max, must_wait);
            drop(waited);
        }
        if !is_taken {
            let message = format!(
                "no memory to decompress {format} became free in {} s: wait for the other imports, \
                 loads and pulls to end, or send the archive uncompressed",
                budget.wait_max.as_secs()
            );
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, message));
        }
        self.bytes = bytes;
        Ok(())
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        if self.bytes == 0 {
            return;
        }
        let mut state = self.budget.lock();
        if let Some(holder) = state.holder(self.thread) {
            holder.bytes -= self.bytes;
        }
        state.holders.retain(|holder| holder.bytes > 0);
        let is_within_budget = state.total() <= self.budget.bytes - RESERVE_BYTES;
        if let Some(thread) = state.overdrawn_by
            && (is_within_budget || state.holder(thread).is_none())
        {
            state.overdrawn_by = None;
        }
        self.budget.released.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Barrier;
    use std::sync::atomic::{AtomicU64, Ordering};

    const XZ: u64 = 66 << 20;

    fn take(budget: &Budget, bytes: u64) -> io::Result<Share<'_>> {
        let mut share = budget.share();
        share.grow_to(bytes, "xz").map(|()| share)
    }

    fn take_on_another_thread(budget: &Budget, bytes: u64) -> io::Result<Share<'_>> {
        thread::scope(|scope| scope.spawn(|| take(budget, bytes)).join().unwrap())
    }

    #[test]
    fn large_decoders_take_turns() {
        let budget = Budget::new(BUDGET_BYTES, WAIT_MAX);
        let peak = AtomicU64::new(0);
        thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    let _share = take(&budget, XZ).unwrap();
                    thread::sleep(Duration::from_millis(20));
                    peak.fetch_max(budget.lock().total(), Ordering::Relaxed);
                });
            }
        });
        assert!((XZ..=2 * XZ).contains(&peak.into_inner()));
        assert_eq!(budget.lock().total(), 0);
    }

    #[test]
    fn behind_stalled_decoders_a_large_one_gives_up_and_a_small_one_passes() {
        let budget = Budget::new(BUDGET_BYTES, Duration::from_millis(10));
        let stalled = take_on_another_thread(&budget, BUDGET_BYTES - RESERVE_BYTES).unwrap();
        let error = take(&budget, SMALL_BYTES_MAX + 1).err().unwrap();
        assert!(error.to_string().contains("no memory to decompress xz"));
        drop(take(&budget, SMALL_BYTES_MAX).unwrap());
        drop(stalled);
        drop(take(&budget, XZ).unwrap());
    }

    #[test]
    fn nested_decoders_do_not_wait_for_each_other() {
        let budget = Budget::new(BUDGET_BYTES, Duration::from_secs(60));
        let both_hold_one = Barrier::new(2);
        thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    let _outer = take(&budget, XZ).unwrap();
                    both_hold_one.wait();
                    let _inner = take(&budget, XZ).unwrap();
                    thread::sleep(Duration::from_millis(20));
                    assert!(budget.lock().total() <= 3 * XZ);
                });
            }
        });
        assert!(budget.lock().overdrawn_by.is_none());
    }
}
